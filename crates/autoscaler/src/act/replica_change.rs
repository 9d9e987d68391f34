//! Writes the replicas that an evaluation has decided on, and remembers how that went.
//!
//! The *engine* in `crates/scaling` limits how fast the replicas change, so it must know of every change that may have happened.
//! A change is therefore recorded before it is tried, and the record is taken back only if it has certainly not happened.

use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::conditions as c;
use crawl_api::names;
use kube::ResourceExt;
use scaling::Now;

use super::LOG_TARGET;
use crate::context::Context;
use crate::error::{Error, Obstacle};
use crate::in_memory_state::{FailedWrite, InMemoryState, Increase};
use crate::instrumentation::{WORKLOAD_CHANGED, WRITTEN};
use crate::status_writer::StatusWriter;
use crate::target::{Target, Written};

/// The longest time from a decision to its write. An older decision is dropped, because the process may have been suspended, and
/// another replica of the operator may have become the leader.
const WRITE_WITHIN: Duration = Duration::from_secs(10);

/// The number of conflicts in a row after which the status shows that the replicas cannot be written. In a conflict, the
/// workload has changed between the decision and the write.
const MAX_CONFLICTS: u32 = 5;

/// A decision to change the replicas.
pub(super) struct ReplicaChange {
    pub(super) desired: u32,
    /// The values and the reason of the decision, in words.
    pub(super) cause: String,
    /// The time of the decision, as the engine got it.
    pub(super) now: Now,
    /// When the evaluation began, on the monotonic clock.
    pub(super) started: Duration,
    /// When the metrics had been read, on the monotonic clock.
    pub(super) decided_at: Duration,
}

/// Notes a change in the AutoScaler's status, and then writes it to the workload. The engine forgets a change that has
/// certainly not happened.
pub(super) async fn write_replicas(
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
            memory.schedule.poll_at_once();
        },
        Written::Refused(_) => memory.engine = engine_before,
        Written::Unknown(Obstacle { message: error, .. }) => {
            tracing::warn!(target: LOG_TARGET, error, "it is unknown whether the replicas were changed");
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
        // A few conflicts are normal, so the status keeps showing what it did.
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
