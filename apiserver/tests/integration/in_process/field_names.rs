//! Tests that a mistyped field of a new lease is refused, and that the message names the right one.

use serde_json::{Value, json};

use super::sites::CRAWLER;
use super::{LEASES, Server};

const APPLY: &str = "application/apply-patch+yaml";

/// A valid lease with a mistake, whose fields are added to it.
fn lease_with(mistake: &Value) -> Value {
    let mut lease = json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyLease",
        "metadata": {"name": "a"}, "spec": {"waitSeconds": 60},
    });
    for (field, value) in mistake.as_object().unwrap() {
        match (lease[field].as_object_mut(), value.as_object()) {
            (Some(fields), Some(added)) => fields.extend(added.clone()),
            _ => lease[field] = value.clone(),
        }
    }
    lease
}

#[tokio::test]
async fn a_mistyped_field_is_refused_with_the_right_name() {
    let server = Server::start().await;
    let expression = json!({"key": "geo", "operator": "In", "value": ["eu"]});
    let cases = [
        (
            json!({"spec": {"site": "a.example"}}),
            "spec.site",
            "spec.target",
        ),
        (
            json!({"spec": {"Target": "a.example"}}),
            "spec.Target",
            "spec.target",
        ),
        (
            json!({"spec": {"traget": "a.example"}}),
            "spec.traget",
            "spec.target",
        ),
        (json!({"spec": {"ttl": 60}}), "spec.ttl", "spec.ttlSeconds"),
        (
            json!({"spec": {"ttl_seconds": 60}}),
            "spec.ttl_seconds",
            "spec.ttlSeconds",
        ),
        (
            json!({"spec": {"sessionTTL": 60}}),
            "spec.sessionTTL",
            "spec.sessionTTLSeconds",
        ),
        (
            json!({"spec": {"sessionID": "s"}}),
            "spec.sessionID",
            "spec.session",
        ),
        (json!({"spec": {"pool": "eu"}}), "spec.pool", "spec.poolRef"),
        (
            json!({"spec": {"labels": {}}}),
            "spec.labels",
            "metadata.labels",
        ),
        (
            json!({"spec": {"neededLeases": 2}}),
            "spec.neededLeases",
            "spec.crawl.neededLeases",
        ),
        (json!({"target": "a.example"}), "target", "spec.target"),
        (
            json!({"metadata": {"site": "a.example"}}),
            "metadata.site",
            "spec.target",
        ),
        (
            json!({"spec": {"poolRef": {"name": "eu", "namepsace": "fleet"}}}),
            "spec.poolRef.namepsace",
            "spec.poolRef.namespace",
        ),
        (
            json!({"spec": {"selector": {"matchExpressions": [expression]}}}),
            "spec.selector.matchExpressions[0].value",
            "spec.selector.matchExpressions[0].values",
        ),
    ];
    let requests = [
        ("POST", "", "application/json"),
        ("POST", "", "application/yaml"),
        ("POST", "?dryRun=All", "application/json"),
        ("POST", "?fieldValidation=Strict", "application/json"),
        ("PATCH", "/a?fieldManager=test", APPLY),
    ];
    for (mistake, wrong, right) in cases {
        let lease = lease_with(&mistake);
        let expected = format!("unknown field {wrong:?} (did you mean {right:?}?)");
        for (method, rest, media_type) in requests {
            let path = format!("{LEASES}{rest}");
            let (code, status) = server
                .call(&CRAWLER, method, &path, media_type, Some(&lease))
                .await;
            let message = status["message"].as_str().unwrap_or_default();
            assert_eq!(code, 400, "{method} {rest}: {status}");
            assert!(message.contains(&expected), "{method} {rest}: {message}");
        }
    }
}

#[tokio::test]
async fn an_unknown_field_passes_only_if_the_request_allows_it() {
    let server = Server::start().await;
    let lease = lease_with(&json!({"spec": {"colour": "blue"}}));
    let (code, status) = server.create(&CRAWLER, &lease).await;
    assert_eq!(code, 400);
    let message = status["message"].as_str().unwrap();
    assert!(message.contains("target, ttlSeconds"), "{message}");

    for validation in ["Warn", "Ignore"] {
        let query = format!("?fieldValidation={validation}");
        let (code, created) = server.create_at(&CRAWLER, &lease, &query).await;
        assert_eq!(code, 201, "{created}");
        assert_eq!(created["spec"].get("colour"), None);
    }
}
