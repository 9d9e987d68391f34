//! Connects the benchmarks to a server on loopback, with HTTP/2 over TLS, as client-go and kube-rs
//! do.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use devcluster::CertPair;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A request that takes longer has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A server on loopback, and how to speak TLS with it.
#[derive(Clone)]
pub struct Server {
    /// The server's TCP port on the loopback address.
    pub port: u16,
    /// The CA that the client trusts, and the client's own certificate.
    pub tls: Arc<ClientConfig>,
}

impl Server {
    /// Describes a server whose certificate was signed by `ca`, a certificate in PEM. If `client`
    /// is given, connections present it as their client certificate.
    pub fn new(port: u16, ca: &str, client: Option<&CertPair>) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).context("cannot read a CA")?)?;
        let builder = runtime_kit::tls::client_builder().with_root_certificates(roots);
        let mut tls = match client {
            None => builder.with_no_client_auth(),
            Some(pair) => {
                let cert = CertificateDer::from_pem_slice(pair.cert.as_bytes())?;
                let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes())?;
                builder.with_client_auth_cert(vec![cert], key)?
            },
        };
        tls.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Self {
            port,
            tls: Arc::new(tls),
        })
    }

    /// Opens a new connection.
    pub async fn connect(&self) -> Result<SendRequest<Full<Bytes>>> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        let stream = TcpStream::connect(address)
            .await
            .with_context(|| format!("cannot connect to {address}"))?;
        stream.set_nodelay(true)?;
        let name = ServerName::try_from("localhost")?;
        let stream = TlsConnector::from(Arc::clone(&self.tls))
            .connect(name, stream)
            .await?;
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection broke");
            }
        });
        Ok(sender)
    }
}

/// Sends a request, and returns the body of the response. It fails unless the status is one of
/// `accepted`.
pub async fn send(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
    accepted: &[StatusCode],
) -> Result<Bytes> {
    let answered = async {
        sender.ready().await?;
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        if !accepted.contains(&status) {
            let text = String::from_utf8_lossy(&body);
            bail!(
                "answered {status}: {}",
                text.chars().take(600).collect::<String>()
            );
        }
        Ok(body)
    };
    tokio::time::timeout(REQUEST_TIMEOUT, answered)
        .await
        .context("no answer in time")?
}
