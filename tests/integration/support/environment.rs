//! The processes of an operator test: the operator, its mock cloud, and an *echo target*, which is the server that probes
//! request. It answers with the address that it sees.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{Proxy, ProxySpec};
use devcluster::{Cluster, Process};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioExecutor;
use k8s_openapi::api::events::v1::Event;
use kube::api::ListParams;
use kube::{Api, Client};
use mock_cloud::client::Client as CloudClient;
use mock_cloud::records::CreatedInstance;
use serde_json::Value;
use tokio::sync::OnceCell;

use super::{
    OPERATOR, TIMEOUT, cluster, create, kubectl, patch, program, proxy, ready, uid_label, wait_for,
    wait_until,
};

/// A process of mock-cloud.
pub(crate) struct Cloud {
    pub(crate) process: Process,
    pub(crate) address: SocketAddr,
    pub(crate) client: CloudClient,
}

impl Cloud {
    pub(crate) async fn start(cluster: &Cluster, name: &str, flags: &[&str]) -> Self {
        let port = cluster.free_port().unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let state = cluster.dir().join(format!("{name}-cloud"));
        let mut command = Command::new(program("mock-cloud").await);
        command.args(["serve", "--listen", &address.to_string()]);
        command.args(["--provision-delay", "300ms", "--delete-delay", "300ms"]);
        command.arg("--state").arg(state).args(flags);
        let process = cluster.spawn(&format!("{name}-cloud"), command).unwrap();
        process.wait_for_log("listening on", TIMEOUT).await.unwrap();
        Self {
            process,
            address,
            client: CloudClient::new(address),
        }
    }
}

/// The process of an echo target.
pub(crate) struct Echo {
    _process: Process,
    address: SocketAddr,
    dir: PathBuf,
}

impl Echo {
    pub(crate) fn url(&self) -> String {
        format!("https://{}", self.address)
    }

    /// File with its CA certificate.
    pub(crate) fn ca_file(&self) -> PathBuf {
        self.dir.join("ca.crt")
    }

    fn key_file(&self) -> PathBuf {
        self.dir.join("echo.key")
    }
}

/// The echo target that all tests share.
pub(crate) async fn echo(cluster: &Cluster) -> &'static Echo {
    static ECHO: OnceCell<Echo> = OnceCell::const_new();
    let start = async || {
        let address = SocketAddr::from(([127, 0, 0, 1], cluster.free_port().unwrap()));
        let dir = cluster.dir().join("echo");
        let mut command = Command::new(env!("CARGO_BIN_EXE_proxy-operator"));
        command.args(["echo", "--listen", &address.to_string()]);
        command.arg("--self-signed-dir").arg(&dir);
        let echo = Echo {
            _process: cluster.spawn("echo", command).unwrap(),
            address,
            dir,
        };
        wait_for("the keys of the echo target", async || {
            (echo.key_file().exists() && echo.ca_file().exists()).then_some(())
        })
        .await;
        echo
    };
    ECHO.get_or_init(start).await
}

/// The namespace of a test, its cloud, and the flags of its operators.
pub(crate) struct Environment {
    pub(crate) cluster: &'static Cluster,
    pub(crate) client: Client,
    pub(crate) namespace: &'static str,
    pub(crate) cloud: Cloud,
    flags: Vec<String>,
    echo: &'static Echo,
}

impl Environment {
    pub(crate) async fn new(namespace: &'static str) -> Self {
        Self::on(cluster().await, namespace).await
    }

