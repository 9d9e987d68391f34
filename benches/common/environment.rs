//! Starts the processes that the benchmarks need on a control plane, as release builds: mock-cloud,
//! lease-apiserver, the operator, and the *echo target*, which is the server that the operator's probes are sent
//! to.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use devcluster::{Cluster, Process, wait_for};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use runtime_kit::Clock;

use crate::prepare::{NAMESPACE, OPERATOR};
use crate::scrape::{self, Scrape};

const TIMEOUT: Duration = Duration::from_mins(1);

/// A control plane with mock-cloud, the echo target and lease-apiserver.
pub(crate) struct Environment {
    pub(crate) cluster: Cluster,
    pub(crate) client: Client,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) cloud: mock_cloud::client::Client,
    first_lease_apiserver: Process,
    restarted_lease_apiserver: OnceLock<Process>,
    lease_flags: Vec<String>,
    pub(crate) lease_port: u16,
    /// The processes of mock-cloud and of the echo target.
    others: Vec<Process>,
    /// The flags that each operator gets.
    flags: Vec<String>,
    folder: PathBuf,
}

/// A running proxy-operator, with the address of its metrics.
pub(crate) struct Operator {
    pub(crate) process: Process,
    pub(crate) admin: SocketAddr,
}

impl Environment {
    /// Starts all processes except the operator.
    pub(crate) async fn start(
        cluster: Cluster,
        client: Client,
        folder: &Path,
        clock: &Arc<dyn Clock>,
    ) -> Result<Self> {
        let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let cloud_address = local(cluster.free_port()?);
        let mut command = Command::new(program("mock-cloud"));
        command.args(["serve", "--listen", &cloud_address.to_string(), "--state"]);
        command.arg(folder.join("cloud"));
        let cloud = cluster.spawn("mock-cloud", command)?;
        cloud.wait_for_log("listening on", TIMEOUT).await?;

        let echo_address = local(cluster.free_port()?);
        let echo_folder = folder.join("echo");
        let mut command = Command::new(program("proxy-operator"));
        command.args([
            "echo",
            "--listen",
            &echo_address.to_string(),
            "--self-signed-dir",
        ]);
        command.arg(&echo_folder);
        let echo = cluster.spawn("echo", command)?;
        wait_for("the keys of the echo target", TIMEOUT, async || {
            let made = ["echo.key", "ca.crt"].map(|file| echo_folder.join(file).exists());
            Ok(made.iter().all(|made| *made).then_some(()))
        })
        .await?;

        let lease_port = cluster.free_port()?;
        let lease_flags = prepare_lease_apiserver(&cluster, folder, lease_port).await?;
        let first_lease_apiserver = spawn_lease_apiserver(&cluster, &lease_flags)?;
        let available = cluster
            .wait_apiservice_available(LEASE_GROUP, LEASE_VERSION)
            .await;
        // If the process has exited, its log says more than the aggregator's error.
        first_lease_apiserver.check_running()?;
        available?;

        let providers = folder.join("providers.yaml");
        let text = format!(
            "providers:\n- name: local\n  type: mock\n  mock: {{url: 'http://{cloud_address}'}}\n"
        );
        std::fs::write(&providers, text).context("cannot write the providers file")?;
        let kubeconfig = cluster
            .service_account_kubeconfig(OPERATOR, OPERATOR)
            .await?;
        let path = |path: &Path| path.display().to_string();
        let flags_and_values = [
            ("--controllers", "proxies".to_owned()),
            ("--providers-config", path(&providers)),
            ("--kubeconfig", path(&kubeconfig)),
            ("--leader-elect-namespace", OPERATOR.to_owned()),
            ("--echo-url", format!("https://{echo_address}")),
            ("--echo-key-file", path(&echo_folder.join("echo.key"))),
            ("--probe-ca-file", path(&echo_folder.join("ca.crt"))),
        ];
        let flags = flags_and_values
            .into_iter()
            .flat_map(|(flag, value)| [flag.to_owned(), value])
            .collect();
        Ok(Self {
            client,
            clock: Arc::clone(clock),
            cloud: mock_cloud::client::Client::new(cloud_address),
            first_lease_apiserver,
            restarted_lease_apiserver: OnceLock::new(),
            lease_flags,
            lease_port,
            others: vec![cloud, echo],
            flags,
            folder: folder.to_owned(),
            cluster,
        })
    }

    /// Starts the operator with its default flags and `flags`. Does not wait until it is ready.
    pub(crate) fn start_operator(&self, flags: &[&str]) -> Result<Operator> {
        let admin = SocketAddr::from((Ipv4Addr::LOCALHOST, self.cluster.free_port()?));
        let mut command = Command::new(program("proxy-operator"));
        command
            .args(&self.flags)
            .args(flags)
            .args(["--bind-address", &admin.to_string()])
            .args(["--identity", &format!("operator-{}", admin.port())])
            .current_dir(&self.folder);
        Ok(Operator {
            process: self.cluster.spawn("proxy-operator", command)?,
            admin,
        })
    }

    pub(crate) fn lease_apiserver(&self) -> &Process {
        let restarted = self.restarted_lease_apiserver.get();
        restarted.unwrap_or(&self.first_lease_apiserver)
    }

