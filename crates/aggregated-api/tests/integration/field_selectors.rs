//! Tests field selectors on a field that a kind declares as selectable, as `selectableFields` does in
//! a CustomResourceDefinition.

use std::sync::Arc;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::http::ApiService;
use aggregated_api::registry::{Collection, Resource, StoreCache};
use aggregated_api::store::redb::{Options, RedbStore};
use axum::body::Body;
use axum::response::Response;
use http::Request;
use http_body_util::BodyExt as _;
use kube::CustomResource;
use runtime_kit::clock::SystemClock;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::ServiceExt as _;

/// A lamp.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "wardle.example.com",
    version = "v1alpha1",
    kind = "Lamp",
    namespaced,
    selectable = ".spec.on"
)]
struct LampSpec {
    #[serde(default)]
    on: bool,
}

const LAMPS: &str = "/apis/wardle.example.com/v1alpha1/namespaces/ns/lamps";

async fn send(server: &ApiService, method: &str, path: &str, body: Value) -> Response {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("x-test-user", "bob")
        .header("content-type", "application/merge-patch+json")
        .body(Body::from(body.to_string()))
        .unwrap();
    server.clone().oneshot(request).await.unwrap()
}

#[tokio::test]
async fn lists_and_watches_have_only_the_objects_with_the_selected_values() {
    let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
    let cache = StoreCache::start(store).await.unwrap();
    let clock = SystemClock::shared();
    let lamps: Collection<Lamp> = Collection::new(&cache, Arc::clone(&clock)).unwrap();
    let server = ApiService::builder(
        Arc::new(HeaderIdentity),
        Arc::new(ListAuthorizer::allow_all()),
        Arc::new(StaticNamespaces::of(["ns"])),
        clock,
    )
    .resource(Resource::crud(lamps))
    .build(&prometheus::Registry::new())
    .unwrap();
    for (name, on) in [("a", true), ("b", false)] {
        let lamp = json!({"metadata": {"name": name}, "spec": {"on": on}});
        let mut create = Request::post(LAMPS).header("x-test-user", "bob");
        create = create.header("content-type", "application/json");
        let create = create.body(Body::from(lamp.to_string())).unwrap();
        assert_eq!(server.clone().oneshot(create).await.unwrap().status(), 201);
    }
    let selected = format!("{LAMPS}?fieldSelector=spec.on%3Dtrue");
    let response = send(&server, "GET", &selected, Value::Null).await;
    let list = response.into_body().collect().await.unwrap().to_bytes();
    let list: Value = serde_json::from_slice(&list).unwrap();
    let items = list["items"].as_array().unwrap();
    assert_eq!(items.len(), 1);
    assert_eq!(items[0]["metadata"]["name"], "a");
    let unknown = format!("{LAMPS}?fieldSelector=spec.off%3Dtrue");
    assert_eq!(
        send(&server, "GET", &unknown, Value::Null).await.status(),
        400
    );

    let watch = send(
        &server,
        "GET",
        &format!("{selected}&watch=true"),
        Value::Null,
    )
    .await;
    let mut events = watch.into_body();
    let mut next = async || {
        let event = events.frame().await.unwrap().unwrap().into_data().unwrap();
        let event: Value = serde_json::from_slice(&event).unwrap();
        let name = event["object"]["metadata"]["name"].as_str().unwrap();
        format!("{} {name}", event["type"].as_str().unwrap())
    };
    assert_eq!(next().await, "ADDED a");
    // The lamp `b` enters the selection when it is switched on, and leaves it when it is switched
    // off.
    for (on, expected) in [(true, "ADDED b"), (false, "DELETED b")] {
        let change = json!({"spec": {"on": on}});
        let changed = send(&server, "PATCH", &format!("{LAMPS}/b"), change).await;
        assert_eq!(changed.status(), 200);
        assert_eq!(next().await, expected);
    }
}
