//! Tests the status that users see after one reconcile, or *pass*, of an AutoScaler.

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions as c;
use scaling::{MetricDecision, MetricFailure, Reading, Reason, Stage, StageResult as EngineResult};
use serde_json::json;

use super::*;
use crate::error::Obstacle;
use crate::metrics::MetricValue;
use crate::ownership::Ownership;
use crate::policy;
use crate::target::Lookup;
use crate::testing::{scaler, target};

const START: Timestamp = Timestamp::UNIX_EPOCH;

fn after(seconds: i64) -> Timestamp {
    START + SignedDuration::from_secs(seconds)
}

/// A workload that exists, and whose replicas are all ready.
fn found(replicas: u32) -> Lookup {
    Lookup::Found(target(replicas, replicas))
}

fn obstacle(reason: &'static str) -> Obstacle {
    Obstacle::new(reason, "no".into())
}

/// The state of an AutoScaler that has reserved its workload and is free to scale it.
fn state<'a>(scaler: &'a AutoScaler, lookup: &'a Lookup) -> State<'a> {
    State {
        scaler,
        policy: policy::build(scaler, 10, START),
        lookup,
        ownership: Ownership::Own("b".into()),
        is_contested: false,
        zero_obstacle: None,
        failure: None,
    }
}

/// An evaluation that wants `desired` replicas because of `value`. `last` is the result of the last stage of its decision.
fn evaluation(value: Result<f64, MetricFailure>, desired: u32, last: EngineResult) -> Evaluation {
    let sample = value.map(|load| Reading {
        load,
        may_decrease: true,
    });
    Evaluation {
        forecasts: Vec::new(),
        values: vec![MetricValue::new(
            sample,
            sample.err().map(|failure| failure.to_string()),
        )],
        decision: Decision {
            metrics: vec![MetricDecision {
                sample,
                recommended: sample.is_ok().then_some(desired),
                advisory: false,
            }],
            stages: vec![(Stage::Maximum, last)],
            recommended: desired,
            desired,
            degraded: sample.is_err(),
        },
    }
}

/// An evaluation that wants these replicas, and has met no limit.
fn unlimited(replicas: u32) -> Evaluation {
    let unchanged = EngineResult {
        replicas,
        reason: None,
        wait: None,
    };
    evaluation(Ok(replicas.into()), replicas, unchanged)
}

/// The status and the reason of a condition.
fn condition(status: &AutoScalerStatus, type_: &str) -> String {
    let condition = conditions::find(&status.conditions, type_).unwrap();
    format!("{} {}", condition.status, condition.reason)
}

#[test]
fn a_pass_with_the_same_result_changes_nothing() {
    let scaler = scaler(&json!({}));
    let lookup = found(2);
    let state = state(&scaler, &lookup);
    let evaluation = unlimited(2);
    let first = compute_status(
        &AutoScalerStatus::default(),
        &state,
        Some(&evaluation),
        None,
        START,
    );
    let second = compute_status(&first, &state, Some(&evaluation), None, after(3600));
    assert_eq!(first, second);
}

#[test]
fn the_time_of_the_last_change_follows_from_acknowledged_writes_only() {
    let scaler = scaler(&json!({}));
    let lookup = found(2);
    let state = state(&scaler, &lookup);
    let evaluation = unlimited(4);
    let compute = |before: &AutoScalerStatus, written: Option<Written>, now| {
        compute_status(before, &state, Some(&evaluation), written.as_ref(), now)
    };
    let applied = compute(&AutoScalerStatus::default(), Some(Written::Applied), START);
    assert_eq!(applied.last_successful_scale_time, Some(api_time(START)));
    assert_eq!(applied.applied_replicas, Some(4));
    for written in [
        None,
        Some(Written::Changed),
        Some(Written::Refused(obstacle(c::REASON_FORBIDDEN))),
        Some(Written::Unknown(obstacle(c::REASON_SCALE_FAILED))),
    ] {
        let later = compute(&applied, written, after(60));
        assert_eq!(later.last_successful_scale_time, Some(api_time(START)));
        assert_eq!(later.applied_replicas, Some(4));
    }
}

