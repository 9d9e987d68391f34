//! *Evaluates* an AutoScaler: reads its metrics, lets the *engine* in `crates/scaling` decide, and has the replicas changed.
//!
//! A *poll* is the regular evaluation, which reads all metrics. An *early* evaluation comes between two polls when a lease begins
//! to wait, and can only add replicas. The engine allows one change, or *step*, within each poll interval.

use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions as c;
use jiff::SignedDuration;
use scaling::{Decision, Now, Policy, Reason};

use super::LOG_TARGET;
use super::replica_change::{ReplicaChange, write_replicas};
use crate::context::Context;
use crate::error::Error;
use crate::explain::{describe_values, explain};
use crate::in_memory_state::{Evaluation, InMemoryState};
use crate::metrics::{MetricValue, Subject};
use crate::other_writers::limit_removals;
use crate::plan::State;
use crate::safeguards::Checks;
use crate::status_writer::StatusWriter;
use crate::target::{Target, Written};

/// The pause after an early evaluation that changed nothing, as in a pool at its maximum. Until it ends, leases that begin
/// to wait cause no further one.
const QUIET_AFTER_NO_CHANGE: Duration = Duration::from_secs(1);

/// Why an evaluation runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    Poll,
    Early,
}

/// Reads the metrics if a poll or an early evaluation is due, and changes the replicas as the engine decides.
///
/// Returns the result of the write. It is None if no evaluation was due, if the replicas stay as they are, or in a dry run.
pub(super) async fn evaluate(
    ctx: &Context,
    state: &State<'_>,
    memory: &mut InMemoryState,
    status: &mut StatusWriter<'_>,
    policy: &Policy,
    target: &Target,
) -> Result<Option<Written>, Error> {
    let scaler = state.scaler;
    let started = ctx.clock.elapsed();
    let poll_interval = Duration::from_secs(scaler.spec.poll_interval_seconds.into());
    let Some(occasion) = begin_evaluation(ctx, memory, started, poll_interval) else {
        return Ok(None);
    };

    let subject = Subject {
        scaler,
        policy,
        target,
        readiness: memory.readiness(target, ctx.clock.now()),
    };
    let values = read_metrics(ctx, &subject, memory, occasion, started).await;
    let decided_at = ctx.clock.elapsed();
    let now = date_decision(ctx, started, decided_at);

    let mut evaluation = run_engine(&subject, values, memory, &now);
    let decision = &mut evaluation.decision;
    if occasion == Occasion::Early {
        // An early evaluation removes no replicas, because only a poll has new values of all metrics.
        decision.desired = decision.desired.max(target.replicas);
    }
    if state.is_contested {
        decision.desired = limit_removals(decision.desired, target.replicas, policy.max_replicas);
    }
    ctx.metrics.count_evaluation(scaler, &evaluation);
    // `memory.evaluation` is still the previous one here.
    log_decision(&subject, &evaluation, memory.evaluation.as_ref());

    let cause = describe_cause(scaler, &evaluation);
    let desired = evaluation.decision.desired;
    let keeps_replicas = scaler.spec.dry_run || desired == target.replicas;
    if keeps_replicas && !waits_for_next_step(&evaluation.decision) {
        // Nothing is left to write, so earlier failures no longer matter.
        memory.failed_write = None;
        memory.conflicts = 0;
    }
    memory.evaluation = Some(evaluation);
    if keeps_replicas {
        if occasion == Occasion::Early {
            memory
                .schedule
                .stay_quiet_until(started + QUIET_AFTER_NO_CHANGE);
        }
        return Ok(None);
    }
    if occasion == Occasion::Early {
        // Only one step is allowed within a poll interval, so the next poll comes too soon for another. This evaluates again
        // as soon as a step is allowed.
        memory.schedule.evaluate_early(started + poll_interval);
    }

    let change = ReplicaChange {
        desired,
        cause,
        now,
        started,
        decided_at,
    };
    let written = write_replicas(ctx, scaler, target, memory, status, change).await?;
    Ok(Some(written))
}

/// Takes the evaluation that is due from the schedule, and after a poll schedules the next one. Returns None if none is due.
fn begin_evaluation(
    ctx: &Context,
    memory: &mut InMemoryState,
    now: Duration,
    poll_interval: Duration,
) -> Option<Occasion> {
    let schedule = &mut memory.schedule;
    // It is taken even if a poll is due as well, which then does its work.
    let is_early_due = schedule.take_due_early_evaluation(now);
    if schedule.is_poll_due(now) {
        if let Some(due) = schedule.next_poll {
            ctx.metrics.observe_lag(now.saturating_sub(due));
        }
        schedule.schedule_poll(now, poll_interval);
        Some(Occasion::Poll)
    } else if is_early_due {
        Some(Occasion::Early)
    } else {
        None
    }
}

