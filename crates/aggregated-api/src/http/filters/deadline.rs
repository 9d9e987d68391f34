//! The filter that ends a request when its time is up. The client can choose that time with the parameter `timeout`.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use runtime_kit::clock::Clock;

use crate::error::ApiError;
use crate::http::request::RequestInfo;

/// Longest duration of a write, including the time to send its body.
const MAX_WRITE: Duration = Duration::from_secs(34);

/// Value of [`Clock::elapsed`] at which the request times out.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct Deadline(pub(in crate::http) Duration);

/// Adds the [`Deadline`] to the extensions, and responds with 504 when it has passed. Watches have no deadline.
pub(in crate::http) async fn enforce_deadline(
    State(clock): State<Arc<dyn Clock>>,
    Extension(info): Extension<Arc<RequestInfo>>,
    mut request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let timeout = match info.verb() {
        // Only `timeoutSeconds` limits a watch.
        "watch" => return Ok(next.run(request).await),
        // The verb is empty for paths such as discovery.
        "" | "get" | "list" | "deletecollection" => info.query.timeout()?,
        _ => info.query.timeout()?.min(MAX_WRITE),
    };
    let deadline = Deadline(clock.elapsed().saturating_add(timeout));
    request.extensions_mut().insert(deadline);
    tokio::select! {
        response = next.run(request) => Ok(response),
        () = clock.sleep(timeout) => Err(ApiError::timeout()),
    }
}

#[cfg(test)]
mod tests {
    use axum::middleware::from_fn_with_state;
    use futures::FutureExt;
    use runtime_kit::SteppedClock;
    use tower::{Layer, ServiceExt, service_fn};

    use super::*;
    use crate::http::filters::testing::get;

    #[tokio::test]
    async fn a_request_ends_at_its_timeout_and_a_watch_does_not() {
        let clock = SteppedClock::default();
        let state: Arc<dyn Clock> = Arc::new(clock.clone());
        let hangs = service_fn(|_: Request| {
            std::future::pending::<Result<Response, std::convert::Infallible>>()
        });
        let filter = from_fn_with_state(state, enforce_deadline);
        let send = |path| Box::pin(filter.layer(hangs).oneshot(get(path)));
        let mut list = send("/apis/g/v1/ks?timeout=5s");
        let mut watch = send("/apis/g/v1/ks?timeout=5s&watch=1");
        assert!((&mut list).now_or_never().is_none());
        assert!((&mut watch).now_or_never().is_none());
        clock.advance(Duration::from_secs(5));
        let Ok(response) = list.await;
        assert_eq!(response.status(), 504);
        assert!(watch.now_or_never().is_none());
    }
}
