//! The HTTP server that all fake clouds share. It passes each request to a [`Fake`], which either
//! responds or, to imitate a network fault, has the connection dropped without an answer.

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The API of one fake cloud.
pub trait Fake: Send + Sync + 'static {
    fn handle(&self, request: Request) -> impl Future<Output = CallEnd> + Send;
}

#[derive(Clone, Debug)]
pub struct Request {
    pub verb: Method,
    /// Without the query.
    pub path: String,
    pub query: Vec<(String, String)>,
    pub headers: HeaderMap,
    /// The body.
    pub text: String,
    /// The body, if it is JSON.
    pub body: Option<Value>,
}

#[cfg(test)]
impl Request {
    /// A request with a bearer token.
    pub(crate) fn new(
        verb: Method,
        path: &str,
        query: &[(&str, &str)],
        body: Option<Value>,
    ) -> Self {
        let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        let token = header::HeaderValue::from_static("Bearer token");
        Self {
            verb,
            path: path.into(),
            query: query.iter().map(owned).collect(),
            headers: HeaderMap::from_iter([(header::AUTHORIZATION, token)]),
            text: body.as_ref().map(Value::to_string).unwrap_or_default(),
            body,
        }
    }
}

/// What the server does at the end of a call.
#[derive(Clone, Debug)]
pub enum CallEnd {
    Respond(FakeResponse),
    /// It closes the connection without a response.
    Drop,
}

/// A response of a fake cloud.
#[derive(Clone, Debug)]
pub struct FakeResponse {
    status: u16,
    content_type: &'static str,
    body: String,
    headers: Vec<(&'static str, String)>,
}

impl FakeResponse {
    pub fn json(status: u16, body: &Value) -> Self {
        Self {
            status,
            content_type: "application/json; charset=UTF-8",
            body: body.to_string(),
            headers: Vec::new(),
        }
    }

    pub fn xml(status: u16, body: String) -> Self {
        Self {
            status,
            content_type: "text/xml;charset=UTF-8",
            body,
            headers: Vec::new(),
        }
    }

    /// An error page of a load balancer.
    pub fn page(status: u16) -> Self {
        Self {
            status,
            content_type: "text/html; charset=UTF-8",
            body: format!(
                "<!DOCTYPE html>\n<title>Error {status}</title>\n<p>That is all we know.\n"
            ),
            headers: Vec::new(),
        }
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: String) -> Self {
        self.headers.push((name, value));
        self
    }

    #[cfg(test)]
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let found = self
            .headers
            .iter()
            .find(|(header_name, _)| *header_name == name);
        found.map(|(_, value)| value.as_str())
    }

    #[cfg(test)]
    pub(crate) fn into_parts(self) -> (u16, Value) {
        let body = serde_json::from_str(&self.body).unwrap_or_default();
        (self.status, body)
    }

    fn into_response(self) -> Response<Full<Bytes>> {
        let Self {
            status,
            content_type,
            body,
            headers: added,
        } = self;
        let mut response = Response::new(Full::new(body.into()));
        *response.status_mut() =
            StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            http::HeaderValue::from_static(content_type),
        );
        for (name, value) in added {
            if let Ok(value) = value.parse() {
                headers.insert(name, value);
            }
        }
        response
    }
}

/// The error that makes hyper close a connection without a response.
#[derive(Debug)]
struct Dropped;

impl std::fmt::Display for Dropped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("dropped, as the test asked")
    }
}

impl std::error::Error for Dropped {}

pub async fn serve(listener: TcpListener, fake: Arc<impl Fake>, stop: CancellationToken) {
    let connections = TaskTracker::new();
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let fake = Arc::clone(&fake);
                    let stop = stop.clone();
                    connections.spawn(async move {
                        let _finished = stop.run_until_cancelled(connection(stream, fake)).await;
                    });
                },
                Err(error) => tracing::warn!(%error, "accept failed"),
            }
        }
    };
    let _never: Option<Infallible> = stop.run_until_cancelled(accepting).await;
    connections.close();
    connections.wait().await;
}

async fn connection(stream: TcpStream, fake: Arc<impl Fake>) {
    let answer = service_fn(|request: http::Request<Incoming>| {
        let fake = Arc::clone(&fake);
        async move {
            let request = read(request).await.map_err(|_| Dropped)?;
            // hyper drops this future when the client disconnects, but a cloud finishes a call that it has received.
            match tokio::spawn(async move { fake.handle(request).await }).await {
                Ok(CallEnd::Respond(answer)) => Ok(answer.into_response()),
                Ok(CallEnd::Drop) | Err(_) => Err(Dropped),
            }
        }
    });
    let served = http1::Builder::new().serve_connection(TokioIo::new(stream), answer);
    if let Err(error) = served.await {
        tracing::debug!(%error, "a connection ended");
    }
}

async fn read(request: http::Request<Incoming>) -> Result<Request, hyper::Error> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let text = String::from_utf8_lossy(&body).into_owned();
    let raw_query = parts.uri.query().unwrap_or_default();
    let query = url::form_urlencoded::parse(raw_query.as_bytes())
        .into_owned()
        .collect();
    Ok(Request {
        verb: parts.method,
        path: parts.uri.path().to_owned(),
        query,
        headers: parts.headers,
        body: serde_json::from_str(&text).ok(),
        text,
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    /// A fake whose calls wait for the test. For each call, it sends the test a channel, and the
    /// call ends with the outcome that the test sends through that channel.
    struct Stepped(mpsc::UnboundedSender<oneshot::Sender<CallEnd>>);

    impl Fake for Stepped {
        async fn handle(&self, _: Request) -> CallEnd {
            let (finish, outcome) = oneshot::channel();
            self.0.send(finish).unwrap();
            outcome.await.unwrap()
        }
    }

    #[tokio::test]
    async fn a_call_goes_on_after_its_client_has_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let (begun, mut calls) = mpsc::unbounded_channel();
        let served = tokio::spawn(connection(stream, Arc::new(Stepped(begun))));
        client.write_all(b"POST / HTTP/1.1\r\n\r\n").await.unwrap();
        let finish = calls.recv().await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        served.await.unwrap();
        assert!(finish.send(CallEnd::Drop).is_ok(), "the call was cancelled");
    }
}
