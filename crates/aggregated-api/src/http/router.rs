//! Routes requests: to the handlers of API objects, or to health, metrics, version, discovery and OpenAPI.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::extract::{Request, State};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::request::Parts;
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt;
use prometheus::{Registry, TEXT_FORMAT};
use runtime_kit::admin::metrics_text;
use runtime_kit::clock::Clock;
use serde_json::json;

use super::batch::ItemCounter;
use super::documents::{Documents, only_get};
use super::filters::deadline::Deadline;
use super::gate::RequestGate;
use super::health::Health;
use super::request::{RequestInfo, ResourceRequest};
use super::response::{HandlerResult, raw_json};
use crate::admission::{NamespaceLifecycle, ValidatingAdmission};
use crate::auth::{Authorizer, User};
use crate::codec::negotiate::{Negotiated, Representation};
use crate::error::ApiError;
use crate::registry::context::Warnings;
use crate::registry::reader::Readers;
use crate::registry::resource::AnyResource;
use crate::schema::discovery::ServedKind;

pub(super) const METRICS: &str = "/metrics";
pub(super) const VERSION: &str = "/version";

/// The state that the handlers of all requests share.
pub(super) struct Router {
    pub(super) kinds: Arc<Kinds>,
    pub(super) documents: Documents,
    pub(super) health: Health,
    /// Whether the readiness checks have passed at least once. It never becomes false again.
    pub(super) started: AtomicBool,
    pub(super) metrics: Registry,
    pub(super) batch_items: ItemCounter,
    pub(super) readers: Readers,
    pub(super) authorizer: Arc<dyn Authorizer>,
    pub(super) namespaces: Arc<dyn NamespaceLifecycle>,
    pub(super) gate: Option<Arc<dyn RequestGate>>,
    pub(super) admission: Option<Arc<ValidatingAdmission>>,
    pub(super) clock: Arc<dyn Clock>,
    /// The largest number of JSON values in a body.
    pub(super) max_values: usize,
}

/// All kinds in all versions.
pub(super) struct Kinds(Vec<RegisteredKind>);

/// A kind in one version, with its description for discovery.
pub(super) struct RegisteredKind {
    pub(super) kind: Arc<dyn AnyResource>,
    pub(super) description: ServedKind,
}

impl Kinds {
    pub(super) fn new(kinds: impl IntoIterator<Item = RegisteredKind>) -> Self {
        Self(kinds.into_iter().collect())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &RegisteredKind> {
        self.0.iter()
    }

    /// The kind that a request is for, if the server has it.
    pub(super) fn get(&self, request: &ResourceRequest) -> Option<&RegisteredKind> {
        self.0.iter().find(|served| {
            let info = served.kind.info();
            info.resource.resource == request.resource
                && info.resource.group == request.group
                && info.version == request.version
        })
    }
}

/// A request that has passed the filters.
pub(super) struct AuthorizedRequest {
    pub(super) info: Arc<RequestInfo>,
    pub(super) parts: Parts,
    /// Empty if the request only reads.
    pub(super) body: Bytes,
    pub(super) user: Arc<User>,
    /// Value of [`Clock::elapsed`] at which the request times out.
    pub(super) deadline: Duration,
    /// Representation of the response, or the error if the client accepts none.
    pub(super) representation: Result<Representation, ApiError>,
    pub(super) warnings: Warnings,
}

/// Handles a request that has passed the filters.
pub(super) async fn route(
    State(router): State<Arc<Router>>,
    Extension(info): Extension<Arc<RequestInfo>>,
    Extension(negotiated): Extension<Negotiated>,
    Extension(user): Extension<Arc<User>>,
    Extension(warnings): Extension<Warnings>,
    request: Request,
) -> HandlerResult {
    let (parts, body) = request.into_parts();
    let body = body
        .collect()
        .await
        .map_err(|error| ApiError::internal("the body is not in memory", error))?;
    let deadline = parts.extensions.get();
    let request = AuthorizedRequest {
        body: body.to_bytes(),
        user,
        deadline: deadline.map_or(Duration::MAX, |Deadline(at)| *at),
        representation: negotiated.success,
        warnings,
        parts,
        info,
    };
    let info = Arc::clone(&request.info);
    let Some(resource_request) = &info.resource else {
        return router.non_resource(&request).await;
    };
    router.check_started()?;
    if request.parts.method == Method::HEAD && router.kinds.get(resource_request).is_some() {
        return Err(ApiError::method_not_allowed());
    }
    if let Some(gate) = &router.gate {
        gate.pass(&info.attributes()).await?;
    }
    router.resource(resource_request, request).await
}

impl Router {
    /// Handles a request that is not for an API object or collection.
    async fn non_resource(&self, request: &AuthorizedRequest) -> HandlerResult {
        let path = request.info.path.as_str();
        let method = &request.parts.method;
        if let Some(response) = self.health.respond(path, &request.info.query) {
            return Ok(response);
        }
        match path {
            METRICS => self.metrics().await,
            VERSION | "/version/" => {
                only_get(method)?;
                Ok(raw_json(StatusCode::OK, &version()))
            },
            _ => {
                self.check_started()?;
                let reads = matches!(*method, Method::GET | Method::HEAD);
                if !reads && self.documents.has(path) {
                    return Err(ApiError::method_not_allowed());
                }
                self.documents.respond(request, self.clock.now())
            },
        }
    }

    /// Responds with 503 until the server is ready for the first time. A 404 could make the garbage collector delete
    /// dependents, and an incomplete discovery document would hide resources.
    fn check_started(&self) -> Result<(), ApiError> {
        if self.started.load(Ordering::Acquire) {
            return Ok(());
        }
        if self.health.can_serve() {
            self.started.store(true, Ordering::Release);
            return Ok(());
        }
        Err(ApiError::service_unavailable(
            "the request has been made before all known HTTP paths have been installed, please try again",
        )
        .retry_after(5))
    }

    async fn metrics(&self) -> HandlerResult {
        let text = metrics_text(self.metrics.clone())
            .await
            .map_err(|e| ApiError::internal("the metrics cannot be encoded", e))?;
        let mut response = Response::new(text.into());
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(TEXT_FORMAT));
        Ok(response)
    }
}

/// `version.Info` of `k8s.io/apimachinery`. The Python client requires every field.
fn version() -> serde_json::Value {
    let package = env!("CARGO_PKG_VERSION");
    let mut parts = package.split('.');
    json!({
        "major": parts.next(),
        "minor": parts.next(),
        "gitVersion": format!("v{package}"),
        "gitCommit": "",
        "gitTreeState": "",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, go_architecture()),
    })
}

fn go_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
