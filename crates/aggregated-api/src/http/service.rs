//! Assembles the API as a `tower::Service`. A request first passes the *filters*, which are middlewares for authentication,
//! limits and the like, and then reaches the router, which calls its handler.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::extract::Request;
use axum::handler::Handler;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::Response;
use bytes::Bytes;
use futures::future::BoxFuture;
use prometheus::Registry;
use runtime_kit::clock::Clock;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceBuilder};

use super::batch::ItemCounter;
use super::documents::Documents;
use super::filters::audit_id::add_audit_id;
use super::filters::authentication::authenticate;
use super::filters::authorization::authorize;
use super::filters::deadline::enforce_deadline;
use super::filters::in_flight::{InFlightLimits, limit_requests_in_flight, limit_unread_responses};
use super::filters::leader::{LeaderFilter, forward_to_leader};
use super::filters::request_count::{RequestCounter, count_request};
use super::filters::request_info::parse_request;
use super::filters::response_format::format_response;
use super::filters::shared::filter;
use super::filters::warnings::add_warnings;
use super::filters::websocket::accept_websocket;
use super::gate::RequestGate;
use super::health::{Health, ReadyCheck};
use super::router::{Kinds, METRICS, RegisteredKind, Router, VERSION, route};
use crate::admission::{NamespaceLifecycle, ValidatingAdmission};
use crate::auth::{Authenticator, Authorizer};
use crate::registry::ComputedResource;
use crate::registry::resource::{AnyResource, Resource};
use crate::registry::strategy::Object;
use crate::replicas::{Forwarder, Replication};
use crate::schema::discovery::GroupVersionDiscovery;

/// Builds an [`ApiService`].
pub struct ApiServiceBuilder {
    authenticator: Arc<dyn Authenticator>,
    authorizer: Arc<dyn Authorizer>,
    namespaces: Arc<dyn NamespaceLifecycle>,
    gate: Option<Arc<dyn RequestGate>>,
    admission: Option<Arc<ValidatingAdmission>>,
    clock: Arc<dyn Clock>,
    kinds: Vec<Arc<dyn AnyResource>>,
    ready_checks: Vec<(String, ReadyCheck)>,
    role_checks: Vec<(String, ReadyCheck)>,
    forwarder: Option<Arc<Forwarder>>,
    /// The largest number of JSON values in a body. `usize::MAX` means that there is no limit.
    max_values: usize,
}

/// Handles API requests. Clones share their state.
#[derive(Clone)]
pub struct ApiService(BoxCloneSyncService<Request, Response, Infallible>);

impl ApiService {
    /// Starts to build a service. [`Server`](crate::server::Server) does this with the authentication, authorization and
    /// namespaces of a cluster.
    pub fn builder(
        authenticator: Arc<dyn Authenticator>,
        authorizer: Arc<dyn Authorizer>,
        namespaces: Arc<dyn NamespaceLifecycle>,
        clock: Arc<dyn Clock>,
    ) -> ApiServiceBuilder {
        ApiServiceBuilder {
            authenticator,
            authorizer,
            namespaces,
            gate: None,
            admission: None,
            clock,
            kinds: Vec::new(),
            ready_checks: Vec::new(),
            role_checks: Vec::new(),
            forwarder: None,
            max_values: usize::MAX,
        }
    }
}

impl ApiServiceBuilder {
    /// Serves a kind, in all its versions.
    #[must_use]
    pub fn resource<T: Object>(mut self, resource: Resource<T>) -> Self {
        self.kinds.extend(resource.versions());
        self
    }

    /// Serves a kind whose objects are computed.
    #[must_use]
    pub fn computed_resource<T: Object>(mut self, resource: ComputedResource<T>) -> Self {
        self.kinds.push(Arc::new(resource));
        self
    }

    /// Makes every authorized request for API objects wait for `gate`.
    #[must_use]
    pub fn request_gate(mut self, gate: Arc<dyn RequestGate>) -> Self {
        self.gate = Some(gate);
        self
    }

    /// Checks the writes of stored kinds by the cluster's validating policies and webhooks.
    #[must_use]
    pub fn validating_admission(mut self, admission: Arc<ValidatingAdmission>) -> Self {
        self.admission = Some(admission);
        self
    }

    /// Limits the number of values in a body and in a patched object, where each field and each item of a list counts as one.
    /// A request above the limit gets 413. By default, only the size of a body is limited, and 3 MiB of tiny values take
    /// hundreds of megabytes to decode.
    #[must_use]
    pub fn max_values(mut self, limit: usize) -> Self {
        self.max_values = limit;
        self
    }

