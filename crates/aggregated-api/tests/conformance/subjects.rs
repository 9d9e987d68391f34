//! Starts the two servers that the conformance cases compare: ours, and the Go sample-apiserver,
//! which is the *oracle*. A [`Subject`] is one of them with its control plane.
//!
//! Each needs a control plane of its own, because both serve `wardle.example.com`, and
//! kube-apiserver forwards a version of a group to only one server. With another group name, ours
//! would differ in nearly every answer, and rules that hid that would also hide faults. Both sides
//! also serve *gadgets*, a kind with a schema, which on the oracle's side is a
//! CustomResourceDefinition.

use std::collections::HashMap;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::Resource;
use aggregated_api::server::{ServerConfig, ServerError};
use aggregated_api::store::redb::{self, RedbStore};
use aggregated_api::store::{Op, Store};
use anyhow::{Context as _, bail};
use bytes::Bytes;
use devcluster::{
    Authority, Cluster, Options, Registered, SAMPLE_GROUP, SampleApiserver, sample_apiserver,
};
use http::Request;
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube::api::{ListParams, PostParams};
use kube::runtime::conditions;
use kube::runtime::wait::await_condition;
use kube::{Api, Client, CustomResourceExt as _};
use parking_lot::Mutex;
use runtime_kit::tls::{KeyPairFiles, ReloadingCertificate};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::case::Route;
use crate::client::Connections;
use crate::faults::FaultLayer;
use crate::gadgets::{self, Gadget};
use crate::users;
use crate::wardle::kinds::{V1ALPHA1, V1BETA1};
use crate::wardle::server::sample_server;

/// The longest wait until a CustomResourceDefinition is served.
const SERVED_WITHIN: Duration = Duration::from_mins(2);

/// The number of revisions that our store has written and compacted before the first case.
const COMPACTED_REVISIONS: u64 = 100;

enum Server {
    Ours(Ours),
    Oracle(Box<SampleApiserver>),
}

/// Our server, which runs in this process.
struct Ours {
    store: Arc<dyn Store>,
    served: JoinHandle<Result<(), ServerError>>,
    stop: CancellationToken,
}

