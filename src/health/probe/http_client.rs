//! Sends one HTTP/1.1 request on an open connection, and turns its errors into a [`ProbeFailure`]. The request is the GET
//! of a probe, or the PUT that tells a machine which logins are live. The *target* is the server that the URL names.

use std::io;

use bytes::Bytes;
use futures::future::{Either, select};
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::ext::ReasonPhrase;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use url::{Host, Url};

use super::connection::{BoxedStream, limit_exceeded};
use crate::health::probe_outcome::{ProbeFailure, ResponseHead};
use crawl_api::proxy_credentials::Credentials;

/// The most bytes of a body that are read.
const MAX_BODY_BYTES: usize = 64 * 1024;
const USER_AGENT: &str = "proxy-operator";

/// The URL that a probe requests, in the forms that the protocols need.
pub(super) struct Target {
    url: Url,
    uri: Uri,
    host: Host<String>,
    port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TargetResponse {
    pub(super) head: ResponseHead,
    /// At most the first 64 KiB.
    pub(super) body: Bytes,
    pub(super) body_is_truncated: bool,
}

/// The form of the request target (RFC 9112, section 3.2).
#[derive(Clone, Copy)]
pub(super) enum RequestForm {
    /// Only path and query, for requests that the target itself receives.
    Origin,
    /// The whole URL, for requests that an HTTP proxy forwards.
    Absolute,
}

impl Target {
    pub(super) fn new(url: Url) -> Result<Self, ProbeFailure> {
        let invalid = || ProbeFailure::InvalidCheck(format!("{url} cannot be requested"));
        let host = url.host().ok_or_else(invalid)?.to_owned();
        let port = url.port_or_known_default().ok_or_else(invalid)?;
        let uri: Uri = url.as_str().parse().map_err(|_| invalid())?;
        Ok(Self {
            url,
            uri,
            host,
            port,
        })
    }

    pub(super) fn is_https(&self) -> bool {
        self.url.scheme() == "https"
    }

    pub(super) fn host(&self) -> &Host<String> {
        &self.host
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn tunnel_target(&self) -> Result<proxy_dial::Target, ProbeFailure> {
        proxy_dial::Target::new(&self.host.to_string(), self.port)
            .map_err(|error| ProbeFailure::InvalidCheck(error.to_string()))
    }

    pub(super) fn server_name(&self) -> Result<ServerName<'static>, ProbeFailure> {
        match &self.host {
            Host::Domain(name) => ServerName::try_from(name.clone())
                .map_err(|error| ProbeFailure::InvalidCheck(error.to_string())),
            Host::Ipv4(ip) => Ok(ServerName::from(std::net::IpAddr::V4(*ip))),
            Host::Ipv6(ip) => Ok(ServerName::from(std::net::IpAddr::V6(*ip))),
        }
    }
}

/// Sends a GET. `credentials` are those of the proxy. Only a request in the absolute form contains them.
pub(super) async fn get(
    stream: BoxedStream,
    target: &Target,
    form: RequestForm,
    credentials: Option<&Credentials>,
) -> Result<TargetResponse, ProbeFailure> {
    send(stream, target, form, credentials, Method::GET, Bytes::new()).await
}

/// Sends a PUT to an HTTP proxy, with the credentials of that proxy. The quotation of a server error includes the reason in
/// its body.
pub(super) async fn put(
    stream: BoxedStream,
    target: &Target,
    credentials: Option<&Credentials>,
    body: String,
) -> Result<TargetResponse, ProbeFailure> {
    let mut response = send(
        stream,
        target,
        RequestForm::Absolute,
        credentials,
        Method::PUT,
        body.into(),
    )
    .await?;
    let status = response.head.status;
    let text = String::from_utf8_lossy(response.body.trim_ascii());
    // squid's own errors are pages of HTML, whose start says nothing. Their headers are quoted already.
    let is_plain = !text.is_empty() && !text.starts_with('<');
    if status.is_server_error() && is_plain {
        let reason = format!("{}: {text}", status.canonical_reason().unwrap_or_default());
        response.head.quotation =
            proxy_dial::quote_answer(status, reason.as_bytes(), &HeaderMap::new(), credentials);
    }
    Ok(response)
}

/// Sends a request, and reads the start of its response.
async fn send(
    stream: BoxedStream,
    target: &Target,
    form: RequestForm,
    credentials: Option<&Credentials>,
    method: Method,
    body: Bytes,
) -> Result<TargetResponse, ProbeFailure> {
    let request = build_request(target, form, credentials, method, body)?;
    let (mut sender, connection) = http1::Builder::new()
        .max_buf_size(proxy_dial::MAX_HEAD_BYTES)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(|error| http_failure(&error))?;
    let exchange = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(|error| http_failure(&error))?;
        let refuses_login = matches!(form, RequestForm::Absolute) && is_refused_login(&response);
        let response = read_response(response, credentials)
            .await
            .map_err(|error| http_failure(&error))?;
        if refuses_login {
            return Err(ProbeFailure::ProxyAuth(Some(response.head)));
        }
        Ok(response)
    };
    run_with_connection(exchange, connection).await
}

