//! Tests on a real control plane, and their shared [`TestCluster`]. lease-apiserver runs there as a process,
//! with its own ServiceAccount and the roles of `config/`. No operator runs, so the tests write the status of
//! their proxies themselves.

#![allow(unreachable_pub, reason = "helpers of tests")]

mod apply;
pub mod backups;
mod balancer;
mod batches;
mod cooldowns;
mod demand;
mod leases;
mod memory_share;
mod namespaces;
mod quotas;
mod references;
mod replicas;
mod selectors;
mod sessions;
mod troubled_cluster;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crawl_api::lease::{LEASE_GROUP, LEASE_VERSION};
use devcluster::{Cluster, Options, Process};
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use crate::lease;

/// The longest time for which a test waits for a condition.
const DEADLINE: Duration = Duration::from_mins(2);

/// A control plane with lease-apiserver, as one test sees it.
pub struct TestCluster {
    pub control_plane: Arc<Cluster>,
    /// The test's namespace. It has the ServiceAccount `crawler`, which may create leases.
    pub namespace: String,
    /// It is `None` before the first start, and while the server is stopped.
    server: Option<Arc<Process>>,
    /// The flags of the server.
    arguments: Vec<String>,
    /// The number of times that the server was started. Each start has a log of its own.
    starts: u32,
}

impl TestCluster {
    /// Starts a control plane and lease-apiserver. There are the namespaces `fleet` and `crawlers`.
    pub async fn start() -> Self {
        let mut cluster = Self::without_crds().await;
        cluster.install_crds();
        cluster.serve();
        cluster.available().await;
        cluster
    }

    /// A cluster that several tests use, each in another namespace. A test that stops the server or changes its flags
    /// needs a cluster of its own, from [`Self::start`] or [`Self::without_crds`].
    pub async fn shared() -> Self {
        static CLUSTER: OnceCell<TestCluster> = OnceCell::const_new();
        static NAMESPACES: AtomicU32 = AtomicU32::new(0);
        let shared = CLUSTER.get_or_init(Self::start).await;
        let number = NAMESPACES.fetch_add(1, Ordering::Relaxed);
        let cluster = Self {
            control_plane: Arc::clone(&shared.control_plane),
            namespace: format!("crawlers-{number}"),
            server: shared.server.clone(),
            arguments: shared.arguments.clone(),
            starts: shared.starts,
        };
        cluster.create_namespace();
        cluster
    }

    /// Starts a control plane without the CRDs and without lease-apiserver.
    pub async fn without_crds() -> Self {
        let control_plane = Cluster::start(Options::default()).await.unwrap();
        let port = control_plane.free_port().unwrap();
        let registered = control_plane
            .register_apiservice(LEASE_GROUP, LEASE_VERSION, port)
            .await
            .unwrap();
        let mut cluster = Self {
            control_plane: Arc::new(control_plane),
            namespace: "crawlers".to_owned(),
            server: None,
            arguments: Vec::new(),
            starts: 0,
        };
        for namespace in ["proxy-operator", "fleet"] {
            cluster.kubectl(&["create", "namespace", namespace]);
        }
        cluster.apply_file("config/rbac/lease-apiserver.yaml");
        cluster.create_namespace();
        let kubeconfig = cluster
            .control_plane
            .service_account_kubeconfig("proxy-operator", "lease-apiserver")
            .await
            .unwrap();
        let admin = cluster.control_plane.free_port().unwrap();
        let path = |path: &Path| path.to_str().unwrap().to_owned();
        cluster.arguments = [
            format!("--secure-port={port}"),
            "--bind-address=127.0.0.1".to_owned(),
            format!("--admin-address=127.0.0.1:{admin}"),
            format!("--kubeconfig={}", path(&kubeconfig)),
            format!("--tls-cert-file={}", path(&registered.files.cert)),
            format!("--tls-private-key-file={}", path(&registered.files.key)),
            format!(
                "--store=redb://{}",
                path(&cluster.control_plane.dir().join("leases.redb"))
            ),
            "--shutdown-grace=3s".to_owned(),
        ]
        .into();
        cluster
    }

    fn create_namespace(&self) {
        let namespace = &*self.namespace;
        self.kubectl(&["create", "namespace", namespace]);
        self.kubectl(&["-n", namespace, "create", "serviceaccount", "crawler"]);
        self.kubectl(&[
            "-n",
            namespace,
            "create",
            "rolebinding",
            "crawler",
            "--clusterrole=crawl-leaser",
            &format!("--serviceaccount={namespace}:crawler"),
        ]);
    }

