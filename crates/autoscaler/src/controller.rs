//! Reconciles an AutoScaler. One reconcile is called a *pass*: it reads the workload, chooses an action, carries it out, writes
//! the status, and schedules the next pass.
//!
//! A change of the replicas is noted in the status before it is made. That write fails if someone has just paused the AutoScaler,
//! and after a crash it keeps the operator's next leader from repeating the change.
//!
//! When the process stops, [`hand_over`] stores what the next leader continues from.

use std::sync::Arc;
use std::time::Duration;

use controller_kit::watch::exists;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use futures::StreamExt;
use kube::ResourceExt;
use kube::runtime::controller::Action as Next;
use tracing::Instrument;

use super::act;
use super::context::Context;
use super::error::{Error, Obstacle};
use super::in_memory_state::InMemoryState;
use super::instrumentation::OVERWRITTEN;
use super::plan::{self, Action, State};
use super::policy;
use super::safeguards::lengthen_default_windows;
use super::status_writer::{self, StatusWriter};
use super::target::Lookup;
use super::zero;

/// The pause after a pass that found an outdated cache, or that changed a ScaleBinding. The watch starts a pass, too.
const CACHE_RETRY: Duration = Duration::from_secs(1);

/// How many AutoScalers are stored at once before the process stops.
const HAND_OVER_CONCURRENCY: usize = 32;

/// Runs one pass over an AutoScaler.
///
/// # Errors
/// A request to the API server failed; the pass is repeated.
pub(crate) async fn reconcile(scaler: Arc<AutoScaler>, ctx: Arc<Context>) -> Result<Next, Error> {
    let span = tracing::info_span!(
        "autoscaler",
        namespace = scaler.namespace(),
        name = scaler.name_any(),
        uid = scaler.uid(),
        generation = scaler.metadata.generation,
    );
    let result = Box::pin(run_pass(&ctx, &scaler).instrument(span)).await;
    // All other errors show in the status.
    if let Err(error @ Error::Status(_)) = &result
        && !error.is_outdated_cache()
    {
        let Obstacle { reason, message } = error.to_obstacle();
        ctx.events
            .publish_warning(&*scaler, "Scale", reason, message)
            .await;
    }
    result
}

/// Decides when a failed pass is repeated.
#[expect(
    clippy::needless_pass_by_value,
    reason = "the signature that kube-runtime asks for"
)]
pub(crate) fn error_policy(scaler: Arc<AutoScaler>, error: &Error, ctx: Arc<Context>) -> Next {
    let namespace = scaler.namespace();
    let name = scaler.name_any();
    let text = runtime_kit::chain(error).to_string();
    if error.is_outdated_cache() {
        tracing::debug!(namespace, name, error = text, "pass repeated");
    } else {
        tracing::warn!(namespace, name, error = text, "pass failed");
    }
    Next::requeue(ctx.states.next_backoff(&*scaler))
}

/// The steps of one pass. Returns when the next pass should run.
///
/// If reading the workload or the action fails, the pass goes on, so that the status shows the error. It is returned at the end.
async fn run_pass(ctx: &Context, scaler: &AutoScaler) -> Result<Next, Error> {
    if scaler.metadata.deletion_timestamp.is_some() {
        return Ok(Next::await_change());
    }
    if ctx.states.is_outdated(scaler) {
        return Ok(Next::requeue(CACHE_RETRY));
    }
    let shared = ctx.in_memory.get(scaler);
    // The lock is held for the whole pass.
    let mut memory = shared.lock().await;
    memory.observe_spec(scaler);

    // Reads the workload, and records what has changed since the last pass. `build_state` relies on that record.
    let read_result = ctx
        .targets
        .read(scaler, &mut memory.cached_target)
        .await
        .map_err(Error::ReadTarget);
    let lookup = match &read_result {
        Ok(lookup) => lookup.clone(),
        Err(error) => Lookup::Unavailable(error.to_obstacle()),
    };
    record_changes(ctx, scaler, &lookup, &mut memory);

    // Chooses an action, and carries it out.
    let mut state = build_state(ctx, scaler, &lookup, &memory);
    let action = plan::plan(&state);
    tracing::debug!(?action, "decided");
    if !matches!(action, Action::Evaluate(..)) {
        memory.evaluation = None;
        // Otherwise, once the AutoScaler may evaluate again, its status would lack a decision until the next regular poll.
        memory.schedule.poll_at_once();
    }
    let mut status = StatusWriter::new(ctx, scaler);
    let acted = Box::pin(act::act(ctx, &state, &mut memory, &mut status, &action)).await;
    let delay = compute_delay(scaler, &action, &memory, ctx.clock.elapsed());
    let (written, action_error) = match acted {
        Ok(written) => (written, None),
        // After these errors the status is not written: the pass has seen outdated objects, or that write has just failed.
        Err(error) if error.is_outdated_cache() || matches!(error, Error::Status(_)) => {
            return Err(error);
        },
        Err(error) => (None, Some(error)),
    };

    // Writes the status, with the error of this pass or else of the last failed change of the replicas.
    let failed_write = memory.failed_write.as_ref();
    state.failure = match &action_error {
        Some(error) => Some(error.to_obstacle()),
        None => failed_write.map(|write| write.cause.clone()),
    };
    let status_written = status.write(&state, &mut memory, written.as_ref()).await;
    if !exists(&ctx.owners.scalers, scaler) {
        // It was deleted during this pass, which may have stored state for it again.
        ctx.forget(scaler);
    }
    status_written?;
    read_result?;
    if let Some(error) = action_error {
        return Err(error);
    }
    ctx.states.reset_backoff(scaler);
    Ok(Next::requeue(delay))
}

