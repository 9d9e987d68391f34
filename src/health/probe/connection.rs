//! Opens the TCP and TLS connections of a probe, counts their bytes, and turns their errors into a [`ProbeFailure`].
//! The *target* is the server that the probe requests, usually through a proxy.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::{io, iter};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::http_client::Target;
use crate::health::allowed_addresses::AllowedAddresses;
use crate::health::probe_outcome::{ProbeFailure, ResponseHead};

/// A connection with any layers: TCP, TLS, a tunnel.
pub(super) type BoxedStream = Box<dyn Stream>;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The most bytes that a probe reads from its TCP connection, including those of TLS and of the tunnel.
const MAX_BYTES: usize = 1024 * 1024;

/// A TCP connection that fails after [`MAX_BYTES`] were read, so that a proxy that sends without end
/// cannot keep the probe busy.
pub(super) struct LimitedStream {
    stream: TcpStream,
    bytes_left: usize,
    traffic: Traffic,
}

/// Counts the bytes of a connection in both directions, which is what vendors charge for. Clones share the count.
#[derive(Clone, Default)]
pub(in crate::health) struct Traffic(Arc<AtomicUsize>);

impl Traffic {
    fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(in crate::health) fn bytes(&self) -> u64 {
        u64::try_from(self.0.load(Ordering::Relaxed)).unwrap_or_default()
    }
}

#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("more than 1 MiB was received")]
struct LimitExceeded;

impl AsyncRead for LimitedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes_left == 0 {
            return Poll::Ready(Err(io::Error::other(LimitExceeded)));
        }
        let before = buffer.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(context, buffer);
        let read = buffer.filled().len() - before;
        self.bytes_left = self.bytes_left.saturating_sub(read);
        self.traffic.add(read);
        result
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        if let Poll::Ready(Ok(written)) = result {
            self.traffic.add(written);
        }
        result
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// The failure to report if an error was caused by [`LimitExceeded`].
pub(super) fn limit_exceeded(error: &(dyn std::error::Error + 'static)) -> Option<ProbeFailure> {
    let is_cause = iter::successors(Some(error), |error| error.source()).any(|error| {
        error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref)
            .is_some_and(|inner| inner.downcast_ref::<LimitExceeded>().is_some())
    });
    is_cause.then(|| ProbeFailure::UnexpectedContent("it is larger than 1 MiB".into()))
}

/// Connects to a proxy or directly to a target. `host` is a name or an address. Only addresses in
/// `allowed` are used; `None` allows all.
pub(super) async fn connect(
    host: &str,
    port: u16,
    allowed: Option<&AllowedAddresses>,
    traffic: Traffic,
) -> Result<LimitedStream, ProbeFailure> {
    let is_allowed = |address| allowed.is_none_or(|allowed| allowed.contains(address));
    let stream = proxy_dial::connect_tcp(host, port, is_allowed).await;
    Ok(LimitedStream {
        stream: stream.map_err(|error| dial_failure(error, host))?,
        bytes_left: MAX_BYTES,
        traffic,
    })
}

/// Turns an error of connecting or tunnelling into the failure of a probe. `host` is the host that was dialled.
pub(super) fn dial_failure(error: proxy_dial::Error, host: &str) -> ProbeFailure {
    use proxy_dial::{Error, Fault, TunnelRefusal};
    let is_about_login = error.fault() == Fault::Credentials;
    match error {
        Error::Connect(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            ProbeFailure::ConnectionRefused
        },
        Error::Connect(error) if error.kind() == io::ErrorKind::TimedOut => {
            ProbeFailure::ConnectTimeout
        },
        Error::Connect(error) => ProbeFailure::Connect(error.to_string()),
        Error::AddressNotAllowed => ProbeFailure::AddressNotAllowed,
        Error::Tls(error) => proxy_tls_failure(&error, host),
        Error::Closed { step, source } => {
            limit_exceeded(&source).unwrap_or(ProbeFailure::ConnectAborted(step))
        },
        Error::InvalidResponse(why) => ProbeFailure::UnexpectedContent(why.into()),
        Error::Refused {
            status,
            answer: quotation,
        } if is_about_login => ProbeFailure::ProxyAuth(Some(ResponseHead { status, quotation })),
        Error::Refused {
            status,
            answer: quotation,
        } => ProbeFailure::TunnelRefused(ResponseHead { status, quotation }),
        Error::TargetRefused(TunnelRefusal::Http(status)) => {
            ProbeFailure::TunnelRefused(status.into())
        },
        Error::CredentialsRefused => ProbeFailure::ProxyAuth(None),
        Error::CredentialsUnusable(why) => ProbeFailure::InvalidCheck(why.into()),
        Error::TargetRefused(refusal) => ProbeFailure::TargetUnreachable(refusal.to_string()),
    }
}

fn proxy_tls_failure(error: &io::Error, host: &str) -> ProbeFailure {
    match rustls_error(error) {
        Some(rustls::Error::InvalidCertificate(why)) => ProbeFailure::ProxyTls(format!(
            "its certificate is not accepted: {why}; it must be valid for {host} and signed by an \
             authority that the system or --proxy-ca-file trusts"
        )),
        Some(rustls::Error::InvalidMessage(_)) => ProbeFailure::ProxyTls(
            "the server does not speak TLS: is https the right scheme for this endpoint?".into(),
        ),
        Some(other) => ProbeFailure::ProxyTls(other.to_string()),
        // The host cannot be the name in a certificate.
        None if error.kind() == io::ErrorKind::InvalidInput => {
            ProbeFailure::ProxyTls(error.to_string())
        },
        None => limit_exceeded(error)
            .unwrap_or(ProbeFailure::ConnectAborted("the TLS handshake with it")),
    }
}

/// Starts TLS with the target, usually through a tunnel.
pub(super) async fn tls_to_target(
    tls: &TlsConnector,
    stream: BoxedStream,
    target: &Target,
) -> Result<BoxedStream, ProbeFailure> {
    match tls.connect(target.server_name()?, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(target_tls_failure(&error)),
    }
}

fn target_tls_failure(error: &io::Error) -> ProbeFailure {
    match rustls_error(error) {
        Some(rustls::Error::InvalidCertificate(why)) => {
            ProbeFailure::TlsIntercepted(why.to_string())
        },
        // The proxy sends a web page into the tunnel, for example.
        Some(rustls::Error::InvalidMessage(_)) => ProbeFailure::UnexpectedContent(
            "the server behind the tunnel does not speak TLS".into(),
        ),
        Some(other) => ProbeFailure::Tls(other.to_string()),
        None => limit_exceeded(error).unwrap_or(ProbeFailure::ConnectAborted(
            "the TLS handshake with the target",
        )),
    }
}

fn rustls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}
