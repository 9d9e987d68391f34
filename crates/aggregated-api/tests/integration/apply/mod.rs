//! Tests of server-side apply, and their shared server. It serves *widgets*, a made-up kind with every way to merge fields.
//! [`differential`] compares random writes with kube-apiserver, and the other tests check what random writes cannot show.

mod differential;
mod gangs;
mod requests;
mod sequences;
mod widget;

use std::sync::Arc;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer, Pattern};
use aggregated_api::http::{ApiService, ApiServiceBuilder};
use aggregated_api::registry::{Collection, Resource, StoreCache};
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use http::Request;
use http_body_util::BodyExt as _;
use runtime_kit::SteppedClock;
use runtime_kit::clock::Clock;
use serde_json::Value;
use tower::ServiceExt as _;

use self::widget::{v1, v2};

const APPLY: &str = "application/apply-patch+yaml";
const MERGE: &str = "application/merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";
const JSON: &str = "application/json";

/// A server in this process, with widgets. The user `patcher` may not create.
struct Server {
    service: ApiService,
    clock: SteppedClock,
}

impl Server {
    async fn start() -> Self {
        Self::with(|server, _, _| server).await
    }

    /// Starts a server, to which `add` can add further resources.
    async fn with(
        add: impl FnOnce(ApiServiceBuilder, &Arc<StoreCache>, Arc<dyn Clock>) -> ApiServiceBuilder,
    ) -> Self {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let cache = StoreCache::start(store).await.unwrap();
        let clock = SteppedClock::new("2030-01-01T00:00:00Z".parse().unwrap());
        let shared = || -> Arc<dyn Clock> { Arc::new(clock.clone()) };
        let widgets = Collection::<v1::Widget>::with_versions(&cache, shared(), |versions| {
            versions.add::<v2::Widget>()
        });
        let patcher = Pattern::user("patcher").verb("create");
        let server = ApiService::builder(
            Arc::new(HeaderIdentity),
            Arc::new(ListAuthorizer::allow_all().deny(patcher, "")),
            Arc::new(StaticNamespaces::of(["default"])),
            shared(),
        )
        .resource(Resource::crud(widgets.unwrap()));
        let service = add(server, &cache, shared()).build(&prometheus::Registry::new());
        Self {
            service: service.unwrap(),
            clock,
        }
    }

    /// Sends a request that must succeed, and returns the body of the response.
    async fn ok(&self, method: &str, path: &str, media: &str, body: &Value) -> Value {
        let (code, response) = self.send(request(method, path, media, body)).await;
        assert!(code < 300, "{response}");
        response
    }

    /// Sends a request, as `bob` unless it names another user. Returns the status code and the body.
    async fn send(&self, mut request: Request<String>) -> (u16, Value) {
        let user = request.headers_mut().entry("x-test-user");
        user.or_insert("bob".try_into().unwrap());
        let response = self
            .service
            .clone()
            .oneshot(request.map(Body::from))
            .await
            .unwrap();
        let code = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (code, serde_json::from_slice(&body).unwrap())
    }
}

fn request(method: &str, path: &str, media: &str, body: &impl ToString) -> Request<String> {
    Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", media)
        .body(body.to_string())
        .unwrap()
}

/// The path of the widgets in a version.
fn widgets(version: &str) -> String {
    format!("/apis/apply.example.com/{version}/namespaces/default/widgets")
}
