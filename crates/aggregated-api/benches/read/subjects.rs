//! Starts the servers that the benchmark `read` compares, and sends requests to them. They are this
//! library's sample server, on redb or on etcd, and the Go sample-apiserver, which is the *peer*. All
//! serve flunders, the sample's kind.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::connect::{Server, send};
use bench_support::machine;
use bench_support::process;
use bytes::Bytes;
use devcluster::binaries::{Binaries, Binary};
use devcluster::{CertFiles, Cluster, Process};
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::Full;
use hyper::client::conn::http2::SendRequest;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use kube::api::PostParams;
use kube::{Api, Resource};
use runtime_kit::Clock;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::objects::{GROUP, NAMESPACE};

/// The user of all requests. It is no administrator, so the servers have to authorize it.
const USER: &str = "bench:reader";
const READY_TIMEOUT: Duration = Duration::from_mins(1);
/// The number of objects in a page of a list. It is what client-go's pager asks for.
pub(crate) const PAGE: u32 = 500;
/// The pause between two checks whether a server is ready.
const READY_INTERVAL: Duration = Duration::from_millis(2);

/// The servers that are measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServerKind {
    /// Ours, on a file of redb.
    Redb,
    /// Ours, on the etcd of the peer.
    Etcd,
    /// The Go sample-apiserver.
    Sample,
}

/// The stores that a server can be started on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Data {
    /// A store without objects.
    Empty,
    /// The store for the watches. It is empty at first, and keeps the objects that are written for
    /// them.
    Watched,
    /// The store for gets and lists, with 10,000 objects.
    ForReads,
    /// The store for measuring a start, by default with 100,000 objects.
    ForStarts,
}

/// Starts servers on one control plane.
pub(crate) struct Launcher<'a> {
    cluster: &'a Cluster,
    folder: PathBuf,
    kubeconfig: PathBuf,
    serving: CertFiles,
    /// The program of the peer.
    sample: PathBuf,
    /// The headers that name [`USER`], as kube-apiserver would send them.
    headers: HeaderMap,
    pub(crate) clock: Arc<dyn Clock>,
}

/// A server that is ready.
pub(crate) struct Running {
    pub(crate) kind: ServerKind,
    pub(crate) process: Process,
    /// Opens connections to it.
    pub(crate) server: Server,
    /// The headers of every request.
    headers: HeaderMap,
    /// The time from the start of the process until `/readyz` succeeded.
    pub(crate) ready_after: Duration,
    /// The processor time that it had used by then.
    pub(crate) ready_used: Duration,
    /// The time from the start of the process until a page of a list was answered.
    pub(crate) answers_after: Duration,
    /// The time from the start of the process until a watch began.
    pub(crate) watches_after: Duration,
    /// When the process was started.
    started: Duration,
}

impl ServerKind {
    /// The server's name in the table.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Redb => "ours on redb",
            Self::Etcd => "ours on etcd",
            Self::Sample => "Go sample-apiserver",
        }
    }

    /// The version that the server stores.
    pub(crate) fn version(self) -> &'static str {
        match self {
            Self::Redb | Self::Etcd => "v1beta1",
            Self::Sample => "v1alpha1",
        }
    }
}

impl Data {
    fn name(self) -> &'static str {
        match self {
            Self::Empty => "empty",
            Self::Watched => "watched",
            Self::ForReads => "some",
            Self::ForStarts => "many",
        }
    }
}

impl<'a> Launcher<'a> {
    /// Prepares the cluster for the servers, which keep their data in `folder`.
    pub(crate) async fn new(
        cluster: &'a Cluster,
        folder: &Path,
        clock: &Arc<dyn Clock>,
    ) -> Result<Self> {
        let binaries =
            tokio::task::spawn_blocking(|| Binaries::ensure(&[Binary::SampleApiserver])).await??;
        let sample = binaries
            .get(Binary::SampleApiserver)
            .context("no sample-apiserver")?;
        let serving = cluster.client_ca().serving(&["localhost", "127.0.0.1"])?;
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-user", HeaderValue::from_static(USER));
        headers.insert(
            "x-remote-group",
            HeaderValue::from_static("system:authenticated"),
        );
        headers.insert("accept", HeaderValue::from_static("application/json"));
        grant(cluster).await?;
        Ok(Self {
            cluster,
            folder: folder.to_owned(),
            // The servers get all rights, which does not affect the results.
            kubeconfig: cluster.user_kubeconfig("servers", &["system:masters"])?,
            serving: serving.write(folder, "serving")?,
            sample: sample.to_owned(),
            headers,
            clock: Arc::clone(clock),
        })
    }

