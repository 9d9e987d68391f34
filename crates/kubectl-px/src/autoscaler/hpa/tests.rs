//! Tests of the conversion of a HorizontalPodAutoscaler (HPA) into an AutoScaler.

use crawl_api::autoscale::metric_profile::MetricProfile;

use super::*;

/// An HPA for the Deployment `shop`, with one external metric. `fields` replace those of its spec.
pub(super) fn hpa(fields: &Value) -> HorizontalPodAutoscaler {
    let mut spec = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop"},
        "minReplicas": 3,
        "maxReplicas": 30,
        "metrics": [external("orders", &json!({"type": "AverageValue", "averageValue": "100"}))],
    });
    let changes = fields.as_object().expect("an object").clone();
    spec.as_object_mut().expect("an object").extend(changes);
    let hpa = json!({"metadata": {"name": "web", "namespace": "prod"}, "spec": spec});
    serde_json::from_value(hpa).expect("an HPA")
}

/// Converts an HPA whose replicas are ready after two minutes.
fn import(hpa: &HorizontalPodAutoscaler) -> Result<Imported, String> {
    convert(hpa, Duration::from_mins(2))
}

fn external(metric: &str, target: &Value) -> Value {
    json!({"type": "External", "external": {"metric": {"name": metric}, "target": target}})
}

fn cpu() -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": 70});
    json!({"type": "Resource", "resource": {"name": "cpu", "target": target}})
}

#[test]
fn an_external_metric_becomes_a_dry_run_with_a_profile() {
    let Imported {
        auto_scaler,
        metrics,
        notes,
    } = import(&hpa(&json!({}))).expect("converted");
    let expected = json!({
        "apiVersion": "autoscale.example.com/v1alpha1",
        "kind": "AutoScaler",
        "metadata": {"name": "web", "namespace": "prod"},
        "spec": {
            "targetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "shop"},
            "minReplicas": 3,
            "maxReplicas": 30,
            "dryRun": true,
            "preset": {"readyAfterSeconds": 120},
            "metrics": [{
                "name": "orders",
                "type": "Prometheus",
                "metricProfileRef": "prod-web-orders",
                "targetPerReplica": "100",
                "maxAgeSeconds": 120,
            }],
        },
    });
    assert_eq!(auto_scaler, expected);
    let profile: MetricProfile =
        serde_json::from_value(metrics[0].profile.clone()).expect("a profile");
    profile.validate_cel().expect("valid");
    let spec = &metrics[0].profile["spec"];
    assert_eq!(spec["allowedNamespaces"], json!({"names": ["prod"]}));
    assert_eq!(spec["coverage"]["minimum"], 1);
    assert_eq!(spec["freshness"]["maxAgeSeconds"], 120);
    assert!(
        notes[0].starts_with("prod-web-orders: check the query"),
        "{notes:?}"
    );
}

#[test]
fn queries_select_what_the_hpa_selects() {
    let average = json!({"type": "AverageValue", "averageValue": "5"});
    let value = json!({"type": "Value", "value": "500m"});
    let pods = json!({"metric": {"name": "qps"}, "target": average});
    let object = json!({
        "metric": {"name": "hits"},
        "target": value,
        "describedObject": {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "main"},
    });
    let selected = json!({
        "metric": {"name": "s0-queue", "selector": {"matchLabels": {"queue": "mail"}}},
        "target": average,
    });
    // Each row has the HPA's metric, the expected kind and query of its profile, and that query
    // with the placeholders filled in.
    for (metric, kind, query, filled) in [
        (
            json!({"type": "Pods", "pods": pods}),
            "Total",
            r#"sum(qps{namespace="{{namespace}}", pod=~"{{name}}-[4-9bcdf]{5,10}-[b-z2-9]{5}"})"#,
            r#"sum(qps{namespace="prod", pod=~"shop-[4-9bcdf]{5,10}-[b-z2-9]{5}"})"#,
        ),
        (
            json!({"type": "Object", "object": object}),
            "PerReplicaAverage",
            r#"sum(hits{namespace="{{namespace}}", ingress="main"})"#,
            r#"sum(hits{namespace="prod", ingress="main"})"#,
        ),
        (
            json!({"type": "External", "external": selected}),
            "Total",
            r#"sum({__name__="s0-queue", namespace=~"{{namespace}}|", queue="mail"})"#,
            r#"sum({__name__="s0-queue", namespace=~"prod|", queue="mail"})"#,
        ),
    ] {
        let imported = import(&hpa(&json!({"metrics": [metric]}))).expect("converted");
        let ImportedMetric {
            query: workload_query,
            profile,
            ..
        } = &imported.metrics[0];
        assert_eq!(profile["spec"]["kind"], json!(kind));
        assert_eq!(profile["spec"]["query"], json!(query));
        assert_eq!(workload_query, filled);
    }
}

