//! Builds the conditions of an AutoScaler that describe an *evaluation*: the values of its metrics, and the decision about its
//! replicas. Each condition is built by the function with the same name.
//!
//! A decision has the replicas that the metrics *recommend*, and those that are *desired* after all limits.

use crawl_api::autoscale::conditions as c;
use crawl_api::conditions::ConditionUpdate;
use scaling::{Decision, Reason};

use crate::demand::Growth;
use crate::explain::explain;
use crate::in_memory_state::Evaluation;
use crate::metrics::MetricValue;
use crate::plan::State;
use crate::safeguards::Checks;

/// Says whether all metrics have complete values, and lists the problems of those that do not.
pub(super) fn metrics_available(state: &State<'_>, evaluation: &Evaluation) -> ConditionUpdate {
    let describe = |text: fn(&MetricValue) -> &Option<String>| {
        state
            .scaler
            .spec
            .metrics
            .iter()
            .zip(&evaluation.values)
            .filter_map(|(metric, value)| {
                Some(format!("{}: {}", metric.name, text(value).as_ref()?))
            })
            .collect::<Vec<_>>()
            .join("; ")
    };
    let problems = describe(|value| &value.problem);
    if problems.is_empty() {
        let notes = describe(|value| &value.note);
        let reason = if notes.is_empty() {
            c::REASON_SAMPLES_VALID
        } else {
            c::REASON_SOME_REPLICAS_MISSING
        };
        return ConditionUpdate::new(c::METRICS_AVAILABLE, true, reason, notes);
    }
    let all_failed = evaluation.values.iter().all(|value| value.sample.is_err());
    let reason = if all_failed {
        c::REASON_ALL_METRICS_FAILED
    } else {
        c::REASON_METRICS_PARTIALLY_UNAVAILABLE
    };
    ConditionUpdate::new(c::METRICS_AVAILABLE, false, reason, problems)
}

/// Names the limit that keeps the workload from the replicas that the load needs: its own capacity, or else the last limit
/// that the decision has met.
pub(super) fn scaling_limited(state: &State<'_>, decision: &Decision) -> ConditionUpdate {
    let limited = |reason: &str, message: String| {
        ConditionUpdate::new(c::SCALING_LIMITED, true, reason, message)
    };
    let capacity = state
        .target()
        .and_then(|target| target.capacity_limit.clone());
    if let Some(message) = capacity {
        return limited(c::REASON_TARGET_CAPACITY, message);
    }
    let mut reasons = decision
        .stages
        .iter()
        .rev()
        .filter_map(|(_, result)| result.reason);
    // These are no limits, and have conditions of their own.
    let is_limit = |reason: &Reason| {
        !matches!(
            reason,
            Reason::MetricsPartiallyUnavailable
                | Reason::AllMetricsFailed
                | Reason::FailureFloor
                | Reason::Floor
                | Reason::Forecast
        )
    };
    match reasons.find(is_limit) {
        Some(reason @ Reason::TooFewReplicas) if let Some(obstacle) = &state.zero_obstacle => {
            limited(&reason.to_string(), obstacle.message.clone())
        },
        Some(reason) => limited(&reason.to_string(), explain(reason).into()),
        None => ConditionUpdate::new(
            c::SCALING_LIMITED,
            false,
            c::REASON_DESIRED_WITHIN_RANGE,
            "",
        ),
    }
}

/// Says whether incomplete metrics keep replicas from being removed. The reason is that of `metrics`.
pub(super) fn degraded(decision: &Decision, metrics: &ConditionUpdate) -> ConditionUpdate {
    let message = if decision.degraded {
        "no replicas are removed until all metrics are complete"
    } else {
        ""
    };
    ConditionUpdate::new(c::DEGRADED, decision.degraded, &metrics.reason, message)
}

