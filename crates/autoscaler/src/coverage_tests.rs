//! Tests what happens, poll by poll, when Prometheus has missed some replicas, so that a metric's value has a *gap*.
//!
//! A small gap raises the load by the estimated share of the missing replicas. After a large one, no replica may be removed.

use crawl_api::autoscale::metric_profile::MetricProfile;
use serde_json::{Value, json};

use crate::profile::Responses;
use crate::testing::{PolledMetric, answer, empty_answer};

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
    PolledMetric::new(crate::testing::scaler(&scaler), profile)
}

/// A metric whose profile counts the pods in its value. By default, a gap is large if under 80 % of them are there, and more
/// than one is missing or fewer than two are left.
fn counting(kind: &str) -> PolledMetric {
    let profile = json!({"kind": kind, "replicaCoverage": {"query": "count(a)"}});
    polled_metric(&profile, &json!({}))
}

/// A metric whose profile asks for the fraction of the scrapes that work.
fn with_fraction(kind: &str, query: &str, minimum: f64) -> PolledMetric {
    let profile = json!({"kind": kind, "coverage": {"query": query, "minimum": minimum}});
    polled_metric(&profile, &json!({}))
}

/// Fresh answers to all queries: the value, the number of pods in it, and the fraction of the scrapes that work.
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

/// The answers when `pods` pods have a total of `load`, and all scrapes work.
fn from_pods(pods: f64, load: f64) -> Responses {
    responses(load, pods, 1.0)
}

/// The answers when this fraction of the scrapes works, and those have a total of `load`.
fn from_fraction(fraction: f64, load: f64) -> Responses {
    responses(load, 0.0, fraction)
}

/// Polls a workload whose replicas are all ready. Returns the rounded load, or None if it may remove no replicas.
fn load_at(
    metric: &mut PolledMetric,
    second: u64,
    replicas: u32,
    answers: Responses,
) -> Option<f64> {
    let value = metric.poll(second, replicas, replicas, answers);
    let reading = value.sample.ok().filter(|reading| reading.may_decrease);
    reading.map(|reading| reading.load.round())
}

/// The load of a metric's first poll, as [`load_at`] returns it.
fn first_load(mut metric: PolledMetric, replicas: u32, answers: Responses) -> Option<f64> {
    load_at(&mut metric, 0, replicas, answers)
}

#[test]
fn a_small_gap_keeps_its_share_and_a_large_one_keeps_everything() {
    // `pods` of the `replicas` are in the value. `expected` is the corrected load, or None if no replica may be removed.
    for (replicas, load, pods, expected) in [
        (20, 190.0, 19.0, Some(200.0)),
        (3, 100.0, 2.0, Some(150.0)),
        (9, 489.0, 5.0, None),
        // The missing third may be the busy one.
        (12, 450.0, 8.0, None),
        (2, 50.0, 1.0, None),
        // 950 * 10 / 9 is 1,056. An estimate must not add a replica, so it is capped at the 1,000 that ten replicas serve.
        (10, 950.0, 9.0, Some(1000.0)),
        // A measured load above that cap is kept.
        (10, 1200.0, 9.0, Some(1200.0)),
    ] {
        let corrected = first_load(counting("Total"), replicas, from_pods(pods, load));
        assert_eq!(corrected, expected, "{load} from {pods} of {replicas}");
    }
}

