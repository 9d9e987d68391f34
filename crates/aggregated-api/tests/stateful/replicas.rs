//! The servers of a model-based test, which share one store. They run either in this process, with
//! a clock that the test advances, or as child processes, which it can kill.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::HistoryLimits;
use aggregated_api::store::Store;
use runtime_kit::clock::{Clock, SteppedClock};

use crate::child::{CHILD, STORE};
use crate::client::Client;
use crate::common::Server;
use crate::model::Revision;

/// Servers with one store.
pub(crate) enum Replicas {
    /// Each server has its own connection to the store.
    InProcess {
        stores: Vec<Arc<dyn Store>>,
        servers: Vec<Arc<Server>>,
        clock: SteppedClock,
        limits: HistoryLimits,
    },
    Processes {
        /// The store of the children, as `redb:PATH` or `etcd:URL`.
        store_url: String,
        children: Vec<Running>,
    },
}

/// A server process, which is killed on drop.
pub(crate) struct Running {
    child: Child,
    client: Client,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Replicas {
    /// Starts a server for each connection to the store.
    pub(crate) async fn in_process(stores: Vec<Arc<dyn Store>>, limits: HistoryLimits) -> Self {
        let clock = SteppedClock::default();
        let mut servers = Vec::new();
        for store in &stores {
            servers.push(start(store, &clock, limits).await);
        }
        Self::InProcess {
            stores,
            servers,
            clock,
            limits,
        }
    }

    pub(crate) async fn processes(store_url: String, count: usize) -> Self {
        let mut children = Vec::new();
        for _ in 0..count {
            children.push(spawn(&store_url).await);
        }
        Self::Processes {
            store_url,
            children,
        }
    }

    pub(crate) fn count(&self) -> usize {
        match self {
            Self::InProcess { servers, .. } => servers.len(),
            Self::Processes { children, .. } => children.len(),
        }
    }

    pub(crate) fn client(&self, replica: usize) -> Client {
        match self {
            Self::InProcess { servers, .. } => Client::InProcess(Arc::clone(&servers[replica])),
            Self::Processes { children, .. } => children[replica].client.clone(),
        }
    }

    /// Kills a replica if it is a child process. A server in this process keeps running until
    /// [`Self::start`] replaces it.
    pub(crate) fn kill(&mut self, replica: usize) {
        if let Self::Processes { children, .. } = self {
            children[replica].child.kill().unwrap();
        }
    }

    /// Starts a replica again.
    pub(crate) async fn start(&mut self, replica: usize) {
        match self {
            Self::InProcess {
                stores,
                servers,
                clock,
                limits,
            } => servers[replica] = start(&stores[replica], clock, *limits).await,
            Self::Processes {
                store_url,
                children,
            } => {
                // Only one process can open the file of a store.
                children[replica].child.wait().unwrap();
                children[replica] = spawn(store_url).await;
            },
        }
    }

    /// Advances the clock. Returns false for processes, which use the system's clock.
    pub(crate) fn advance(&self, by: Duration) -> bool {
        match self {
            Self::InProcess { clock, .. } => {
                clock.advance(by);
                true
            },
            Self::Processes { .. } => false,
        }
    }

    /// The time since the start; zero for processes.
    pub(crate) fn elapsed(&self) -> Duration {
        match self {
            Self::InProcess { clock, .. } => clock.elapsed(),
            Self::Processes { .. } => Duration::ZERO,
        }
    }

    /// Compacts the store, and returns whether it could. It cannot reach the store of child
    /// processes.
    pub(crate) async fn compact(&self, revision: Revision) -> bool {
        match self {
            Self::InProcess { stores, .. } => {
                stores[0].compact(revision).await.unwrap();
                true
            },
            Self::Processes { .. } => false,
        }
    }

    /// How many changes each server keeps for watches.
    pub(crate) fn history_length(&self) -> usize {
        match self {
            Self::InProcess { limits, .. } => limits.changes,
            Self::Processes { .. } => HistoryLimits::default().changes,
        }
    }
}

async fn start(store: &Arc<dyn Store>, clock: &SteppedClock, limits: HistoryLimits) -> Arc<Server> {
    Arc::new(Server::with(Arc::clone(store), Arc::new(clock.clone()), limits).await)
}

/// Starts this test binary as a server.
async fn spawn(store_url: &str) -> Running {
    let store_url = store_url.to_owned();
    let spawned = tokio::task::spawn_blocking(move || {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([CHILD, "--exact", "--nocapture"])
            .env(STORE, store_url)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let address = output.by_ref().lines().find_map(|line| {
            let line = line.unwrap();
            let (_, address) = line.split_once("listens on ")?;
            Some(address.parse().unwrap())
        });
        // The pipe must stay open. The child's test harness prints a note when a test takes long,
        // and would end if it could not.
        child.stdout = Some(output.into_inner());
        (child, address.expect("the child's address"))
    });
    let (child, address) = spawned.await.unwrap();
    Running {
        child,
        client: Client::remote(address),
    }
}