    /// Adds a check to `/readyz`. Until all of these checks pass for the first time, the service responds with 503, except
    /// to requests for health, version and metrics.
    #[must_use]
    pub fn ready_check(mut self, name: &str, check: ReadyCheck) -> Self {
        self.ready_checks.push((name.to_owned(), check));
        self
    }

    /// Adds a check to `/readyz` that says whether this replica should get requests. The service handles requests even if
    /// it fails.
    #[must_use]
    pub fn role_check(mut self, name: &str, check: ReadyCheck) -> Self {
        self.role_checks.push((name.to_owned(), check));
        self
    }

    /// Forwards requests that need the leader.
    pub(crate) fn forward_to_leader(mut self, replication: &Replication) -> Self {
        self.forwarder = Some(Arc::new(Forwarder::new(replication)));
        self
    }

    /// Builds the service. It adds its metrics to `registry`, which it serves at `/metrics`.
    ///
    /// # Errors
    /// A metric of the same name is already registered.
    pub fn build(self, registry: &Registry) -> Result<ApiService, prometheus::Error> {
        let health = Health::new(self.ready_checks, self.role_checks);
        let mut other_paths = health.paths();
        other_paths.extend([METRICS, VERSION].map(ToOwned::to_owned));
        let documents = Documents::new(discovery(&self.kinds), other_paths, self.clock.now());
        let kinds = self.kinds.into_iter().map(|kind| RegisteredKind {
            description: kind.describe(),
            kind,
        });
        let kinds = Arc::new(Kinds::new(kinds));
        let counter =
            RequestCounter::register(Arc::clone(&kinds), self.forwarder.is_some(), registry)?;
        let in_flight = Arc::new(InFlightLimits::default());
        let router = Arc::new(Router {
            readers: in_flight.readers(),
            batch_items: ItemCounter::register(&kinds, registry)?,
            kinds,
            documents,
            health,
            started: AtomicBool::new(false),
            metrics: registry.clone(),
            authorizer: Arc::clone(&self.authorizer),
            namespaces: self.namespaces,
            gate: self.gate,
            admission: self.admission,
            max_values: self.max_values,
            clock: Arc::clone(&self.clock),
        });
        let leader_filter = LeaderFilter {
            forwarder: self.forwarder,
            clock: Arc::clone(&self.clock),
        };
        let unread = Arc::clone(&in_flight);
        // A request passes the filters from top to bottom, and its response from bottom to top. The order matters:
        // - `parse_request` is first, because most others read what it adds to the request.
        // - `limit_unread_responses` is above `format_response`, so that it counts the compressed size.
        // - `format_response` is above the remaining filters, so that their errors get the client's format too.
        // - `limit_requests_in_flight` needs the user from `authenticate`. It reads the body into memory for those below it.
        // - `accept_websocket` is above `forward_to_leader`, so that it can also wrap a watch that the leader serves.
        // - `authorize` is below `forward_to_leader`, because the leader authorizes the requests that it gets.
        let service = ServiceBuilder::new()
            .layer(filter(from_fn(parse_request)))
            .layer(filter(from_fn_with_state(counter, count_request)))
            .layer(filter(from_fn(add_audit_id)))
            .layer(filter(from_fn(add_warnings)))
            .layer(filter(from_fn_with_state(unread, limit_unread_responses)))
            .layer(filter(from_fn(format_response)))
            .layer(filter(from_fn_with_state(self.clock, enforce_deadline)))
            .layer(filter(from_fn_with_state(self.authenticator, authenticate)))
            .layer(filter(from_fn_with_state(
                in_flight,
                limit_requests_in_flight,
            )))
            .layer(filter(from_fn(accept_websocket)))
            .layer(filter(from_fn_with_state(leader_filter, forward_to_leader)))
            .layer(filter(from_fn_with_state(self.authorizer, authorize)))
            .service(route.with_state(router));
        Ok(ApiService(BoxCloneSyncService::new(service)))
    }
}

/// Groups the kinds by group and version.
fn discovery(kinds: &[Arc<dyn AnyResource>]) -> Vec<GroupVersionDiscovery> {
    let mut versions: HashMap<_, Vec<_>> = HashMap::new();
    for kind in kinds {
        let info = kind.info();
        let version = (&info.resource.group, &info.version);
        versions.entry(version).or_default().push(kind.describe());
    }
    let mut versions: Vec<_> = versions
        .into_iter()
        .map(|((group, version), kinds)| GroupVersionDiscovery::new(group, version, kinds))
        .collect();
    versions.sort_by(|a, b| (&a.group, &a.version).cmp(&(&b.group, &b.version)));
    versions
}

impl<B> Service<http::Request<B>> for ApiService
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        self.0.call(request.map(Body::new))
    }
}
