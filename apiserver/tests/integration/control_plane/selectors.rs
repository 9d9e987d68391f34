//! Tests flat selectors. A lease may write its `spec.selector` as `{geo: us}`, which means
//! `{matchLabels: {geo: us}}`. That has to work with every command with which kubectl can send it.

use serde_json::{Value, json};

use super::TestCluster;

/// A lease without a namespace, so that it gets that of the test.
fn lease(name: &str, spec: &Value) -> Value {
    let mut lease = crate::lease(name, spec);
    lease["metadata"] = json!({"name": name});
    lease
}

/// Runs a command of kubectl on an object. Returns what it prints, or its error. Warnings count as errors.
fn send(cluster: &TestCluster, command: &str, object: &Value) -> Result<Value, String> {
    let file = cluster.file(object).display().to_string();
    let mut arguments: Vec<_> = command.split(' ').collect();
    arguments.extend(["-n", &cluster.namespace, "--warnings-as-errors", "-o=json"]);
    arguments.extend(["-f", &file]);
    let output = cluster.try_kubectl(&arguments);
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())
}

fn lease_with_selector(name: &str, selector: &Value) -> Value {
    lease(name, &json!({"selector": selector}))
}

/// A `LeaseReview`, which asks which proxies a lease with this selector could get.
fn review(selector: &Value) -> Value {
    let mut review = lease_with_selector("review", selector);
    review["kind"] = json!("LeaseReview");
    review
}

async fn add_proxies(cluster: &TestCluster) {
    for (geo, exit) in [("eu", "203.0.113.81"), ("us", "203.0.113.82")] {
        cluster.proxy(geo, 20, exit, &json!({"geo": geo, "tier": "gold"}));
        cluster.accepting(geo).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flat_selector_selects_in_leases_and_reviews() {
    let cluster = TestCluster::shared().await;
    add_proxies(&cluster).await;
    let labels = json!({"geo": "us", "tier": "gold"});
    // Each row has the name of a lease, and the commands that send it one after the other.
    for (name, commands) in [
        ("strict", &["create --validate=strict"][..]),
        ("ignored", &["create --validate=ignore"]),
        ("client", &["apply", "apply", "apply --server-side"]),
        ("server", &["apply --server-side", "apply --server-side"]),
    ] {
        for command in commands {
            let stored = send(&cluster, command, &lease_with_selector(name, &labels)).unwrap();
            assert_eq!(stored["spec"]["selector"], json!({"matchLabels": labels}));
            assert_eq!(stored["status"]["proxy"]["name"], "us", "{command}");
        }
    }
    // The selector of an existing lease cannot change.
    for (command, name) in [("apply", "client"), ("apply --server-side", "server")] {
        for other in [json!({"geo": "eu", "tier": "gold"}), json!({"geo": "us"})] {
            let error = send(&cluster, command, &lease_with_selector(name, &other)).unwrap_err();
            assert!(error.contains("immutable"), "{command} {other}: {error}");
        }
    }
    let long_form = lease_with_selector("client", &json!({"matchLabels": labels}));
    send(&cluster, "apply", &long_form).unwrap();

    // kubectl validates the items of a List itself, with OpenAPI v2.
    let list = |item| json!({"apiVersion": "v1", "kind": "List", "items": [item]});
    send(
        &cluster,
        "create",
        &list(lease_with_selector("listed", &labels)),
    )
    .unwrap();
    let error = send(
        &cluster,
        "create",
        &list(lease("typo", &json!({"selecter": {}}))),
    );
    assert!(error.unwrap_err().contains("error validating data"));

    let error = send(
        &cluster,
        "create",
        &lease_with_selector("far", &json!({"geo": "asia"})),
    );
    assert!(error.unwrap_err().contains("match the selector"));
    let status = &send(&cluster, "create", &review(&labels)).unwrap()["status"];
    assert_eq!(status["proxies"].as_array().unwrap().len(), 1);
    assert_eq!(status["proxies"][0]["proxy"]["name"], "us");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_malformed_selector_is_refused_even_without_validation() {
    let cluster = TestCluster::shared().await;
    for (selector, problem) in [
        (
            json!({"geo": "eu", "matchLabels": {"a": "b"}}),
            "move it into matchLabels",
        ),
        (
            json!({"matchlabels": {"geo": "eu"}}),
            "unknown field \"matchlabels\"",
        ),
        (json!({"geo": null}), "not a string"),
        (json!({"geo": "e u"}), "spec.selector.matchLabels"),
        (json!("geo=eu"), "spec.selector"),
    ] {
        for (command, object) in [
            (
                "create --validate=ignore",
                lease_with_selector("bad", &selector),
            ),
            ("create --validate=ignore", review(&selector)),
            ("apply --server-side", lease_with_selector("bad", &selector)),
        ] {
            let error = send(&cluster, command, &object).unwrap_err();
            assert!(error.contains(problem), "{command} {object}: {error}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "group: slow"]
async fn an_admission_policy_sees_match_labels() {
    let mut cluster = TestCluster::without_crds().await;
    cluster.install_crds();
    cluster.serve_with(&["--enforce-admission"]);
    cluster.available().await;
    add_proxies(&cluster).await;
    let rule = json!({"apiGroups": ["leases.crawl.example.com"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["proxyleases"]});
    let validation = json!({"expression": "object.spec.?selector.?matchLabels.?geo.orValue('') == 'eu'", "message": "only Europe"});
    for (kind, spec) in [
        (
            "ValidatingAdmissionPolicy",
            json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [validation]}),
        ),
        (
            "ValidatingAdmissionPolicyBinding",
            json!({"policyName": "europe", "validationActions": ["Deny"]}),
        ),
    ] {
        cluster.apply(&json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": "europe"}, "spec": spec}));
    }
    let create = |geo: &str| {
        let lease = lease_with_selector(geo, &json!({"geo": geo}));
        send(&cluster, "create --dry-run=server", &lease)
    };
    let is_denied = || {
        create("us")
            .err()
            .filter(|error| error.contains("only Europe"))
    };
    cluster.until("the policy", is_denied).await;
    create("eu").unwrap();
}