/// Connections, and the headers that say who uses them.
pub(crate) type Identified = (Arc<Connections>, Vec<(&'static str, String)>);

/// A server with its control plane, and the connections to both.
pub(crate) struct Subject {
    cluster: Cluster,
    client: Client,
    server: Server,
    port: u16,
    /// The CA of the server's certificate, in PEM.
    authority: String,
    /// A CA of front proxies that the cluster does not trust at first.
    pub(crate) next_ca: Authority,
    connections: Mutex<HashMap<(Route, String), Arc<Connections>>>,
}

impl Subject {
    /// Starts a control plane with our server on it.
    pub(crate) async fn ours() -> anyhow::Result<Self> {
        let cluster = Cluster::start(Options::default()).await?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let port = listener.local_addr()?.port();
        cluster
            .register_apiservice(SAMPLE_GROUP, V1BETA1, port)
            .await?;
        let registered = cluster
            .register_apiservice(SAMPLE_GROUP, V1ALPHA1, port)
            .await?;
        let stop = CancellationToken::new();
        let store = compacted_store().await?;
        let files = KeyPairFiles {
            certificate: registered.files.cert.clone(),
            key: registered.files.key.clone(),
        };
        let certificate = ReloadingCertificate::load(files).await?;
        let client = cluster.client().await?;
        let config = ServerConfig::new(client, Arc::clone(&store), listener, certificate);
        let server = sample_server(config).await?;
        let gadgets = server.collection::<Gadget>()?;
        let server = server.resource(Resource::crud(gadgets));
        let shutdown = stop.clone().cancelled_owned();
        let served = tokio::spawn(server.run_with_layer(FaultLayer, shutdown));
        serve_gadgets_too(&cluster.client().await?, &registered, port).await?;
        for (group, version) in [
            (SAMPLE_GROUP, V1BETA1),
            (SAMPLE_GROUP, V1ALPHA1),
            (gadgets::GROUP, gadgets::VERSION),
        ] {
            cluster.wait_apiservice_available(group, version).await?;
        }
        let server = Server::Ours(Ours {
            store,
            served,
            stop,
        });
        Self::new(cluster, server, port, registered.ca).await
    }

    /// Starts a control plane with upstream's sample on it.
    pub(crate) async fn oracle() -> anyhow::Result<Self> {
        let cluster = Cluster::start(Options::default()).await?;
        let sample = sample_apiserver(&cluster).await?;
        define_gadgets(&cluster.client().await?).await?;
        let port = sample
            .url
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok())
            .context("sample-apiserver has no port")?;
        let authority = sample.registered.ca.clone();
        Self::new(cluster, Server::Oracle(Box::new(sample)), port, authority).await
    }

    async fn new(
        cluster: Cluster,
        server: Server,
        port: u16,
        authority: String,
    ) -> anyhow::Result<Self> {
        let client = cluster.client().await?;
        grant(&client).await?;
        Ok(Self {
            client,
            cluster,
            server,
            port,
            authority,
            next_ca: Authority::new("next-front-proxy-ca")?,
            connections: Mutex::default(),
        })
    }

    /// Makes a namespace.
    pub(crate) async fn make_namespace(&self, name: &str) -> anyhow::Result<()> {
        let object = serde_json::from_value(json!({"metadata": {"name": name}}))?;
        let namespaces: Api<Namespace> = Api::all(self.client.clone());
        namespaces.create(&PostParams::default(), &object).await?;
        Ok(())
    }

    /// The connections of a user, and the headers that name the user.
    pub(crate) fn connections(&self, route: Route, user: &str) -> anyhow::Result<Identified> {
        let headers = users::headers(route, user);
        let key = (route, user.to_owned());
        if let Some(connections) = self.connections.lock().get(&key) {
            return Ok((Arc::clone(connections), headers));
        }
        let identity = users::certificate(&self.cluster, &self.next_ca, route, user)?;
        let (port, authority) = match route {
            Route::Direct => (self.port, self.authority.as_str()),
            Route::Aggregated => (
                self.cluster
                    .url()
                    .rsplit_once(':')
                    .and_then(|(_, port)| port.parse().ok())
                    .context("kube-apiserver has no port")?,
                self.cluster.client_ca().pem(),
            ),
        };
        let made = Arc::new(Connections::new(
            port,
            "localhost",
            authority,
            identity.as_ref(),
        )?);
        self.connections.lock().insert(key, Arc::clone(&made));
        Ok((made, headers))
    }

    /// Runs kubectl, and returns its exit code and its output.
    pub(crate) async fn kubectl(
        &self,
        args: &[String],
        input: &str,
        editor: Option<&str>,
    ) -> anyhow::Result<Value> {
        let cache = self.cluster.dir().join("kubectl-cache");
        let mut command = tokio::process::Command::new(self.cluster.kubectl_path()?);
        command
            .arg("--cache-dir")
            .arg(&cache)
            .args(args)
            .env("KUBECONFIG", self.cluster.kubeconfig_path())
            .env("HOME", self.cluster.dir())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        if let Some(editor) = editor {
            command.env("KUBE_EDITOR", editor);
        }
        let mut running = command.spawn()?;
        if let Some(mut stdin) = running.stdin.take() {
            stdin.write_all(input.as_bytes()).await?;
        }
        let output = running.wait_with_output().await?;
        Ok(json!({
            "exit": output.status.code(),
            "stdout": String::from_utf8_lossy(&output.stdout),
            "stderr": String::from_utf8_lossy(&output.stderr),
        }))
    }

    /// Forgets the history of the store up to `revision`.
    pub(crate) async fn compact(&self, revision: u64) -> anyhow::Result<()> {
        match &self.server {
            Server::Ours(ours) => Ok(ours.store.compact(revision).await?),
            Server::Oracle(_) => compact_etcd(self.cluster.etcd_url(), revision).await,
        }
    }

    /// Fails when a process has ended.
    pub(crate) fn check_running(&self) -> anyhow::Result<()> {
        self.cluster.check_running()?;
        if let Server::Oracle(sample) = &self.server {
            sample.process.check_running()?;
        }
        Ok(())
    }

    /// Ends our server.
    pub(crate) async fn stop(self) -> anyhow::Result<()> {
        if let Server::Ours(ours) = self.server {
            ours.stop.cancel();
            ours.served.await??;
        }
        Ok(())
    }
}

/// Creates the APIService for the gadgets. It refers to the Service of the sample group, so that
/// our server needs only one certificate.
async fn serve_gadgets_too(
    client: &Client,
    registered: &Registered,
    port: u16,
) -> anyhow::Result<()> {
    let group = gadgets::GROUP;
    let version = gadgets::VERSION;
    let service = serde_json::from_value(json!({
        "metadata": {"name": format!("{version}.{group}")},
        "spec": {
            "group": group,
            "version": version,
            "groupPriorityMinimum": 1000,
            "versionPriority": 10,
            "service": {"namespace": registered.namespace, "name": registered.service, "port": port},
            "caBundle": ByteString(registered.ca.clone().into_bytes()),
        },
    }))?;
    let services: Api<APIService> = Api::all(client.clone());
    services.create(&PostParams::default(), &service).await?;
    Ok(())
}

/// Defines the gadgets as a CustomResourceDefinition, and waits until they are served.
#[expect(
    clippy::disallowed_methods,
    reason = "the test writes this object itself"
)]
async fn define_gadgets(client: &Client) -> anyhow::Result<()> {
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    let definition = Gadget::crd();
    definitions
        .create(&PostParams::default(), &definition)
        .await?;
    let established = await_condition(
        definitions,
        Gadget::crd_name(),
        conditions::is_crd_established(),
    );
    tokio::time::timeout(SERVED_WITHIN, established).await??;
    let gadgets: Api<Gadget> = Api::all(client.clone());
    devcluster::wait_for("the gadgets to be served", SERVED_WITHIN, async || {
        Ok(gadgets.list(&ListParams::default()).await.ok())
    })
    .await?;
    Ok(())
}

