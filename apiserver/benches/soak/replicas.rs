//! Starts, kills and measures the processes of lease-apiserver in the soak test: one with the embedded store, or three
//! with etcd.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use bench_support::connect::Server;
use bench_support::machine;
use bench_support::progress::Progress;
use devcluster::{Cluster, Process};
use parking_lot::Mutex;

use crate::flags::StoreKind;

pub(crate) struct Replicas<'a> {
    cluster: &'a Cluster,
    program: &'a Path,
    members: Vec<Replica>,
    /// The file of the database.
    database: PathBuf,
}

struct Replica {
    name: String,
    port: u16,
    arguments: Vec<OsString>,
    /// `None` between a kill and the next start.
    process: Mutex<Option<Process>>,
}

impl<'a> Replicas<'a> {
    pub(crate) fn start(cluster: &'a Cluster, program: &'a Path, store: StoreKind) -> Result<Self> {
        let serving = cluster
            .client_ca()
            .serving(&["localhost"])?
            .write(cluster.dir(), "lease-apiserver")?;
        let kubeconfig = cluster.user_kubeconfig("lease-apiserver", &["system:masters"])?;
        let (count, database, store_flags) = match store {
            StoreKind::Embedded => {
                let file = cluster.dir().join("leases.redb");
                let flag = format!("--store=redb://{}", file.display());
                (1, file, vec![flag])
            },
            StoreKind::Etcd => {
                let servers = format!("--etcd-servers={}", cluster.etcd_url());
                let file = cluster.dir().join("etcd/member/snap/db");
                (3, file, vec!["--store=etcd".to_owned(), servers])
            },
        };
        let mut members = Vec::new();
        for number in 0..count {
            let name = format!("lease-apiserver-{number}");
            let port = cluster.free_port()?;
            let arguments = [
                format!("--identity={name}"),
                format!("--secure-port={port}"),
                "--bind-address=127.0.0.1".to_owned(),
                format!("--admin-address=127.0.0.1:{}", cluster.free_port()?),
                format!("--kubeconfig={}", kubeconfig.display()),
                format!("--tls-cert-file={}", serving.cert.display()),
                format!("--tls-private-key-file={}", serving.key.display()),
                "--max-leases-per-namespace=10000000".to_owned(),
            ];
            members.push(Replica {
                name,
                port,
                arguments: arguments
                    .iter()
                    .chain(&store_flags)
                    .map(Into::into)
                    .collect(),
                process: Mutex::default(),
            });
        }
        let replicas = Self {
            cluster,
            program,
            members,
            database,
        };
        (0..count).try_for_each(|number| replicas.start_one(number))?;
        Ok(replicas)
    }

    pub(crate) fn count(&self) -> usize {
        self.members.len()
    }

    /// Describes how to connect to each replica directly, with the client certificate of
    /// kube-apiserver.
    pub(crate) fn servers(&self) -> Result<Vec<Server>> {
        let ca = self.cluster.client_ca().pem();
        let client = self.cluster.front_proxy_client();
        let server = |replica: &Replica| Server::new(replica.port, ca, Some(client));
        self.members.iter().map(server).collect()
    }

    pub(crate) fn start_one(&self, number: usize) -> Result<()> {
        let replica = &self.members[number];
        let mut command = Command::new(self.program);
        command.args(&replica.arguments);
        *replica.process.lock() = Some(self.cluster.spawn(&replica.name, command)?);
        Ok(())
    }

    pub(crate) fn kill(&self, number: usize) -> Result<()> {
        if let Some(process) = self.members[number].process.lock().take() {
            process.kill9()?;
        }
        Ok(())
    }

    /// Starts the replicas that have exited, as Kubernetes would, and returns their number. On a busy machine a leader
    /// can miss its heartbeats, and exits when it is replaced.
    pub(crate) fn restart_exited(&self, progress: &Progress) -> Result<u32> {
        self.cluster.check_running()?;
        let mut exits = 0;
        for (number, replica) in self.members.iter().enumerate() {
            let exited = replica
                .process
                .lock()
                .take_if(|process| process.check_running().is_err());
            if let Some(process) = exited {
                let log = process.log();
                let last_line = log.lines().last().unwrap_or_default();
                progress.say(&format!("{} has exited: {last_line}", replica.name));
                self.start_one(number)?;
                exits += 1;
            }
        }
        Ok(exits)
    }

    /// The resident memory of the largest replica.
    pub(crate) fn resident_mib(&self) -> f64 {
        let resident =
            |replica: &Replica| machine::resident_mib(replica.process.lock().as_ref()?.pid()).ok();
        self.members.iter().filter_map(resident).fold(0.0, f64::max)
    }

    /// The size of the database on the disk. It counts blocks of 512 bytes, because the file can be sparse.
    pub(crate) fn store_mib(&self) -> f64 {
        use std::os::unix::fs::MetadataExt as _;
        let blocks = std::fs::metadata(&self.database).map_or(0, |metadata| metadata.blocks());
        let blocks_per_mib = 2048.0;
        f64::from(u32::try_from(blocks).unwrap_or(u32::MAX)) / blocks_per_mib
    }
}
