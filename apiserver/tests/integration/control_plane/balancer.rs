//! A TCP balancer that stands in for the Service in front of the replicas of lease-apiserver. It connects each
//! client to the next replica that is ready. A test can make it lose the replicas' responses.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Ports of a replica on loopback.
#[derive(Clone, Copy, Debug)]
pub struct Backend {
    pub port: u16,
    pub admin_port: u16,
}

pub struct Balancer {
    /// Tells all connections whether to discard what the replicas send.
    loses_responses: watch::Sender<bool>,
    accepting: JoinHandle<()>,
}

impl Balancer {
    pub async fn start(port: u16, backends: Vec<Backend>) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .await
            .unwrap();
        let loses_responses = watch::Sender::new(false);
        let loses = loses_responses.clone();
        let next = AtomicUsize::new(0);
        let backends = Arc::new(backends);
        let accepting = tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let first = next.fetch_add(1, Ordering::Relaxed);
                let backends = Arc::clone(&backends);
                let loses = loses.subscribe();
                tokio::spawn(async move { serve(client, &backends, first, loses).await });
            }
        });
        Self {
            loses_responses,
            accepting,
        }
    }

    /// From now on requests arrive, but clients get no responses.
    pub fn lose_responses(&self) {
        self.loses_responses.send_replace(true);
    }

    /// Closes the connections that have lost responses. New ones work again.
    pub fn break_connections(&self) {
        self.loses_responses.send_replace(false);
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

/// Connects a client to a replica that is ready. The search begins at the replica with the index `first`, and
/// wraps around.
async fn serve(
    client: TcpStream,
    backends: &[Backend],
    first: usize,
    loses_responses: watch::Receiver<bool>,
) {
    let count = backends.len();
    for backend in backends.iter().cycle().skip(first % count).take(count) {
        if is_ready(backend.admin_port).await.unwrap_or(false)
            && let Ok(server) = connect(backend.port).await
        {
            // The tests break connections on purpose, so an error is expected here.
            drop(forward(client, server, loses_responses).await);
            return;
        }
    }
}

async fn connect(port: u16) -> io::Result<TcpStream> {
    TcpStream::connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await
}

async fn is_ready(admin_port: u16) -> io::Result<bool> {
    let mut stream = connect(admin_port).await?;
    let request = b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response.starts_with("HTTP/1.1 200"))
}

/// Copies bytes in both directions, until one side closes or [`Balancer::break_connections`] ends a loss of
/// responses.
async fn forward(
    client: TcpStream,
    server: TcpStream,
    mut loses_responses: watch::Receiver<bool>,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let loses = loses_responses.clone();
    let responses = async {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = from_server.read(&mut buffer).await?;
            if read == 0 {
                return Ok(());
            }
            if !*loses.borrow() {
                to_client.write_all(&buffer[..read]).await?;
            }
        }
    };
    let broken = async {
        drop(loses_responses.wait_for(|loses| *loses).await);
        drop(loses_responses.wait_for(|loses| !loses).await);
    };
    tokio::select! {
        sent = copy(&mut from_client, &mut to_server) => sent.map(drop),
        received = responses => received,
        () = broken => Ok(()),
    }
}
