//! The [`Server`] that most tests of this library use. It runs in the test's process, without a
//! network or a cluster.
//!
//! It serves *flunders*, a made-up kind that is named after that of Kubernetes' sample-apiserver,
//! with the subresource `poke`. Every request comes from the user `bob`, who may do everything. The
//! namespaces `ns` and `other` exist, and `going` is being deleted.

#![expect(
    clippy::expect_used,
    reason = "a helper that cannot set up its server fails its test"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::error::ApiError;
use aggregated_api::error::FieldError;
use aggregated_api::http::ApiService;
use aggregated_api::registry::{
    Collection, CreatePlan, CreateStrategy, DefaultStrategy, HistoryLimits, RequestCtx, Resource,
    StoreCache, SubresourceStrategy, SubresourceWrite, TxnExtras,
};
use aggregated_api::store::Store;
use aggregated_api::store::redb::{Options, RedbStore};
use async_trait::async_trait;
use axum::body::Body;
use futures::StreamExt;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use kube::CustomResource;
use runtime_kit::clock::{Clock, SystemClock};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tower::ServiceExt;

/// A flunder.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "wardle.example.com",
    version = "v1alpha1",
    kind = "Flunder",
    plural = "flunders",
    singular = "flunder",
    shortname = "fl",
    category = "all",
    namespaced,
    status = "FlunderStatus"
)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FlunderSpec {
    /// What it refers to.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(length(max = 10))]
    pub(crate) reference: String,
    /// How often.
    #[serde(default = "three")]
    #[schemars(range(min = 0, max = 9))]
    pub(crate) count: i32,
}

fn three() -> i32 {
    3
}

/// What became of it.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
pub(crate) struct FlunderStatus {
    /// A word.
    pub(crate) word: String,
}

/// Body of the subresource.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
pub(crate) struct FlunderPoke {
    /// New word.
    #[serde(default)]
    #[schemars(length(max = 10))]
    pub(crate) word: String,
    /// How loud.
    #[serde(default)]
    pub(crate) spec: PokeSpec,
}

/// What a poke asks for.
#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
pub(crate) struct PokeSpec {
    /// How often.
    #[serde(default = "three")]
    #[schemars(range(min = 0, max = 9))]
    pub(crate) count: i32,
    /// How loud.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) volume: Option<Volume>,
}

impl Default for PokeSpec {
    fn default() -> Self {
        Self {
            count: three(),
            volume: None,
        }
    }
}

/// How loud a poke is.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, JsonSchema)]
pub(crate) enum Volume {
    /// Hardly heard.
    Low,
    /// Heard by all.
    High,
}

/// The server's own rules for flunders. Four values of `spec.reference` are special in a create:
/// `bad` is invalid, `warn` causes a warning, `secret` gets a response with a status that is
/// not stored, and `race` finds its name taken the first time. A poke writes its word into the flunder's status.
pub(crate) struct FlunderStrategy;

static HAS_RACED: AtomicBool = AtomicBool::new(false);

#[async_trait]
impl CreateStrategy<Flunder> for FlunderStrategy {
    fn validate(&self, _: &RequestCtx, flunder: &Flunder) -> Vec<FieldError> {
        if flunder.spec.reference == "bad" {
            vec![FieldError::invalid(
                "spec.reference",
                &"bad",
                "must not be bad",
            )]
        } else {
            Vec::new()
        }
    }

    async fn plan(
        &self,
        ctx: &RequestCtx,
        object: Flunder,
        existing: Option<Flunder>,
    ) -> Result<CreatePlan<Flunder>, ApiError> {
        if object.spec.reference == "secret" {
            let mut response = Box::new(existing.clone().unwrap_or_else(|| object.clone()));
            response.status = Some(FlunderStatus {
                word: "password".to_owned(),
            });
            let response = Some(response);
            return Ok(match existing {
                Some(object) => CreatePlan::Existing { object, response },
                None => CreatePlan::Write {
                    object,
                    extras: TxnExtras::default(),
                    response,
                },
            });
        }
        if object.spec.reference == "race" && !HAS_RACED.swap(true, Ordering::Relaxed) {
            let error = ApiError::new(StatusCode::CONFLICT, "AlreadyExists", "it is taken");
            return Err(error);
        }
        if object.spec.reference == "warn" {
            ctx.warn("take \"care\"");
        }
        Ok(CreatePlan::write(object))
    }
}

#[async_trait]
impl SubresourceStrategy<Flunder> for FlunderStrategy {
    type Body = FlunderPoke;
    const NAME: &'static str = "poke";
    const KIND: &'static str = "FlunderPoke";

    async fn plan(
        &self,
        _: &RequestCtx,
        mut parent: Flunder,
        body: &FlunderPoke,
    ) -> Result<SubresourceWrite<Flunder, FlunderPoke>, ApiError> {
        parent.status = Some(FlunderStatus {
            word: body.word.clone(),
        });
        Ok(SubresourceWrite {
            parent: Some(parent),
            extras: TxnExtras::default(),
            body: body.clone(),
        })
    }
}