#[test]
fn the_status_says_how_many_replicas_are_missing() {
    let poll = |pods| {
        let responses = Responses {
            pods: Some(pods),
            ..responses(100.0, 0.0, 1.0)
        };
        let replicas = 12;
        let ready = 9;
        counting("Total").poll(0, replicas, ready, responses)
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
    // In the first row, 330 is more than the 3 ready replicas serve, so the load is raised to the 800 that keeps all 8.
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

/// An average of 50 on 10 replicas is a load of 500, although 2 pods are missing. With 5 missing, the gap is large.
#[test]
fn an_average_needs_no_correction_but_enough_replicas() {
    let average = || counting("PerReplicaAverage");
    assert_eq!(first_load(average(), 10, from_pods(8.0, 50.0)), Some(500.0));
    assert_eq!(first_load(average(), 10, from_pods(5.0, 50.0)), None);
}

#[test]
fn new_replicas_are_missing_only_after_they_had_time_to_be_scraped() {
    let mut metric = counting("Total");
    // The workload grows from 2 to 6, but only 2 pods are ever in the value. New pods get 180 s: the range and the maximum age.
    for (second, replicas, load, expected) in [
        (0, 2, 600.0, Some(600.0)),
        // During those 180 s, the load is multiplied by 6 / 2, and capped at the 600 that six replicas serve.
        (15, 6, 300.0, Some(600.0)),
        (180, 6, 200.0, Some(600.0)),
        // Now four of six pods count as missing, which is a large gap.
        (195, 6, 200.0, None),
    ] {
        let corrected = load_at(&mut metric, second, replicas, from_pods(2.0, load));
        assert_eq!(corrected, expected, "at {second} s");
    }
}

#[test]
fn a_removed_replica_that_is_still_in_the_value_does_not_come_back() {
    let mut metric = counting("Total");
    // The workload shrinks from 3 to 2, and 3 pods stay in the value. For 180 s, the load is lowered towards what 2 serve.
    for (second, replicas, load, expected) in [
        (0, 3, 190.0, Some(190.0)),
        (90, 2, 250.0, Some(200.0)),
        // The removed replica explains at most a third of the 200 that two serve, and 400 - 67 is 333.
        (105, 2, 400.0, Some(333.0)),
        (195, 2, 250.0, Some(250.0)),
    ] {
        let corrected = load_at(&mut metric, second, replicas, from_pods(3.0, load));
        assert_eq!(corrected, expected, "at {second} s");
    }
}

#[test]
fn a_gap_never_removes_the_last_replica() {
    let profile = json!({"replicaCoverage": {"query": "count(a)"}});
    let metric = || polled_metric(&profile, &json!({"minReplicas": 0}));
    // The measured load is 0. The missing pod of the first row may have work, so the load becomes the 100 of one replica.
    for (replicas, pods, expected) in [(3, 2.0, 100.0), (3, 3.0, 0.0), (0, 0.0, 0.0)] {
        let corrected = first_load(metric(), replicas, from_pods(pods, 0.0));
        assert_eq!(corrected, Some(expected), "{pods} of {replicas}");
    }
}

#[test]
fn failed_scrapes_of_removed_pods_are_no_outage() {
    // After 2 of 20 pods are removed, a tenth of the scrapes may fail for 180 s. A queue's exporter gets no such allowance.
    for (kind, after_removal) in [("Total", Some(200.0)), ("Backlog", None)] {
        let mut metric = with_fraction(kind, "avg(up)", 1.0);
        for (second, replicas, fraction, load, expected) in [
            (0, 20, 1.0, 200.0, Some(200.0)),
            (15, 18, 0.9, 180.0, after_removal),
            (195, 18, 0.9, 180.0, None),
        ] {
            let corrected = load_at(&mut metric, second, replicas, from_fraction(fraction, load));
            assert_eq!(corrected, expected, "{kind} at {second} s");
        }
    }
}

#[test]
fn a_fraction_above_the_minimum_keeps_its_share() {
    let metric = || with_fraction("Total", "avg(up)", 0.9);
    assert_eq!(
        first_load(metric(), 20, from_fraction(0.95, 190.0)),
        Some(200.0)
    );
    assert_eq!(first_load(metric(), 20, from_fraction(0.85, 170.0)), None);
}

/// The profile has no `replicaCoverage`, so the operator derives a count of pods. It trusts that count only after it has
/// equalled three or more ready replicas, which the 9 pods do and the 2 exporters do not.
#[test]
fn an_older_profile_notices_missing_pods_once_its_series_have_matched_the_replicas() {
    let metric = || with_fraction("Total", r#"avg(up{app="{{name}}"})"#, 1.0);
    let mut of_pods = metric();
    let complete = load_at(&mut of_pods, 0, 9, from_pods(9.0, 880.0));
    assert_eq!(complete, Some(880.0));
    let with_gap = load_at(&mut of_pods, 15, 9, from_pods(5.0, 489.0));
    assert_eq!(with_gap, None);

    // Here the value comes from two exporters that are not the workload's pods.
    let mut of_exporters = metric();
    let with_two_replicas = load_at(&mut of_exporters, 0, 2, from_pods(2.0, 200.0));
    assert_eq!(with_two_replicas, Some(200.0));
    let with_nine_replicas = load_at(&mut of_exporters, 600, 9, from_pods(2.0, 300.0));
    assert_eq!(with_nine_replicas, Some(300.0));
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
