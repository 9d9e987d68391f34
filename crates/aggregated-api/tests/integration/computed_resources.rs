//! Tests kinds whose objects are computed for each request and never stored.
//!
//! The made-up kind `Usage` can be read, and must respond like the kinds of metrics-server.
//! `NumberReview` is a *review*, like `SelfSubjectAccessReview`: a client asks a question with a
//! create, and the response has the answer.

use std::sync::Arc;

use aggregated_api::admission::StaticNamespaces;
use aggregated_api::auth::testing::{HeaderIdentity, ListAuthorizer};
use aggregated_api::error::ApiError;
use aggregated_api::http::ApiService;
use aggregated_api::registry::{ComputedResource, ReadStrategy, RequestCtx, ReviewStrategy};
use async_trait::async_trait;
use axum::body::Body;
use http::Request;
use http_body_util::BodyExt as _;
use kube::CustomResource;
use runtime_kit::clock::SystemClock;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::ServiceExt as _;

/// Usage of a machine.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "wardle.example.com",
    version = "v1alpha1",
    kind = "Usage",
    namespaced,
    printcolumn(name = "Load", json_path = ".spec.load", type_ = "integer")
)]
struct UsageSpec {
    load: i32,
}

/// Asks whether a number is even.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "wardle.example.com",
    version = "v1alpha1",
    kind = "NumberReview",
    namespaced,
    status = "NumberReviewStatus"
)]
struct NumberReviewSpec {
    #[schemars(range(max = 9))]
    number: i32,
}

/// The answer.
#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
struct NumberReviewStatus {
    even: bool,
}

/// Computes the objects of both kinds.
struct Machines;

fn usage(namespace: &str, name: &str, load: i32) -> Usage {
    let mut usage = Usage::new(name, UsageSpec { load });
    usage.metadata.namespace = Some(namespace.to_owned());
    usage.metadata.labels = Some([("load".to_owned(), load.to_string())].into());
    usage
}

#[async_trait]
impl ReadStrategy<Usage> for Machines {
    async fn get(&self, ctx: &RequestCtx, name: &str) -> Result<Option<Usage>, ApiError> {
        let mut usages = self.list(ctx).await?;
        usages.retain(|usage| usage.metadata.name.as_deref() == Some(name));
        Ok(usages.pop())
    }

    async fn list(&self, ctx: &RequestCtx) -> Result<Vec<Usage>, ApiError> {
        let all = [
            usage("ns", "b", 2),
            usage("other", "c", 3),
            usage("ns", "a", 1),
        ];
        let selected = all.into_iter().filter(|usage| {
            ctx.namespace.is_empty() || usage.metadata.namespace.as_ref() == Some(&ctx.namespace)
        });
        Ok(selected.collect())
    }
}

#[async_trait]
impl ReviewStrategy<NumberReview> for Machines {
    async fn review(
        &self,
        _: &RequestCtx,
        mut review: NumberReview,
    ) -> Result<NumberReview, ApiError> {
        assert!(review.status.is_none(), "clients cannot send an answer");
        let even = review.spec.number % 2 == 0;
        review.status = Some(NumberReviewStatus { even });
        Ok(review)
    }
}

const BASE: &str = "/apis/wardle.example.com/v1alpha1";

fn server() -> ApiService {
    let usages = ComputedResource::new().unwrap().read(Arc::new(Machines));
    let reviews = ComputedResource::new().unwrap().review(Arc::new(Machines));
    ApiService::builder(
        Arc::new(HeaderIdentity),
        Arc::new(ListAuthorizer::allow_all()),
        Arc::new(StaticNamespaces::of(["ns", "other"])),
        SystemClock::shared(),
    )
    .computed_resource::<Usage>(usages)
    .computed_resource::<NumberReview>(reviews)
    .build(&prometheus::Registry::new())
    .unwrap()
}