    pub(crate) async fn on(cluster: &'static Cluster, namespace: &'static str) -> Self {
        let client = cluster.client().await.unwrap();
        super::namespace(&client, namespace).await;
        let cloud = Cloud::start(cluster, namespace, &[]).await;
        let echo = echo(cluster).await;
        let providers = cluster.dir().join(format!("{namespace}-providers.yaml"));
        let text = format!(
            "providers:\n- name: local\n  type: mock\n  mock: {{url: 'http://{}'}}\n",
            cloud.address
        );
        std::fs::write(&providers, text).unwrap();
        let kubeconfig = cluster
            .service_account_kubeconfig(OPERATOR, OPERATOR)
            .await
            .unwrap();
        let path = |path: &Path| path.to_str().unwrap().to_owned();
        let flags_and_values = [
            ("--providers-config", path(&providers)),
            ("--kubeconfig", path(&kubeconfig)),
            ("--controllers", "proxies".to_owned()),
            ("--namespaces", namespace.to_owned()),
            ("--provisioning-poll", "200ms".into()),
            ("--deletion-poll", "200ms".into()),
            ("--drift-poll", "500ms".into()),
            // On a busy machine, the passes that are running at SIGTERM may need long.
            ("--shutdown-grace", "2m".into()),
            ("--echo-url", echo.url()),
            ("--echo-key-file", path(&echo.key_file())),
            ("--probe-ca-file", path(&echo.ca_file())),
            // External proxies of the tests are on loopback.
            ("--allow-proxy-cidrs", "127.0.0.0/8".into()),
            (
                "--log-level",
                "info,proxy_operator=debug,providers=debug,controller_kit=debug".into(),
            ),
        ];
        let flags = flags_and_values
            .into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value])
            .collect();
        Self {
            cluster,
            client,
            namespace,
            cloud,
            flags,
            echo,
        }
    }

    /// Changes a flag for operators that are started later.
    pub(crate) fn set_flag(&mut self, flag: &str, value: &str) {
        let index = self.flags.iter().position(|known| known == flag).unwrap();
        value.clone_into(&mut self.flags[index + 1]);
    }

    pub(crate) fn proxies(&self) -> Api<Proxy> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    pub(crate) fn pools(&self) -> Api<ProxyPool> {
        Api::namespaced(self.client.clone(), self.namespace)
    }

    /// Creates a Proxy and waits until it is ready.
    pub(crate) async fn create_ready_proxy(&self, name: &str, spec: ProxySpec) -> Proxy {
        create(&self.proxies(), &proxy(name, spec)).await;
        self.wait_until_ready(name).await
    }

    pub(crate) async fn wait_until_ready(&self, name: &str) -> Proxy {
        wait_until(&self.proxies(), name, "the proxy to be ready", ready).await
    }

    /// Patches a Proxy.
    pub(crate) async fn patch(&self, name: &str, change: Value) {
        patch(&self.proxies(), name, change).await;
    }

    /// Returns all instances of a Proxy in the cloud, including deleted ones, the oldest first.
    pub(crate) async fn instances_of(&self, proxy: &Proxy) -> Vec<CreatedInstance> {
        let client = &self.cloud.client;
        client.created_instances(&uid_label(proxy)).await.unwrap()
    }

    /// Waits for an event with this reason whose note contains `text`.
    pub(crate) async fn wait_for_event(&self, reason: &str, text: &str) {
        let events: Api<Event> = Api::namespaced(self.client.clone(), self.namespace);
        wait_for(&format!("an event {reason}: {text}"), async || {
            let list = events.list(&ListParams::default()).await.unwrap();
            let matches = |event: &Event| {
                event.reason.as_deref() == Some(reason)
                    && event.note.as_deref().unwrap_or_default().contains(text)
            };
            list.iter().any(matches).then_some(())
        })
        .await;
    }

    /// Lets the operator read Secrets in the namespace, as docs/fleet/credentials.md shows.
    pub(crate) fn allow_secrets(&self) {
        self.allow_secrets_for("proxy-operator");
    }

    /// Lets lease-apiserver read Secrets in the namespace.
    pub(crate) fn allow_secrets_for_leases(&self) {
        self.allow_secrets_for("lease-apiserver");
    }

    fn allow_secrets_for(&self, program: &str) {
        kubectl(
            self.cluster,
            &[
                "create",
                "rolebinding",
                &format!("{program}-secrets"),
                "-n",
                self.namespace,
                &format!("--clusterrole={program}-secrets"),
                &format!("--serviceaccount=proxy-operator:{program}"),
            ],
        );
    }

    /// Lets the doctor see a leader in this namespace. It takes an operator that has neither a Lease
    /// nor a pod for dead.
    pub(crate) fn show_a_leader(&self, namespace: &str) {
        let lease = super::repository().join("testing/operator-lease.yaml");
        kubectl(
            self.cluster,
            &["create", "-n", namespace, "-f", lease.to_str().unwrap()],
        );
    }

    /// Starts an operator without leader election.
    pub(crate) fn operator(&self) -> Operator {
        self.operator_with(&["--no-leader-elect"])
    }

    pub(crate) fn operator_with(&self, flags: &[&str]) -> Operator {
        let admin = SocketAddr::from(([127, 0, 0, 1], self.cluster.free_port().unwrap()));
        let mut command = Command::new(env!("CARGO_BIN_EXE_proxy-operator"));
        command
            .args(&self.flags)
            .args(["--bind-address", &admin.to_string()])
            .args(flags)
            // A debug build needs long to parse the CA certificates of the system.
            .env("SSL_CERT_FILE", self.echo.ca_file());
        let name = format!("{}-operator-{}", self.namespace, admin.port());
        Operator {
            process: self.cluster.spawn(&name, command).unwrap(),
            admin,
        }
    }
}

/// A process of the operator.
pub(crate) struct Operator {
    pub(crate) process: Process,
    /// Address of the admin endpoint.
    pub(crate) admin: SocketAddr,
}

impl Operator {
    /// Counts how often the operator has read an instance from the cloud. It does so each time it
    /// reconciles a Proxy that has one.
    pub(crate) const INSTANCE_READS: &str =
        r#"proxy_operator_provider_requests_total{op="get",provider="local",result="ok"}"#;

    /// Returns the status code and the body; 0 if the operator does not answer.
    pub(crate) async fn get(&self, path: &str) -> (u16, String) {
        let client = hyper_util::client::legacy::Client::builder(TokioExecutor::new())
            .build_http::<Empty<Bytes>>();
        let answer = client
            .get(format!("http://{}{path}", self.admin).parse().unwrap())
            .await;
        let Ok(answer) = answer else {
            return (0, String::new());
        };
        let code = answer.status().as_u16();
        let body = answer.into_body().collect().await.unwrap().to_bytes();
        (code, String::from_utf8_lossy(&body).into_owned())
    }

    /// Reads a metric of the operator. `metric` has all labels, as in the text format. Returns 0 if there is no such metric.
    pub(crate) async fn metric(&self, metric: &str) -> f64 {
        let (_, text) = self.get("/metrics").await;
        let value = text.lines().find_map(|line| line.strip_prefix(metric));
        value.map_or(0.0, |value| value.trim().parse().unwrap())
    }

    /// Waits until a counter has grown by `count`.
    pub(crate) async fn wait_for_increase(&self, metric: &str, count: f64) {
        let before = self.metric(metric).await;
        wait_for(&format!("{count} more of {metric}"), async || {
            (self.metric(metric).await >= before + count).then_some(())
        })
        .await;
    }
}