/// A store whose first revisions are compacted, like any store that has been in use for a while.
async fn compacted_store() -> anyhow::Result<Arc<dyn Store>> {
    let store = RedbStore::in_memory(redb::Options::default())?;
    for _ in 0..COMPACTED_REVISIONS {
        let op = Op::Put("/internal/past".into(), Bytes::from_static(b"x"));
        store.txn(Vec::new(), vec![op]).await?;
    }
    store.compact(COMPACTED_REVISIONS).await?;
    Ok(Arc::new(store))
}

/// Gives the users `reader` and `one-name` their roles.
async fn grant(client: &Client) -> anyhow::Result<()> {
    let rights = [
        (
            "reader",
            json!({"apiGroups": [SAMPLE_GROUP], "resources": ["*"], "verbs": ["get", "list", "watch"]}),
        ),
        (
            "one-name",
            json!({
                "apiGroups": [SAMPLE_GROUP], "resources": ["flunders"],
                "verbs": ["list", "watch"], "resourceNames": ["x"],
            }),
        ),
    ];
    for (user, rule) in rights {
        let role = json!({"metadata": {"name": user}, "rules": [rule]});
        let binding: Value = json!({
            "metadata": {"name": user},
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": user},
        });
        let roles: Api<ClusterRole> = Api::all(client.clone());
        let role = serde_json::from_value(role)?;
        roles.create(&PostParams::default(), &role).await?;
        let bindings: Api<ClusterRoleBinding> = Api::all(client.clone());
        let binding = serde_json::from_value(binding)?;
        bindings.create(&PostParams::default(), &binding).await?;
    }
    Ok(())
}

/// Compacts the oracle's etcd up to `revision`, through etcd's JSON gateway.
async fn compact_etcd(url: &str, revision: u64) -> anyhow::Result<()> {
    let authority = url
        .strip_prefix("http://")
        .context("etcd speaks HTTP here")?;
    let stream = TcpStream::connect(authority).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    let body = json!({"revision": revision.to_string(), "physical": true}).to_string();
    let request = Request::post("/v3/kv/compaction")
        .header("host", authority)
        .body(Full::new(Bytes::from(body)))?;
    let answer = sender.send_request(request).await?;
    if !answer.status().is_success() {
        bail!("etcd does not compact to {revision}: {}", answer.status());
    }
    Ok(())
}
