//! Repeats requests that kube-aggregator refused while it believed that an API server was gone.
//!
//! It believes so when its health check gets no answer for five seconds, which happens on a busy
//! machine. The request was not forwarded, so repeating it is safe.

use std::pin::Pin;
use std::time::Duration;

use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode};
use kube::client::Body;
use tower::retry::Policy;

/// Time between two attempts.
const PAUSE: Duration = Duration::from_millis(250);

/// Repeats a request for at most a minute.
#[derive(Clone, Debug)]
pub(crate) struct RetryUnavailable {
    attempts_left: u32,
}

impl Default for RetryUnavailable {
    fn default() -> Self {
        Self { attempts_left: 240 }
    }
}

impl<B, E> Policy<Request<Body>, Response<B>, E> for RetryUnavailable {
    type Future = Pin<Box<dyn Future<Output = ()> + Send>>;

    fn retry(
        &mut self,
        _request: &mut Request<Body>,
        result: &mut Result<Response<B>, E>,
    ) -> Option<Self::Future> {
        let response = result.as_ref().ok()?;
        if !is_from_aggregator(response) {
            return None;
        }
        self.attempts_left = self.attempts_left.checked_sub(1)?;
        Some(Box::pin(tokio::time::sleep(PAUSE)))
    }

    fn clone_request(&mut self, request: &Request<Body>) -> Option<Request<Body>> {
        let mut copy = Request::new(request.body().try_clone()?);
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.headers_mut() = request.headers().clone();
        *copy.extensions_mut() = request.extensions().clone();
        Some(copy)
    }
}

/// An API server answers with a Status in JSON, kube-aggregator in plain text.
fn is_from_aggregator<B>(response: &Response<B>) -> bool {
    let content_type = response.headers().get(CONTENT_TYPE);
    response.status() == StatusCode::SERVICE_UNAVAILABLE
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: u16, content_type: &str) -> Response<()> {
        let response = Response::builder()
            .status(status)
            .header(CONTENT_TYPE, content_type);
        response.body(()).unwrap()
    }

    #[tokio::test]
    async fn only_refusals_of_the_aggregator_are_repeated() {
        // Each entry has a response's status and content type, and whether the request is repeated.
        let cases = [
            (503, "text/plain; charset=utf-8", true),
            (503, "application/json", false),
            (500, "text/plain; charset=utf-8", false),
        ];
        for (status, content_type, repeated) in cases {
            let retry = RetryUnavailable::default().retry(
                &mut Request::new(Body::empty()),
                &mut Ok::<_, ()>(response(status, content_type)),
            );
            assert_eq!(retry.is_some(), repeated, "{status} {content_type}");
        }
    }
}
