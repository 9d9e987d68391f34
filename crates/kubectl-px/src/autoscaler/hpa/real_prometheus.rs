//! Evaluates the queries that are imported from an HPA with the engine of Prometheus, by `promtool
//! test rules`.
//!
//! The samples are in promtool's notation, one for each minute: `450x9` is 450 and nine
//! repetitions, `0+60x9` rises from 0 in nine steps of 60, and `stale` ends a series. Where the
//! series have powers of two as values, a sum shows which of them a query has selected.

use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::convert;
use super::queries::MAX_AGE_SECONDS;
use super::tests::hpa;

const POD_A: &str = r#"namespace="prod", job="pods", instance="a", pod="shop-7d9c6b5f48-x2k9z""#;
const POD_B: &str = r#"namespace="prod", job="pods", instance="b", pod="shop-5b8f97cd4-qw7rt""#;
const WORKER: &str =
    r#"namespace="prod", job="pods", instance="c", pod="shop-worker-7d9c6b5f48-x2k9z""#;

/// The queries of an imported MetricProfile, with their placeholders filled in.
struct ImportedQueries {
    value: String,
    coverage: String,
    /// The age of the samples in seconds.
    age: String,
}

/// What a query should return if it runs at a certain time.
struct Expectation<'a> {
    query: &'a str,
    second: u32,
    /// `None` stands for an empty result.
    result: Option<f64>,
}

fn at_minute(minute: u32, query: &str, result: Option<f64>) -> Expectation<'_> {
    Expectation {
        query,
        second: minute * 60,
        result,
    }
}

/// Imports an HPA for the workload with this `kind` and `name`, whose one metric has the type
/// `source`.
fn import(kind: &str, name: &str, source: &str, metric: &Value) -> ImportedQueries {
    let target = json!({"type": "AverageValue", "averageValue": "100"});
    let fields = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": kind, "name": name},
        "metrics": [{"type": source, source.to_lowercase(): {"metric": metric, "target": target}}],
    });
    let imported = convert(&hpa(&fields), Duration::ZERO).unwrap();
    read_queries(&imported.metrics[0].profile["spec"], name)
}

/// The queries in the spec of a MetricProfile, for the workload `name` in the namespace `prod`.
fn read_queries(spec: &Value, name: &str) -> ImportedQueries {
    let fill = |query: &Value| {
        query
            .as_str()
            .unwrap()
            .replace("{{namespace}}", "prod")
            .replace("{{name}}", name)
    };
    let coverage = spec
        .get("replicaCoverage")
        .unwrap_or_else(|| &spec["coverage"]);
    ImportedQueries {
        value: fill(&spec["query"]),
        coverage: fill(&coverage["query"]),
        age: format!("time() - {}", fill(&spec["freshness"]["query"])),
    }
}

/// Asserts that the value query of each import has the expected sum in the first minute.
fn check_sums(series: &[(String, &str)], imports: &[(ImportedQueries, f64)]) {
    let expectations: Vec<_> = imports
        .iter()
        .map(|(queries, sum)| at_minute(0, &queries.value, Some(*sum)))
        .collect();
    check(series, &expectations);
}

/// Asserts that promtool gets the expected results from the `series`. Each series is a name and its
/// samples.
fn check(series: &[(String, &str)], expectations: &[Expectation<'_>]) {
    let inputs: Vec<_> = series
        .iter()
        .map(|(name, samples)| json!({"series": name, "values": samples}))
        .collect();
    let mut cases = Vec::new();
    for expected in expectations {
        let samples = match expected.result {
            Some(value) => json!([{"labels": "{}", "value": value}]),
            None => json!([]),
        };
        let time = format!("{}s", expected.second);
        cases.push(json!({"expr": expected.query, "eval_time": time, "exp_samples": samples}));
    }
    let test = json!({"tests": [{
        "interval": "1m",
        "input_series": inputs,
        "promql_expr_test": cases,
    }]});
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, test.to_string()).unwrap();
    let output = Command::new("promtool")
        .args(["test", "rules"])
        .arg(file.path())
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&text)
    );
}

