//! Tests that a MetricProfile without checks only adds replicas, and that the user learns why.

use crawl_api::autoscale::metric_profile::MetricProfile;
use k8s_openapi::api::events::v1::Event;
use kube::Api;
use kube::api::ListParams;
use serde_json::json;

use super::environment::Environment;
use super::prometheus::QueryAnswer;
use crate::docs::code_blocks;
use crate::support::{cluster, create, program, wait_for};

/// What `kubectl px` prints for the namespace of the test.
async fn px(environment: &Environment, arguments: &[&str]) -> String {
    let output = tokio::process::Command::new(program("kubectl-px").await)
        .args(arguments)
        .args(["-n", environment.namespace])
        .env("KUBECONFIG", environment.cluster.kubeconfig_path())
        .output()
        .await
        .unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn assert_names_both_remedies(text: &str) {
    for remedy in ["freshness and either", "or set unchecked: true"] {
        assert!(text.contains(remedy), "{remedy:?} is not in {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_profile_without_checks_removes_replicas_only_with_unchecked() {
    let load = QueryAnswer::number(400.0);
    let environment = Environment::new(cluster().await, "scale-unchecked", 2, load).await;
    environment.change_profile(json!({"unchecked": null})).await;
    let _operator = environment.operator().await;
    environment.create_scaler("shop", json!({})).await;
    environment.wait_for_replicas(4).await;

    environment.prometheus.set(QueryAnswer::number(100.0));
    environment.evaluate_now("shop").await;
    let wait_for_condition = async |type_, status, reason| {
        environment
            .wait_for_condition("shop", type_, status, reason)
            .await
    };
    wait_for_condition("ScalingLimited", "True", "MetricsUnchecked").await;
    assert_eq!(environment.replicas().await, 4);
    // The metric has not failed, so no alert fires.
    wait_for_condition("MetricsAvailable", "True", "SamplesValid").await;

    let message = wait_for_condition("MetricsChecked", "False", "NoFreshnessQuery").await;
    assert_names_both_remedies(&message);
    let why = px(&environment, &["autoscaler", "why", "shop"]).await;
    assert!(why.contains("4 instead of 2: no replicas are"), "{why}");
    assert_names_both_remedies(&why);
    let doctor = px(&environment, &["doctor"]).await;
    assert!(doctor.contains("scale-unchecked/shop"), "{doctor}");
    assert_names_both_remedies(&doctor);
    let events: Api<Event> = Api::namespaced(environment.client.clone(), environment.namespace);
    let with_reason = ListParams::default().fields("reason=NoFreshnessQuery");
    let event = wait_for("an event", async || {
        events.list(&with_reason).await.ok()?.items.pop()
    })
    .await;
    assert_names_both_remedies(&event.note.unwrap());

    environment
        .change_spec("shop", json!({"maxReplicas": 3}))
        .await;
    environment.wait_for_replicas(3).await;

    environment.change_profile(json!({"unchecked": true})).await;
    environment.wait_for_replicas(2).await;
    wait_for_condition("MetricsChecked", "True", "ChecksWaived").await;
    let why = px(&environment, &["autoscaler", "why", "shop"]).await;
    assert!(why.contains("because it has unchecked: true"), "{why}");
    assert!(!why.contains("ATTENTION"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_command_lists_the_profiles_that_only_add_replicas() {
    let cluster = cluster().await;
    let profiles: Api<MetricProfile> = Api::all(cluster.client().await.unwrap());
    let fresh = json!({"query": "f", "maxAgeSeconds": 120});
    let covered = json!({"query": "c", "minimum": 0.9});
    let zero = json!({"query": "c", "minimum": 0});
    let cases = [
        ("plain", json!({}), true),
        ("fresh", json!({"freshness": fresh}), true),
        ("covered", json!({"coverage": covered}), true),
        ("zero", json!({"freshness": fresh, "coverage": zero}), true),
        ("waived", json!({"unchecked": true}), false),
        (
            "scrapes",
            json!({"freshness": fresh, "coverage": covered}),
            false,
        ),
        (
            "pods",
            json!({"freshness": fresh, "replicaCoverage": covered}),
            false,
        ),
    ];
    for (name, fields, _) in &cases {
        let mut spec = fields.clone();
        spec["source"] = json!("main");
        spec["kind"] = json!("Total");
        spec["query"] = json!("q");
        let spec = serde_json::from_value(spec).unwrap();
        create(
            &profiles,
            &MetricProfile::new(&format!("listed-{name}"), spec),
        )
        .await;
    }

    let blocks = code_blocks("docs/scale/autoscaler.md");
    let (_, script) = blocks
        .iter()
        .find(|(_, script)| script.starts_with("kubectl get metricprofiles"))
        .unwrap();
    let output = tokio::process::Command::new("/bin/sh")
        .args(["-c", script])
        .env("PATH", cluster.kubectl_path().unwrap().parent().unwrap())
        .env("HOME", cluster.dir())
        .env("KUBECONFIG", cluster.kubeconfig_path())
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let listed = String::from_utf8(output.stdout).unwrap();
    for (name, _, expected) in cases {
        let is_listed = listed.lines().any(|line| line == format!("listed-{name}"));
        assert_eq!(is_listed, expected, "{name}: {listed}");
    }
}
