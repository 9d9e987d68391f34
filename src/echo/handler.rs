//! Answers the requests to the echo server, a probe target that reports from which address a
//! request came.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use runtime_kit::Clock;

use super::response::{EchoKey, EchoResponse, is_valid_nonce};

pub(super) struct Handler {
    pub(super) key: EchoKey,
    pub(super) clock: Arc<dyn Clock>,
}

impl Handler {
    /// Builds the response to a request. `peer` is the address of the connection. Headers like
    /// X-Forwarded-For are ignored, because a proxy could forge them.
    pub(super) fn respond<B>(
        &self,
        request: &Request<B>,
        peer: SocketAddr,
    ) -> Response<Full<Bytes>> {
        let ip = peer.ip().to_canonical();
        if request.method() != Method::GET && request.method() != Method::HEAD {
            return text(StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n");
        }
        match request.uri().path() {
            "/" => match read_nonce(request.uri().query().unwrap_or_default()) {
                Some(nonce) => json(&EchoResponse::sign(&self.key, nonce, ip, self.clock.now())),
                None => text(
                    StatusCode::BAD_REQUEST,
                    "use /?nonce=… with 16 to 128 letters and digits, or /ip\n",
                ),
            },
            "/ip" => text(StatusCode::OK, format!("{ip}\n")),
            "/generate_204" => text(StatusCode::NO_CONTENT, ""),
            "/healthz" => text(StatusCode::OK, "ok\n"),
            _ => text(
                StatusCode::NOT_FOUND,
                "use /?nonce=…, /ip, /generate_204 or /healthz\n",
            ),
        }
    }
}

fn read_nonce(query: &str) -> Option<String> {
    url::form_urlencoded::parse(query.as_bytes())
        .find(|(name, _)| name == "nonce")
        .map(|(_, value)| value.into_owned())
        .filter(|value| is_valid_nonce(value))
}

fn json(response: &EchoResponse) -> Response<Full<Bytes>> {
    match serde_json::to_vec(response) {
        Ok(body) => build_response(StatusCode::OK, "application/json", body),
        Err(error) => {
            tracing::error!(%error, "cannot serialize a response");
            text(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the response cannot be serialized\n",
            )
        },
    }
}

fn text(status: StatusCode, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    build_response(status, "text/plain; charset=utf-8", body)
}

fn build_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use runtime_kit::SteppedClock;

    use super::*;

    async fn send(method: Method, uri: &str, peer: &str) -> (StatusCode, Bytes) {
        let handler = Handler {
            key: key(),
            clock: Arc::new(SteppedClock::default()),
        };
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header("x-forwarded-for", "198.51.100.1")
            .header("forwarded", "for=198.51.100.1")
            .body(())
            .unwrap();
        let response = handler.respond(&request, peer.parse().unwrap());
        assert_eq!(response.headers()[header::CACHE_CONTROL], "no-store");
        let (head, body) = response.into_parts();
        (head.status, body.collect().await.unwrap().to_bytes())
    }

    fn key() -> EchoKey {
        EchoKey::new(b"a key of enough bytes").unwrap()
    }

    #[tokio::test]
    async fn the_address_comes_from_the_connection_and_not_from_headers() {
        let nonce = "0123456789abcdef";
        for (peer, ip) in [
            ("203.0.113.7:4000", "203.0.113.7"),
            ("[2001:db8::7]:4000", "2001:db8::7"),
            ("[::ffff:203.0.113.7]:4000", "203.0.113.7"),
        ] {
            let (status, body) = send(Method::GET, &format!("/?nonce={nonce}"), peer).await;
            assert_eq!(status, StatusCode::OK);
            let response: EchoResponse = serde_json::from_slice(&body).unwrap();
            assert_eq!(response.verify(&key(), nonce), Ok(ip.parse().unwrap()));
            let (_, body) = send(Method::GET, "/ip", peer).await;
            assert_eq!(body, format!("{ip}\n"));
        }
    }

    #[tokio::test]
    async fn each_path_has_its_status() {
        let peer = "203.0.113.7:4000";
        for (method, uri, status) in [
            (Method::GET, "/generate_204", 204),
            (Method::GET, "/healthz", 200),
            (Method::GET, "/", 400),
            (Method::GET, "/?nonce=short", 400),
            (Method::GET, "/?nonce=with%0Aa%20line%20break", 400),
            (Method::GET, "/favicon.ico", 404),
            (Method::POST, "/ip", 405),
        ] {
            let (received, body) = send(method.clone(), uri, peer).await;
            assert_eq!(received.as_u16(), status, "{method} {uri}");
            assert_eq!(body.is_empty(), status == 204, "{method} {uri}");
        }
    }
}