#[test]
fn the_end_of_a_wait_does_not_change_with_rounding() {
    let scaler = scaler(&json!({}));
    let lookup = found(2);
    let state = state(&scaler, &lookup);
    let waiting = |milliseconds| {
        let wait = SignedDuration::from_millis(milliseconds);
        let last = EngineResult {
            replicas: 2,
            reason: Some(Reason::Stabilizing),
            wait: Some(wait),
        };
        evaluation(Ok(1.0), 2, last)
    };
    let compute = |before: &AutoScalerStatus, evaluation: &Evaluation, now| {
        compute_status(before, &state, Some(evaluation), None, now)
    };
    // The first wait ends at 60 s.
    let first = compute(&AutoScalerStatus::default(), &waiting(60_000), START);
    let until = |status: &AutoScalerStatus| status.hold.clone().unwrap().until;
    assert_eq!(until(&first), Some(api_time(after(60))));
    // An end at 60.9 s is within a second of that, so the status keeps its time. An end at 70 s is a real change.
    let second = compute(&first, &waiting(50_900), after(10));
    assert_eq!(until(&second), until(&first));
    let longer = compute(&second, &waiting(60_000), after(10));
    assert_eq!(until(&longer), Some(api_time(after(70))));
}

#[test]
fn a_resumed_autoscaler_is_no_longer_shown_as_paused() {
    let lookup = found(2);
    let paused = scaler(&json!({"paused": true}));
    let resumed = scaler(&json!({}));
    let before = AutoScalerStatus::default();
    let status = compute_status(&before, &state(&paused, &lookup), None, None, START);
    assert_eq!(condition(&status, c::PAUSED), "True Requested");
    let status = compute_status(&status, &state(&resumed, &lookup), None, None, START);
    assert_eq!(condition(&status, c::PAUSED), "False NotRequested");
}

#[test]
fn ready_tells_why_a_workload_cannot_be_scaled() {
    let scaler = scaler(&json!({}));
    let ready = |lookup: &Lookup, change: &dyn Fn(&mut State<'_>)| {
        let mut state = state(&scaler, lookup);
        change(&mut state);
        let status = compute_status(&AutoScalerStatus::default(), &state, None, None, START);
        condition(&status, c::READY)
    };
    let unchanged = |_: &mut State<'_>| {};
    let found = found(2);
    assert_eq!(ready(&found, &unchanged), "True ReadyToScale");
    let missing = Lookup::Unavailable(obstacle(c::REASON_TARGET_NOT_FOUND));
    assert_eq!(ready(&missing, &unchanged), "False TargetNotFound");
    let refused = |state: &mut State<'_>| state.failure = Some(obstacle(c::REASON_SCALE_REFUSED));
    assert_eq!(ready(&found, &refused), "False ScaleRefused");
    let orphan = crate::ownership::build_binding(&scaler);
    for (ownership, reason) in [
        (Ownership::Hpa("h".into()), "ConflictingAutoscaler"),
        (Ownership::Other("a".into()), "BindingConflict"),
        (Ownership::Orphaned(orphan.into()), "BindingConflict"),
    ] {
        let change = |state: &mut State<'_>| state.ownership = ownership.clone();
        assert_eq!(ready(&found, &change), format!("False {reason}"));
    }
    let contested = |state: &mut State<'_>| state.is_contested = true;
    assert_eq!(ready(&found, &contested), "False ReplicasContested");
}

#[test]
fn a_failed_metric_is_named_and_does_not_count_as_a_limit() {
    let scaler = scaler(&json!({}));
    let lookup = found(2);
    let last = EngineResult {
        replicas: 2,
        reason: Some(Reason::AllMetricsFailed),
        wait: None,
    };
    let evaluation = evaluation(Err(MetricFailure::Empty), 2, last);
    let before = AutoScalerStatus::default();
    let status = compute_status(
        &before,
        &state(&scaler, &lookup),
        Some(&evaluation),
        None,
        START,
    );
    let metrics = conditions::find(&status.conditions, c::METRICS_AVAILABLE).unwrap();
    assert_eq!(metrics.reason, "AllMetricsFailed");
    assert!(metrics.message.starts_with("load: "), "{}", metrics.message);
    assert_eq!(condition(&status, c::READY), "False AllMetricsFailed");
    let degraded = condition(&status, c::DEGRADED);
    assert_eq!(degraded, "True AllMetricsFailed");
    let limited = condition(&status, c::SCALING_LIMITED);
    assert_eq!(limited, "False DesiredWithinRange");
}
