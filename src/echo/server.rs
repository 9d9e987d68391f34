//! The echo server, a probe target that reports from which address a request came. It accepts TLS
//! connections and passes their requests to [`super::handler`].

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use http::Request;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use runtime_kit::tls::{KeyPairFiles, RELOAD_INTERVAL, ReloadingCertificate};
use runtime_kit::{Clock, chain};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::args::Args;
use super::handler::Handler;
use super::response::EchoKey;
use super::self_signed;

/// The most connections that are served at once. Further ones wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 4096;
/// The time limit for the TLS handshake, and for receiving the header of a request.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HEADER_BYTES: usize = 16 * 1024;
/// The pause after a failed accept, which fails again at once while the process has no file descriptors left.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// An echo server that is bound to its address.
pub struct EchoServer {
    listener: TcpListener,
    certificate: Arc<ReloadingCertificate>,
    tls: TlsAcceptor,
    handler: Arc<Handler>,
}

impl EchoServer {
    pub async fn bind(args: Args, clock: Arc<dyn Clock>) -> anyhow::Result<Self> {
        let Args {
            listen,
            tls_cert,
            tls_key,
            key_file,
            self_signed_dir,
            self_signed_names,
        } = args;
        let (serving, key_file) = match (self_signed_dir, tls_cert, tls_key, key_file) {
            (Some(directory), ..) => {
                let files = self_signed::create_files(&directory, &self_signed_names)?;
                (files.serving, files.echo_key)
            },
            (None, Some(certificate), Some(key), Some(key_file)) => {
                (KeyPairFiles { certificate, key }, key_file)
            },
            (None, ..) => anyhow::bail!(
                "set --tls-cert, --tls-key and --key-file, or --self-signed-dir for tests and demos"
            ),
        };
        let key = EchoKey::read(&key_file)?;
        let certificate = ReloadingCertificate::load(serving).await?;
        let resolver: Arc<ReloadingCertificate> = Arc::clone(&certificate);
        let mut tls = runtime_kit::tls::server_builder()
            .with_no_client_auth()
            .with_cert_resolver(resolver);
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let listener = runtime_kit::listen::bind(listen)
            .await
            .with_context(|| format!("cannot listen on {listen}"))?;
        Ok(Self {
            listener,
            certificate,
            tls: TlsAcceptor::from(Arc::new(tls)),
            handler: Arc::new(Handler { key, clock }),
        })
    }

    pub fn address(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Serves until `shutdown`.
    pub async fn serve(self, shutdown: CancellationToken) {
        let clock = Arc::clone(&self.handler.clock);
        let certificate = Arc::clone(&self.certificate);
        let reload = certificate.watch(RELOAD_INTERVAL, clock, shutdown.clone());
        tokio::join!(self.accept_connections(shutdown), reload);
    }

    async fn accept_connections(self, shutdown: CancellationToken) {
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let connections = TaskTracker::new();
        let accept = async {
            while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
                let (stream, peer) = match self.listener.accept().await {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                        continue;
                    },
                };
                let handler = Arc::clone(&self.handler);
                let connection = serve_connection(stream, peer, self.tls.clone(), handler);
                let shutdown = shutdown.clone();
                connections.spawn(async move {
                    shutdown.run_until_cancelled(connection).await;
                    drop(permit);
                });
            }
        };
        shutdown.run_until_cancelled(accept).await;
        connections.close();
        connections.wait().await;
    }
}

async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    tls: TlsAcceptor,
    handler: Arc<Handler>,
) {
    let stream = match timeout(READ_TIMEOUT, tls.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%peer, %error, "TLS handshake failed"),
        Err(_) => return tracing::debug!(%peer, "TLS handshake timed out"),
    };
    let service = service_fn(|request: Request<hyper::body::Incoming>| {
        let response = handler.respond(&request, peer);
        async { Ok::<_, Infallible>(response) }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(stream), service)
        .await;
    if let Err(error) = served {
        tracing::debug!(%peer, error = %chain(&error), "connection failed");
    }
}
