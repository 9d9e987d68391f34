//! Serves a client's connection to a mock proxy: it checks the login, and then forwards HTTP requests
//! or opens a tunnel. It also plays the proxy's injected misbehaviour, such as a captive portal, which
//! answers everything with its own page.

use std::{convert::Infallible, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri, header, uri::PathAndQuery};
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use runtime_kit::chain;
use tokio::{io::AsyncWriteExt, net::TcpStream, sync::OwnedSemaphorePermit, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Gate, Spec, dial, gate::Denial, headers::strip_hop_by_hop, lists, socks5, upstream::Upstream,
};
use crate::{
    faults::Behaviour,
    logins::{Caller, normal_host},
    model::ProxyAuth,
};

/// Time for a client to send the headers.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit of the headers, in bytes.
const MAX_HEAD: usize = 64 * 1024;
/// Time for the target to begin its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) const PORTAL_PAGE: &str = "<!doctype html><html><head><title>Welcome</title></head>\
    <body><h1>Welcome to the guest network</h1><p>Please log in to go on.</p></body></html>\n";

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

type Body = BoxBody<Bytes, hyper::Error>;

/// What the tasks that serve one client's connection share.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) spec: Arc<Spec>,
    /// Checks the login of each lease. It is `None` if the proxy has no lease key.
    pub(crate) gate: Option<Arc<Gate>>,
    pub(crate) shutdown: CancellationToken,
    pub(crate) tasks: TaskTracker,
    /// The connection's share of the proxy's limit of concurrent connections. It is held until the
    /// connection and its tunnel have ended.
    pub(crate) permit: Arc<OwnedSemaphorePermit>,
}

impl Connection {
    /// Decides whether a login may reach a host. Only a proxy with a lease key knows who the caller is.
    pub(super) fn admit(
        &self,
        login: Option<&ProxyAuth>,
        host: &str,
    ) -> Result<Option<Caller>, Denial> {
        match (&self.gate, &self.spec.auth) {
            (Some(gate), _) => gate.admit(login.ok_or(Denial::Login)?, host).map(Some),
            (None, Some(auth)) if login != Some(auth) => Err(Denial::Login),
            (None, _) => Ok(None),
        }
    }
}

/// Serves a connection as SOCKS5 or as HTTP, which its first byte tells apart.
pub(crate) async fn serve(stream: TcpStream, connection: Connection) {
    if connection.spec.behaviour == Behaviour::Hang {
        std::future::pending::<()>().await;
    }
    let mut first_byte = [0];
    let peeked = timeout(HEAD_TIMEOUT, stream.peek(&mut first_byte)).await;
    let ended = match peeked {
        Ok(Ok(1)) if first_byte == [socks5::VERSION] => socks5::serve(stream, &connection).await,
        Ok(Ok(_)) => serve_http(stream, connection)
            .await
            .map_err(std::io::Error::other),
        Ok(Err(error)) => Err(error),
        Err(_) => return,
    };
    if let Err(error) = ended {
        tracing::debug!(
            error = %chain(&error),
            "client connection ended"
        );
    }
}

async fn serve_http(stream: TcpStream, connection: Connection) -> Result<(), hyper::Error> {
    let service = service_fn(|request| {
        let connection = connection.clone();
        async move { Ok::<_, Infallible>(answer(request, connection).await) }
    });
    hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(MAX_HEAD)
        .half_close(true)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades()
        .await
}

/// Answers one HTTP request: with the injected misbehaviour, with a refusal of the login or the
/// host, or by passing it on. A request for [`lists::HOST`] carries the operator's list of ended
/// logins, which the proxy takes itself.
async fn answer(request: Request<Incoming>, connection: Connection) -> Response<Body> {
    let spec = &connection.spec;
    match spec.behaviour {
        Behaviour::CaptivePortal if request.method() == Method::CONNECT => {
            return portal_in_a_tunnel(request, connection);
        },
        Behaviour::CaptivePortal => return page(StatusCode::OK, "text/html", PORTAL_PAGE),
        Behaviour::RejectAuth => return authentication_required(),
        Behaviour::Normal
        | Behaviour::Dead
        | Behaviour::Hang
        | Behaviour::BlackHole
        | Behaviour::WrongExit { .. } => {},
    }
    let host = normal_host(request.uri().host().unwrap_or_default());
    let caller = match connection.admit(basic_login(&request).as_ref(), &host) {
        Ok(caller) => caller,
        Err(Denial::Login) => return authentication_required(),
        Err(Denial::Target) => {
            let reason = format!("the owner of this proxy does not allow {host}\n");
            return page(StatusCode::FORBIDDEN, PLAIN_TEXT, reason);
        },
    };
    if let Some(gate) = &connection.gate
        && host == lists::HOST
    {
        return match lists::receive(request, gate, caller).await {
            Ok(receipt) => page(StatusCode::OK, PLAIN_TEXT, receipt),
            Err(error) => page(error.status(), PLAIN_TEXT, format!("{error}\n")),
        };
    }
    let answered = if request.method() == Method::CONNECT {
        tunnel(request, connection, caller).await
    } else {
        forward(request, &connection, caller).await
    };
    answered.unwrap_or_else(|error| error.response())
}

