//! Tests a server's readiness and metrics, and its documents for discovery and OpenAPI. The expected
//! responses are those of `k8s.io/apiserver`. The server has one made-up kind, the flunders.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::{COLLECTION, Flunder, FlunderStrategy};
use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, Resource, StoreCache};
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use http::{HeaderMap, Request};
use http_body_util::BodyExt as _;
use runtime_kit::clock::SystemClock;
use serde_json::{Value, json};
use tower::ServiceExt as _;

/// A server that is ready while `ready` is set.
async fn server(ready: &Arc<AtomicBool>) -> ApiService {
    let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let cache = StoreCache::start(store).await.unwrap();
    let clock = SystemClock::shared();
    let flunders: Collection<Flunder> = Collection::new(&cache, Arc::clone(&clock)).unwrap();
    let ready = Arc::clone(ready);
    ApiService::builder(
        Arc::new(HeaderIdentity),
        Arc::new(ListAuthorizer::allow_all()),
        Arc::new(StaticNamespaces::of(["ns"])),
        clock,
    )
    .resource(Resource::new(flunders).create(Arc::new(FlunderStrategy)))
    .ready_check(
        "inputs",
        Arc::new(move || {
            let ready = ready.load(Ordering::SeqCst);
            ready.then_some(()).ok_or_else(|| "not there".to_owned())
        }),
    )
    .build(&prometheus::Registry::new())
    .unwrap()
}

struct Reply {
    status: u16,
    headers: HeaderMap,
    text: String,
}

async fn get(server: &ApiService, path: &str) -> Reply {
    let request = Request::get(path)
        .header("x-test-user", "bob")
        .body(Body::empty())
        .unwrap();
    let (head, body) = server.clone().oneshot(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    Reply {
        status: head.status.as_u16(),
        headers: head.headers,
        text: String::from_utf8(body.to_vec()).unwrap(),
    }
}

#[tokio::test]
async fn a_server_responds_with_503_until_it_is_ready_for_the_first_time() {
    let ready = Arc::new(AtomicBool::new(false));
    let server = server(&ready).await;
    let not_yet = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": "the request has been made before all known HTTP paths have been installed, please try again",
        "reason": "ServiceUnavailable", "details": {"retryAfterSeconds": 5}, "code": 503,
    });
    let missing = format!("{COLLECTION}/missing");
    for path in [
        COLLECTION,
        &missing,
        "/apis/wardle.example.com/v1alpha1",
        "/apis/wardle.example.com/v1alpha1/unknown",
        "/apis",
        "/openapi/v2",
    ] {
        let Reply {
            status,
            headers,
            text,
        } = get(&server, path).await;
        assert_eq!(status, 503, "{path}");
        assert_eq!(headers["retry-after"], "5", "{path}");
        assert_eq!(
            serde_json::from_str::<Value>(&text).unwrap(),
            not_yet,
            "{path}"
        );
    }
    assert_eq!(get(&server, "/livez").await.status, 200);
    assert_eq!(get(&server, "/readyz").await.status, 500);
    ready.store(true, Ordering::SeqCst);
    assert_eq!(get(&server, "/readyz").await.status, 200);
    assert_eq!(get(&server, COLLECTION).await.status, 200);
    assert_eq!(get(&server, &missing).await.status, 404);
    // Later, a failed check does not prevent responses.
    ready.store(false, Ordering::SeqCst);
    assert_eq!(get(&server, "/readyz").await.status, 500);
    assert_eq!(get(&server, COLLECTION).await.status, 200);
}

#[tokio::test]
async fn metrics_count_requests() {
    let server = server(&Arc::new(AtomicBool::new(true))).await;
    assert_eq!(get(&server, COLLECTION).await.status, 200);
    let Reply {
        status,
        headers,
        text,
    } = get(&server, "/metrics").await;
    assert_eq!(status, 200);
    let media = headers["content-type"].to_str().unwrap();
    assert!(media.starts_with("text/plain; version=0.0.4"), "{media}");
    let counted = text.lines().any(|line| {
        line.starts_with("apiserver_request_total{")
            && line.contains(r#"resource="flunders""#)
            && line.ends_with("} 1")
    });
    assert!(counted, "{text}");
}

/// Reads the document of aggregated discovery, and returns its ETag and its content.
async fn aggregated(server: &ApiService) -> (String, Value) {
    let request = Request::get("/apis")
        .header("x-test-user", "bob")
        .header(
            "accept",
            "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        )
        .body(Body::empty())
        .unwrap();
    let (head, body) = server.clone().oneshot(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let tag = head.headers["etag"].to_str().unwrap().to_owned();
    (tag, serde_json::from_slice(&body).unwrap())
}

/// kube-apiserver can read the documents from any replica.
#[tokio::test]
async fn replicas_serve_the_same_documents_and_both_forms_of_discovery_agree() {
    const GROUP_VERSION: &str = "/apis/wardle.example.com/v1alpha1";
    let ready = Arc::new(AtomicBool::new(true));
    let one = server(&ready).await;
    let other = server(&ready).await;
    assert_eq!(aggregated(&one).await, aggregated(&other).await);
    for path in [GROUP_VERSION, "/apis", "/openapi/v2", "/openapi/v3"] {
        let first = get(&one, path).await;
        let second = get(&other, path).await;
        assert_eq!(first.text, second.text, "{path}");
        assert_eq!(
            first.headers.get("etag"),
            second.headers.get("etag"),
            "{path}"
        );
    }
    let (_, document) = aggregated(&one).await;
    let legacy: Value = serde_json::from_str(&get(&one, GROUP_VERSION).await.text).unwrap();
    let names_and_verbs = |list: &Value, name: &str| -> Vec<(Value, Value)> {
        let resources = list["resources"].as_array().unwrap();
        resources
            .iter()
            .map(|resource| (resource[name].clone(), resource["verbs"].clone()))
            .collect()
    };
    let version = &document["items"][0]["versions"][0];
    assert_eq!(
        names_and_verbs(&legacy, "name"),
        names_and_verbs(version, "resource")
    );
    assert_eq!(names_and_verbs(&legacy, "name").len(), 1);
}
