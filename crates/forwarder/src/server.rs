//! Opens the ports, accepts connections, and releases the leases at the end.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use runtime_kit::{SystemClock, open_files};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::destination::CONTROL_HOST;
use crate::fleet::{self, Fleet};
use crate::log::{Log, Sink};
use crate::monitor::{Metrics, Monitor};
use crate::{Config, Error, inbound, refusal};

/// Length of the kernel's queue of connections.
const BACKLOG: u32 = 4096;
/// The most connections above the limit that are being refused at a time. Further ones wait in the kernel's queue.
const MAX_REFUSALS: usize = 64;
/// The number of files that are kept for other things than tunnels: refusals, and a watch for each lease.
const SPARE_FILES: usize = 256;
/// The most scrapes of the metrics that are answered at a time.
const MAX_SCRAPES: usize = 8;
/// The wait after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// An open port: on loopback for HTTP and SOCKS5, or for metrics.
#[derive(Debug)]
pub struct Port {
    listener: TcpListener,
    address: SocketAddr,
    service: Service,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    ProxyWithAuth,
    ProxyWithoutAuth,
    Metrics,
}

impl Port {
    /// Opens a port whose clients must send a user name.
    pub fn with_auth(address: SocketAddr) -> Result<Self, Error> {
        require_loopback(address)?;
        Self::open(address, Service::ProxyWithAuth)
    }

    /// Opens a port that also serves clients without a user name, unless there is a [`Config::password`].
    pub fn without_auth(address: SocketAddr) -> Result<Self, Error> {
        require_loopback(address)?;
        Self::open(address, Service::ProxyWithoutAuth)
    }

    /// Opens a port that serves only `/metrics`, for Prometheus. It may have any address, because it leases nothing.
    pub fn for_metrics(address: SocketAddr) -> Result<Self, Error> {
        Self::open(address, Service::Metrics)
    }

    fn open(address: SocketAddr, service: Service) -> Result<Self, Error> {
        let listen = || {
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4(),
                SocketAddr::V6(_) => TcpSocket::new_v6(),
            }?;
            socket.set_reuseaddr(true)?;
            // The accepted connections inherit this option.
            socket.set_nodelay(true)?;
            socket.bind(address)?;
            let listener = socket.listen(BACKLOG)?;
            let address = listener.local_addr()?;
            Ok(Self {
                listener,
                address,
                service,
            })
        };
        listen().map_err(|source| Error::Listen { address, source })
    }

    /// Its address, with the port that the system has chosen for 0.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Accepts connections for ever. Each takes a permit of `served`. If none is left, it takes a permit of `refused`,
    /// and is answered with an error.
    async fn accept(self, fleet: Arc<Fleet>, served: Arc<Semaphore>, refused: Arc<Semaphore>) {
        let scrapes = Arc::new(Semaphore::new(MAX_SCRAPES));
        loop {
            let (stream, peer) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    fleet
                        .log
                        .warn("accept", &format!("cannot accept a connection: {error}"));
                    fleet.clock.sleep(ACCEPT_PAUSE).await;
                    continue;
                },
            };
            if self.service == Service::Metrics {
                let permit = Arc::clone(&scrapes).acquire_owned().await;
                let fleet = Arc::clone(&fleet);
                tokio::spawn(async move {
                    inbound::metrics::serve(stream, &fleet.monitor).await;
                    drop(permit);
                });
                continue;
            }
            let (permit, is_admitted) = tokio::select! {
                biased;
                permit = Arc::clone(&served).acquire_owned() => (permit, true),
                permit = Arc::clone(&refused).acquire_owned(), if served.available_permits() == 0 => (permit, false),
            };
            let client = inbound::Client {
                fleet: Arc::clone(&fleet),
                port: peer.port(),
                challenges: self.service == Service::ProxyWithAuth,
                is_admitted,
                _permit: permit.ok(),
            };
            tokio::spawn(client.serve(stream));
        }
    }
}

