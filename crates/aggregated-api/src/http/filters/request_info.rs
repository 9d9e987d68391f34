//! Parses the request once for all filters and handlers.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;

use crate::codec::negotiate::Negotiated;
use crate::http::request::RequestInfo;

/// Adds two values to the request's extensions: [`RequestInfo`] with its verb, resource and query, and [`Negotiated`] with
/// the response format that the client accepts.
pub(in crate::http) async fn parse_request(mut request: Request, next: Next) -> Response {
    let info = RequestInfo::parse(request.method(), request.uri());
    let negotiated = Negotiated::new(request.headers(), &info.query, info.response_kind());
    let extensions = request.extensions_mut();
    extensions.insert(Arc::new(info));
    extensions.insert(negotiated);
    next.run(request).await
}
