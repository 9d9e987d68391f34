//! Runs a real etcd for one test, with one member or several. The test can stop, kill, pause and
//! restore each member, which it names by its index.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use aggregated_api::store::etcd::{EtcdStore, Options, Tls};
use devcluster::binaries::{Binaries, Binary};
use devcluster::ports::ReservedPort;
use devcluster::{Process, ProcessGroup, Signal, wait_for};

/// How long anything may take before a test gives up.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(1);

/// A cluster of etcd on loopback. Its processes and data are removed when it is dropped.
pub(crate) struct Etcd {
    members: Vec<Member>,
    program: PathBuf,
    arguments: Vec<String>,
    tls: Option<Tls>,
    group: ProcessGroup,
    folder: tempfile::TempDir,
}

struct Member {
    port: ReservedPort,
    peer_port: ReservedPort,
    /// `None` while the member is stopped.
    process: Option<Process>,
}

impl Etcd {
    /// Starts one member with further arguments.
    pub(crate) async fn start(arguments: &[&str]) -> Self {
        Self::start_members(1, arguments, None).await
    }

    /// Starts a cluster of `count` members. `tls` is what clients use, so `arguments` must then set up
    /// TLS in etcd.
    pub(crate) async fn start_members(count: usize, arguments: &[&str], tls: Option<Tls>) -> Self {
        let binaries = tokio::task::spawn_blocking(|| Binaries::ensure(&[Binary::Etcd]))
            .await
            .unwrap()
            .unwrap();
        let folder = tempfile::tempdir().unwrap();
        let member = |_| Member {
            port: ReservedPort::reserve().unwrap(),
            peer_port: ReservedPort::reserve().unwrap(),
            process: None,
        };
        let mut etcd = Self {
            members: (0..count).map(member).collect(),
            program: binaries.get(Binary::Etcd).unwrap().to_owned(),
            arguments: arguments
                .iter()
                .map(|&argument| argument.to_owned())
                .collect(),
            tls,
            group: ProcessGroup::start(&folder.path().join("logs"), None).unwrap(),
            folder,
        };
        for index in 0..count {
            etcd.spawn(index);
        }
        etcd.wait_until_it_serves().await;
        etcd
    }

    pub(crate) fn port(&self, index: usize) -> u16 {
        self.members[index].port.number()
    }

    pub(crate) fn url(&self, index: usize) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.port(index))
    }

    /// The folder of a member's data.
    pub(crate) fn data(&self, index: usize) -> PathBuf {
        self.folder.path().join(format!("data-{index}"))
    }

    /// How to connect to all members. The timeout is long, because etcd answers late on a busy machine.
    pub(crate) fn options(&self, prefix: &str) -> Options {
        Options {
            timeout: Duration::from_secs(20),
            endpoints: (0..self.members.len())
                .map(|index| self.url(index))
                .collect(),
            tls: self.tls.clone(),
            ..Options::new("", prefix)
        }
    }

    /// Connects a store that keeps its keys under `prefix`.
    pub(crate) async fn connect(&self, prefix: &str) -> EtcdStore {
        EtcdStore::connect(self.options(prefix)).await.unwrap()
    }

    /// Starts a member on the data it had.
    pub(crate) async fn start_again(&mut self, index: usize) {
        self.spawn(index);
        self.wait_until_it_serves().await;
    }

    fn peer_url(&self, index: usize) -> String {
        let port = self.members[index].peer_port.number();
        format!("http://127.0.0.1:{port}")
    }

    /// The value of `--initial-cluster`, by which the members find each other.
    fn cluster(&self) -> String {
        let members =
            (0..self.members.len()).map(|index| format!("member-{index}={}", self.peer_url(index)));
        members.collect::<Vec<_>>().join(",")
    }

    /// Restores the first member from a copy of its database, with `etcdutl snapshot restore`. The
    /// member's folder must be empty.
    pub(crate) async fn restore(&self, database: &Path, flags: &[&str]) {
        let binaries = tokio::task::spawn_blocking(|| Binaries::ensure(&[Binary::Etcdutl]))
            .await
            .unwrap()
            .unwrap();
        let output = Command::new(binaries.get(Binary::Etcdutl).unwrap())
            .args(["snapshot", "restore"])
            .arg(database)
            // A copied database carries no hash, as `etcdctl snapshot save` would add.
            .args(["--skip-hash-check", "--name=member-0"])
            .arg(format!("--data-dir={}", self.data(0).display()))
            .arg(format!("--initial-advertise-peer-urls={}", self.peer_url(0)))
            .arg(format!("--initial-cluster={}", self.cluster()))
            .args(flags)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    fn spawn(&mut self, index: usize) {
        let url = self.url(index);
        let peer = self.peer_url(index);
        let mut command = Command::new(&self.program);
        command
            .arg(format!("--name=member-{index}"))
            .arg(format!("--data-dir={}", self.data(index).display()))
            .arg(format!("--listen-client-urls={url}"))
            .arg(format!("--advertise-client-urls={url}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={}", self.cluster()))
            .arg("--log-level=warn")
            .args(&self.arguments);
        let process = self.group.spawn(&format!("etcd-{index}"), command).unwrap();
        self.members[index].process = Some(process);
    }

    async fn wait_until_it_serves(&self) {
        wait_for("etcd to serve", TIMEOUT, async || {
            for process in self
                .members
                .iter()
                .filter_map(|member| member.process.as_ref())
            {
                process.check_running()?;
            }
            let options = Options {
                timeout: Duration::from_secs(1),
                ..self.options("/probe")
            };
            Ok(EtcdStore::connect(options).await.ok())
        })
        .await
        .unwrap();
    }

    /// Stops a member with SIGTERM, so that its database file is complete.
    pub(crate) async fn stop(&mut self, index: usize) {
        let process = self.members[index].process.take().unwrap();
        process.terminate().await.unwrap();
    }

    /// Kills a member with SIGKILL.
    pub(crate) fn kill(&mut self, index: usize) {
        self.members[index].process.take().unwrap().kill9().unwrap();
    }

    /// Sends a signal to a member. After `SIGSTOP`, it waits until all threads of the member have
    /// stopped.
    pub(crate) fn signal(&self, index: usize, signal: Signal) {
        let process = self.members[index].process.as_ref().unwrap();
        process.signal(signal).unwrap();
        while signal == Signal::SIGSTOP && !has_stopped(process.pid()) {
            std::thread::yield_now();
        }
    }
}

/// Whether all threads of a process are in the state `T`, which follows `SIGSTOP`.
fn has_stopped(pid: i32) -> bool {
    let mut threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    threads.all(|thread| {
        let stat = std::fs::read_to_string(thread.unwrap().path().join("stat"));
        // The state is behind the name of the thread, which is in parentheses.
        let state = stat
            .ok()
            .and_then(|stat| stat.rsplit(") ").next()?.chars().next());
        state == Some('T')
    })
}