fn require_loopback(address: SocketAddr) -> Result<(), Error> {
    if address.ip().to_canonical().is_loopback() {
        Ok(())
    } else {
        Err(Error::NotLoopback(address))
    }
}

/// Serves clients until `stop` returns, and then releases all leases, which closes their tunnels. The leases are created in
/// `namespace`. `warn` gets lines for the log, none of which has a password.
///
/// It raises the soft limit of open files of the process.
pub async fn serve<T>(
    config: Config,
    client: kube::Client,
    namespace: &str,
    ports: Vec<Port>,
    warn: impl Fn(&str) + Send + Sync + 'static,
    stop: impl Future<Output = T>,
) -> T {
    let (fleet, mut tasks) = start(config, client, namespace, ports, Arc::new(warn));
    let stopped = stop.await;
    tasks.shutdown().await;
    fleet.close().await;
    stopped
}

/// Starts the tasks that accept connections and keep the leases.
///
/// Keep this function non-generic and synchronous. Otherwise rustc compiles the tasks as part of `kubectl-px`, whose
/// `opt-level = "s"` makes them slower.
fn start(
    mut config: Config,
    client: kube::Client,
    namespace: &str,
    ports: Vec<Port>,
    warn: Sink,
) -> (Arc<Fleet>, JoinSet<()>) {
    config.max_connections = allow_connections(config.max_connections);
    let served = Arc::new(Semaphore::new(config.max_connections));
    let refused = Arc::new(Semaphore::new(MAX_REFUSALS));
    let clock = SystemClock::shared();
    let log = Arc::new(Log::new(warn, Arc::clone(&clock)));
    let has_metrics = ports.iter().any(|port| port.service == Service::Metrics);
    let metrics = has_metrics.then(Metrics::new).and_then(|metrics| {
        let warn = |error: &_| log.warn_once(&format!("there are no metrics: {error}"));
        metrics.inspect_err(warn).ok()
    });
    let monitor = Monitor::new(metrics, config.connection_log.take(), Arc::clone(&clock));
    let fleet = Arc::new(Fleet::new(config, client, namespace, clock, log, monitor));
    // The ports get their own tasks, because waking the main future costs a system call and polls all that it waits for.
    let mut tasks: JoinSet<()> = ports
        .into_iter()
        .map(|port| {
            port.accept(
                Arc::clone(&fleet),
                Arc::clone(&served),
                Arc::clone(&refused),
            )
        })
        .collect();
    tasks.spawn(fleet::run(Arc::clone(&fleet)).map(|never| match never {}));
    (fleet, tasks)
}

/// Raises the limit of open files, and returns how many connections it allows. Each needs two files.
fn allow_connections(wanted: usize) -> usize {
    let wanted = wanted.min(Semaphore::MAX_PERMITS);
    let Some(files) = open_files::raise_limit() else {
        return wanted;
    };
    let files_for_tunnels = files - SPARE_FILES.min(files / 2);
    wanted.min(files_for_tunnels / 2)
}

/// Succeeds if a forwarder answers on this address. That needs neither a lease nor the API.
pub async fn check(address: SocketAddr) -> Result<(), Error> {
    require_loopback(address)?;
    let ask = async {
        let mut stream = TcpStream::connect(address).await?;
        // The request has no whole URL, so that another proxy on this port would not pass it on. A forwarder refuses it,
        // and names itself in the refusal.
        let request =
            format!("GET / HTTP/1.1\r\nHost: {CONTROL_HOST}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        stream.take(4096).read_to_end(&mut response).await?;
        io::Result::Ok(String::from_utf8_lossy(&response).to_ascii_lowercase())
    };
    let problem = match tokio::time::timeout(CHECK_TIMEOUT, ask).await {
        Ok(Ok(response)) if response.contains(&format!("\r\nproxy-status: {};", refusal::NAME)) => {
            return Ok(());
        },
        Ok(Ok(_)) => "another program has this port".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {}s", CHECK_TIMEOUT.as_secs()),
    };
    Err(Error::NoForwarder { address, problem })
}