    /// The kubeconfig of the ServiceAccount `crawler`.
    pub async fn crawler(&self) -> PathBuf {
        let kubeconfig = self
            .control_plane
            .service_account_kubeconfig(&self.namespace, "crawler");
        kubeconfig.await.unwrap()
    }

    pub fn install_crds(&self) {
        self.apply_file("config/crd");
        self.kubectl(&[
            "wait",
            "--for=condition=Established",
            "crd",
            "--all",
            "--timeout=30s",
        ]);
    }

    /// Starts the server, but does not wait until it is ready.
    pub fn serve(&mut self) {
        self.starts += 1;
        let mut command = Command::new(env!("CARGO_BIN_EXE_lease-apiserver"));
        command.args(&self.arguments);
        let name = format!("lease-apiserver-{}", self.starts);
        self.server = Some(Arc::new(self.control_plane.spawn(&name, command).unwrap()));
    }

    /// Starts the server with changed flags, which all later starts keep.
    pub fn serve_with(&mut self, flags: &[&str]) {
        self.arguments = self.with_flags(flags);
        self.serve();
    }

    /// The arguments of the server, in which each of `flags` replaces the one with the same name, or is added.
    fn with_flags(&self, flags: &[&str]) -> Vec<String> {
        fn name(flag: &str) -> &str {
            flag.split('=').next().unwrap_or_default()
        }
        let mut arguments = self.arguments.clone();
        arguments.retain(|argument| !flags.iter().any(|flag| name(flag) == name(argument)));
        arguments.extend(flags.iter().map(|flag| (*flag).to_owned()));
        arguments
    }

    pub fn is_running(&self) -> bool {
        self.server
            .as_ref()
            .is_some_and(|server| server.check_running().is_ok())
    }

    /// Waits until the lease API answers through kube-apiserver.
    pub async fn available(&self) {
        if let Err(error) = self
            .control_plane
            .wait_apiservice_available(LEASE_GROUP, LEASE_VERSION)
            .await
        {
            panic!("{error}\n{}", self.log());
        }
        self.until("the lease API answers", || {
            self.try_kubectl(&["get", "proxyleases", "-A"])
                .status
                .success()
                .then_some(())
        })
        .await;
    }

    /// The log of the server's present process.
    pub fn log(&self) -> String {
        self.server
            .as_ref()
            .map(|server| server.log())
            .unwrap_or_default()
    }

    /// Ends the server with SIGKILL.
    pub fn kill(&mut self) {
        self.server.take().unwrap().kill9().unwrap();
    }

    /// Starts another replica with changed flags.
    pub fn spawn_with(&self, name: &str, flags: &[&str]) -> Process {
        let mut command = Command::new(env!("CARGO_BIN_EXE_lease-apiserver"));
        command.args(self.with_flags(flags));
        self.control_plane.spawn(name, command).unwrap()
    }

    /// Returns whether the server's `/readyz` succeeds, and its text. Returns `None` if the server does not
    /// answer.
    pub fn ready(&self) -> Option<(bool, String)> {
        ready_at(self.admin_address())
    }

    fn admin_address(&self) -> &str {
        let address = self
            .arguments
            .iter()
            .find_map(|argument| argument.strip_prefix("--admin-address="));
        address.unwrap()
    }

    pub fn metrics(&self) -> String {
        let output = Command::new("curl")
            .args(["-s", &format!("http://{}/metrics", self.admin_address())])
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }
}

/// Runs kubectl, and waits for conditions.
impl TestCluster {
    /// Runs a command as the administrator. It may fail.
    pub fn try_kubectl(&self, arguments: &[&str]) -> Output {
        self.control_plane.kubectl(arguments).unwrap()
    }

