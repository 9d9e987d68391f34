//! Carries out the action that `plan` has chosen for one reconcile, or *pass*, of an AutoScaler.
//!
//! It either creates or deletes a ScaleBinding, which reserves the workload for one AutoScaler, or it *evaluates*: it reads the
//! metrics, lets the *engine* in `crates/scaling` decide, and writes the replicas. A *poll* is the regular evaluation, which reads
//! all metrics. An *early* evaluation comes between two polls when a lease begins to wait, and can only add replicas.

use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions as c;
use crawl_api::autoscale::scale_binding::ScaleBinding;
use crawl_api::names;
use jiff::SignedDuration;
use kube::api::{DeleteParams, Preconditions};
use kube::{Api, ResourceExt};
use runtime_kit::{Classify, ErrorClass};
use scaling::{Decision, Now, Policy, Reason};

use super::context::Context;
use super::error::{Error, Obstacle};
use super::explain::{describe_values, explain};
use super::in_memory_state::{Evaluation, FailedWrite, InMemoryState, Increase};
use super::instrumentation::{WORKLOAD_CHANGED, WRITTEN};
use super::metrics::{MetricValue, Subject};
use super::other_writers::limit_removals;
use super::ownership;
use super::plan::{Action, State};
use super::status_writer::StatusWriter;
use super::target::{Target, Written};
use crate::post_params;

/// The longest time from a decision to its write. An older decision is dropped, because the process may have been suspended, and
/// another replica of the operator may have become the leader.
const WRITE_WITHIN: Duration = Duration::from_secs(10);

/// The pause after an early evaluation that changed nothing, as in a pool at its maximum. Until it ends, leases that begin
/// to wait cause no further one.
const QUIET_AFTER_NO_CHANGE: Duration = Duration::from_secs(1);

/// The number of conflicts in a row after which the status shows that the replicas cannot be written.
const MAX_CONFLICTS: u32 = 5;

/// Carries out the action. Returns the result of writing the replicas, if a decision changes them.
pub(super) async fn act(
    ctx: &Context,
    state: &State<'_>,
    memory: &mut InMemoryState,
    status: &mut StatusWriter<'_>,
    action: &Action<'_>,
) -> Result<Option<Written>, Error> {
    let scaler = state.scaler;
    let namespace = scaler.namespace().unwrap_or_default();
    let bindings: Api<ScaleBinding> = Api::namespaced(ctx.client.clone(), &namespace);
    match action {
        Action::Nothing => {},
        Action::Bind => {
            let binding = ownership::build_binding(scaler);
            match bindings.create(&post_params(), &binding).await {
                Ok(_) => tracing::info!(binding = binding.name_any(), "reserved the workload"),
                // Another AutoScaler was faster. The watch tells which one.
                Err(error) if error.class() == ErrorClass::AlreadyExists => {},
                Err(error) => return Err(Error::CreateBinding(error)),
            }
        },
        Action::Unbind(uid) => {
            let name = ownership::binding_name(&scaler.spec.target_ref);
            delete_binding(&bindings, &name, uid).await?;
        },
        Action::DeleteOrphan(binding) => {
            if is_holder_gone(ctx, &namespace, binding).await? {
                let uid = binding.uid().unwrap_or_default();
                delete_binding(&bindings, &binding.name_any(), &uid).await?;
            }
        },
        Action::Evaluate(policy, target) => {
            return evaluate(ctx, state, memory, status, policy, target).await;
        },
    }
    Ok(None)
}

/// Whether the AutoScaler that holds a binding no longer exists. This asks the API server, because the cache may not have the
/// holder yet.
async fn is_holder_gone(
    ctx: &Context,
    namespace: &str,
    binding: &ScaleBinding,
) -> Result<bool, Error> {
    let holder = &binding.spec.holder;
    let scalers: Api<AutoScaler> = Api::namespaced(ctx.client.clone(), namespace);
    let found = scalers
        .get_metadata_opt(&holder.name)
        .await
        .map_err(Error::DeleteBinding)?;
    Ok(found.is_none_or(|found| found.uid().as_ref() != Some(&holder.uid)))
}

async fn delete_binding(bindings: &Api<ScaleBinding>, name: &str, uid: &str) -> Result<(), Error> {
    let params = DeleteParams::default().preconditions(Preconditions {
        uid: Some(uid.into()),
        ..Preconditions::default()
    });
    match bindings.delete(name, &params).await {
        Ok(_) => Ok(()),
        Err(error) if error.class() == ErrorClass::NotFound => Ok(()),
        Err(error) => Err(Error::DeleteBinding(error)),
    }
}

/// Why an evaluation runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    Poll,
    Early,
}