/// Answers a CONNECT as a captive portal. The page goes through the tunnel, because an answer to
/// CONNECT has no body.
fn portal_in_a_tunnel(request: Request<Incoming>, connection: Connection) -> Response<Body> {
    let Connection {
        spec: _,
        gate: _,
        shutdown,
        tasks,
        permit,
    } = connection;
    tasks.spawn(async move {
        let sent = shutdown.run_until_cancelled(async {
            let client = hyper::upgrade::on(request)
                .await
                .map_err(std::io::Error::other)?;
            let mut client = TokioIo::new(client);
            client.write_all(PORTAL_PAGE.as_bytes()).await?;
            client.shutdown().await?;
            // If we closed the connection with unread bytes, the client would lose the page.
            tokio::io::copy(&mut client, &mut tokio::io::sink()).await
        });
        if let Some(Err(error)) = sent.await {
            tracing::debug!(%error, "tunnel ended");
        }
        drop(permit);
    });
    Response::new(empty())
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("this is a proxy: send an absolute http URL or CONNECT host:port")]
    NotForProxy,
    #[error(transparent)]
    Dial(#[from] dial::Error),
    #[error("the target did not answer in time")]
    AnswerTimeout,
    #[error("the target's answer broke off: {0}")]
    Upstream(#[from] hyper::Error),
}

impl Error {
    fn response(&self) -> Response<Body> {
        let status = match self {
            Self::NotForProxy => StatusCode::BAD_REQUEST,
            Self::AnswerTimeout | Self::Dial(dial::Error::Timeout(_)) => {
                StatusCode::GATEWAY_TIMEOUT
            },
            Self::Dial(_) | Self::Upstream(_) => StatusCode::BAD_GATEWAY,
        };
        page(status, PLAIN_TEXT, format!("{self}\n"))
    }
}

/// Connects to the target of a CONNECT, and starts the task that copies the bytes.
async fn tunnel(
    request: Request<Incoming>,
    connection: Connection,
    caller: Option<Caller>,
) -> Result<Response<Body>, Error> {
    let (host, port) = request
        .uri()
        .authority()
        .and_then(|authority| Some((authority.host().to_owned(), authority.port_u16()?)))
        .ok_or(Error::NotForProxy)?;
    let upstream = Upstream::open(&host, port, &connection.spec, caller).await?;
    let Connection {
        spec: _,
        gate,
        shutdown,
        tasks,
        permit,
    } = connection;
    tasks.spawn(async move {
        let copied = shutdown.run_until_cancelled(async {
            let client = hyper::upgrade::on(request)
                .await
                .map_err(std::io::Error::other)?;
            upstream.tunnel(TokioIo::new(client), gate.as_deref()).await
        });
        if let Some(Err(error)) = copied.await {
            tracing::debug!(%error, "tunnel ended");
        }
        drop(permit);
    });
    Ok(Response::new(empty()))
}

/// Sends a plain HTTP request on to its target, and returns the target's answer.
async fn forward(
    mut request: Request<Incoming>,
    connection: &Connection,
    caller: Option<Caller>,
) -> Result<Response<Body>, Error> {
    let uri = request.uri().clone();
    let authority = match (uri.scheme_str(), uri.authority()) {
        (Some("http"), Some(authority)) => authority.clone(),
        _ => return Err(Error::NotForProxy),
    };
    let port = authority.port_u16().unwrap_or(80);
    let upstream = Upstream::open(authority.host(), port, &connection.spec, caller).await?;
    let (mut sender, upstream_connection) = hyper::client::conn::http1::Builder::new()
        .max_buf_size(MAX_HEAD)
        .handshake(TokioIo::new(upstream))
        .await?;
    let shutdown = connection.shutdown.clone();
    connection.tasks.spawn(async move {
        if let Some(Err(error)) = shutdown.run_until_cancelled(upstream_connection).await {
            tracing::debug!(error = %chain(&error), "upstream ended");
        }
    });
    strip_hop_by_hop(request.headers_mut());
    // The URL's authority counts, whatever the client's Host says (RFC 9112, 3.2.2). User
    // information in it is not part of Host.
    let host = authority.as_str().rsplit('@').next().unwrap_or_default();
    if let Ok(host) = host.parse() {
        request.headers_mut().insert(header::HOST, host);
    }
    let path = uri
        .path_and_query()
        .cloned()
        .unwrap_or(PathAndQuery::from_static("/"));
    *request.uri_mut() = Uri::from(path);
    let mut answer = timeout(ANSWER_TIMEOUT, sender.send_request(request))
        .await
        .map_err(|_| Error::AnswerTimeout)??
        .map(BodyExt::boxed);
    strip_hop_by_hop(answer.headers_mut());
    Ok(answer)
}

fn basic_login(request: &Request<Incoming>) -> Option<ProxyAuth> {
    let value = request.headers().get(header::PROXY_AUTHORIZATION)?;
    let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
    let decoded = String::from_utf8(STANDARD.decode(encoded.trim()).ok()?).ok()?;
    let (username, password) = decoded.split_once(':')?;
    scheme.eq_ignore_ascii_case("basic").then(|| ProxyAuth {
        username: username.to_owned(),
        password: password.to_owned(),
    })
}

fn authentication_required() -> Response<Body> {
    let mut answer = page(
        StatusCode::PROXY_AUTHENTICATION_REQUIRED,
        PLAIN_TEXT,
        "this proxy needs a user name and a password\n",
    );
    answer.headers_mut().insert(
        header::PROXY_AUTHENTICATE,
        http::HeaderValue::from_static("Basic realm=\"mock-cloud\""),
    );
    answer
}

fn page(status: StatusCode, content_type: &'static str, text: impl Into<Bytes>) -> Response<Body> {
    let mut answer = Response::new(
        Full::new(text.into())
            .map_err(|never| match never {})
            .boxed(),
    );
    *answer.status_mut() = status;
    answer.headers_mut().insert(
        header::CONTENT_TYPE,
        http::HeaderValue::from_static(content_type),
    );
    answer
}

fn empty() -> Body {
    Full::default().map_err(|never| match never {}).boxed()
}
