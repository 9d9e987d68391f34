//! The filter that counts requests in the metric `apiserver_request_total`.

use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::StatusCode;
use prometheus::{IntCounterVec, Opts, Registry};

use crate::http::request::{RequestInfo, ResourceRequest};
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

    /// Counts one request. Only names that exist become labels, because each new label value needs memory.
    fn count(&self, request: &ResourceRequest, code: StatusCode) {
        let (resource, subresource) = match self.kinds.get(request) {
            Some(served) => {
                let known = served.description.subresource(&request.subresource);
                (
                    request.resource.as_str(),
                    known.map_or("", |found| found.name),
                )
            },
            None => ("", ""),
        };
        let labels = [request.verb, resource, subresource, code.as_str()];
        self.requests.with_label_values(&labels).inc();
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
    let claims_to_be_forwarded = counter.has_replicas && is_forwarded(request.headers());
    let response = next.run(request).await;
    // Any client can send the header that marks a request as forwarded. If the sender is not accepted as a replica, the
    // response is 401, and the request is counted like any other from a client.
    let is_from_replica = claims_to_be_forwarded && response.status() != StatusCode::UNAUTHORIZED;
    if !is_from_replica && let Some(resource_request) = &info.resource {
        counter.count(resource_request, response.status());
    }
    response
}
