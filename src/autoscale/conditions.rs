//! Computes the conditions of an AutoScaler from what one reconcile has found, and from the latest decision about its replicas.
//!
//! Most conditions are built by the function with the same name. The *target* is the workload that is scaled, and a *floor* is a higher
//! minimum for certain times.

use crawl_api::autoscale::auto_scaler::MetricType;
use crawl_api::autoscale::conditions as c;
use crawl_api::conditions::{ConditionUpdate, find, is_true};
use crawl_api::progress::Progress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use scaling::{Decision, Reason};

use super::demand::Growth;
use super::explain::explain;
use super::in_memory_state::Evaluation;
use super::metrics::MetricValue;
use super::ownership::Ownership;
use super::plan::State;
use super::policy::find_invalid_floors;
use super::target::Lookup;

/// The conditions that are removed from the status while they do not apply.
pub(super) const OPTIONAL_CONDITIONS: [&str; 8] = [
    c::ABLE_TO_SCALE_TO_ZERO,
    c::METRICS_AVAILABLE,
    c::METRICS_CHECKED,
    c::SCALING_LIMITED,
    c::LEASES_SERVED,
    c::FLOORS_VALID,
    c::DEGRADED,
    c::OUT_OF_BOUNDS,
];

/// Builds all conditions that apply now. `evaluation` is None if the metrics were not read, as while the AutoScaler is paused.
pub(super) fn build_conditions(
    state: &State<'_>,
    evaluation: Option<&Evaluation>,
) -> Vec<ConditionUpdate> {
    let spec = &state.scaler.spec;
    let target = target_available(state);
    let able = able_to_scale(state);
    let metrics = evaluation.map(|evaluation| metrics_available(state, evaluation));
    let ready = ready(&target, &able, metrics.as_ref());
    let mut conditions = vec![
        target,
        able.clone(),
        requested(c::PAUSED, spec.paused, "the replicas stay as they are"),
        requested(
            c::DRY_RUN,
            spec.dry_run,
            "the status shows what would be done",
        ),
        ready,
    ];
    conditions.extend(floors_valid(state));
    conditions.extend(able_to_scale_to_zero(state));
    if let Some((evaluation, metrics)) = evaluation.zip(metrics) {
        let decision = &evaluation.decision;
        let degraded = degraded(decision, &metrics);
        let limited = scaling_limited(state, decision);
        let served = leases_served(state, evaluation, &able, &limited);
        conditions.extend([degraded, metrics, limited]);
        conditions.extend(metrics_checked(evaluation));
        conditions.extend(served);
        conditions.extend(out_of_bounds(state, decision));
    }
    conditions
}

/// Repeats the first of these problems: the workload is not available, it cannot be scaled, or all metrics have failed.
/// Without any, it repeats `able`.
fn ready(
    target: &ConditionUpdate,
    able: &ConditionUpdate,
    metrics: Option<&ConditionUpdate>,
) -> ConditionUpdate {
    let repeated = if target.status != Some(true) {
        target
    } else if able.status != Some(true) {
        able
    } else if let Some(metrics) = metrics
        && metrics.reason == c::REASON_ALL_METRICS_FAILED
    {
        metrics
    } else {
        able
    };
    ConditionUpdate {
        type_: c::READY,
        ..repeated.clone()
    }
}

/// Builds a condition that only repeats a switch of the spec.
fn requested(type_: &'static str, is_requested: bool, message: &str) -> ConditionUpdate {
    if is_requested {
        ConditionUpdate::new(type_, true, c::REASON_REQUESTED, message)
    } else {
        ConditionUpdate::new(type_, false, c::REASON_NOT_REQUESTED, "")
    }
}

/// Says whether incomplete metrics keep replicas from being removed. The reason is that of `metrics`.
fn degraded(decision: &Decision, metrics: &ConditionUpdate) -> ConditionUpdate {
    let message = if decision.degraded {
        "no replicas are removed until all metrics are complete"
    } else {
        ""
    };
    ConditionUpdate::new(c::DEGRADED, decision.degraded, &metrics.reason, message)
}

/// Sums up the other conditions for GitOps tools: the AutoScaler is done, still reconciling, or stalled until someone acts.
///
/// A missing workload and a competing autoscaler count as reconciling, because the same commit may add or remove that object.
pub(super) fn compute_progress(conditions: &[Condition], is_evaluated: bool) -> Progress {
    const NEEDS_ACTION: [&str; 5] = [
        c::REASON_INVALID_SPEC,
        c::REASON_KIND_NOT_ALLOWED,
        c::REASON_KIND_NOT_SCALABLE,
        c::REASON_INVALID_FLOOR,
        c::REASON_REPLICAS_CONTESTED,
    ];
    let types = [c::TARGET_AVAILABLE, c::ABLE_TO_SCALE, c::FLOORS_VALID];
    let needs_action = types
        .into_iter()
        .filter_map(|type_| find(conditions, type_))
        .find(|cause| NEEDS_ACTION.contains(&cause.reason.as_str()));
    if let Some(cause) = needs_action {
        return Progress::stalled(cause);
    }
    match find(conditions, c::READY) {
        Some(ready) if ready.status != "True" => Progress::reconciling(ready),
        _ if is_evaluated || is_true(conditions, c::PAUSED) => Progress::Done,
        _ => Progress::Reconciling(
            c::REASON_NOT_EVALUATED.into(),
            "the metrics have not been read yet".into(),
        ),
    }
}

