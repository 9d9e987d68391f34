//! Tests that the subresource `/status` responds like that of a CustomResourceDefinition. The
//! objects are flunders, a made-up kind whose status has one field, `word`.

use std::sync::Arc;

use crate::common::{COLLECTION, Flunder};
use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, Resource, StoreCache};
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use http::Request;
use http_body_util::BodyExt as _;
use runtime_kit::clock::SystemClock;
use serde_json::{Value, json};
use tower::ServiceExt as _;

/// Sends an empty content type, which the server must read as JSON.
const IMPLICIT_JSON: &str = "";
const MERGE: &str = "application/merge-patch+json";

struct Server {
    service: ApiService,
}

impl Server {
    /// Starts a server with a flunder `a`, and returns both.
    async fn start() -> (Self, Value) {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let cache = StoreCache::start(store).await.unwrap();
        let clock = SystemClock::shared();
        let flunders: Collection<Flunder> = Collection::new(&cache, Arc::clone(&clock)).unwrap();
        let service = ApiService::builder(
            Arc::new(HeaderIdentity),
            Arc::new(ListAuthorizer::allow_all()),
            Arc::new(StaticNamespaces::of(["ns"])),
            clock,
        )
        .resource(Resource::crud(flunders))
        .build(&prometheus::Registry::new())
        .unwrap();
        let server = Self { service };
        let body = json!({
            "metadata": {"name": "a", "labels": {"app": "x"}},
            "spec": {"reference": "r"},
            "status": {"word": "dropped"},
        });
        let (status, created) = server
            .send("POST", COLLECTION, IMPLICIT_JSON, Some(body))
            .await;
        assert_eq!(status, 201, "{created}");
        assert_eq!(created["status"], Value::Null);
        (server, created)
    }