    /// Kills lease-apiserver, and starts it again on the same store. Does not wait until it is ready.
    pub(crate) fn restart_lease_apiserver(&self) -> Result<()> {
        self.first_lease_apiserver.kill9()?;
        let process = spawn_lease_apiserver(&self.cluster, &self.lease_flags)?;
        let restarted = self.restarted_lease_apiserver.set(process);
        restarted
            .ok()
            .context("lease-apiserver was restarted before")
    }

    /// Returns an error if a process has exited.
    pub(crate) fn check_running(&self) -> Result<()> {
        self.cluster.check_running()?;
        self.lease_apiserver().check_running()?;
        for process in &self.others {
            process.check_running()?;
        }
        Ok(())
    }

    /// Returns all processes except the operator.
    pub(crate) fn processes(&self) -> impl Iterator<Item = &Process> {
        let ours = std::iter::once(self.lease_apiserver()).chain(&self.others);
        ours.chain(self.cluster.processes())
    }

    pub(crate) fn proxies(&self) -> Api<Proxy> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    pub(crate) fn pools(&self) -> Api<ProxyPool> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }

    pub(crate) async fn read_proxies(&self) -> Result<Vec<Proxy>> {
        let mut proxies = self.proxies().list(&ListParams::default()).await?.items;
        proxies.sort_by_key(ResourceExt::name_any);
        Ok(proxies)
    }

    /// Reads the metric `apiserver_request_total` of kube-apiserver.
    pub(crate) async fn kube_requests(&self) -> Result<Scrape> {
        let request = http::Request::get("/metrics").body(Vec::new())?;
        let text = self.client.request_text(request).await?;
        // Other metrics have label values that [`Scrape::parse`] does not support.
        let lines = text
            .lines()
            .filter(|line| line.starts_with("apiserver_request_total{"));
        Scrape::parse(&lines.collect::<Vec<_>>().join("\n"))
    }

    /// Counts all writes to Proxies, ProxyPools and events, by any client.
    pub(crate) async fn object_writes(&self) -> Result<f64> {
        let scrape = self.kube_requests().await?;
        Ok(scrape.sum("apiserver_request_total", |labels| {
            let label = |name: &str| labels.get(name).map_or("", String::as_str);
            let writes = [
                "POST",
                "PUT",
                "PATCH",
                "APPLY",
                "DELETE",
                "DELETECOLLECTION",
            ];
            writes.contains(&label("verb"))
                && (label("group") == crawl_api::names::GROUP || label("resource") == "events")
        }))
    }
}

impl Operator {
    pub(crate) async fn scrape(&self) -> Result<Scrape> {
        self.process.check_running()?;
        scrape::scrape(self.admin).await
    }

    /// Counts reconciles of Proxies. Returns 0 while the operator does not answer.
    pub(crate) async fn proxy_passes(&self) -> Result<f64> {
        self.process.check_running()?;
        let Ok(scrape) = scrape::scrape(self.admin).await else {
            return Ok(0.0);
        };
        Ok(scrape.sum("controller_runtime_reconcile_total", |labels| {
            labels.get("controller").is_some_and(|name| name == "proxy")
        }))
    }
}

/// Registers the lease API on this port. Returns the flags with which lease-apiserver serves it as an administrator.
async fn prepare_lease_apiserver(
    cluster: &Cluster,
    folder: &Path,
    port: u16,
) -> Result<Vec<String>> {
    let registered = cluster
        .register_apiservice(LEASE_GROUP, LEASE_VERSION, port)
        .await?;
    let kubeconfig = cluster.user_kubeconfig("lease-apiserver", &["system:masters"])?;
    Ok(vec![
        "--bind-address=127.0.0.1".to_owned(),
        format!("--admin-address=127.0.0.1:{}", cluster.free_port()?),
        format!("--secure-port={port}"),
        format!("--store=redb://{}", folder.join("leases.redb").display()),
        // All leases of a benchmark are in one namespace, and may belong to few pods.
        "--max-leases-per-namespace=1000000".to_owned(),
        "--max-leases-per-pod=1000000".to_owned(),
        format!("--kubeconfig={}", kubeconfig.display()),
        format!("--tls-cert-file={}", registered.files.cert.display()),
        format!("--tls-private-key-file={}", registered.files.key.display()),
    ])
}

fn spawn_lease_apiserver(cluster: &Cluster, flags: &[String]) -> Result<Process> {
    let mut command = Command::new(program("lease-apiserver"));
    command.args(flags);
    Ok(cluster.spawn("lease-apiserver", command)?)
}

/// The operator that cargo has built for this benchmark. The other programs are beside it.
const BUILT: &str = env!("CARGO_BIN_EXE_proxy-operator");

pub(crate) fn program(name: &str) -> PathBuf {
    bench_support::process::program(name, BUILT)
}

/// Returns `<target>/bench`, the folder of results and data.
pub(crate) fn bench_folder() -> PathBuf {
    let target = Path::new(BUILT)
        .ancestors()
        .nth(2)
        .unwrap_or_else(|| Path::new("."));
    target.join("bench")
}