    /// Runs a command as the administrator. It must succeed, and its stdout is returned.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        self.expect_success(self.try_kubectl(arguments), arguments)
    }

    /// Like [`Self::kubectl`], but as the user of `kubeconfig`.
    pub fn kubectl_as(&self, kubeconfig: &Path, arguments: &[&str]) -> String {
        self.expect_success(
            self.control_plane
                .kubectl_as(kubeconfig, arguments)
                .unwrap(),
            arguments,
        )
    }

    /// Runs a command that must fail, and returns its stderr.
    pub fn kubectl_fails(&self, kubeconfig: &Path, arguments: &[&str]) -> String {
        let output = self
            .control_plane
            .kubectl_as(kubeconfig, arguments)
            .unwrap();
        assert!(
            !output.status.success(),
            "kubectl {arguments:?} succeeded: {}",
            String::from_utf8_lossy(&output.stdout)
        );
        String::from_utf8(output.stderr).unwrap()
    }

    fn expect_success(&self, output: Output, arguments: &[&str]) -> String {
        assert!(
            output.status.success(),
            "kubectl {arguments:?}: {}\n{}",
            String::from_utf8_lossy(&output.stderr),
            self.log()
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Applies a file or a folder. `path` is relative to the root of the repository.
    pub fn apply_file(&self, path: &str) {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let path = root.join(path);
        self.kubectl(&["apply", "--server-side", "-f", path.to_str().unwrap()]);
    }

    pub fn apply(&self, object: &Value) -> String {
        self.kubectl(&["apply", "-f", self.file(object).to_str().unwrap()])
    }

    /// Writes an object into a file. That replaces the file of an earlier object with the same kind and name.
    pub fn file(&self, object: &Value) -> PathBuf {
        let name = object["metadata"]["name"].as_str().unwrap_or("unnamed");
        let kind = object["kind"].as_str().unwrap();
        let file = format!("{}-{kind}-{name}.json", self.namespace);
        let path = self.control_plane.dir().join(file);
        std::fs::write(&path, object.to_string()).unwrap();
        path
    }

    /// Repeats `probe` until it returns something.
    pub async fn until<T>(&self, what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
        match devcluster::wait_for(what, DEADLINE, async || Ok(probe())).await {
            Ok(value) => value,
            Err(error) => panic!("{error}\n{}", self.log()),
        }
    }
}

/// Objects in [`TestCluster::namespace`].
impl TestCluster {
    /// Writes a lease into a file.
    pub fn lease_file(&self, name: &str, spec: &Value) -> PathBuf {
        let mut lease = lease(name, spec);
        lease["metadata"]["namespace"] = json!(self.namespace);
        self.file(&lease)
    }

    /// Creates a healthy External proxy, with the status that the operator would write.
    pub fn proxy(&self, name: &str, max_leases: u32, exit_ip: &str, labels: &Value) {
        self.apply(&json!({
            "apiVersion": "crawl.example.com/v1alpha1", "kind": "Proxy",
            "metadata": {"name": name, "namespace": self.namespace, "labels": labels},
            "spec": {
                "mode": "External", "maxLeases": max_leases,
                "endpoint": {"host": exit_ip, "port": 3128},
            },
        }));
        self.set_health(name, exit_ip, true);
    }

    /// Writes the status of a proxy, as the operator would after a probe.
    pub fn set_health(&self, name: &str, exit_ip: &str, healthy: bool) {
        let status = json!({"status": {
            "phase": "Ready",
            "endpoint": {"scheme": "http", "host": exit_ip, "port": 3128},
            "exitIP": exit_ip,
            "conditions": [{
                "type": "Healthy", "status": if healthy { "True" } else { "False" },
                "reason": "ProbeSucceeded", "message": "",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }],
        }});
        self.kubectl(&[
            "-n",
            &self.namespace,
            "patch",
            "proxy",
            name,
            "--subresource=status",
            "--type=merge",
            "-p",
            &status.to_string(),
        ]);
    }

    /// Waits until the `ProxyEndpoint` shows that the proxy accepts leases.
    pub async fn accepting(&self, name: &str) {
        self.until("the proxy to accept leases", || {
            let output = self.try_kubectl(&[
                "-n",
                &self.namespace,
                "get",
                "pxe",
                name,
                "-o",
                "jsonpath={.status.accepting}",
            ]);
            (output.stdout == b"true").then_some(())
        })
        .await;
    }

    /// Reads a lease. Returns `None` if kubectl fails, as it does for a lease that does not exist.
    pub fn lease(&self, name: &str) -> Option<Value> {
        let output = self.try_kubectl(&[
            "-n",
            &self.namespace,
            "get",
            "proxylease",
            name,
            "-o",
            "json",
        ]);
        output
            .status
            .success()
            .then(|| serde_json::from_slice(&output.stdout).unwrap())
    }
}

/// Whether `/readyz` at an admin address succeeds, and its text.
pub fn ready_at(address: &str) -> Option<(bool, String)> {
    let output = Command::new("curl")
        .args([
            "-s",
            "-o",
            "-",
            "-w",
            "\n%{http_code}",
            &format!("http://{address}/readyz"),
        ])
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let (body, code) = text.rsplit_once('\n')?;
    // curl prints 000 if it got no response.
    (code != "000").then(|| (code == "200", body.to_owned()))
}
