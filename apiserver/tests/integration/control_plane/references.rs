//! Tests the validation of three things that users type into a request: names of other objects,
//! selectors and times. An invalid one gets status 422 with the name of its field.

use http::Request;
use kube::Client;
use kube::core::Status;
use serde_json::{Value, json};

use super::TestCluster;

/// Texts that are not valid as the name of an object. If the server put them into a URL unchecked,
/// some of them would lead to the pool `eu`.
const INVALID_NAMES: [&str; 7] = ["a\nb", "a b", "eu?x", "eu#x", "eu/status", "..", "e%75"];

/// Posts `body` to a path in the namespace, and returns the error with which the server must
/// answer.
async fn post_invalid(client: &Client, namespace: &str, path: &str, body: &Value) -> Status {
    let url = format!("/apis/leases.crawl.example.com/v1alpha1/namespaces/{namespace}/{path}");
    let request = Request::post(url)
        .header("content-type", "application/json")
        .body(body.to_string().into_bytes());
    match client.request_text(request.unwrap()).await {
        Err(kube::Error::Api(status)) => *status,
        other => panic!("{path} {body}: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_reference_or_time_is_refused_with_the_name_of_its_field() {
    let cluster = TestCluster::shared().await;
    cluster.apply(&json!({
        "apiVersion": "crawl.example.com/v1alpha1", "kind": "ProxyPool",
        "metadata": {"name": "eu", "namespace": cluster.namespace},
        "spec": {"template": {"spec": {"provider": "local"}}},
    }));
    cluster.proxy("a", 1, "203.0.113.90", &json!({}));
    cluster.accepting("a").await;
    let held = cluster.lease_file("held", &json!({}));
    cluster.kubectl(&["create", "-f", held.to_str().unwrap()]);

    // Each case has the path, the body, and the field that the error must name.
    let with_spec = |spec| json!({"metadata": {"name": "x"}, "spec": spec});
    let date = with_spec(json!({"exitIP": "203.0.113.91", "until": "2050-01-01"}));
    let mut cases = vec![("proxycooldowns", date, "spec.until")];
    let owner = json!({"apiVersion": "v1", "kind": "pod", "name": "crawler", "uid": "1"});
    let lease = json!({"metadata": {"name": "x", "ownerReferences": [owner]}, "spec": {}});
    cases.push(("proxyleases", lease, "metadata.ownerReferences[0].kind"));
    for text in INVALID_NAMES {
        for (spec, field) in [
            (json!({"poolRef": {"name": text}}), "spec.poolRef.name"),
            (
                json!({"poolRef": {"name": "eu", "namespace": text}}),
                "spec.poolRef.namespace",
            ),
            (
                json!({"selector": {"matchLabels": {"a": text}}}),
                "spec.selector.matchLabels",
            ),
            (
                json!({"selector": {"matchExpressions": [{"key": "a", "operator": "In", "values": [text]}]}}),
                "spec.selector.matchExpressions[0].values",
            ),
        ] {
            cases.push(("leasereviews", with_spec(spec.clone()), field));
            cases.push(("proxyleases", with_spec(spec), field));
        }
        for (version, kind) in [
            ("v1", "Pod"),
            ("v1", "Namespace"),
            ("crawl.example.com/v1alpha1", "ProxyPool"),
        ] {
            let owner = json!({"apiVersion": version, "kind": kind, "name": text, "uid": "1"});
            let lease = json!({"metadata": {"name": "x", "ownerReferences": [owner]}, "spec": {}});
            cases.push(("proxyleases", lease, "metadata.ownerReferences[0]"));
        }
        let cooldown = with_spec(json!({"proxyUID": text, "until": "2050-01-01T00:00:00Z"}));
        cases.push(("proxycooldowns", cooldown, "spec.proxyUID"));
        let report = json!({"spec": {"result": "OK", "binding": {"proxyUID": text, "token": 1}}});
        cases.push(("proxyleases/held/report", report, "spec.binding.proxyUID"));
    }
    let client = cluster.control_plane.client().await.unwrap();
    for (path, body, field) in cases {
        let status = post_invalid(&client, &cluster.namespace, path, &body).await;
        let cause = status
            .details
            .as_ref()
            .and_then(|details| details.causes.first());
        let named_field = cause.map(|cause| cause.field.as_str());
        assert_eq!(status.code, 422, "{path} {body}: {status:?}");
        assert_eq!(named_field, Some(field), "{path} {body}: {status:?}");
        assert!(!status.message.contains('\n'), "{status:?}");
    }
    // The error for a pool that is written as NAMESPACE/NAME says how to write it.
    let with_slash = with_spec(json!({"poolRef": {"name": "fleet/eu"}}));
    let status = post_invalid(&client, &cluster.namespace, "proxyleases", &with_slash).await;
    let remedy = r#"write "eu" here, and "fleet" in spec.poolRef.namespace"#;
    assert!(status.message.contains(remedy), "{status:?}");
    // A namespace with an invalid name is simply not found.
    let status = post_invalid(&client, "a%20b", "proxyleases", &with_spec(json!({}))).await;
    assert_eq!(status.code, 404, "{status:?}");

    // This cooldown has a proxy's name in place of its uid. That is only a warning, because such a
    // proxy may still appear.
    let by_name = cluster.file(&json!({
        "apiVersion": "leases.crawl.example.com/v1alpha1", "kind": "ProxyCooldown",
        "metadata": {"name": "by-name", "namespace": cluster.namespace},
        "spec": {"proxyUID": "a", "until": "2050-01-01T00:00:00Z"},
    }));
    let created = cluster.try_kubectl(&["create", "-f", by_name.to_str().unwrap()]);
    let warnings = String::from_utf8(created.stderr).unwrap();
    assert!(created.status.success(), "{warnings}");
    assert!(warnings.contains("spec.proxyUID"), "{warnings}");
}