/// Builds the request. Only the absolute form gets the credentials, because the target itself must not see them.
fn build_request(
    target: &Target,
    form: RequestForm,
    credentials: Option<&Credentials>,
    method: Method,
    body: Bytes,
) -> Result<Request<Full<Bytes>>, ProbeFailure> {
    let host = match target.url.port() {
        Some(port) => format!("{}:{port}", target.host),
        None => target.host.to_string(),
    };
    let uri = match form {
        RequestForm::Absolute => target.uri.clone(),
        RequestForm::Origin => target
            .uri
            .path_and_query()
            .cloned()
            .map_or_else(Uri::default, Uri::from),
    };
    let mut request = Request::builder()
        .method(method)
        .uri(uri)
        .header(header::HOST, host)
        .header(header::USER_AGENT, USER_AGENT)
        .header(header::ACCEPT, "*/*")
        .header(header::CACHE_CONTROL, "no-cache")
        .header(header::CONNECTION, "close")
        .body(Full::new(body))
        .map_err(|error| ProbeFailure::InvalidCheck(error.to_string()))?;
    if let (RequestForm::Absolute, Some(credentials)) = (form, credentials) {
        let value = proxy_dial::basic_auth(credentials)
            .map_err(|error| ProbeFailure::InvalidCheck(error.to_string()))?;
        request
            .headers_mut()
            .insert(header::PROXY_AUTHORIZATION, value);
    }
    Ok(request)
}

/// Whether this is tinyproxy's answer to a wrong password. It sends 401, as if it were the target.
fn is_refused_login(response: &Response<Incoming>) -> bool {
    let server = response.headers().get(header::SERVER);
    response.status() == StatusCode::UNAUTHORIZED
        && server.is_some_and(|name| name.as_bytes().starts_with(b"tinyproxy"))
}

async fn read_response(
    response: Response<Incoming>,
    credentials: Option<&Credentials>,
) -> Result<TargetResponse, hyper::Error> {
    let (head, mut incoming) = response.into_parts();
    let mut body = Vec::new();
    let mut body_is_truncated = false;
    while let Some(frame) = incoming.frame().await {
        if let Ok(data) = frame?.into_data() {
            let room = MAX_BODY_BYTES - body.len();
            body.extend(data.iter().take(room));
            body_is_truncated = data.len() > room;
        }
        if body_is_truncated {
            break;
        }
    }
    let reason = head
        .extensions
        .get::<ReasonPhrase>()
        .map(ReasonPhrase::as_bytes)
        .unwrap_or_default();
    Ok(TargetResponse {
        head: ResponseHead {
            status: head.status,
            quotation: proxy_dial::quote_answer(head.status, reason, &head.headers, credentials),
        },
        body: body.into(),
        body_is_truncated,
    })
}

/// Runs an exchange together with the hyper connection that it needs. If the connection ends first, the
/// exchange still returns the cause.
async fn run_with_connection<T>(
    exchange: impl Future<Output = Result<T, ProbeFailure>>,
    connection: impl Future<Output = Result<(), hyper::Error>>,
) -> Result<T, ProbeFailure> {
    let exchange = std::pin::pin!(exchange);
    let connection = std::pin::pin!(connection);
    match select(exchange, connection).await {
        Either::Left((result, _)) => result,
        Either::Right((_, exchange)) => exchange.await,
    }
}

fn http_failure(error: &hyper::Error) -> ProbeFailure {
    if let Some(failure) = limit_exceeded(error) {
        failure
    } else if error.is_parse_too_large() {
        ProbeFailure::UnexpectedContent("it has more than 64 KiB or 100 lines of headers".into())
    } else if error.is_parse() {
        ProbeFailure::UnexpectedContent("it is not HTTP".into())
    } else if is_invalid_body(error) {
        ProbeFailure::UnexpectedContent("its body is not valid HTTP".into())
    } else {
        ProbeFailure::ConnectAborted("the GET request")
    }
}

/// hyper reports an invalid body as an I/O error.
fn is_invalid_body(error: &hyper::Error) -> bool {
    std::error::Error::source(error)
        .and_then(|source| source.downcast_ref::<io::Error>())
        .is_some_and(|source| {
            matches!(
                source.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput
            )
        })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn only_the_401_of_tinyproxy_itself_is_a_refused_login() {
        let target = Target::new("http://shop.example/".parse().unwrap()).unwrap();
        for (server, is_refused) in [("tinyproxy/1.11.1", true), ("nginx", false)] {
            let (client_end, mut proxy_end) = tokio::io::duplex(4096);
            let proxy = async {
                proxy_end.read_u8().await.unwrap();
                let head =
                    format!("HTTP/1.1 401 No\r\nServer: {server}\r\nContent-Length: 0\r\n\r\n");
                proxy_end.write_all(head.as_bytes()).await.unwrap();
            };
            let probe = get(Box::new(client_end), &target, RequestForm::Absolute, None);
            let (response, ()) = tokio::join!(probe, proxy);
            let reason = response.err().map(|failure| failure.reason());
            assert_eq!(reason, is_refused.then_some("ProxyAuthFailed"));
        }
    }
}
