//! Helpers for the tests of filters. They run a single filter in front of a handler that records the request.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http::Extensions;
use http::request::Parts;
use parking_lot::Mutex;
use tower::{Layer, Service, ServiceExt, service_fn};

use crate::http::request::RequestInfo;

type Handler = tower::util::BoxCloneSyncService<Request, Response, Infallible>;

/// A GET with the extensions that [`super::request_info`] adds.
pub(super) fn get(path: &str) -> Request {
    let mut request = Request::get(path).body(Body::empty()).unwrap();
    let info = RequestInfo::parse(request.method(), request.uri());
    request.extensions_mut().insert(Arc::new(info));
    request
}

/// Returns the response, and the request that the handler got, if any.
pub(super) async fn run<L>(filter: L, request: Request) -> (Response, Option<Parts>)
where
    L: Layer<Handler>,
    L::Service: Service<Request, Response = Response, Error = Infallible>,
{
    let seen = Arc::new(Mutex::new(None));
    let remembered = Arc::clone(&seen);
    let handler = service_fn(move |request: Request| {
        *remembered.lock() = Some(request.into_parts().0);
        std::future::ready(Ok(Response::new(Body::from("handled"))))
    });
    let Ok(response) = filter.layer(Handler::new(handler)).oneshot(request).await;
    let seen = seen.lock().take();
    (response, seen)
}

/// Adds an extension, as an outer filter does.
pub(super) fn with<T: Clone + Send + Sync + 'static>(
    mut request: Request,
    extension: T,
) -> Request {
    let extensions: &mut Extensions = request.extensions_mut();
    extensions.insert(extension);
    request
}