/// Reads the metrics if a poll or an early evaluation is due, and changes the replicas as the engine decides.
async fn evaluate(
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
            memory.quiet_until = started + QUIET_AFTER_NO_CHANGE;
        }
        return Ok(None);
    }
    if occasion == Occasion::Early {
        // Only one step is allowed within a poll interval, so the next poll comes too soon for another. This evaluates again
        // as soon as a step is allowed.
        memory.evaluate_early(started + poll_interval);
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
    let is_early_due = memory.early_evaluation.is_some_and(|early| early <= now);
    if is_early_due {
        // If a poll is due as well, it does the work of the early evaluation.
        memory.early_evaluation = None;
    }
    if memory.is_due(now) {
        if let Some(due) = memory.next_poll {
            ctx.metrics.observe_lag(now.saturating_sub(due));
        }
        memory.schedule(now, poll_interval);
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
    let decision = scaling::evaluate_with_forecasts(
        subject.policy,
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

/// A decision to change the replicas.
struct ReplicaChange {
    desired: u32,
    /// The values and the reason of the decision, in words.
    cause: String,
    /// The time of the decision, as the engine got it.
    now: Now,
    /// When the evaluation began, on the monotonic clock.
    started: Duration,
    /// When the metrics had been read, on the monotonic clock.
    decided_at: Duration,
}

/// Notes a change in the AutoScaler's status, and then writes it to the workload. The engine forgets a change that has
/// certainly not happened.
async fn write_replicas(
    ctx: &Context,
    scaler: &AutoScaler,
    target: &Target,
    memory: &mut InMemoryState,
    status: &mut StatusWriter<'_>,
    change: ReplicaChange,
) -> Result<Written, Error> {
    let ReplicaChange {
        desired,
        cause,
        now,
        started,
        decided_at,
    } = change;
    let engine_before = memory.engine.clone();
    memory.engine.record_write(&now, target.replicas, desired);
    // The status is written first, for two reasons. The write fails if the AutoScaler has just changed, for example because it
    // was paused. And if this process crashes after scaling, the next leader still knows of the change.
    if let Err(error) = status.write_changes(&memory.engine).await {
        memory.engine = engine_before;
        return Err(error);
    }
    let namespace = scaler.namespace().unwrap_or_default();
    let is_decision_too_old = ctx.clock.elapsed().saturating_sub(decided_at) > WRITE_WITHIN;
    let written = if is_decision_too_old {
        // This is handled as if the workload had changed: the next pass decides anew.
        Written::Changed
    } else {
        let target_ref = &scaler.spec.target_ref;
        ctx.targets
            .write(&namespace, target_ref, target, desired)
            .await
    };
    record_result(memory, &written, desired);
    match &written {
        Written::Applied => {
            if desired > target.replicas {
                let took = ctx.clock.elapsed().saturating_sub(started);
                ctx.metrics.observe_scale_up(WRITTEN, took);
                memory.increase = target.ready.map(|ready_before| Increase {
                    started,
                    ready_before,
                    is_first_ready: false,
                });
            }
            publish_rescale(ctx, scaler, target.replicas, desired, cause).await;
        },
        Written::Changed => {
            ctx.metrics.count_conflict(scaler, WORKLOAD_CHANGED);
            memory.engine = engine_before;
            memory.next_poll = None;
        },
        Written::Refused(_) => memory.engine = engine_before,
        Written::Unknown(Obstacle { message: error, .. }) => {
            tracing::warn!(error, "it is unknown whether the replicas were changed");
        },
    }
    Ok(written)
}

/// Publishes the event about a change of the replicas.
async fn publish_rescale(ctx: &Context, scaler: &AutoScaler, from: u32, to: u32, cause: String) {
    let note = format!(
        "changed the replicas of {} {} from {from} to {to}: {cause}",
        scaler.spec.target_ref.kind, scaler.spec.target_ref.name
    );
    let events = ctx.events.annotated(&[
        (names::ANNOTATION_SCALED_FROM, from.to_string()),
        (names::ANNOTATION_SCALED_TO, to.to_string()),
        (names::ANNOTATION_SCALING_CAUSE, cause),
    ]);
    events
        .publish_normal(scaler, "Scale", c::REASON_SUCCESSFUL_RESCALE, note)
        .await;
}

/// Remembers the result of a write of these replicas, for the status and to notice other writers.
fn record_result(memory: &mut InMemoryState, written: &Written, replicas: u32) {
    let is_conflict = *written == Written::Changed;
    memory.conflicts = if is_conflict {
        memory.conflicts.saturating_add(1)
    } else {
        0
    };
    let cause = match written {
        Written::Applied => {
            memory.other_writers.record_write(replicas);
            None
        },
        Written::Changed if memory.conflicts < MAX_CONFLICTS => return,
        Written::Changed => {
            let message = "the workload keeps changing before the replicas are written, or the API server is too slow";
            Some(Obstacle::new(c::REASON_SCALE_FAILED, message.to_owned()))
        },
        Written::Refused(cause) => Some(cause.clone()),
        Written::Unknown(cause) => {
            memory.other_writers.record_unknown_write();
            Some(cause.clone())
        },
    };
    memory.failed_write = cause.map(|cause| FailedWrite { replicas, cause });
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