/// Says whether all MetricProfiles can notice stale or incomplete data. The reason is that of the gravest finding, and the message
/// has all of them. None if no metric needs checks.
pub(super) fn metrics_checked(evaluation: &Evaluation) -> Option<ConditionUpdate> {
    let mut checks: Vec<_> = evaluation
        .values
        .iter()
        .filter_map(|value| value.checks.as_ref())
        .collect();
    checks.sort();
    checks.dedup();
    let (is_checked, reason) = match checks.first()? {
        Checks::Missing { reason, .. } => (false, *reason),
        Checks::WindowTooShort(_) => (false, c::REASON_WINDOW_TOO_SHORT),
        Checks::Waived(_) => (true, c::REASON_CHECKS_WAIVED),
        Checks::Complete => (true, c::REASON_FRESHNESS_AND_COVERAGE),
    };
    let messages: Vec<_> = checks.iter().filter_map(|found| found.message()).collect();
    Some(ConditionUpdate::new(
        c::METRICS_CHECKED,
        is_checked,
        reason,
        messages.join("; "),
    ))
}

/// Says whether crawlers wait for leases, and why. Of several pools, it describes the first whose crawlers wait.
///
/// `able` and `limited` are the conditions `AbleToScale` and `ScalingLimited`, whose words it repeats if the pool cannot grow.
/// Returns None if the workload or the demand for leases is unknown.
pub(super) fn leases_served(
    state: &State<'_>,
    evaluation: &Evaluation,
    able: &ConditionUpdate,
    limited: &ConditionUpdate,
) -> Option<ConditionUpdate> {
    let decision = &evaluation.decision;
    let target = state.target()?;
    let gets_fewer_than_needed = decision.desired < decision.recommended;
    let is_switched_off = decision
        .reasons()
        .any(|reason| reason == Reason::SwitchedOff);
    let is_limited = gets_fewer_than_needed || target.capacity_limit.is_some() || is_switched_off;
    // A contested workload cannot shrink, but it still grows.
    let cannot_add = able.status != Some(true) && able.reason != c::REASON_REPLICAS_CONTESTED;
    let growth = if is_limited {
        Growth::Blocked(&limited.reason, &limited.message)
    } else if decision.desired <= target.replicas {
        Growth::Reached(decision.desired)
    } else if state.scaler.spec.dry_run {
        Growth::Blocked(
            c::REASON_NOT_SCALING,
            "this is a dry run, so no proxies are added",
        )
    } else if cannot_add {
        Growth::Blocked(c::REASON_NOT_SCALING, &able.message)
    } else {
        Growth::Adding
    };
    // False sorts before True, so a pool whose crawlers wait is the minimum.
    evaluation
        .values
        .iter()
        .filter_map(|value| value.demand.as_ref())
        .map(|demand| demand.leases_served(growth))
        .min_by_key(|condition| condition.status)
}

/// Says why the workload stays outside of `minReplicas` and `maxReplicas`, if it does.
pub(super) fn out_of_bounds(state: &State<'_>, decision: &Decision) -> Option<ConditionUpdate> {
    let spec = &state.scaler.spec;
    let has = |reason| decision.reasons().any(|found| found == reason);
    let is_within = (spec.min_replicas..=spec.max_replicas).contains(&decision.desired);
    let (reason, message) = if has(Reason::OutOfBounds) {
        let generation = state.scaler.metadata.generation.unwrap_or_default();
        let message = format!(
            "the workload has more than maxReplicas ({}) and keeps them until the metrics recover. To reduce it now, set the \
             annotation autoscale.example.com/converge-now to \"{generation}\", the present metadata.generation",
            spec.max_replicas
        );
        (Reason::OutOfBounds, message)
    } else if has(Reason::DirectionPaused) && !is_within {
        let message = "the workload stays outside of minReplicas and maxReplicas until you remove pausedDirection";
        (Reason::DirectionPaused, message.to_owned())
    } else {
        return None;
    };
    Some(ConditionUpdate::new(
        c::OUT_OF_BOUNDS,
        true,
        &reason.to_string(),
        message,
    ))
}
