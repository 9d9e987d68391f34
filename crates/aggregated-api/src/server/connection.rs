//! Serves one connection to the API's port: its TLS handshake, its HTTP/2 or HTTP/1.1 requests, and its orderly end.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body::Body;
use hyper::{
    body::Incoming,
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use runtime_kit::chain;
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::sync::CancellationToken;
use tower::{Service, ServiceExt};

use super::{
    activity::{Activity, TrackedBody},
    buffered_io::BufferedIo,
    limits::Limits,
    response_timer::{ResponseTimer, StreamExecutor},
    tls::ServingTls,
    websocket,
};
use crate::auth::PeerCertificates;
use crate::http::WebSocketSlot;
use crate::http::request::ShutdownToken;

/// How long a connection without requests may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of headers of an HTTP/1.1 request. kube-apiserver sends one for each group of the user.
const MAX_HEADERS: usize = 2048;

/// Bytes of a response that hyper takes before the client reads them.
const MAX_SEND_BUFFER: usize = 64 << 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Address of the TCP peer, in the extensions of every request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAddress(pub SocketAddr);

/// State that all connections share.
pub(super) struct ConnectionContext {
    pub(super) tls: Arc<ServingTls>,
    pub(super) limits: Limits,
    pub(super) shutdown: CancellationToken,
    /// Cancelled when open connections must close immediately.
    pub(super) abort: CancellationToken,
}

impl ConnectionContext {
    /// Serves a connection until it closes. Clients cause most errors, so they are logged at debug level.
    pub(super) async fn serve<S, B>(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        service: S,
    ) where
        S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible>,
        S: Clone + Send + 'static,
        S::Future: Send,
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<BoxError>,
    {
        let accepted = tokio::select! {
            () = self.shutdown.cancelled() => return,
            accepted = timeout(self.limits.handshake_timeout, self.accept_tls(stream)) => accepted,
        };
        let ended = match accepted {
            Ok(Ok(stream)) => self.serve_http(stream, address, service).await,
            Ok(Err(err)) => {
                tracing::debug!(error = %chain(&err), %address, "TLS handshake failed");
                return;
            },
            Err(_) => {
                tracing::debug!(%address, "TLS handshake took too long");
                return;
            },
        };
        if let Err(err) = ended {
            tracing::debug!(error = %chain(&*err), %address, "connection ended");
        }
    }

    async fn accept_tls(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        stream.set_nodelay(true)?;
        TlsAcceptor::from(self.tls.current()).accept(stream).await
    }

    /// Serves HTTP/2 or HTTP/1.1, whichever the TLS handshake has chosen.
    ///
    /// Around `service`, it adds the peer's address and certificates to each request, counts the open requests, and limits
    /// the time that the client has for reading a response.
    async fn serve_http<S, B>(
        &self,
        stream: TlsStream<TcpStream>,
        address: SocketAddr,
        service: S,
    ) -> Result<(), BoxError>
    where
        S: Service<Request<Incoming>, Response = Response<B>, Error = Infallible>,
        S: Clone + Send + 'static,
        S::Future: Send,
        B: Body<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<BoxError>,
    {
        let (_, session) = stream.get_ref();
        let is_h2 = session.alpn_protocol() == Some(b"h2");
        let certificates = session.peer_certificates().and_then(|chain| {
            PeerCertificates::new(chain.iter().map(|cert| cert.clone().into_owned()).collect())
        });
        let activity = Activity::new();
        let connection_timer = Arc::<ResponseTimer>::default();
        // If the API accepts a watch as a WebSocket, it leaves the watch here. Only HTTP/1.1 connections can become one.
        let websocket_slot = WebSocketSlot::default();
        let service = {
            let websocket_slot = (!is_h2).then(|| websocket_slot.clone());
            let activity = Arc::clone(&activity);
            let shutdown = self.shutdown.clone();
            let connection_timer = Arc::clone(&connection_timer);
            let response_timeout = self.limits.response_timeout;
            service_fn(move |mut request: Request<Incoming>| {
                let open_request = activity.begin();
                let connection_timer = Arc::clone(&connection_timer);
                let extensions = request.extensions_mut();
                extensions.insert(PeerAddress(address));
                extensions.insert(ShutdownToken(shutdown.clone()));
                if let Some(certificates) = &certificates {
                    extensions.insert(certificates.clone());
                }
                let websocket_slot = websocket_slot.clone();
                if let Some(slot) = &websocket_slot {
                    extensions.insert(slot.clone());
                }
                let response = service.clone().oneshot(request);
                async move {
                    if is_h2 {
                        // hyper drops the request of a reset stream only when its future is pending. Otherwise a client
                        // could reset streams immediately and cause any amount of work (CVE-2023-44487).
                        tokio::task::yield_now().await;
                    }
                    let Ok(mut response) = response.await;
                    if is_h2 {
                        open_request.handle_connection_header(response.headers_mut());
                    }
                    if let Some(slot) = websocket_slot
                        && response.status() != StatusCode::SWITCHING_PROTOCOLS
                    {
                        // A layer around the API may have refused a watch that the API had accepted.
                        drop(slot.take());
                    }
                    // Each HTTP/2 stream has a timer of its own. HTTP/1.1 has one for the whole connection.
                    let timer = ResponseTimer::of_stream().unwrap_or(connection_timer);
                    // Watches and other streams have no known size, and may take any time.
                    if response.body().size_hint().exact().is_some() {
                        timer.start(response_timeout);
                    }
                    let response = response.map(|body| TrackedBody::new(body, timer, open_request));
                    Ok::<_, Infallible>(response)
                }
            })
        };
        if is_h2 {
            let io = BufferedIo::new(stream);
            let connection = self
                .http2()
                .serve_connection(TokioIo::new(io.clone()), service);
            let served =
                self.run_until_closed(connection, &activity, http2::Connection::graceful_shutdown);
            Ok(io.run_and_flush(served).await??)
        } else {
            let connection = self
                .http1()
                .serve_connection(TokioIo::new(stream), service)
                .with_upgrades();
            let begin_shutdown = http1::UpgradeableConnection::graceful_shutdown;
            tokio::select! {
                ended = self.run_until_closed(connection, &activity, begin_shutdown) => ended?,
                () = connection_timer.timed_out() => return Ok(()),
            }
            self.serve_websocket(&websocket_slot).await
        }
    }

    /// Serves the WebSocket that the last request of an HTTP/1.1 connection has opened, if any. At the shutdown, its watch ends
    /// as any other does.
    async fn serve_websocket(&self, slot: &WebSocketSlot) -> Result<(), BoxError> {
        let Some(watch) = slot.take() else {
            return Ok(());
        };
        // The box keeps the state of a WebSocket out of the memory of other connections.
        let serving = Box::pin(websocket::serve(watch, &self.limits));
        tokio::select! {
            ended = serving => Ok(ended?),
            () = self.abort.cancelled() => Ok(()),
        }
    }

    fn http2(&self) -> http2::Builder<StreamExecutor> {
        let limits = &self.limits;
        let streams = limits.max_concurrent_streams;
        let mut builder = http2::Builder::new(StreamExecutor::default());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(streams)
            .initial_stream_window_size(limits.stream_window)
            .initial_connection_window_size(limits.connection_window())
            .max_frame_size(limits.stream_window)
            .max_send_buf_size(MAX_SEND_BUFFER)
            .max_header_list_size(limits.max_header_bytes)
            .keep_alive_interval(limits.ping_interval)
            .keep_alive_timeout(limits.ping_timeout)
            // kube-apiserver resets many streams at the same time when its clients disconnect. With the default of 20,
            // hyper would treat that as an attack and close the connection.
            .max_pending_accept_reset_streams(usize::try_from(streams).unwrap_or(usize::MAX));
        builder
    }

    fn http1(&self) -> http1::Builder {
        let limits = &self.limits;
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(limits.header_read_timeout)
            .max_headers(MAX_HEADERS)
            .max_buf_size(usize::try_from(limits.max_header_bytes).unwrap_or(usize::MAX));
        builder
    }

    /// Runs the connection until it closes. The server closes it when it is idle, after a response with
    /// `Connection: close`, and at the shutdown. Open requests finish first.
    async fn run_until_closed<C>(
        &self,
        connection: C,
        activity: &Activity,
        begin_shutdown: impl FnOnce(Pin<&mut C>),
    ) -> hyper::Result<()>
    where
        C: Future<Output = hyper::Result<()>>,
    {
        let mut connection = pin!(connection);
        tokio::select! {
            ended = connection.as_mut() => return ended,
            () = self.shutdown.cancelled() => {},
            () = activity.close.notified() => {},
            () = activity.wait_until_idle(self.limits.idle_timeout) => {},
        }
        begin_shutdown(connection.as_mut());
        let close_timeout = CLOSE_TIMEOUT.min(self.limits.idle_timeout);
        // Stop waiting for a client that keeps the connection open although it has no requests left.
        let timed_out = async {
            sleep(close_timeout).await;
            activity.wait_until_idle(close_timeout).await;
        };
        tokio::select! {
            ended = connection.as_mut() => ended,
            () = self.abort.cancelled() => Ok(()),
            () = timed_out => Ok(()),
        }
    }
}