    /// The file of our server on redb.
    pub(crate) fn redb(&self, data: Data) -> PathBuf {
        self.folder.join(format!("{}.redb", data.name()))
    }

    /// The prefix of a server on etcd.
    pub(crate) fn prefix(kind: ServerKind, data: Data) -> String {
        let server = match kind {
            ServerKind::Redb | ServerKind::Etcd => "ours",
            ServerKind::Sample => "sample",
        };
        format!("/{server}-{}", data.name())
    }

    /// The URL of etcd.
    pub(crate) fn etcd(&self) -> &str {
        self.cluster.etcd_url()
    }

    /// Starts a server, and waits until it is ready and answers both lists and watches.
    pub(crate) async fn start(&self, kind: ServerKind, data: Data) -> Result<Running> {
        let mut running = self.spawn(kind, data).await?;
        // The Go server says that it is ready some time before it trusts the front proxy's
        // certificate. It also answers 429 to watches and whole lists until its cache is filled.
        let page = format!("{}?limit={PAGE}", running.collection());
        running.answers_after = self
            .wait(&running, async || running.ask(&page).await)
            .await?;
        let version = running.version().await?;
        running.watches_after = self
            .wait(&running, async || running.watch(&version).await)
            .await?;
        Ok(running)
    }

    /// Starts a server and waits until it says that it is ready.
    pub(crate) async fn spawn(&self, kind: ServerKind, data: Data) -> Result<Running> {
        let port = self.cluster.free_port()?;
        let command = match kind {
            ServerKind::Redb | ServerKind::Etcd => self.our_command(kind, data, port)?,
            ServerKind::Sample => self.peer_command(data, port),
        };
        let ca = self.cluster.client_ca().pem();
        let server = Server::new(port, ca, Some(self.cluster.front_proxy_client()))?;
        let started = self.clock.elapsed();
        let process = self.cluster.spawn(kind.name(), command)?;
        let mut running = Running {
            kind,
            process,
            server,
            headers: self.headers.clone(),
            ready_after: Duration::ZERO,
            ready_used: Duration::ZERO,
            answers_after: Duration::ZERO,
            watches_after: Duration::ZERO,
            started,
        };
        running.ready_after = self
            .wait(&running, async || running.ask("/readyz").await)
            .await?;
        running.ready_used = running.processor_time()?;
        Ok(running)
    }

    /// Repeats `attempt` until it succeeds. Returns the time since the start of the process.
    async fn wait<T>(
        &self,
        running: &Running,
        attempt: impl AsyncFn() -> Result<T>,
    ) -> Result<Duration> {
        loop {
            let answered = attempt().await;
            let after = self.clock.elapsed().saturating_sub(running.started);
            let Err(error) = answered else {
                return Ok(after);
            };
            running.process.check_running()?;
            if after > READY_TIMEOUT {
                let name = running.process.name();
                return Err(error.context(format!("{name} does not start in time")));
            }
            self.clock.sleep(READY_INTERVAL).await;
        }
    }

    fn our_command(&self, kind: ServerKind, data: Data, port: u16) -> Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg("serve")
            .arg("--kubeconfig")
            .arg(&self.kubeconfig)
            .args(["--port", &port.to_string()])
            .arg("--cert")
            .arg(&self.serving.cert)
            .arg("--key")
            .arg(&self.serving.key);
        match kind {
            ServerKind::Redb => command.arg("--redb").arg(self.redb(data)),
            ServerKind::Etcd | ServerKind::Sample => command
                .args(["--etcd", self.etcd()])
                .args(["--prefix", &Self::prefix(kind, data)]),
        };
        Ok(command)
    }

    fn peer_command(&self, data: Data, port: u16) -> Command {
        let mut command = Command::new(&self.sample);
        for flag in [
            "--kubeconfig",
            "--authentication-kubeconfig",
            "--authorization-kubeconfig",
        ] {
            command.arg(flag).arg(&self.kubeconfig);
        }
        command
            .args(["--etcd-servers", self.etcd()])
            .args(["--etcd-prefix", &Self::prefix(ServerKind::Sample, data)])
            .args(["--bind-address", "127.0.0.1"])
            .args(["--secure-port", &port.to_string()])
            .arg("--tls-cert-file")
            .arg(&self.serving.cert)
            .arg("--tls-private-key-file")
            .arg(&self.serving.key);
        command
    }
}