#[test]
fn an_hpa_on_cpu_alone_is_kept_and_beside_other_metrics_cpu_is_left_out() {
    let refused = import(&hpa(&json!({"metrics": [cpu()]}))).expect_err("refused");
    assert!(
        refused.starts_with("keep the HPA web: it scales on cpu alone"),
        "{refused}"
    );
    let target = json!({"type": "AverageValue", "averageValue": "1"});
    let metrics = json!([cpu(), external("a.b", &target), external("a-b", &target)]);
    let imported = import(&hpa(&json!({"metrics": metrics}))).expect("converted");
    let names: Vec<_> = imported
        .metrics
        .iter()
        .map(|metric| metric.name.as_str())
        .collect();
    assert_eq!(names, ["a-b", "a-b-2"]);
    let note = imported
        .notes
        .iter()
        .find(|note| note.starts_with("cpu is left out"));
    assert!(note.is_some(), "{:?}", imported.notes);
}

#[test]
fn settings_with_an_equivalent_are_taken_over_and_others_are_named() {
    let policy = |kind: &str, value: u32, seconds: u32| json!({"type": kind, "value": value, "periodSeconds": seconds});
    let up = |rules: Value| json!({"scaleUp": rules});
    let down = |rules: Value| json!({"scaleDown": rules});
    // Each row has the HPA's behavior, that of the AutoScaler, and the start of the expected note.
    for (behavior, expected, note) in [
        // The defaults that the API server fills in need no setting and no note.
        (
            json!({
                "scaleUp": {
                    "stabilizationWindowSeconds": 0,
                    "selectPolicy": "Max",
                    "policies": [policy("Pods", 4, 15), policy("Percent", 100, 15)],
                },
                "scaleDown": {"selectPolicy": "Max", "policies": [policy("Percent", 100, 15)]},
            }),
            json!(null),
            None,
        ),
        (
            json!({
                "scaleUp": {"stabilizationWindowSeconds": 30, "tolerance": "50m"},
                "scaleDown": {"stabilizationWindowSeconds": 600},
            }),
            json!({
                "scaleUpStabilizationSeconds": 30,
                "scaleDownStabilizationSeconds": 600,
                "tolerance": {"up": 0.05},
            }),
            None,
        ),
        (
            up(json!({"policies": [policy("Pods", 6, 60)]})),
            json!({"scaleUpMaxStep": 6, "scaleUpMaxPerWindow": 6, "scaleUpWindowSeconds": 60}),
            None,
        ),
        (
            up(json!({"policies": [policy("Percent", 900, 15)]})),
            json!({"scaleUpMaxStep": "900%"}),
            None,
        ),
        (
            up(json!({"policies": [policy("Percent", 50, 60)]})),
            json!(null),
            Some("scaleUp: an AutoScaler cannot limit the replicas to 50 % within 60 s"),
        ),
        (
            down(json!({"policies": [policy("Percent", 10, 60)]})),
            json!({"scaleDownMaxStep": "10%", "scaleDownMinIntervalSeconds": 60}),
            None,
        ),
        (
            down(json!({"policies": [policy("Pods", 1, 60), policy("Percent", 10, 60)]})),
            json!(null),
            Some(
                "scaleDown: the HPA has several policies (Max of 1 Pods in 60 s, 10 Percent in 60 s)",
            ),
        ),
        (
            up(
                json!({"selectPolicy": "Min", "policies": [policy("Pods", 4, 15), policy("Percent", 100, 15)]}),
            ),
            json!(null),
            Some("scaleUp: the HPA has several policies (Min of"),
        ),
        (
            up(json!({"policies": [policy("Percent", 9000, 15)]})),
            json!({"scaleUpMaxStep": "1000%"}),
            Some("scaleUp: the limit is 1000 Percent instead of 9000"),
        ),
        (
            up(json!({"tolerance": "2"})),
            json!({"tolerance": {"up": 1.0}}),
            Some("scaleUp: the tolerance is 1 instead of 2"),
        ),
    ] {
        let imported = import(&hpa(&json!({ "behavior": behavior }))).expect("converted");
        assert_eq!(
            imported.auto_scaler["spec"]["behavior"], expected,
            "{behavior}"
        );
        let mut notes = imported.notes.iter().map(String::as_str);
        let found = notes.find(|note| note.starts_with("scale"));
        match note {
            Some(note) => assert!(
                found.is_some_and(|found| found.starts_with(note)),
                "{found:?}"
            ),
            None => assert_eq!(found, None),
        }
    }
}