/// Reads the metrics. A poll records the values in their histories, which may correct them. An early evaluation reuses the
/// values of Prometheus from the last poll.
async fn read_metrics(
    ctx: &Context,
    subject: &Subject<'_>,
    memory: &mut InMemoryState,
    occasion: Occasion,
    started: Duration,
) -> Vec<MetricValue> {
    let reused = match (occasion, &memory.evaluation) {
        (Occasion::Early, Some(last)) => Some(last.values.as_slice()),
        (Occasion::Early, None) | (Occasion::Poll, _) => None,
    };
    let mut values = ctx.metric_reader.read(subject, reused).await;
    if occasion == Occasion::Poll {
        memory.histories.observe(subject, &mut values, started);
    }
    values
}

/// Dates a decision at the start of its evaluation, because the starts of polls are a full interval apart. With a later date,
/// its change could still count against the limit on steps in the next poll.
fn date_decision(ctx: &Context, started: Duration, decided_at: Duration) -> Now {
    let wall = ctx.clock.now();
    let reading_took = decided_at.saturating_sub(started);
    Now {
        monotonic: SignedDuration::try_from(started).unwrap_or(SignedDuration::MAX),
        clock_id: ctx.clock_id,
        wall: wall.checked_sub(reading_took).unwrap_or(wall),
    }
}

/// Lets the forecasters learn from the values, and then lets the engine decide.
fn run_engine(
    subject: &Subject<'_>,
    values: Vec<MetricValue>,
    memory: &mut InMemoryState,
    now: &Now,
) -> Evaluation {
    let target = subject.target;
    // The forecast must not learn from a workload that was scaled to 0 by hand, because its load is not typical.
    let is_switched_off = target.replicas == 0 && subject.policy.min_replicas > 0;
    let forecasts = if is_switched_off {
        Vec::new()
    } else {
        let measured: Vec<_> = values.iter().map(MetricValue::measured_sample).collect();
        memory
            .forecasters
            .observe(subject.scaler, &measured, now.wall)
    };
    let samples: Vec<_> = values.iter().map(|value| value.sample).collect();
    let engine_target = scaling::Target {
        uid: &target.uid,
        replicas: target.replicas,
    };
    let policy = Policy {
        has_unchecked_metric: values
            .iter()
            .any(|value| matches!(value.checks, Some(Checks::Missing { .. }))),
        ..subject.policy.clone()
    };
    let decision = scaling::evaluate(
        &policy,
        engine_target,
        &samples,
        &forecasts,
        &mut memory.engine,
        now,
    );
    Evaluation {
        values,
        forecasts,
        decision,
    }
}

/// Whether only an earlier change delays the next one. A write with an unknown result counts as a change, and the status must keep
/// showing its error until the next attempt.
fn waits_for_next_step(decision: &Decision) -> bool {
    decision.reasons().any(|reason| {
        matches!(
            reason,
            Reason::ScaleDownIntervalLimited
                | Reason::ScaleUpStepLimited
                | Reason::ScaleUpRateLimited
                | Reason::ScaleDownStepLimited
                | Reason::ScaleDownRateLimited
        )
    })
}

/// Logs a decision if it differs from the last one.
fn log_decision(subject: &Subject<'_>, evaluation: &Evaluation, last: Option<&Evaluation>) {
    let decision = &evaluation.decision;
    let is_same = |last: &Evaluation| {
        last.decision.desired == decision.desired && last.decision.degraded == decision.degraded
    };
    if !last.is_some_and(is_same) {
        let values = describe_values(subject.scaler, evaluation);
        let reason = decision.reasons().last().map_or_else(
            || c::REASON_DESIRED_WITHIN_RANGE.to_owned(),
            |reason| reason.to_string(),
        );
        let replicas = subject.target.replicas;
        let target_uid = &subject.target.uid;
        let recommended = decision.recommended;
        let desired = decision.desired;
        tracing::info!(
            target: LOG_TARGET,
            target_uid,
            replicas,
            recommended,
            desired,
            values,
            reason,
            "evaluated"
        );
    }
}

/// Says in words which values and which reason have led to a decision.
fn describe_cause(scaler: &AutoScaler, evaluation: &Evaluation) -> String {
    let values = describe_values(scaler, evaluation);
    match evaluation.decision.reasons().last() {
        Some(reason) => format!("{values}; {reason}: {}", explain(reason)),
        None => values,
    }
}