impl Running {
    /// The path of the objects. It has the version that the server stores, so that nothing is
    /// converted.
    pub(crate) fn collection(&self) -> String {
        let version = self.kind.version();
        format!("/apis/{GROUP}/{version}/namespaces/{NAMESPACE}/flunders")
    }

    /// Sends a GET on a new connection, and returns the body. Any status but 200 is an error.
    pub(crate) async fn ask(&self, path: &str) -> Result<Bytes> {
        let mut sender = self.server.connect().await?;
        let request = self.request(path)?;
        send(&mut sender, request, &[StatusCode::OK]).await
    }

    /// Reads the present resourceVersion of the collection.
    pub(crate) async fn version(&self) -> Result<String> {
        let page = self.ask(&format!("{}?limit=1", self.collection())).await?;
        let page: Value = serde_json::from_slice(&page)?;
        let version = page["metadata"]["resourceVersion"].as_str();
        Ok(version.context("a list without a version")?.to_owned())
    }

    /// Checks that the server accepts a watch from `version` on.
    async fn watch(&self, version: &str) -> Result<()> {
        let mut sender = self.server.connect().await?;
        let path = format!("{}?watch=true&resourceVersion={version}", self.collection());
        let response = sender.send_request(self.request(&path)?).await?;
        let status = response.status();
        anyhow::ensure!(status.is_success(), "a watch is answered with {status}");
        Ok(())
    }

    /// Builds a GET request.
    pub(crate) fn request(&self, path: &str) -> Result<Request<Full<Bytes>>> {
        let uri = format!("https://localhost:{}{path}", self.server.port);
        let mut request = Request::get(uri).body(Full::default())?;
        request.headers_mut().clone_from(&self.headers);
        Ok(request)
    }

    /// Creates an object.
    pub(crate) async fn create(
        &self,
        sender: &mut SendRequest<Full<Bytes>>,
        object: &Value,
    ) -> Result<()> {
        let mut request = self.request(&self.collection())?;
        *request.method_mut() = http::Method::POST;
        *request.body_mut() = Full::from(object.to_string());
        let json = HeaderValue::from_static("application/json");
        request.headers_mut().insert("content-type", json);
        send(sender, request, &[StatusCode::CREATED])
            .await
            .map(drop)
    }

    /// The resident memory in MiB.
    pub(crate) fn resident(&self) -> Result<f64> {
        machine::resident_mib(self.process.pid())
    }

    /// The highest resident memory since [`Self::forget_peak`], in MiB.
    pub(crate) fn peak(&self) -> Result<f64> {
        process::peak_mib(self.process.pid())
    }

    /// Resets the highest resident memory that [`Self::peak`] returns.
    pub(crate) fn forget_peak(&self) -> Result<()> {
        process::forget_peak(self.process.pid())
    }

    /// Processor time that the process has used, user and system.
    pub(crate) fn processor_time(&self) -> Result<Duration> {
        process::processor_time(self.process.pid())
    }
}

/// Creates the namespace, and allows [`USER`] to read and create flunders.
async fn grant(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?;
    let role = json!({
        "metadata": { "name": USER },
        "rules": [{ "apiGroups": [GROUP], "resources": ["*"], "verbs": ["get", "list", "watch", "create"] }],
    });
    let rbac = "rbac.authorization.k8s.io";
    let binding = json!({
        "metadata": { "name": USER },
        "roleRef": { "apiGroup": rbac, "kind": "ClusterRole", "name": USER },
        "subjects": [{ "apiGroup": rbac, "kind": "User", "name": USER }],
    });
    let namespace = json!({ "metadata": { "name": NAMESPACE } });
    create(&Api::<Namespace>::all(client.clone()), namespace).await?;
    create(&Api::<ClusterRole>::all(client.clone()), role).await?;
    create(&Api::<ClusterRoleBinding>::all(client), binding).await
}

async fn create<K>(api: &Api<K>, object: Value) -> Result<()>
where
    K: Resource + Clone + DeserializeOwned + Serialize + std::fmt::Debug,
{
    api.create(&PostParams::default(), &serde_json::from_value(object)?)
        .await?;
    Ok(())
}