fn floors_valid(state: &State<'_>) -> Option<ConditionUpdate> {
    if state.scaler.spec.floors.is_empty() {
        return None;
    }
    let problems = find_invalid_floors(state.scaler);
    let reason = if problems.is_empty() {
        c::REASON_SCHEDULES_VALID
    } else {
        c::REASON_INVALID_FLOOR
    };
    let is_valid = problems.is_empty();
    Some(ConditionUpdate::new(
        c::FLOORS_VALID,
        is_valid,
        reason,
        problems.join("; "),
    ))
}

/// Says whether all MetricProfiles can notice stale or incomplete data. None if no metric has a profile.
fn metrics_checked(evaluation: &Evaluation) -> Option<ConditionUpdate> {
    let checks: Vec<_> = evaluation
        .values
        .iter()
        .filter_map(|value| value.checks.as_ref())
        .collect();
    if checks.is_empty() {
        return None;
    }
    let missing: Vec<_> = checks
        .iter()
        .filter_map(|check| check.as_ref().err())
        .collect();
    let reason = match missing.first() {
        Some(first) => first.reason,
        None => c::REASON_FRESHNESS_AND_COVERAGE,
    };
    let mut messages: Vec<_> = missing.iter().map(|check| check.message.as_str()).collect();
    messages.dedup();
    Some(ConditionUpdate::new(
        c::METRICS_CHECKED,
        missing.is_empty(),
        reason,
        messages.join("; "),
    ))
}

/// Says whether crawlers wait for leases, and why. Of several pools, it describes the first whose crawlers wait.
fn leases_served(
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
fn out_of_bounds(state: &State<'_>, decision: &Decision) -> Option<ConditionUpdate> {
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

fn target_available(state: &State<'_>) -> ConditionUpdate {
    let (is_found, reason, message) = match state.lookup {
        Lookup::Found(_) => (true, c::REASON_TARGET_FOUND, ""),
        Lookup::Unavailable(obstacle) => (false, obstacle.reason, obstacle.message.as_str()),
    };
    ConditionUpdate::new(c::TARGET_AVAILABLE, is_found, reason, message)
}

/// Says whether the last replica may be removed.
///
/// Only an AutoScaler with a MetricProfile has this condition, because the API server has checked all others.
fn able_to_scale_to_zero(state: &State<'_>) -> Option<ConditionUpdate> {
    let spec = &state.scaler.spec;
    let has_profile = spec
        .metrics
        .iter()
        .any(|metric| metric.type_ == MetricType::Prometheus);
    if spec.min_replicas > 0 || !has_profile {
        return None;
    }
    let (is_able, reason, message) = match &state.zero_obstacle {
        None => (true, c::REASON_WAKES_ON_DEMAND, ""),
        Some(obstacle) => (false, obstacle.reason, obstacle.message.as_str()),
    };
    Some(ConditionUpdate::new(
        c::ABLE_TO_SCALE_TO_ZERO,
        is_able,
        reason,
        message,
    ))
}

/// Says whether this AutoScaler may write the replicas. Of several obstacles, it names the first below.
fn able_to_scale(state: &State<'_>) -> ConditionUpdate {
    let unable =
        |reason, message: String| ConditionUpdate::new(c::ABLE_TO_SCALE, false, reason, message);
    if let Err(error) = &state.policy {
        return unable(c::REASON_INVALID_SPEC, error.to_string());
    }
    match (&state.ownership, &state.failure) {
        (Ownership::Hpa(name), _) => unable(
            c::REASON_CONFLICTING_AUTOSCALER,
            format!(
                "the HorizontalPodAutoscaler {name} scales this workload: delete one of them, or use dryRun"
            ),
        ),
        (Ownership::Other(name), _) => unable(
            c::REASON_BINDING_CONFLICT,
            format!(
                "the AutoScaler {name} scales this workload: delete one of them, or use dryRun"
            ),
        ),
        (_, Some(failure)) => unable(failure.reason, failure.message.clone()),
        // This lasts if the binding has a finalizer, or if the operator cannot read its holder.
        (Ownership::Orphaned(binding), _) if !state.scaler.spec.dry_run => unable(
            c::REASON_BINDING_CONFLICT,
            format!(
                "the ScaleBinding {} still reserves this workload for the AutoScaler {}: if this lasts, delete both",
                binding.name_any(),
                binding.spec.holder.name
            ),
        ),
        _ if state.is_contested => {
            let writer = state
                .target()
                .and_then(|target| target.last_writer.as_deref())
                .filter(|writer| *writer != crate::FIELD_MANAGER);
            unable(
                c::REASON_REPLICAS_CONTESTED,
                format!(
                    "{} keeps changing the replicas back, so for an hour the operator adds replicas, but removes only those above maxReplicas: \
                     leave spec.replicas out of what it applies, and change this AutoScaler to end that hour early",
                    writer.unwrap_or("somebody else")
                ),
            )
        },
        _ => ConditionUpdate::new(c::ABLE_TO_SCALE, true, c::REASON_READY_TO_SCALE, ""),
    }
}

/// Says whether all metrics have complete values, and lists the problems of those that do not.
fn metrics_available(state: &State<'_>, evaluation: &Evaluation) -> ConditionUpdate {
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
fn scaling_limited(state: &State<'_>, decision: &Decision) -> ConditionUpdate {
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
