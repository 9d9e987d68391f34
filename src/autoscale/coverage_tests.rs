//! Tests of what the replicas in a value mean for its load, poll by poll.

use crawl_api::autoscale::metric_profile::MetricProfile;
use serde_json::{Value, json};

use crate::autoscale::profile::Responses;
use crate::autoscale::testing::{PolledMetric, answer, empty_answer};

/// A metric with a range of 120 s and a maximum age of 60 s, whose replicas serve 100 each.
fn polled_metric(profile: &Value, scaler: &Value) -> PolledMetric {
    let mut spec = json!({
        "source": "main",
        "kind": "Total",
        "query": "sum(rate(a[2m]))",
        "freshness": {"query": "max(timestamp(a))", "maxAgeSeconds": 60},
    });
    let changes = profile.as_object().unwrap().clone();
    spec.as_object_mut().unwrap().extend(changes);
    let profile = MetricProfile::new("p", serde_json::from_value(spec).unwrap());
    let mut scaler = scaler.clone();
    scaler["metrics"] = json!([{"name": "load", "type": "Prometheus", "targetPerReplica": 100}]);
    PolledMetric::new(crate::autoscale::testing::scaler(&scaler), profile)
}

fn counting(kind: &str) -> PolledMetric {
    let profile = json!({"kind": kind, "replicaCoverage": {"query": "count(a)"}});
    polled_metric(&profile, &json!({}))
}

fn with_fraction(kind: &str, query: &str, minimum: f64) -> PolledMetric {
    let profile = json!({"kind": kind, "coverage": {"query": query, "minimum": minimum}});
    polled_metric(&profile, &json!({}))
}

fn responses(load: f64, pods: f64, fraction: f64) -> Responses {
    Responses {
        asked: 0.0,
        value: answer(load),
        arrival: None,
        in_flight: None,
        freshness: Some(answer(0.0)),
        coverage: Some(answer(fraction)),
        pods: Some(answer(pods)),
    }
}

/// A second, the ready replicas, the value, the pods in it, the fraction of the targets in it, and the rounded load that may remove
/// replicas.
type Row = (u64, u32, f64, f64, f64, Option<f64>);

#[track_caller]
fn check(mut metric: PolledMetric, rows: &[Row]) {
    for &(second, replicas, load, pods, fraction, expected) in rows {
        let value = metric.poll(second, replicas, replicas, responses(load, pods, fraction));
        let reading = value.sample.ok().filter(|reading| reading.may_decrease);
        let load = reading.map(|reading| reading.load.round());
        assert_eq!(load, expected, "at {second} s: {value:?}");
    }
}

#[test]
fn a_small_gap_keeps_its_share_and_a_large_one_keeps_everything() {
    for (replicas, load, pods, expected) in [
        (20, 190.0, 19.0, Some(200.0)),
        (3, 100.0, 2.0, Some(150.0)),
        (9, 489.0, 5.0, None),
        // The missing third may be the busy one.
        (12, 450.0, 8.0, None),
        (2, 50.0, 1.0, None),
        // The estimate adds no replicas, but the value itself does.
        (10, 950.0, 9.0, Some(1000.0)),
        (10, 1200.0, 9.0, Some(1200.0)),
    ] {
        check(
            counting("Total"),
            &[(0, replicas, load, pods, 1.0, expected)],
        );
    }
}

#[test]
fn the_status_says_how_many_replicas_are_missing() {
    let poll = |pods| {
        let responses = Responses {
            pods: Some(pods),
            ..responses(100.0, 0.0, 1.0)
        };
        counting("Total").poll(0, 12, 9, responses)
    };
    let says = |text: Option<String>, start: &str| {
        assert!(
            text.as_ref().is_some_and(|text| text.starts_with(start)),
            "{text:?}"
        );
    };
    assert_eq!(poll(answer(9.0)).note, None);
    says(poll(answer(8.0)).note, "only 8 of 9 replicas");
    says(poll(answer(5.0)).problem, "only 5 of 9 replicas");
    says(poll(empty_answer()).problem, "only 0 of 9 replicas");
    says(poll(answer(f64::NAN)).problem, "the coverage is NaN");
}

#[test]
fn no_replica_is_removed_while_the_ready_ones_are_overloaded() {
    for (replicas, ready, load, expected) in [
        (8, 3, 330.0, "800"),
        // Pods that cannot be scheduled do not keep a workload with little load from shrinking.
        (10, 4, 250.0, "250"),
        (8, 3, 900.0, "900"),
    ] {
        let responses = responses(load, f64::from(ready), 1.0);
        let value = counting("Total").poll(0, replicas, ready, responses);
        assert_eq!(value.sample.unwrap().load.to_string(), expected);
        assert_eq!(value.note.is_some(), load.to_string() != expected);
    }
}

