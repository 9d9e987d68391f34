//! The filter that counts requests in the metric `apiserver_request_total`.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::StatusCode;
use prometheus::{IntCounterVec, Opts, Registry};

use crate::http::request::RequestInfo;
use crate::http::router::Kinds;
use crate::replicas::is_forwarded;

#[derive(Clone)]
pub(in crate::http) struct RequestCounter {
    requests: IntCounterVec,
    kinds: Arc<Kinds>,
    /// Whether the server has other replicas, which may forward requests to this one.
    has_replicas: bool,
}

impl RequestCounter {
    /// # Errors
    /// A metric of the same name is already registered.
    pub(in crate::http) fn register(
        kinds: Arc<Kinds>,
        has_replicas: bool,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
        let requests = IntCounterVec::new(
            Opts::new(
                "apiserver_request_total",
                "Requests by verb, resource and status code",
            ),
            &["verb", "resource", "subresource", "code"],
        )?;
        registry.register(Box::new(requests.clone()))?;
        Ok(Self {
            requests,
            kinds,
            has_replicas,
        })
    }
}

/// Counts requests for API objects and collections. The replica that gets a request from the client counts it, not the one
/// to which it is forwarded.
pub(in crate::http) async fn count_request(
    State(counter): State<RequestCounter>,
    Extension(info): Extension<Arc<RequestInfo>>,
    request: Request,
    next: Next,
) -> Response {
    let is_forwarded = counter.has_replicas && is_forwarded(request.headers());
    let response = next.run(request).await;
    // Any client can send the header that marks a request as forwarded. If the sender is not accepted as a replica, the
    // response is 401, and the request is counted like any other from a client.
    let is_counted = !is_forwarded || response.status() == StatusCode::UNAUTHORIZED;
    if let Some(request) = info.resource.as_ref().filter(|_| is_counted) {
        // Only names that exist become labels, because each new label value needs memory.
        let served = counter.kinds.get(request);
        let resource = served.map_or("", |_| request.resource.as_str());
        let subresource = served
            .and_then(|served| served.description.subresource(&request.subresource))
            .map_or("", |subresource| subresource.name);
        let code = response.status();
        let labels = [request.verb, resource, subresource, code.as_str()];
        counter.requests.with_label_values(&labels).inc();
    }
    response
}
