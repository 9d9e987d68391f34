//! Computes the conditions of an AutoScaler from what one reconcile has found, and sums them up for GitOps tools.
//!
//! Most conditions are built by the function with the same name. Those about the metrics and the latest decision are in
//! [`of_evaluation`]. The *target* is the workload that is scaled, and a *floor* is a higher minimum for certain times.

mod of_evaluation;

use crawl_api::autoscale::auto_scaler::MetricType;
use crawl_api::autoscale::conditions as c;
use crawl_api::conditions::{ConditionUpdate, find, is_true};
use crawl_api::progress::Progress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;

use self::of_evaluation::{
    degraded, leases_served, metrics_available, metrics_checked, out_of_bounds, scaling_limited,
};
use super::in_memory_state::Evaluation;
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

/// Says whether this AutoScaler may write the replicas. Of several obstacles, it names the one whose check comes first.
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
                .filter(|writer| *writer != controller_kit::FIELD_MANAGER);
            unable(
                c::REASON_REPLICAS_CONTESTED,
                format!(
                    "{} keeps changing the replicas back, so for an hour the operator adds replicas, but removes only those above maxReplicas: \
                     stop it from applying spec.replicas as docs/scale/autoscaler.md#gitops shows, and change this AutoScaler to end that \
                     hour early. Merely removing the field can reset it to 1, which deletes a pool's other machines",
                    writer.unwrap_or("somebody else")
                ),
            )
        },
        _ => ConditionUpdate::new(c::ABLE_TO_SCALE, true, c::REASON_READY_TO_SCALE, ""),
    }
}
