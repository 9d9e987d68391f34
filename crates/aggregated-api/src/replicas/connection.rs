//! The HTTP/2 connection to the leader, the replica to which this one forwards requests. All forwarded requests share it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use runtime_kit::chain;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::certificate::{ReplicaCertificate, SERVER_NAME};
use super::{BoxError, Replica};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most bytes of the headers of a response, which may have many warnings.
const MAX_HEADER_BYTES: u32 = 1 << 20;
/// How often the leader is pinged while it has open requests.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(8);

pub(super) type Sender = SendRequest<Full<Bytes>>;

pub(super) struct LeaderConnection {
    certificate: Arc<ReplicaCertificate>,
    /// The replica that was last connected, and the handle for sending requests to it.
    current: Mutex<Option<(Replica, Sender)>>,
}

impl LeaderConnection {
    pub(super) fn new(certificate: Arc<ReplicaCertificate>) -> Self {
        Self {
            certificate,
            current: Mutex::new(None),
        }
    }

    /// Returns a handle for requests to this leader. It connects unless there already is an open connection.
    pub(super) async fn to(&self, leader: &Replica) -> Result<Sender, BoxError> {
        let mut current = self.current.lock().await;
        if let Some((replica, sender)) = &*current
            && replica == leader
            && !sender.is_closed()
        {
            return Ok(sender.clone());
        }
        *current = None;
        let sender = timeout(CONNECT_TIMEOUT, self.connect(leader)).await??;
        *current = Some((leader.clone(), sender.clone()));
        Ok(sender)
    }

    async fn connect(&self, leader: &Replica) -> Result<Sender, BoxError> {
        let config = self.certificate.client_config(&leader.fingerprint)?;
        let stream = TcpStream::connect(leader.address).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::try_from(SERVER_NAME)?;
        let connector = TlsConnector::from(Arc::new(config));
        let stream = connector.connect(name, stream).await?;
        let (sender, connection) = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .max_header_list_size(MAX_HEADER_BYTES)
            .handshake(TokioIo::new(stream))
            .await?;
        drop(tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(error = %chain(&error), "the connection to the leader broke");
            }
        }));
        Ok(sender)
    }
}
