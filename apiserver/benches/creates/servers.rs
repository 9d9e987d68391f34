//! Starts lease-apiserver, proxy-operator and the *instant peer*, a server for comparison that stores nothing and
//! answers at once. All are release builds, and end with the cluster.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::connect::Server;
use bench_support::load;
use bench_support::process::program;
use bytes::Bytes;
use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use devcluster::{Cluster, Process};
use http::Method;

use crate::instant;

/// A server that is registered and available.
pub(crate) struct Served {
    pub(crate) process: Process,
    pub(crate) port: u16,
}

const READY_TIMEOUT: Duration = Duration::from_mins(1);
/// The longest wait until kube-controller-manager watches a new API. It looks for new ones every 30 seconds.
const WATCHED_TIMEOUT: Duration = Duration::from_secs(90);
const WATCHED_INTERVAL: Duration = Duration::from_millis(200);

/// Starts lease-apiserver with its store in `folder`. Its user has all rights, which does not affect the results.
pub(crate) async fn start_lease_apiserver(cluster: &Cluster, folder: &Path) -> Result<Served> {
    let port = cluster.free_port()?;
    let registered = cluster
        .register_apiservice(LEASE_GROUP, LEASE_VERSION, port)
        .await?;
    let kubeconfig = cluster.user_kubeconfig("lease-apiserver", &["system:masters"])?;
    let mut command = Command::new(lease_apiserver_program());
    command
        .arg("--kubeconfig")
        .arg(kubeconfig)
        .args(["--bind-address", "127.0.0.1"])
        .args(["--secure-port", &port.to_string()])
        // Most measurements create all their leases for one pod.
        .args(["--max-leases-per-namespace", "1000000"])
        .args(["--max-leases-per-pod", "1000000"])
        .args([
            "--admin-address",
            &format!("127.0.0.1:{}", cluster.free_port()?),
        ])
        .arg("--tls-cert-file")
        .arg(&registered.files.cert)
        .arg("--tls-private-key-file")
        .arg(&registered.files.key)
        .arg("--store")
        .arg(store_url(folder));
    let process = cluster.spawn("lease-apiserver", command)?;
    wait_for_api(cluster, &process, LEASE_GROUP, LEASE_VERSION).await?;
    Ok(Served { process, port })
}

pub(crate) fn lease_apiserver_program() -> PathBuf {
    program("lease-apiserver", BUILT)
}

/// The value of `--store` for the store in `folder`.
pub(crate) fn store_url(folder: &Path) -> String {
    format!("redb://{}", folder.join("leases.redb").display())
}

pub(crate) async fn start_instant_peer(cluster: &Cluster) -> Result<Served> {
    let port = cluster.free_port()?;
    let registered = cluster
        .register_apiservice(instant::GROUP, instant::VERSION, port)
        .await?;
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["instant", "--port", &port.to_string()])
        .arg("--cert")
        .arg(&registered.files.cert)
        .arg("--key")
        .arg(&registered.files.key);
    let process = cluster.spawn("instant-peer", command)?;
    wait_for_api(cluster, &process, instant::GROUP, instant::VERSION).await?;
    Ok(Served { process, port })
}

/// Sets the response of the instant peer, and waits until kube-controller-manager watches it. The
/// other servers have to send events to such a watch, so the peer would be unfairly fast without
/// one. APIs that were registered earlier are watched by then too.
pub(crate) async fn prepare_instant_peer(
    cluster: &Cluster,
    instant: &Served,
    answer: String,
) -> Result<()> {
    let server = Server::new(instant.port, cluster.client_ca().pem(), None)?;
    load::ask(&server, Method::PUT, instant::ANSWER, answer.into()).await?;
    let what = "kube-controller-manager to watch the instant peer";
    let waited = devcluster::wait_for(what, WATCHED_TIMEOUT, async || {
        instant.process.check_running()?;
        tokio::time::sleep(WATCHED_INTERVAL).await;
        let watchers: usize = load::ask(&server, Method::GET, instant::WATCHERS, Bytes::new())
            .await
            .ok()
            .and_then(|answer| String::from_utf8_lossy(&answer).parse().ok())
            .unwrap_or(0);
        // One watch is enough, because the garbage collector and the quota controller share it.
        Ok((watchers > 0).then_some(()))
    });
    Ok(waited.await?)
}

/// Starts proxy-operator if there is a release build.
pub(crate) async fn start_operator(cluster: &Cluster, folder: &Path) -> Result<Option<Process>> {
    let program = program("proxy-operator", BUILT);
    if !program.is_file() {
        return Ok(None);
    }
    let kubeconfig = cluster.user_kubeconfig("proxy-operator", &["system:masters"])?;
    let providers = folder.join("providers.yaml");
    // No proxy is managed, so this provider gets no requests.
    let text = "providers:\n- name: nobody\n  type: mock\n  mock:\n    url: http://127.0.0.1:9\n";
    std::fs::write(&providers, text).context("cannot write the providers file")?;
    let admin = format!("127.0.0.1:{}", cluster.free_port()?);
    let mut command = Command::new(program);
    command
        .arg("--kubeconfig")
        .arg(kubeconfig)
        .arg("--providers-config")
        .arg(providers)
        .args(["--bind-address", &admin, "--no-leader-elect"]);
    let process = cluster.spawn("proxy-operator", command)?;
    wait_for_port(&process, &admin).await?;
    Ok(Some(process))
}

/// Waits until kube-apiserver shows the API of `process` as available.
async fn wait_for_api(
    cluster: &Cluster,
    process: &Process,
    group: &str,
    version: &str,
) -> Result<()> {
    let available = cluster.wait_apiservice_available(group, version).await;
    // If the process has exited, report that first, because its log says more than kube-apiserver's
    // error.
    process.check_running()?;
    Ok(available?)
}

async fn wait_for_port(process: &Process, address: &str) -> Result<()> {
    let waited = devcluster::wait_for(process.name(), READY_TIMEOUT, async || {
        process.check_running()?;
        Ok(tokio::net::TcpStream::connect(address).await.ok().map(drop))
    });
    Ok(waited.await?)
}

/// The program that cargo has built for this benchmark. The other programs are beside it.
const BUILT: &str = env!("CARGO_BIN_EXE_lease-apiserver");

/// `<target>/bench`, where results and data go.
pub(crate) fn bench_folder() -> PathBuf {
    Path::new(BUILT)
        .ancestors()
        .nth(2)
        .unwrap_or_else(|| Path::new("."))
        .join("bench")
}