#[test]
fn only_an_hpa_with_totals_and_without_a_behavior_gets_the_preset() {
    let total = external(
        "orders",
        &json!({"type": "AverageValue", "averageValue": "100"}),
    );
    let average = external("latency", &json!({"type": "Value", "value": "1"}));
    let behavior = json!({"scaleDown": {"stabilizationWindowSeconds": 600}});
    // Each row has fields of the HPA's spec, the value of --ready-after, the expected
    // `readyAfterSeconds` (null without a preset), and words of the expected note.
    for (fields, milliseconds, seconds, note) in [
        (json!({}), 1500, json!(2), "is ready after 2 s"),
        (json!({}), 3_600_000, json!(1800), "1800 instead of 3600"),
        (
            json!({"behavior": behavior}),
            1000,
            json!(null),
            "a behavior of its own",
        ),
        (
            json!({"metrics": [total, average]}),
            1000,
            json!(null),
            "are for metrics of the kind Total",
        ),
    ] {
        let ready_after = Duration::from_millis(milliseconds);
        let imported = convert(&hpa(&fields), ready_after).expect("converted");
        let preset = &imported.auto_scaler["spec"]["preset"];
        assert_eq!(preset["readyAfterSeconds"], seconds, "{fields}");
        let notes = imported.notes.join("\n");
        assert!(notes.contains(note), "{note}: {notes}");
    }
}

#[test]
fn a_disabled_direction_is_paused() {
    let disabled = json!({"selectPolicy": "Disabled"});
    for (behavior, field, value) in [
        (json!({"scaleUp": disabled}), "pausedDirection", json!("Up")),
        (
            json!({"scaleDown": disabled}),
            "pausedDirection",
            json!("Down"),
        ),
        (
            json!({"scaleUp": disabled, "scaleDown": disabled}),
            "paused",
            json!(true),
        ),
    ] {
        let imported = import(&hpa(&json!({ "behavior": behavior }))).expect("converted");
        assert_eq!(imported.auto_scaler["spec"][field], value);
    }
}

#[test]
fn whatever_differs_from_the_hpa_has_a_note() {
    let target = |value: &str| json!({"type": "AverageValue", "averageValue": value});
    let mut hpa = hpa(&json!({
        "minReplicas": 0,
        "metrics": [external("sent_total", &target("104857600")), external("bytes", &target("12345678901"))],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
    }));
    hpa.labels_mut().insert("team".into(), "shop".into());
    let imported = import(&hpa).expect("converted");
    let spec = &imported.auto_scaler["spec"];
    assert_eq!(spec["metrics"][0]["targetPerReplica"], 104_857_600);
    assert_eq!(spec["metrics"][1]["targetPerReplica"], "1.23e10");
    assert_eq!(spec["behavior"]["scaleDownStabilizationSeconds"], 240);
    let notes = imported.notes.join("\n");
    for note in [
        "minReplicas is 1 instead of 0",
        "1.23e10 instead of 12345678901",
        "240 s instead of 0 s",
        "sent_total is a counter",
        "scaleDownMaxStep (HPA: 100%)",
        "not copied: team",
    ] {
        assert!(notes.contains(note), "{note}: {notes}");
    }
}

#[test]
fn a_selector_that_cannot_be_translated_is_refused() {
    for (operator, values) in [("Gt", json!(["1"])), ("In", json!([]))] {
        let mut metric = external(
            "orders",
            &json!({"type": "AverageValue", "averageValue": "1"}),
        );
        let expression = json!({"key": "queue", "operator": operator, "values": values});
        metric["external"]["metric"]["selector"] = json!({"matchExpressions": [expression]});
        let error = import(&hpa(&json!({"metrics": [metric]}))).expect_err("refused");
        assert!(error.contains("queue"), "{error}");
        assert!(error.contains(operator), "{error}");
    }
}