#[test]
fn an_average_needs_no_correction_but_enough_replicas() {
    let average = || counting("PerReplicaAverage");
    check(average(), &[(0, 10, 50.0, 8.0, 1.0, Some(500.0))]);
    check(average(), &[(0, 10, 50.0, 5.0, 1.0, None)]);
}

#[test]
fn new_replicas_are_missing_only_after_they_had_time_to_be_scraped() {
    check(
        counting("Total"),
        &[
            (0, 2, 600.0, 2.0, 1.0, Some(600.0)),
            (15, 6, 300.0, 2.0, 1.0, Some(600.0)),
            (180, 6, 200.0, 2.0, 1.0, Some(600.0)),
            (195, 6, 200.0, 2.0, 1.0, None),
        ],
    );
}

#[test]
fn a_removed_replica_that_is_still_in_the_value_does_not_come_back() {
    check(
        counting("Total"),
        &[
            (0, 3, 190.0, 3.0, 1.0, Some(190.0)),
            (90, 2, 250.0, 3.0, 1.0, Some(200.0)),
            // More than the removed replica can explain.
            (105, 2, 400.0, 3.0, 1.0, Some(333.0)),
            (195, 2, 250.0, 3.0, 1.0, Some(250.0)),
        ],
    );
}

#[test]
fn a_gap_never_removes_the_last_replica() {
    let profile = json!({"replicaCoverage": {"query": "count(a)"}});
    let metric = || polled_metric(&profile, &json!({"minReplicas": 0}));
    check(metric(), &[(0, 3, 0.0, 2.0, 1.0, Some(100.0))]);
    check(metric(), &[(0, 3, 0.0, 3.0, 1.0, Some(0.0))]);
    check(metric(), &[(0, 0, 0.0, 0.0, 1.0, Some(0.0))]);
}

#[test]
fn failed_scrapes_of_removed_pods_are_no_outage() {
    let rows = |after_removal| {
        [
            (0, 20, 200.0, 0.0, 1.0, Some(200.0)),
            (15, 18, 180.0, 0.0, 0.9, after_removal),
            (195, 18, 180.0, 0.0, 0.9, None),
        ]
    };
    check(with_fraction("Total", "avg(up)", 1.0), &rows(Some(200.0)));
    check(with_fraction("Backlog", "avg(up)", 1.0), &rows(None));
}

#[test]
fn a_fraction_above_the_minimum_keeps_its_share() {
    let metric = || with_fraction("Total", "avg(up)", 0.9);
    check(metric(), &[(0, 20, 190.0, 0.0, 0.95, Some(200.0))]);
    check(metric(), &[(0, 20, 170.0, 0.0, 0.85, None)]);
}

#[test]
fn an_older_profile_notices_missing_pods_once_its_series_have_matched_the_replicas() {
    let metric = || with_fraction("Total", r#"avg(up{app="{{name}}"})"#, 1.0);
    check(
        metric(),
        &[
            (0, 9, 880.0, 9.0, 1.0, Some(880.0)),
            (15, 9, 489.0, 5.0, 1.0, None),
        ],
    );
    // Two exporters that are not the workload's pods.
    check(
        metric(),
        &[
            (0, 2, 200.0, 2.0, 1.0, Some(200.0)),
            (600, 9, 300.0, 2.0, 1.0, Some(300.0)),
        ],
    );
}

#[test]
fn a_window_below_the_range_is_reported() {
    let profile = json!({"replicaCoverage": {"query": "count(a)"}});
    for (window, reason) in [(119, Some("WindowTooShort")), (120, None)] {
        let scaler = json!({"behavior": {"scaleDownStabilizationSeconds": window}});
        let value = polled_metric(&profile, &scaler).poll(0, 2, 2, responses(1.0, 2.0, 1.0));
        let missing = value.checks.unwrap().err();
        assert_eq!(missing.map(|check| check.reason), reason, "{window}");
    }
}

#[test]
fn an_empty_rate_of_a_metric_with_samples_names_the_range() {
    for (freshness, names_range) in [(answer(0.0), true), (empty_answer(), false)] {
        let responses = Responses {
            value: empty_answer(),
            freshness: Some(freshness),
            ..responses(0.0, 0.0, 1.0)
        };
        let problem = counting("Total").poll(0, 2, 2, responses).problem.unwrap();
        assert_eq!(problem.contains("range of 120 s"), names_range, "{problem}");
    }
}
