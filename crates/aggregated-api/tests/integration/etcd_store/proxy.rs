//! A TCP proxy in front of etcd, with which a test makes the network slow or lets nothing through.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

/// What the network does with the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Network {
    Open,
    /// Each piece of data is delayed by this duration.
    Slow(Duration),
    /// Connections stay open, and nothing arrives.
    Silent,
}

pub(super) struct Proxy {
    pub(super) url: String,
    network: watch::Sender<Network>,
    /// Stops accepting connections when the proxy is dropped.
    _ends: DropGuard,
}

impl Proxy {
    /// Starts a proxy for the server on this port of loopback.
    pub(super) async fn in_front_of(port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (network, changes) = watch::channel(Network::Open);
        let end = CancellationToken::new();
        let serving = async move {
            loop {
                let (client, _) = listener.accept().await.unwrap();
                let changes = changes.clone();
                drop(tokio::spawn(async move {
                    let Ok(server) = TcpStream::connect(("127.0.0.1", port)).await else {
                        return;
                    };
                    let (from_client, to_client) = client.into_split();
                    let (from_server, to_server) = server.into_split();
                    tokio::select! {
                        () = forward(from_client, to_server, changes.clone()) => {},
                        () = forward(from_server, to_client, changes) => {},
                    }
                }));
            }
        };
        let ended = end.clone();
        drop(tokio::spawn(async move {
            tokio::select! {
                () = serving => {},
                () = ended.cancelled() => {},
            }
        }));
        Self {
            url,
            network,
            _ends: end.drop_guard(),
        }
    }

    pub(super) fn set(&self, network: Network) {
        self.network.send_replace(network);
    }
}

/// Copies bytes in one direction. It holds them back while the network is silent.
async fn forward(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    mut changes: watch::Receiver<Network>,
) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        let network = changes
            .wait_for(|network| *network != Network::Silent)
            .await;
        let Ok(network) = network.map(|network| *network) else {
            return;
        };
        if let Network::Slow(delay) = network {
            tokio::time::sleep(delay).await;
        }
        if to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
    }
}
