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
    activity::{Activity, OpenRequest, TrackedBody},
    buffered_io::BufferedIo,
    limits::Limits,
    response_timer::{ResponseTimer, StreamExecutor},
    tls::ServingTls,
    websocket,
};
use crate::auth::PeerCertificates;
use crate::http::WebSocketSlot;
use crate::http::request::{FiniteStream, ShutdownToken};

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

/// What one connection does before and after the API handles each of its requests.
struct RequestHooks {
    is_h2: bool,
    address: SocketAddr,
    certificates: Option<PeerCertificates>,
    shutdown: CancellationToken,
    activity: Arc<Activity>,
    /// The timer for all responses of an HTTP/1.1 connection. With HTTP/2, each stream has its own.
    connection_timer: Arc<ResponseTimer>,
    response_timeout: Duration,
    /// If the API accepts a watch as a WebSocket, it leaves the watch here. Only HTTP/1.1 connections can become one.
    websocket_slot: WebSocketSlot,
}

impl RequestHooks {
    /// Counts a request as open, and puts what the API needs to know about the connection into its extensions.
    fn begin_request(&self, request: &mut Request<Incoming>) -> OpenRequest {
        let open_request = self.activity.begin();
        let extensions = request.extensions_mut();
        extensions.insert(PeerAddress(self.address));
        extensions.insert(ShutdownToken(self.shutdown.clone()));
        if let Some(certificates) = &self.certificates {
            extensions.insert(certificates.clone());
        }
        if !self.is_h2 {
            extensions.insert(self.websocket_slot.clone());
        }
        open_request
    }

    /// Starts the time that the client has for reading a response. The request stays open until the body is dropped.
    fn begin_response<B: Body>(
        &self,
        mut response: Response<B>,
        open_request: OpenRequest,
    ) -> Response<TrackedBody<B>> {
        if self.is_h2 {
            open_request.handle_connection_header(response.headers_mut());
        } else if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            // A layer around the API may have refused a watch that the API had accepted.
            drop(self.websocket_slot.take());
        }
        let timer =
            ResponseTimer::of_stream().unwrap_or_else(|| Arc::clone(&self.connection_timer));
        // Watches and other endless streams may take any time.
        let has_known_size = response.body().size_hint().exact().is_some();
        if has_known_size || response.extensions().get::<FiniteStream>().is_some() {
            timer.start(self.response_timeout);
        }
        response.map(|body| TrackedBody::new(body, timer, open_request))
    }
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

    /// Serves HTTP/2 or HTTP/1.1, whichever the TLS handshake has chosen. Each request passes the [`RequestHooks`].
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
        let websocket_slot = WebSocketSlot::default();
        let shared_hooks = Arc::new(RequestHooks {
            is_h2,
            address,
            certificates,
            shutdown: self.shutdown.clone(),
            activity: Arc::clone(&activity),
            connection_timer: Arc::clone(&connection_timer),
            response_timeout: self.limits.response_timeout,
            websocket_slot: websocket_slot.clone(),
        });
        let with_hooks = service_fn(move |mut request: Request<Incoming>| {
            let hooks = Arc::clone(&shared_hooks);
            let open_request = hooks.begin_request(&mut request);
            let handling = service.clone().oneshot(request);
            async move {
                if is_h2 {
                    // hyper drops the request of a reset stream only when its future is pending. Otherwise a client
                    // could reset streams immediately and cause any amount of work (CVE-2023-44487).
                    tokio::task::yield_now().await;
                }
                let Ok(response) = handling.await;
                Ok::<_, Infallible>(hooks.begin_response(response, open_request))
            }
        });
        if is_h2 {
            let io = BufferedIo::new(stream);
            let connection = self
                .http2()
                .serve_connection(TokioIo::new(io.clone()), with_hooks);
            let served =
                self.run_until_closed(connection, &activity, http2::Connection::graceful_shutdown);
            Ok(io.run_and_flush(served).await??)
        } else {
            let connection = self
                .http1()
                .serve_connection(TokioIo::new(stream), with_hooks)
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