    /// Sends a request with the content type `media`. Returns the status code and the body.
    async fn send(
        &self,
        method: &str,
        path: &str,
        media: &str,
        body: Option<Value>,
    ) -> (u16, Value) {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("x-test-user", "bob")
            .header("content-type", media)
            .body(body.map_or_else(Body::empty, |body| Body::from(body.to_string())))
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

    async fn get(&self, path: &str) -> Value {
        let (status, body) = self.send("GET", path, IMPLICIT_JSON, None).await;
        assert_eq!(status, 200, "{body}");
        body
    }
}

fn status_path(name: &str) -> String {
    format!("{COLLECTION}/{name}/status")
}

/// `object` with the version and the status of `changed`.
fn with_status_of(object: &Value, changed: &Value) -> Value {
    let mut expected = object.clone();
    expected["status"] = changed["status"].clone();
    expected["metadata"]["resourceVersion"] = changed["metadata"]["resourceVersion"].clone();
    expected
}

#[tokio::test]
async fn replacing_the_status_changes_nothing_else() {
    let (server, created) = Server::start().await;
    let mut sent = created.clone();
    sent["spec"]["reference"] = json!("other");
    sent["metadata"]["labels"] = json!({"app": "y"});
    sent["metadata"]["finalizers"] = json!(["example.com/f"]);
    sent["status"] = json!({"word": "up"});
    let (status, changed) = server
        .send("PUT", &status_path("a"), IMPLICIT_JSON, Some(sent))
        .await;
    assert_eq!(status, 200, "{changed}");
    assert_eq!(changed["status"], json!({"word": "up"}));
    assert_eq!(changed, with_status_of(&created, &changed));
    let version = |object: &Value| {
        let text = object["metadata"]["resourceVersion"].as_str().unwrap();
        text.parse::<u64>().unwrap()
    };
    assert!(version(&changed) > version(&created));
    for path in [format!("{COLLECTION}/a"), status_path("a")] {
        assert_eq!(server.get(&path).await, changed, "{path}");
    }
}

#[tokio::test]
async fn patching_the_status_changes_nothing_else() {
    let (server, created) = Server::start().await;
    let merge = json!({"spec": {"reference": "other"}, "status": {"word": "up"}});
    let json_patch = json!([
        {"op": "replace", "path": "/spec/reference", "value": "other"},
        {"op": "replace", "path": "/status/word", "value": "down"},
    ]);
    for (media, patch, word) in [
        (MERGE, merge, "up"),
        ("application/json-patch+json", json_patch, "down"),
    ] {
        let (status, changed) = server
            .send("PATCH", &status_path("a"), media, Some(patch))
            .await;
        assert_eq!(status, 200, "{changed}");
        assert_eq!(changed["status"]["word"], word);
        assert_eq!(changed, with_status_of(&created, &changed));
    }
    // A write to the object itself cannot change its status.
    let (status, main) = server
        .send(
            "PATCH",
            &format!("{COLLECTION}/a"),
            MERGE,
            Some(json!({"spec": {"reference": "s"}, "status": {"word": "main"}})),
        )
        .await;
    assert_eq!(status, 200, "{main}");
    assert_eq!(main["spec"]["reference"], "s");
    assert_eq!(main["status"]["word"], "down");
}

#[tokio::test]
async fn a_status_update_checks_the_resource_version_and_the_schema() {
    let (server, created) = Server::start().await;
    // Builds the created flunder with changed metadata and this status.
    let object = |metadata: Value, status: Value| {
        let mut object = created.clone();
        json_patch::merge(&mut object["metadata"], &metadata);
        object["status"] = status;
        Some(object)
    };
    let up = json!({"word": "up"});
    let strict = format!("{}?fieldValidation=Strict", status_path("a"));
    let dry = format!("{}?dryRun=All", status_path("a"));
    // Each entry has a request that is refused, and the code and the reason of its error.
    for (method, path, media, body, code, reason) in [
        (
            "PUT",
            status_path("a"),
            IMPLICIT_JSON,
            object(json!({"resourceVersion": "1000"}), up.clone()),
            409,
            "Conflict",
        ),
        (
            "PUT",
            status_path("a"),
            IMPLICIT_JSON,
            object(json!({"resourceVersion": null}), up.clone()),
            422,
            "Invalid",
        ),
        (
            "PUT",
            status_path("a"),
            IMPLICIT_JSON,
            object(json!({"name": "b"}), up.clone()),
            400,
            "BadRequest",
        ),
        (
            "PUT",
            status_path("a"),
            IMPLICIT_JSON,
            object(json!({}), json!({"word": 1})),
            422,
            "Invalid",
        ),
        (
            "PATCH",
            strict,
            MERGE,
            Some(json!({"status": {"nope": 1}})),
            400,
            "BadRequest",
        ),
        (
            "PATCH",
            status_path("b"),
            MERGE,
            Some(json!({"status": up})),
            404,
            "NotFound",
        ),
        (
            "POST",
            status_path("a"),
            IMPLICIT_JSON,
            object(json!({}), up.clone()),
            405,
            "MethodNotAllowed",
        ),
        (
            "DELETE",
            status_path("a"),
            IMPLICIT_JSON,
            None,
            405,
            "MethodNotAllowed",
        ),
    ] {
        let (status, answer) = server.send(method, &path, media, body).await;
        assert_eq!(
            (status, answer["reason"].as_str()),
            (code, Some(reason)),
            "{method} {path}: {answer}"
        );
    }
    // Neither the refused requests nor a dry run change the flunder.
    let (status, tried) = server
        .send("PATCH", &dry, MERGE, Some(json!({"status": up})))
        .await;
    assert_eq!((status, &tried["status"]), (200, &up));
    assert_eq!(server.get(&format!("{COLLECTION}/a")).await, created);
}

#[tokio::test]
async fn discovery_and_openapi_have_the_status_subresource() {
    let (server, _) = Server::start().await;
    let resources = server.get("/apis/wardle.example.com/v1alpha1").await;
    assert_eq!(
        resources["resources"][1],
        json!({
            "name": "flunders/status", "singularName": "", "namespaced": true, "kind": "Flunder",
            "verbs": ["get", "patch", "update"],
        })
    );
    let document = server
        .get("/openapi/v3/apis/wardle.example.com/v1alpha1")
        .await;
    let path = "/apis/wardle.example.com/v1alpha1/namespaces/{namespace}/flunders/{name}/status";
    let item = &document["paths"][path];
    for (method, id) in [
        ("get", "readWardleExampleComV1alpha1NamespacedFlunderStatus"),
        (
            "put",
            "replaceWardleExampleComV1alpha1NamespacedFlunderStatus",
        ),
        (
            "patch",
            "patchWardleExampleComV1alpha1NamespacedFlunderStatus",
        ),
    ] {
        assert_eq!(item[method]["operationId"], id);
        assert_eq!(
            item[method]["responses"]["200"]["content"]["application/json"]["schema"]["$ref"],
            "#/components/schemas/com.example.wardle.v1alpha1.Flunder"
        );
    }
    assert_eq!(item["post"], Value::Null);
    assert_eq!(item["delete"], Value::Null);
}
