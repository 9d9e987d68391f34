//! Tests that the subresource `/scale` responds like that of a CustomResourceDefinition. The
//! objects are gangs, a made-up kind.

use std::sync::Arc;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, Resource, StoreCache};
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use http::Request;
use http_body_util::BodyExt as _;
use kube::CustomResource;
use runtime_kit::clock::SystemClock;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::ServiceExt as _;

/// A group of workers.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "wardle.example.com",
    version = "v1alpha1",
    kind = "Gang",
    namespaced,
    status = "GangStatus",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    )
)]
struct GangSpec {
    /// Desired number of workers.
    #[serde(default)]
    #[schemars(range(min = 0))]
    replicas: i32,
    /// Task of the workers.
    #[serde(default)]
    task: String,
}

/// Status of a gang.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
struct GangStatus {
    /// Number of running workers.
    replicas: i32,
    /// Label selector of the workers' pods.
    selector: String,
}

const GANGS: &str = "/apis/wardle.example.com/v1alpha1/namespaces/ns/gangs";
const SCALE: &str = "/apis/wardle.example.com/v1alpha1/namespaces/ns/gangs/a/scale";
/// Sends an empty content type, which the server must read as JSON.
const IMPLICIT_JSON: &str = "";
const MERGE: &str = "application/merge-patch+json";

struct Server {
    service: ApiService,
}

impl Server {
    /// Starts a server with a gang `a` that has two of three replicas.
    async fn start() -> Self {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let cache = StoreCache::start(store).await.unwrap();
        let clock = SystemClock::shared();
        let gangs: Collection<Gang> = Collection::new(&cache, Arc::clone(&clock)).unwrap();
        let service = ApiService::builder(
            Arc::new(HeaderIdentity),
            Arc::new(ListAuthorizer::allow_all()),
            Arc::new(StaticNamespaces::of(["ns"])),
            clock,
        )
        .resource(Resource::crud(gangs))
        .build(&prometheus::Registry::new())
        .unwrap();
        let server = Self { service };
        let gang = json!({"metadata": {"name": "a"}, "spec": {"replicas": 3, "task": "dig"}});
        server.ok("POST", GANGS, IMPLICIT_JSON, gang).await;
        let status = json!({"status": {"replicas": 2, "selector": "app=a"}});
        server
            .ok("PATCH", &format!("{GANGS}/a/status"), MERGE, status)
            .await;
        server
    }

    /// Sends a request with the content type `media`. Returns the status code and the body.
    async fn send(&self, method: &str, path: &str, media: &str, body: Value) -> (u16, Value) {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("x-test-user", "bob")
            .header("content-type", media)
            .body(Body::from(body.to_string()))
            .unwrap();
        let (head, body) = self
            .service
            .clone()
            .oneshot(request)
            .await
            .unwrap()
            .into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let body = serde_json::from_slice(&body).unwrap_or_default();
        (head.status.as_u16(), body)
    }

    /// Sends a request that must succeed, and returns the body of the response.
    async fn ok(&self, method: &str, path: &str, media: &str, body: Value) -> Value {
        let (status, answer) = self.send(method, path, media, body).await;
        assert!(status < 300, "{method} {path}: {answer}");
        answer
    }

    async fn get(&self, path: &str) -> Value {
        self.ok("GET", path, IMPLICIT_JSON, Value::Null).await
    }
}

#[tokio::test]
async fn a_scale_shows_and_sets_the_number_of_replicas() {
    let server = Server::start().await;
    let object = server.get(&format!("{GANGS}/a")).await;
    let metadata = |object: &Value| {
        json!({
            "name": "a", "namespace": "ns",
            "uid": object["metadata"]["uid"],
            "resourceVersion": object["metadata"]["resourceVersion"],
            "creationTimestamp": object["metadata"]["creationTimestamp"],
        })
    };
    let mut scale = server.get(SCALE).await;
    assert_eq!(
        scale,
        json!({
            "kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata(&object),
            "spec": {"replicas": 3}, "status": {"replicas": 2, "selector": "app=a"},
        })
    );
    // A PUT changes the desired replicas, and ignores the status.
    scale["spec"]["replicas"] = json!(5);
    scale["status"]["replicas"] = json!(9);
    let scaled = server.ok("PUT", SCALE, IMPLICIT_JSON, scale.clone()).await;
    let object = server.get(&format!("{GANGS}/a")).await;
    assert_eq!(scaled["metadata"], metadata(&object));
    assert_eq!(scaled["spec"], json!({"replicas": 5}));
    assert_eq!(scaled["status"]["replicas"], 2);
    assert_eq!(object["spec"], json!({"replicas": 5, "task": "dig"}));
    assert_eq!(object["metadata"]["generation"], 2);
    // kubectl scale sends this.
    let patched = server
        .ok("PATCH", SCALE, MERGE, json!({"spec": {"replicas": 0}}))
        .await;
    assert_eq!(patched["spec"], json!({}), "zero is omitted, as in Go");
    // The resource version is optional.
    let without_version =
        json!({"metadata": {"name": "a", "namespace": "ns"}, "spec": {"replicas": 1}});
    assert_eq!(
        server
            .ok("PUT", SCALE, IMPLICIT_JSON, without_version)
            .await["spec"]["replicas"],
        1
    );
    // Each entry has a request that is refused, and its status code. `scale` has an outdated
    // resource version by now.
    for (method, media, body, code) in [
        ("PUT", IMPLICIT_JSON, scale, 409),
        ("PUT", IMPLICIT_JSON, json!({"kind": "Gang"}), 400),
        ("PATCH", MERGE, json!({"spec": {"replicas": "x"}}), 400),
        ("PATCH", MERGE, json!({"spec": {"replicas": -1}}), 422),
        ("POST", IMPLICIT_JSON, json!({}), 405),
    ] {
        let (status, answer) = server.send(method, SCALE, media, body).await;
        assert_eq!(status, code, "{method}: {answer}");
    }
}

#[tokio::test]
async fn discovery_and_openapi_have_the_group_of_the_scale() {
    let server = Server::start().await;
    let resources = server.get("/apis/wardle.example.com/v1alpha1").await;
    assert_eq!(
        resources["resources"][1],
        json!({
            "name": "gangs/scale", "singularName": "", "namespaced": true,
            "group": "autoscaling", "version": "v1", "kind": "Scale",
            "verbs": ["get", "patch", "update"],
        })
    );
    let v2 = server.get("/openapi/v2").await;
    let path = "/apis/wardle.example.com/v1alpha1/namespaces/{namespace}/gangs/{name}/scale";
    let put = &v2["paths"][path]["put"];
    assert_eq!(
        put["operationId"],
        "replaceWardleExampleComV1alpha1NamespacedGangScale"
    );
    assert_eq!(
        put["x-kubernetes-group-version-kind"],
        json!({"group": "autoscaling", "version": "v1", "kind": "Scale"})
    );
    let name = "io.k8s.api.autoscaling.v1.Scale";
    assert_eq!(
        put["responses"]["200"]["schema"]["$ref"],
        format!("#/definitions/{name}")
    );
    assert_eq!(
        v2["definitions"][name]["x-kubernetes-group-version-kind"],
        json!([{"group": "autoscaling", "version": "v1", "kind": "Scale"}])
    );
}
