//! Computes the status of an AutoScaler from its previous status, its workload and its latest decision.
//!
//! A decision passes through *stages*, each of which may limit the number of replicas. Times in the status are kept while nothing
//! else changes, because each change costs a write.

use crawl_api::autoscale::auto_scaler::{
    AutoScalerStatus, LastDecision, MetricResult, ScalingHold, StageResult,
};
use crawl_api::conditions::{self, api_time};
use jiff::{SignedDuration, Timestamp};
use scaling::{Decision, Reason};

use super::conditions::{OPTIONAL_CONDITIONS, build_conditions, compute_progress};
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
    let applied = decision
        .filter(|_| written == Some(&Written::Applied))
        .map(|decision| decision.desired);
    let mut conditions = before.conditions.clone();
    let generation = state.scaler.metadata.generation;
    let updates = build_conditions(state, evaluation);
    for type_ in OPTIONAL_CONDITIONS {
        if !updates.iter().any(|condition| condition.type_ == type_) {
            conditions::remove(&mut conditions, type_);
        }
    }
    for condition in updates {
        conditions::set(&mut conditions, condition, generation, now);
    }
    compute_progress(&conditions, evaluation.is_some()).set(&mut conditions, generation, now);
    AutoScalerStatus {
        observed_generation: generation,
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
        forecast_history: state
            .scaler
            .spec
            .effective_forecast()
            .and_then(|_| before.forecast_history.clone()),
        conditions,
    }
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
    // The end of a wait is computed anew each time, and may be rounded to another second.
    let is_same_end = |before: &&ScalingHold| match (&before.until, &hold.until) {
        (Some(before), Some(until)) => before.0.duration_since(until.0).abs() <= MAX_ROUNDING,
        (None, None) => true,
        (None, Some(_)) | (Some(_), None) => false,
    };
    let unchanged = before
        .filter(|before| before.reason == hold.reason)
        .filter(is_same_end);
    Some(unchanged.cloned().unwrap_or(hold))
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
    let forecast =
        |index: usize| Some(describe(forecasts.get(index)?, &spec.effective_forecast()?));
    spec.metrics
        .iter()
        .zip(values)
        .zip(&decision.metrics)
        .enumerate()
        .map(|(index, ((metric, value), decision))| MetricResult {
            name: metric.name.clone(),
            value: value.sample.ok().map(|reading| reading.load),
            recommended_replicas: decision.recommended,
            failure: value.problem.clone(),
            forecast: forecast(index),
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