/// A server in this process.
pub(crate) struct Server {
    api: ApiService,
    /// Its store.
    pub(crate) store: Arc<dyn Store>,
}

/// Path of the collection in namespace `ns`.
pub(crate) const COLLECTION: &str = "/apis/wardle.example.com/v1alpha1/namespaces/ns/flunders";

impl Server {
    /// Starts with an empty store in memory.
    pub(crate) async fn start() -> Self {
        let store: Arc<dyn Store> =
            Arc::new(RedbStore::in_memory(Options::default()).expect("a store"));
        Self::on(store).await
    }

    /// Starts with this store.
    pub(crate) async fn on(store: Arc<dyn Store>) -> Self {
        Self::with(store, SystemClock::shared(), HistoryLimits::default()).await
    }

    /// Starts with this store and clock, and limits on the history.
    pub(crate) async fn with(
        store: Arc<dyn Store>,
        clock: Arc<dyn Clock>,
        limits: HistoryLimits,
    ) -> Self {
        let cache = StoreCache::start_with(Arc::clone(&store), limits)
            .await
            .expect("a cache");
        let flunders: Collection<Flunder> =
            Collection::new(&cache, Arc::clone(&clock)).expect("a servable kind");
        let strategy = Arc::new(FlunderStrategy);
        let namespaces = StaticNamespaces::of(["ns", "other"]);
        namespaces.set_terminating("going");
        let serving = Resource::new(flunders)
            .create(strategy.clone())
            .update(Arc::new(DefaultStrategy))
            .delete(Arc::new(DefaultStrategy))
            .subresource(strategy)
            .expect("a structural body");
        let api = ApiService::builder(
            Arc::new(HeaderIdentity),
            Arc::new(ListAuthorizer::allow_all()),
            Arc::new(namespaces),
            clock,
        )
        .resource(serving)
        .build(&prometheus::Registry::new())
        .expect("a server");
        Self { api, store }
    }

    /// Sends a request built by hand.
    pub(crate) async fn send(&self, request: Request<Body>) -> Response<Body> {
        self.api.clone().oneshot(request).await.expect("infallible")
    }

    /// Sends JSON, and returns the status code and the body of the response. A PATCH is a merge
    /// patch.
    pub(crate) async fn call(&self, method: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header("x-test-user", "bob");
        if method == "PATCH" {
            request = request.header("content-type", "application/merge-patch+json");
        }
        let body = body.map_or_else(Body::empty, |b| Body::from(b.to_string()));
        let response = self.send(request.body(body).expect("a request")).await;
        let status = response.status().as_u16();
        let bytes = response
            .into_body()
            .collect()
            .await
            .expect("a body")
            .to_bytes();
        (
            status,
            serde_json::from_slice(&bytes).unwrap_or(Value::Null),
        )
    }

    /// Reads in the representation that `accept` names.
    pub(crate) async fn get_as(&self, path: &str, accept: &str) -> Value {
        let request = Request::builder()
            .uri(path)
            .header("x-test-user", "bob")
            .header("accept", accept)
            .body(Body::empty())
            .expect("a request");
        let body = self
            .send(request)
            .await
            .into_body()
            .collect()
            .await
            .expect("a body");
        serde_json::from_slice(&body.to_bytes()).expect("JSON")
    }

    /// Creates a flunder in `ns`, with the fields of `extra` merged into it. Returns the stored
    /// object.
    pub(crate) async fn create(&self, name: &str, extra: Value) -> Value {
        let mut object =
            serde_json::json!({"metadata": {"name": name}, "spec": {"reference": "r"}});
        json_patch::merge(&mut object, &extra);
        let (status, body) = self.call("POST", COLLECTION, Some(object)).await;
        assert_eq!(status, 201, "{body}");
        body
    }

    /// Opens a watch.
    pub(crate) async fn watch(&self, path: &str, accept: &str) -> Events {
        let request = Request::builder()
            .uri(path)
            .header("x-test-user", "bob")
            .header("accept", accept)
            .body(Body::empty())
            .expect("a request");
        let response = self.send(request).await;
        assert_eq!(response.status(), 200);
        Events {
            stream: StreamExt::boxed(response.into_body().into_data_stream()),
            buffer: Vec::new(),
        }
    }
}

/// Events of a watch.
pub(crate) struct Events {
    stream: futures::stream::BoxStream<'static, Result<bytes::Bytes, axum::Error>>,
    buffer: Vec<u8>,
}

impl Events {
    /// The next event; `None` when the stream ended.
    pub(crate) async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).expect("an event"));
            }
            let chunk = tokio::time::timeout(Duration::from_mins(2), self.stream.next())
                .await
                .expect("an event in time");
            self.buffer.extend_from_slice(&chunk?.expect("no error"));
        }
    }

    /// Type and name of the next event.
    pub(crate) async fn next_summary(&mut self) -> String {
        let event = self.next().await.expect("an event");
        let name = event["object"]["metadata"]["name"]
            .as_str()
            .unwrap_or_default();
        format!("{} {name}", event["type"].as_str().unwrap_or_default())
    }
}
