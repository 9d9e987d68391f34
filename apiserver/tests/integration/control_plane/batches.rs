//! Tests batches, in which one request carries several reports and renewals of leases. Each item needs the
//! same permission as a single request would, and has to pass the same admission policies.

use serde_json::{Value, json};

use super::TestCluster;

#[tokio::test]
#[ignore = "group: own-control-plane"]
async fn each_item_of_a_batch_is_authorized_and_admitted_by_itself() {
    let mut cluster = TestCluster::without_crds().await;
    cluster.install_crds();
    cluster.serve_with(&["--enforce-admission"]);
    cluster.available().await;
    let namespace = &*cluster.namespace;
    let crawler = cluster.crawler().await;
    cluster.proxy("p", 2, "192.0.2.1", &json!({}));
    cluster.accepting("p").await;
    for name in ["a", "b"] {
        let file = cluster.lease_file(name, &json!({}));
        cluster.kubectl_as(&crawler, &["create", "-f", file.to_str().unwrap()]);
    }
    let item =
        |name, subresource, body| json!({"name": name, "subresource": subresource, "body": body});
    let report = |name, result| item(name, "report", json!({"spec": {"result": result}}));
    let items = [
        report("a", "OK"),
        report("b", "OK"),
        report("a", "Error"),
        item("a", "renew", json!({})),
    ];
    let file = cluster.file(&json!({"kind": "Batch", "items": items}));
    let path = format!(
        "/apis/leases.crawl.example.com/v1alpha1/namespaces/{namespace}/proxyleases/_batch/report"
    );
    // Sends the batch, and returns the status code of each item.
    let codes = || {
        let arguments = ["create", "--raw", &path, "-f", file.to_str().unwrap()];
        let answer: Value = cluster.kubectl_as(&crawler, &arguments).parse().unwrap();
        answer["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| item["code"].as_u64().unwrap())
            .collect::<Vec<_>>()
    };
    assert_eq!(codes(), [201; 4]);

    // A policy forbids reports with the result Error, which the third item has.
    let apply_policy = |kind: &str, spec: Value| {
        let metadata = json!({"name": namespace});
        cluster.apply(&json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": metadata, "spec": spec}))
    };
    let rule = json!({"apiGroups": ["leases.crawl.example.com"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["proxyleases/report"]});
    let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": namespace}});
    apply_policy(
        "ValidatingAdmissionPolicy",
        json!({
            "matchConstraints": {"resourceRules": [rule], "namespaceSelector": selector},
            "validations": [{"expression": "object.spec.result != 'Error'"}],
        }),
    );
    apply_policy(
        "ValidatingAdmissionPolicyBinding",
        json!({"policyName": namespace, "validationActions": ["Deny"]}),
    );
    let has_codes = |expected: [u64; 4]| (codes() == expected).then_some(());
    cluster
        .until("the policy", || has_codes([201, 201, 422, 201]))
        .await;

    // The crawler's role is replaced with one that allows only reports about the lease `a`.
    let account = format!("--serviceaccount={namespace}:crawler");
    let rule = json!({"apiGroups": ["leases.crawl.example.com"], "resources": ["proxyleases/report"], "resourceNames": ["_batch", "a"], "verbs": ["create"]});
    let metadata = json!({"name": "narrow", "namespace": namespace});
    cluster.apply(&json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": metadata, "rules": [rule]}));
    cluster.kubectl(&[
        "-n",
        namespace,
        "create",
        "rolebinding",
        "narrow",
        "--role=narrow",
        &account,
    ]);
    cluster.kubectl(&["-n", namespace, "delete", "rolebinding", "crawler"]);
    cluster
        .until("the narrow role", || has_codes([201, 403, 422, 403]))
        .await;

    // The audit log shows only the batch, so the server's own log has to name the denied items.
    let log = cluster.log();
    let user = format!("user=\"system:serviceaccount:{namespace}:crawler\"");
    for (name, subresource, code) in [
        ("a", "report", 422),
        ("b", "report", 403),
        ("a", "renew", 403),
    ] {
        let line = format!(
            "request denied in a batch {user} namespace={namespace:?} resource=\"proxyleases\" name={name:?} \
             subresource={subresource:?} code={code} audit_id="
        );
        assert!(log.contains(&line), "{line} in {log}");
    }
}
