//! The proxy of an instance: HTTP/1.1, CONNECT and SOCKS5 on one port. Its exit IP is the address
//! that it listens on.
//!
//! [`crate::cloud`] starts and stops it.

mod dial;
mod gate;
mod headers;
mod lists;
mod serve;
mod socks5;
mod upstream;

use std::{
    io,
    net::{Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4},
    sync::Arc,
    time::Duration,
};

use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpSocket},
    sync::Semaphore,
    task::JoinHandle,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub(crate) use self::gate::Gate;
use crate::{
    faults::Behaviour,
    model::{LeaseKey, ProxyAuth},
    state::Record,
};

/// The most connections that are served at once. Further ones wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 1024;
/// Length of the kernel's queue.
const BACKLOG: u32 = 1024;
/// Delay after a failed `accept`, for example if the process has no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The settings of a proxy. If they change, the proxy is started again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Spec {
    pub(crate) listen: SocketAddrV4,
    pub(crate) exit: Ipv4Addr,
    pub(crate) auth: Option<ProxyAuth>,
    pub(crate) lease_key: Option<LeaseKey>,
    pub(crate) behaviour: Behaviour,
    /// Host names for which the proxy connects to a fixed address, as in [`crate::Config::connect_to`].
    pub(crate) connect_to: Arc<[(String, SocketAddr)]>,
}

impl Spec {
    pub(crate) fn of(record: &Record, connect_to: &Arc<[(String, SocketAddr)]>) -> Self {
        Self {
            listen: record.socket(),
            exit: record.exit(),
            auth: record.request.auth.clone(),
            lease_key: record.request.lease_key.clone(),
            behaviour: record.behaviour.clone(),
            connect_to: Arc::clone(connect_to),
        }
    }
}

/// A running proxy.
#[derive(Debug)]
pub(crate) struct Proxy {
    spec: Arc<Spec>,
    shutdown: CancellationToken,
    accepting: JoinHandle<()>,
}

impl Proxy {
    /// Opens the port, and starts to serve it. `gate` checks the logins of leases. This must be called within a tokio
    /// runtime.
    pub(crate) fn start(spec: Spec, gate: Option<Arc<Gate>>) -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::V4(spec.listen))?;
        let is_black_hole = spec.behaviour == Behaviour::BlackHole;
        let listener = socket.listen(if is_black_hole { 0 } else { BACKLOG })?;
        let spec = Arc::new(spec);
        let shutdown = CancellationToken::new();
        let accepting = if is_black_hole {
            tokio::spawn(black_hole(listener, spec.listen, shutdown.clone()))
        } else {
            tokio::spawn(accept(listener, Arc::clone(&spec), gate, shutdown.clone()))
        };
        Ok(Self {
            spec,
            shutdown,
            accepting,
        })
    }

    pub(crate) fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns when the port is closed and all connections have ended.
    pub(crate) async fn stop(self) {
        self.shutdown.cancel();
        if let Err(error) = self.accepting.await {
            tracing::error!(%error, "the task of a proxy failed");
        }
    }
}

/// Fills the queue of a listener that never accepts, so that the kernel drops further packets.
async fn black_hole(listener: TcpListener, address: SocketAddrV4, shutdown: CancellationToken) {
    let fill_queue = async {
        let filled = tokio::net::TcpStream::connect(address).await;
        if let Err(error) = &filled {
            tracing::warn!(%address, %error, "the queue of a black hole was not filled");
        }
        std::future::pending::<()>().await;
        drop(filled);
    };
    let _never = shutdown.run_until_cancelled(fill_queue).await;
    close(&listener);
}

/// Closes a port. It is not enough to drop the listener: a child process that has been forked, but has not started its
/// program yet, still has a copy, and keeps the port open.
fn close(listener: &TcpListener) {
    if let Err(error) = SockRef::from(listener).shutdown(Shutdown::Both) {
        tracing::warn!(%error, "a port was not closed");
    }
}

/// Serves the connections of a listener until `shutdown`, and then waits for their end.
async fn accept(
    listener: TcpListener,
    spec: Arc<Spec>,
    gate: Option<Arc<Gate>>,
    shutdown: CancellationToken,
) {
    let tasks = TaskTracker::new();
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let accepting = async {
        while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "accept failed");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                },
            };
            let connection = serve::Connection {
                spec: Arc::clone(&spec),
                gate: gate.clone(),
                shutdown: shutdown.clone(),
                tasks: tasks.clone(),
                permit: Arc::new(permit),
            };
            let shutdown = shutdown.clone();
            tasks.spawn(async move {
                let _finished = shutdown
                    .run_until_cancelled(serve::serve(stream, connection))
                    .await;
            });
        }
    };
    let _never = shutdown.run_until_cancelled(accepting).await;
    close(&listener);
    tasks.close();
    tasks.wait().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_is_free_although_a_child_process_has_a_copy_of_the_socket() {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let _copy = listener.try_clone().unwrap();
        close(&TcpListener::from_std(listener).unwrap());

        let refused = tokio::net::TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(address).unwrap();
        socket.listen(BACKLOG).unwrap();
    }
}
