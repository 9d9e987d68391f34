//! Answers a scrape of Prometheus.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::monitor::Monitor;

/// The limit for a whole connection.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn serve(stream: TcpStream, monitor: &Monitor) {
    let respond = |request: Request<Incoming>| {
        let (status, text) = match (request.uri().path(), monitor.render_metrics()) {
            ("/metrics", Ok(text)) => (StatusCode::OK, text),
            ("/metrics", Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
            _ => (
                StatusCode::NOT_FOUND,
                "this port has only /metrics\n".to_owned(),
            ),
        };
        let mut response = Response::new(Full::<Bytes>::from(text));
        *response.status_mut() = status;
        let format = HeaderValue::from_static(prometheus::TEXT_FORMAT);
        response.headers_mut().insert(header::CONTENT_TYPE, format);
        std::future::ready(Ok::<_, Infallible>(response))
    };
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service_fn(respond));
    // Prometheus itself reports a scrape that has failed.
    drop(tokio::time::timeout(TIMEOUT, connection).await);
}