/// Sends a request to a new server, and returns the status code and the body.
async fn send(method: &str, path: &str, accept: &str, body: Value) -> (u16, Value) {
    let request = Request::builder()
        .method(method)
        .uri(format!("{BASE}{path}"))
        .header("x-test-user", "bob")
        .header("accept", accept)
        .body(Body::from(body.to_string()))
        .unwrap();
    let (head, body) = server().oneshot(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    (head.status.as_u16(), body)
}

async fn get(path: &str) -> (u16, Value) {
    send("GET", path, "application/json", Value::Null).await
}

#[tokio::test]
async fn computed_objects_can_be_read_and_selected_but_not_watched() {
    let (_, one) = get("/namespaces/ns/usages/a").await;
    let expected = json!({
        "apiVersion": "wardle.example.com/v1alpha1", "kind": "Usage",
        "metadata": {"name": "a", "namespace": "ns", "labels": {"load": "1"}}, "spec": {"load": 1},
    });
    assert_eq!(one, expected);

    for (path, names) in [
        ("/usages", vec!["a", "b", "c"]),
        ("/namespaces/ns/usages?limit=500", vec!["a", "b"]),
        ("/usages?labelSelector=load%3D3", vec!["c"]),
        ("/usages?fieldSelector=metadata.name%3Da", vec!["a"]),
    ] {
        let (code, list) = get(path).await;
        assert_eq!((code, &list["kind"]), (200, &json!("UsageList")), "{list}");
        assert_eq!(list["metadata"], json!({}), "as from metrics-server");
        let items = list["items"].as_array().unwrap();
        let listed: Vec<_> = items
            .iter()
            .map(|item| item["metadata"]["name"].clone())
            .collect();
        assert_eq!(listed, names, "{path}");
    }
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    let (_, table) = send("GET", "/usages", table, Value::Null).await;
    // The third row is the usage `c`, with its name and its load.
    assert_eq!(table["rows"][2]["cells"], json!(["c", 3]));

    for (method, path, code, reason) in [
        ("GET", "/namespaces/ns/usages/c", 404, "NotFound"),
        ("GET", "/usages?watch=true", 405, "MethodNotAllowed"),
        ("POST", "/namespaces/ns/usages", 405, "MethodNotAllowed"),
        ("DELETE", "/namespaces/ns/usages/a", 405, "MethodNotAllowed"),
        (
            "GET",
            "/namespaces/ns/numberreviews",
            405,
            "MethodNotAllowed",
        ),
    ] {
        let (status, refused) = send(method, path, "application/json", json!({})).await;
        assert_eq!(
            (status, &refused["reason"]),
            (code, &json!(reason)),
            "{method} {path}"
        );
    }
}

#[tokio::test]
async fn a_review_is_validated_and_answered_in_the_response_to_its_create() {
    let review = async |body: Value| {
        let path = "/namespaces/ns/numberreviews";
        send("POST", path, "application/json", body).await
    };
    let (code, answer) = review(json!({"spec": {"number": 4}, "status": {"even": false}})).await;
    assert_eq!(
        (code, &answer["status"]),
        (201, &json!({"even": true})),
        "{answer}"
    );
    assert_eq!(answer["metadata"], json!({"namespace": "ns"}));
    let (code, refused) = review(json!({"spec": {"number": 10}})).await;
    assert_eq!(
        (code, &refused["reason"]),
        (422, &json!("Invalid")),
        "{refused}"
    );
    let other = json!({"metadata": {"namespace": "other"}, "spec": {"number": 1}});
    assert_eq!(review(other).await.0, 400);
}

#[tokio::test]
async fn discovery_has_only_the_verbs_that_are_implemented() {
    let (_, resources) = get("").await;
    assert_eq!(
        resources["resources"],
        json!([
            {
                "name": "numberreviews", "singularName": "numberreview", "namespaced": true,
                "kind": "NumberReview", "verbs": ["create"],
            },
            {
                "name": "usages", "singularName": "usage", "namespaced": true,
                "kind": "Usage", "verbs": ["get", "list"],
            },
        ])
    );
}
