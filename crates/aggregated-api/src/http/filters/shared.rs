//! Makes the chain of filters cheap to clone.
//!
//! For each request, an axum middleware clones the service below it, which holds all later filters
//! with their states. The work for a request would therefore grow with the square of the number of
//! filters. With [`filter`], a middleware clones only a pointer to the rest of the chain.

use std::sync::Arc;
use std::task::{Context, Poll};

use tower::layer::util::Stack;
use tower::util::Oneshot;
use tower::{Layer, Service, ServiceExt};

/// Turns a middleware into a layer whose clones share the service below it.
pub(in crate::http) fn filter<L>(middleware: L) -> Stack<ShareLayer, L> {
    Stack::new(ShareLayer, middleware)
}

/// The layer that wraps a service in [`Shared`].
pub(in crate::http) struct ShareLayer;

impl<S> Layer<S> for ShareLayer {
    type Service = Shared<S>;

    fn layer(&self, service: S) -> Shared<S> {
        Shared(Arc::new(service))
    }
}

/// A service behind a pointer. The service itself is cloned only when a request reaches it.
#[derive(Clone)]
pub(in crate::http) struct Shared<S>(Arc<S>);

impl<S: Service<R> + Clone, R> Service<R> for Shared<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Oneshot<S, R>;

    /// Always ready, because each request waits for its own clone of the service.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        S::clone(&self.0).oneshot(request)
    }
}
