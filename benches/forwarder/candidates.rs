//! Starts the forwarder, squid and tinyproxy, each chained to the same upstream proxy.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bench_support::{machine, process};
use devcluster::{Cluster, Process, wait_for};
use serde_json::json;

use crate::environment::{Environment, program};
use crate::prepare::{self, NAMESPACE};
use crate::traffic;

const TIMEOUT: Duration = Duration::from_mins(2);

/// A running proxy server that takes part in the comparison.
pub(crate) struct Candidate {
    pub(crate) name: &'static str,
    pub(crate) address: SocketAddr,
    process: Process,
}

/// The settings that all candidates share.
pub(crate) struct Setup<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) upstream: SocketAddr,
    pub(crate) open_files: u32,
}

impl Candidate {
    pub(crate) fn resident_mib(&self) -> Result<f64> {
        family(self.process.pid())?
            .into_iter()
            .map(machine::resident_mib)
            .sum()
    }

    pub(crate) fn processor_time(&self) -> Result<Duration> {
        family(self.process.pid())?
            .into_iter()
            .map(process::processor_time)
            .sum()
    }
}

/// A process and its descendants, such as the workers of squid.
fn family(pid: i32) -> Result<Vec<i32>> {
    let children = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
    let mut all = vec![pid];
    for child in children.split_whitespace() {
        all.extend(family(child.parse()?)?);
    }
    Ok(all)
}

impl Setup<'_> {
    /// Starts our forwarder, which leases the upstream proxy from a real lease-apiserver.
    pub(crate) async fn forwarder(&self, env: &Environment) -> Result<Candidate> {
        let proxy = json!({
            "apiVersion": "crawl.example.com/v1alpha1",
            "kind": "Proxy",
            "metadata": {"name": "upstream"},
            "spec": {
                "mode": "External",
                "endpoint": {"host": self.upstream.ip(), "port": self.upstream.port()},
                "healthCheck": {"probes": ["http://probe.example.com/"]},
            },
        });
        prepare::create(&env.proxies(), proxy).await?;
        let address = self.free_address()?;
        let mut command = Command::new(program("kubectl-px"));
        command.args(["connect", "--namespace", NAMESPACE, "--site", "example.com"]);
        command.args([
            "--listen-without-auth=none",
            "--listen",
            &address.to_string(),
        ]);
        command.env("KUBECONFIG", self.cluster.kubeconfig_path());
        self.start("forwarder", address, command).await
    }

    pub(crate) async fn squid(&self, workers: u16) -> Result<Candidate> {
        let address = self.free_address()?;
        let host = self.upstream.ip();
        let port = self.upstream.port();
        let files = self.open_files;
        let config = format!(
            "http_port {address}
            workers {workers}
            max_filedescriptors {files}
            cache_peer {host} parent {port} 0 no-query no-digest no-netdb-exchange default
            never_direct allow all
            http_access allow all
            cache deny all
            cache_mem 0
            memory_cache_shared off
            access_log none
            cache_log /dev/null
            client_db off
            pinger_enable off
            pid_filename none
            via off
            forwarded_for delete
            shutdown_lifetime 0 seconds
            "
        );
        let mut command = Command::new(installed("squid")?);
        // The name of its shared memory must be unique.
        command.args(["-d", "1", "-n", &format!("bench{}", address.port())]);
        command.arg(if workers == 1 { "-N" } else { "--foreground" });
        command.arg("-f").arg(self.write("squid.conf", &config)?);
        self.start("squid", address, command).await
    }

    pub(crate) async fn tinyproxy(&self) -> Result<Candidate> {
        let address = self.free_address()?;
        let port = address.port();
        let upstream = self.upstream;
        let files = self.open_files;
        let config = format!(
            "Listen 127.0.0.1
            Port {port}
            MaxClients {files}
            Timeout 600
            LogLevel Critical
            DisableViaHeader Yes
            Upstream http {upstream}
            "
        );
        let mut command = Command::new(installed("tinyproxy")?);
        command
            .args(["-d", "-c"])
            .arg(self.write("tinyproxy.conf", &config)?);
        self.start("tinyproxy", address, command).await
    }

    fn free_address(&self) -> Result<SocketAddr> {
        Ok((Ipv4Addr::LOCALHOST, self.cluster.free_port()?).into())
    }

    fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.cluster.dir().join(name);
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        std::fs::write(&path, lines.join("\n")).with_context(|| format!("cannot write {name}"))?;
        Ok(path.display().to_string())
    }

    /// Starts a candidate, and returns when a tunnel through it has worked.
    async fn start(
        &self,
        name: &'static str,
        address: SocketAddr,
        command: Command,
    ) -> Result<Candidate> {
        let process = self.cluster.spawn(name, command)?;
        let works = async || {
            process.check_running()?;
            Ok(traffic::use_one_tunnel(address).ok())
        };
        let started = wait_for(&format!("a tunnel through {name}"), TIMEOUT, works).await;
        started.with_context(|| process.log())?;
        Ok(Candidate {
            name,
            address,
            process,
        })
    }
}

/// Returns the path of a program that the system has installed.
fn installed(name: &str) -> Result<String> {
    let paths = ["/usr/sbin", "/usr/bin"].map(|folder| format!("{folder}/{name}"));
    let found = paths.into_iter().find(|path| Path::new(path).exists());
    found.with_context(|| format!("{name} is not installed: run hack/proxy-servers.sh"))
}