#[test]
#[ignore = "group: prometheus; needs: prometheus"]
fn only_the_pods_of_the_workload_count() {
    let long = "l".repeat(50);
    let longer = "m".repeat(60);
    let pods = [
        ("shop-7d9c6b5f48-x2k9z".to_owned(), "1"),
        ("shop-0".to_owned(), "2"),
        ("shop-worker-7d9c6b5f48-x2k9z".to_owned(), "4"),
        ("shop-worker-0".to_owned(), "8"),
        ("shop-db-x2k9z".to_owned(), "16"),
        ("shop-worker-x2k9z".to_owned(), "32"),
        ("shop.db-0".to_owned(), "64"),
        ("shop-db-0".to_owned(), "128"),
        (format!("{long}-7d9c6b5x2k9z"), "256"),
        (format!("{}x2k9z", &longer[..58]), "512"),
    ];
    let series =
        pods.map(|(pod, value)| (format!(r#"qps{{namespace="prod", pod="{pod}"}}"#), value));
    // Each row has the kind and the name of a workload, and the value of its one pod above.
    // Kubernetes cuts a long name to 58 characters before it adds the random end.
    let queries = [
        ("Deployment", "shop", 1.0),
        ("StatefulSet", "shop", 2.0),
        ("ReplicaSet", "shop-db", 16.0),
        ("StatefulSet", "shop.db", 64.0),
        ("Deployment", &long, 256.0),
        ("Deployment", &longer, 512.0),
    ]
    .map(|(kind, name, value)| (import(kind, name, "Pods", &json!({"name": "qps"})), value));
    check_sums(&series, &queries);
}

#[test]
#[ignore = "group: prometheus; needs: prometheus"]
fn selectors_select_what_they_select_in_kubernetes() {
    let series = [
        (r#"depth{queue="a.b", app_kubernetes_io_name="shop"}"#, "1"),
        (r#"depth{queue="axb"}"#, "2"),
        (r#"depth{queue="c", namespace="prod"}"#, "4"),
        (r#"depth{queue="c", namespace="staging"}"#, "8"),
        ("depth", "16"),
        (r#"depth{queue="\"{{name}}\\"}"#, "32"),
    ]
    .map(|(series, value)| (series.to_owned(), value));
    let expression = |operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": "queue", "operator": operator, "values": values}]});
    // Each row has a selector and the sum of the series that it matches, such as 5 = 1 + 4. The
    // series of the namespace staging counts only if the selector names that namespace.
    let queries = [
        (expression("In", &["a.b", "c"]), 5.0),
        (expression("NotIn", &["a.b", "c"]), 50.0),
        (expression("Exists", &[]), 39.0),
        (expression("DoesNotExist", &[]), 16.0),
        (expression("In", &["\"{{name}}\\"]), 32.0),
        (
            json!({"matchLabels": {"app.kubernetes.io/name": "shop"}}),
            1.0,
        ),
        (json!({"matchLabels": {"namespace": "staging"}}), 8.0),
    ]
    .map(|(selector, value)| {
        let metric = json!({"name": "depth", "selector": selector});
        (import("Deployment", "shop", "External", &metric), value)
    });
    check_sums(&series, &queries);
}

#[test]
#[ignore = "group: prometheus; needs: prometheus"]
fn coverage_falls_as_long_as_a_scrape_fails() {
    // After a failed scrape, Prometheus marks the series as stale.
    let series = [
        (format!("qps{{{POD_A}}}"), "450x200 stale"),
        (format!("up{{{POD_A}}}"), "1x200 0x5"),
        (format!("qps{{{POD_B}}}"), "450x9 stale"),
        (format!("up{{{POD_B}}}"), "1x9 0x200"),
        (r#"up{job="other", instance="d"}"#.to_owned(), "0x210"),
    ];
    // The coverage while both pods, one or none are scraped. For `Pods` it counts pods, and for
    // `External` it is a fraction of the scrape targets.
    for (source, both, one, none) in [("Pods", 2.0, 1.0, None), ("External", 1.0, 0.5, Some(0.0))] {
        let queries = import("Deployment", "shop", source, &json!({"name": "qps"}));
        let results = [
            // Both pods are scraped.
            at_minute(9, &queries.value, Some(900.0)),
            at_minute(9, &queries.coverage, Some(both)),
            at_minute(9, &queries.age, Some(0.0)),
            // The scrapes of B fail from minute 10 on.
            at_minute(10, &queries.value, Some(450.0)),
            at_minute(10, &queries.coverage, Some(one)),
            at_minute(190, &queries.coverage, Some(one)),
            // Those of A fail from minute 201 on.
            at_minute(202, &queries.coverage, none),
            at_minute(202, &queries.age, None),
        ];
        check(&series, &results);
    }
}

#[test]
#[ignore = "group: prometheus; needs: prometheus"]
fn a_pod_without_new_samples_is_not_counted_and_does_not_make_the_others_stale() {
    // After minute 20 nothing arrives from pod B, not even a mark that its series have ended. Each
    // pod has a load of 1. By minute 24, the rate of B's counter is gone, whereas the last sample
    // of its gauge still counts, so `load` is 1 or 2.
    for (metric, until_minute_30, until_minute_20, load) in [
        ("sent_total", "0+60x30", "0+60x20", 1.0),
        ("qps", "1x30", "1x20", 2.0),
    ] {
        let series = [
            (format!("{metric}{{{POD_A}}}"), until_minute_30),
            (format!("{metric}{{{POD_B}}}"), until_minute_20),
            (format!("{metric}{{{WORKER}}}"), until_minute_30),
        ];
        let queries = import("Deployment", "shop", "Pods", &json!({"name": metric}));
        let results = [
            at_minute(20, &queries.value, Some(2.0)),
            at_minute(20, &queries.coverage, Some(2.0)),
            at_minute(24, &queries.value, Some(load)),
            at_minute(24, &queries.coverage, Some(1.0)),
            at_minute(24, &queries.age, Some(0.0)),
        ];
        check(&series, &results);
    }
}

#[test]
#[ignore = "group: prometheus; needs: prometheus"]
fn the_rate_of_an_exporter_that_is_too_low_is_stale_or_not_covered() {
    // One scrape of B fails in minute 10. After minute 20 nothing arrives from B.
    let series = [
        (format!("sent_total{{{POD_A}}}"), "0+60x30"),
        (format!("up{{{POD_A}}}"), "1x30"),
        (format!("sent_total{{{POD_B}}}"), "0+60x9 stale 660+60x9"),
        (format!("up{{{POD_B}}}"), "1x9 0 1x9"),
    ];
    let queries = import(
        "Deployment",
        "shop",
        "External",
        &json!({"name": "sent_total"}),
    );
    let results = [
        at_minute(9, &queries.value, Some(2.0)),
        at_minute(9, &queries.coverage, Some(1.0)),
        // The coverage is low while the failed scrape is in the four minutes of `rate()`.
        at_minute(10, &queries.coverage, Some(0.5)),
        at_minute(13, &queries.coverage, Some(0.5)),
        at_minute(15, &queries.coverage, Some(1.0)),
        at_minute(15, &queries.value, Some(2.0)),
        // When B's rate is gone, its last sample is four minutes old.
        at_minute(24, &queries.value, Some(1.0)),
        at_minute(24, &queries.age, Some(240.0)),
    ];
    check(&series, &results);
}

/// Behind remote write, a sample arrives some seconds after its scrape. Here that of minute 21 is
/// still on its way, for up to 55 s. The profile of `config/samples` has to bear that too.
#[test]
#[ignore = "group: prometheus; needs: prometheus"]
fn a_late_sample_leaves_the_rate_usable_fresh_and_covered() {
    let series = [
        (
            format!(r#"http_requests_total{{{POD_A}, app="shop"}}"#),
            "0+60x20",
        ),
        (format!("up{{{POD_A}}}"), "1x20"),
    ];
    let metric = json!({"name": "http_requests_total"});
    let sample = include_str!("../../../../../config/samples/autoscaler.yaml");
    let sample: Vec<Value> = serde_saphyr::from_multiple(sample).unwrap();
    let sample = &sample[0]["spec"];
    let sample_age = sample["freshness"]["maxAgeSeconds"].as_u64().unwrap();
    let imported_age = u64::from(MAX_AGE_SECONDS);
    for (queries, max_age) in [
        (import("Deployment", "shop", "Pods", &metric), imported_age),
        (
            import("Deployment", "shop", "External", &metric),
            imported_age,
        ),
        (read_queries(sample, "shop"), sample_age),
    ] {
        // The true rate is 1. Prometheus extrapolates only half an interval beyond a late sample.
        let is_usable = format!("({}) > bool 0.6", queries.value);
        let is_fresh = format!("({}) <= bool {max_age}", queries.age);
        let mut results = Vec::new();
        for late in [1, 5, 12, 30, 55] {
            for query in [&is_usable, &is_fresh, &queries.coverage] {
                results.push(Expectation {
                    query,
                    second: 21 * 60 + late,
                    result: Some(1.0),
                });
            }
        }
        check(&series, &results);
    }
}
