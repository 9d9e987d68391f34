//! The client of the model-based tests. It sends requests and opens watches, to a server in this
//! process or in another one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt;
use futures::stream::BoxStream;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

use crate::common::Server;

/// The longest wait for a response or an event.
const TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Clone)]
pub(crate) enum Client {
    InProcess(Arc<Server>),
    Remote(Box<HttpClient<HttpConnector, Body>>, SocketAddr),
}

/// The connection ended before the response. The server may have executed the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionLost;

impl Client {
    pub(crate) fn remote(address: SocketAddr) -> Self {
        // The server could close an idle connection while the client sends the next request.
        let client = HttpClient::builder(TokioExecutor::new())
            .pool_max_idle_per_host(0)
            .build_http();
        Self::Remote(Box::new(client), address)
    }

    async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, ConnectionLost> {
        match self {
            Self::InProcess(server) => Ok(server.send(request).await),
            Self::Remote(client, address) => {
                let path = request.uri().to_string();
                *request.uri_mut() = format!("http://{address}{path}").parse().unwrap();
                let response = tokio::time::timeout(TIMEOUT, client.request(request))
                    .await
                    .expect("a response in time");
                Ok(response.map_err(|_| ConnectionLost)?.map(Body::new))
            },
        }
    }

    /// Sends JSON, and returns the status code and the body of the response. A PATCH is a merge
    /// patch.
    pub(crate) async fn call(
        &self,
        method: &str,
        path: &str,
        body: Option<Value>,
    ) -> Result<(u16, Value), ConnectionLost> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("x-test-user", "bob")
            .header(
                "content-type",
                match method {
                    "PATCH" => "application/merge-patch+json",
                    _ => "application/json",
                },
            );
        let body = body.map_or_else(Body::empty, |body| Body::from(body.to_string()));
        let response = self.send(request.body(body).unwrap()).await?;
        let status = response.status().as_u16();
        let body = response
            .into_body()
            .collect()
            .await
            .map_err(|_| ConnectionLost)?;
        let body = serde_json::from_slice(&body.to_bytes()).expect("JSON");
        Ok((status, body))
    }

    /// Opens a watch.
    pub(crate) async fn watch(&self, path: &str) -> Result<Stream, ConnectionLost> {
        let request = Request::builder().uri(path).header("x-test-user", "bob");
        let response = self.send(request.body(Body::empty()).unwrap()).await?;
        assert_eq!(response.status(), 200, "{path}");
        Ok(Stream {
            data: StreamExt::boxed(response.into_body().into_data_stream()),
            buffer: Vec::new(),
        })
    }
}

/// Events of a watch.
pub(crate) struct Stream {
    data: BoxStream<'static, Result<bytes::Bytes, axum::Error>>,
    buffer: Vec<u8>,
}

impl Stream {
    /// The next event. `None` if the stream ended, also within an event.
    pub(crate) async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("an event"));
            }
            let chunk = tokio::time::timeout(TIMEOUT, self.data.next())
                .await
                .expect("an event in time")?
                .ok()?;
            self.buffer.extend_from_slice(&chunk);
        }
    }
}
