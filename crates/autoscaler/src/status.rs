//! Computes the status of an AutoScaler from its previous status, its workload and its latest decision.
//!
//! A decision passes through *stages*, each of which may limit the number of replicas. Times in the status are kept while nothing
//! else changes, because each change costs a write.

use crawl_api::autoscale::auto_scaler::{
    AutoScalerStatus, LastDecision, MetricResult, ScalingHold, StageResult,
};
use crawl_api::conditions::{self, api_time};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use scaling::{Decision, Reason};

use super::conditions::{OPTIONAL_CONDITIONS, build_conditions, compute_progress};
use super::demand::Demand;
use super::explain::explain;
use super::forecasts::describe;
use super::in_memory_state::Evaluation;
use super::plan::State;
use super::target::Written;

/// The most by which the same time can differ when it is rounded to different seconds.
const MAX_ROUNDING: SignedDuration = SignedDuration::from_secs(1);

/// Computes the new status. `evaluation` is None if no decision was made, and `written` if no change of the replicas was tried.
pub(super) fn compute_status(
    before: &AutoScalerStatus,
    state: &State<'_>,
    evaluation: Option<&Evaluation>,
    written: Option<&Written>,
    now: Timestamp,
) -> AutoScalerStatus {
    let target = state.target();
    let decision = evaluation.map(|evaluation| &evaluation.decision);
    let applied = if written == Some(&Written::Applied) {
        decision.map(|decision| decision.desired)
    } else {
        None
    };
    let forecast_history = if state.scaler.spec.effective_forecast().is_some() {
        before.forecast_history.clone()
    } else {
        None
    };
    let mut conditions = before.conditions.clone();
    update_conditions(&mut conditions, state, evaluation, now);
    AutoScalerStatus {
        observed_generation: state.scaler.metadata.generation,
        target_uid: target.map(|target| target.uid.clone()),
        target_replicas: applied.or_else(|| target.map(|target| target.replicas)),
        ready_replicas: target.and_then(|target| target.ready),
        recommended_replicas: decision.map(|decision| decision.recommended),
        desired_replicas: decision.map(|decision| decision.desired),
        applied_replicas: applied.or(before.applied_replicas),
        last_successful_scale_time: match applied {
            Some(_) => Some(api_time(now)),
            None => before.last_successful_scale_time.clone(),
        },
        hold: decision.and_then(|decision| describe_hold(decision, before.hold.as_ref(), now)),
        last_decision: evaluation.map(|evaluation| {
            describe_decision(state, evaluation, before.last_decision.as_ref(), now)
        }),
        memory: before.memory.clone(),
        forecast_history,
        conditions,
    }
}

/// Sets the conditions that apply now, and removes the optional ones that do not.
fn update_conditions(
    list: &mut Vec<Condition>,
    state: &State<'_>,
    evaluation: Option<&Evaluation>,
    now: Timestamp,
) {
    let generation = state.scaler.metadata.generation;
    let updates = build_conditions(state, evaluation);
    for type_ in OPTIONAL_CONDITIONS {
        if !updates.iter().any(|condition| condition.type_ == type_) {
            conditions::remove(list, type_);
        }
    }
    for condition in updates {
        conditions::set(list, condition, generation, now);
    }
    let progress = compute_progress(list, evaluation.is_some());
    progress.set(list, generation, now);
}

/// Builds `status.hold`, which says why the replicas are held where they are, and until when. The reason comes from the last
/// stage that changed the result. The forecast's stage is skipped, because it holds nothing back.
fn describe_hold(
    decision: &Decision,
    before: Option<&ScalingHold>,
    now: Timestamp,
) -> Option<ScalingHold> {
    let holding_stage = decision
        .stages
        .iter()
        .rev()
        .map(|(_, result)| result)
        .find(|result| {
            result
                .reason
                .is_some_and(|reason| reason != Reason::Forecast)
        })?;
    let until = holding_stage
        .wait
        .and_then(|wait| now.checked_add(wait).ok());
    let hold = ScalingHold {
        reason: holding_stage.reason?.to_string(),
        until: until.map(api_time),
    };
    match before {
        Some(before) if is_same_hold(before, &hold) => Some(before.clone()),
        Some(_) | None => Some(hold),
    }
}

/// Whether two holds differ at most by rounding. The end of a wait is computed anew each time, and may fall on another second.
fn is_same_hold(old: &ScalingHold, new: &ScalingHold) -> bool {
    let has_same_end = match (&old.until, &new.until) {
        (Some(old_end), Some(new_end)) => old_end.0.duration_since(new_end.0).abs() <= MAX_ROUNDING,
        (None, None) => true,
        (None, Some(_)) | (Some(_), None) => false,
    };
    old.reason == new.reason && has_same_end
}

/// Builds `status.lastDecision`. It keeps its time for as long as the results stay the same.
fn describe_decision(
    state: &State<'_>,
    evaluation: &Evaluation,
    before: Option<&LastDecision>,
    now: Timestamp,
) -> LastDecision {
    let metrics = describe_metrics(state, evaluation);
    let stages = describe_stages(&evaluation.decision);
    let same = before.filter(|before| before.metrics == metrics && before.stages == stages);
    let time = same.map_or_else(|| api_time(now), |before| before.time.clone());
    LastDecision {
        time,
        metrics,
        stages,
    }
}

fn describe_metrics(state: &State<'_>, evaluation: &Evaluation) -> Vec<MetricResult> {
    let Evaluation {
        values,
        forecasts,
        decision,
    } = evaluation;
    let spec = &state.scaler.spec;
    let forecast = |index: usize, demand: Option<&Demand>| {
        let settings = spec.effective_forecast()?;
        let per_replica = demand.map(Demand::load_per_replica);
        Some(describe(forecasts.get(index)?, &settings, per_replica))
    };
    spec.metrics
        .iter()
        .zip(values)
        .zip(&decision.metrics)
        .enumerate()
        .map(|(index, ((metric, value), decision))| {
            let demand = value.demand.as_ref();
            let leases = demand.map(|demand| f64::from(demand.deciding_leases()));
            let load = value.sample.ok().map(|reading| reading.load);
            MetricResult {
                name: metric.name.clone(),
                value: leases.or(load),
                need: demand
                    .zip(decision.recommended)
                    .map(|(demand, recommended)| demand.explain(recommended)),
                recommended_replicas: decision.recommended,
                failure: value.problem.clone(),
                forecast: forecast(index, demand),
            }
        })
        .collect()
}

fn describe_stages(decision: &Decision) -> Vec<StageResult> {
    decision
        .stages
        .iter()
        .map(|(stage, result)| StageResult {
            stage: format!("{stage:?}"),
            replicas: result.replicas,
            reason: result.reason.map(|reason| reason.to_string()),
            message: result.reason.map(|reason| explain(reason).to_owned()),
        })
        .collect()
}

#[cfg(test)]
#[path = "status_tests.rs"]
mod tests;