/// Records how the workload has changed since the last pass, and asks for an early evaluation if a lease has begun to wait.
fn record_changes(ctx: &Context, scaler: &AutoScaler, lookup: &Lookup, memory: &mut InMemoryState) {
    let elapsed = ctx.clock.elapsed();
    if let Lookup::Found(target) = lookup {
        let is_overwritten = memory.observe_target(target, elapsed, &ctx.metrics);
        if is_overwritten {
            ctx.metrics.count_conflict(scaler, OVERWRITTEN);
        }
    }
    let has_new_waiting_lease = ctx.waiting_leases.take(scaler);
    if has_new_waiting_lease {
        memory.schedule.evaluate_early(elapsed);
    }
}

/// Collects what the choice of an action, and the status, depend on.
fn build_state<'a>(
    ctx: &Context,
    scaler: &'a AutoScaler,
    lookup: &'a Lookup,
    memory: &InMemoryState,
) -> State<'a> {
    let mut policy = policy::build(scaler, ctx.max_replicas_limit, ctx.clock.now());
    if let Ok(policy) = &mut policy {
        // A profile that cannot be found makes its metric fail, which reports the error.
        lengthen_default_windows(policy, scaler, |metric| {
            ctx.metric_reader.find_profile(scaler, metric).ok()
        });
    }
    let zero_obstacle = zero::find_obstacle(scaler, |metric| {
        ctx.metric_reader.find_profile(scaler, metric)
    });
    if let (Ok(policy), Lookup::Found(target), Some(_)) = (&mut policy, lookup, &zero_obstacle) {
        // The obstacle keeps the last replica, but does not start one in a workload that has none.
        policy.min_replicas = target.replicas.min(1);
    }
    State {
        scaler,
        policy,
        lookup,
        ownership: ctx.owners.find(scaler),
        is_contested: memory.other_writers.is_contested(ctx.clock.elapsed()),
        zero_obstacle,
        failure: None,
    }
}

/// Returns the time until the next pass.
fn compute_delay(
    scaler: &AutoScaler,
    action: &Action<'_>,
    memory: &InMemoryState,
    now: Duration,
) -> Duration {
    match action {
        Action::Bind | Action::Unbind(_) | Action::DeleteOrphan(_) => CACHE_RETRY,
        Action::Evaluate(..) => match memory.schedule.next_due() {
            Some(next) => next.saturating_sub(now),
            None => CACHE_RETRY,
        },
        // No watch reports that the workload was created or that a permission was granted, so the pass is repeated.
        Action::Nothing => Duration::from_secs(scaler.spec.poll_interval_seconds.into()),
    }
}

/// Stores the recent decisions of each AutoScaler in its status. Without them, the next leader would remove no replicas
/// until it had observed a whole stabilization window. This is called when the controller has stopped, and while this
/// process still leads.
pub(super) async fn hand_over(ctx: Arc<Context>) {
    let scalers = ctx.owners.scalers.state();
    futures::stream::iter(scalers)
        .for_each_concurrent(HAND_OVER_CONCURRENCY, async |scaler| {
            let shared = ctx.in_memory.get(&scaler);
            let memory = shared.lock().await;
            if memory.evaluation.is_none() {
                return;
            }
            if let Err(error) = status_writer::hand_over(&ctx, &scaler, &memory).await {
                let namespace = scaler.namespace();
                let name = scaler.name_any();
                let error = runtime_kit::chain(&error).to_string();
                tracing::warn!(
                    namespace,
                    name,
                    error,
                    "the next leader waits for full windows"
                );
            }
        })
        .await;
}
