//! The entry point of the Proxy controller. A *pass* is one reconciliation of a Proxy: it reads the
//! instance and its Secrets, plans one action, carries it out, writes the status, and schedules the
//! next pass. After a failed call, a *backoff* keeps passes from calling the provider for a while.
//! [`schedule`] has the backoff and the times between passes.

mod schedule;

use std::sync::Arc;
use std::time::Duration;

use controller_kit::watch::exists;
use crawl_api::conditions;
use crawl_api::proxy::{BootState, Proxy, ProxyStatus};
use kube::ResourceExt;
use kube::runtime::controller::Action as Next;
use runtime_kit::{Classify, ErrorClass};
use tracing::Instrument;

use super::act::{self, ActionResult, Effect, Ending};
use super::context::Context;
use super::failure::Error;
use super::observed::Observed;
use super::plan::{self, Action};
use super::probes::update_probes;
use super::secret_reader::SecretReader;
use super::state::ProxyState;
use super::status::{self, Pass};
use super::{first_probe, history, instance, last_list, machine, object, own_metadata, read};
use crate::brakes::failed_creates::CreateFailure;

/// Runs one pass over a Proxy.
///
/// # Errors
/// The API server refused a write; the pass is repeated.
pub async fn reconcile(proxy: Arc<Proxy>, ctx: Arc<Context>) -> Result<Next, Error> {
    let span = tracing::info_span!(
        "proxy",
        namespace = proxy.namespace(),
        name = proxy.name_any(),
        uid = proxy.uid(),
        generation = proxy.metadata.generation,
    );
    Box::pin(run_pass(&ctx, &proxy).instrument(span)).await
}

/// Decides when a failed pass is repeated.
#[expect(
    clippy::needless_pass_by_value,
    reason = "the signature that kube-runtime asks for"
)]
pub fn error_policy(proxy: Arc<Proxy>, error: &Error, ctx: Arc<Context>) -> Next {
    let delay = ctx.states.next_backoff(&*proxy);
    let Error::Write(source) = error;
    let text = runtime_kit::chain(error).to_string();
    let namespace = proxy.namespace();
    let name = proxy.name_any();
    // A conflict or a missing object only means that the cache was outdated.
    if matches!(source.class(), ErrorClass::Conflict | ErrorClass::NotFound)
        || ctx.states.failures(&*proxy) < FAILURES_UNTIL_WARNING
    {
        tracing::debug!(namespace, name, error = text, "pass repeated");
    } else {
        tracing::warn!(namespace, name, error = text, "pass failed");
    }
    Next::requeue(delay)
}

/// The time until the next pass if the cached Proxy lacks the operator's own last write, or a cached
/// Secret is outdated. Usually the watch delivers the change sooner, which also starts a pass.
const CACHE_RETRY: Duration = Duration::from_secs(1);

/// How often a deleted member looks into the cache to see whether its pool has copied its history.
const POOL_RETRY: Duration = Duration::from_millis(250);

/// The number of failed passes in a row at which the log gets a warning.
const FAILURES_UNTIL_WARNING: u32 = 3;

/// The target of log lines. The submodules use it too, so that one filter selects all their lines.
const LOG_TARGET: &str = module_path!();

/// Runs the steps of a pass, and returns when the next one is due.
async fn run_pass(ctx: &Context, proxy: &Proxy) -> Result<Next, Error> {
    // A pass plans only from a Proxy that has all writes of the operator. Otherwise it waits for the cache.
    if ctx.states.is_outdated(proxy) {
        return Ok(Next::requeue(CACHE_RETRY));
    }
    ctx.allowances.take_over(&*ctx.clock);
    let has_restored_metadata = Box::pin(own_metadata::restore(ctx, proxy)).await?;
    if has_restored_metadata {
        return Ok(Next::requeue(CACHE_RETRY));
    }
    if let Some(wait) = Box::pin(last_list::guard_existing_vm(ctx, proxy)).await? {
        return Ok(Next::requeue(wait));
    }
    if history::awaits_pool(ctx, proxy) {
        return Ok(Next::requeue(POOL_RETRY));
    }
    let now = ctx.clock.now();
    let mut secrets = SecretReader::new(ctx, proxy);
    let mut observed = read::read(ctx, proxy, &mut secrets, now).await;
    let outcome = if let Some(failure) = observed.read_failure.clone() {
        ActionResult::read_failed(proxy, failure)
    } else {
        let state = ProxyState::new(proxy, &observed, now);
        let action = plan::plan(state);
        if !is_idle(proxy, &observed, action) && !secrets.confirm().await {
            return Ok(Next::requeue(CACHE_RETRY));
        }
        if action == Action::RemoveFinalizer
            && let Some(wait) = Box::pin(last_list::guard_abandoned(ctx, proxy, &observed)).await
        {
            return Ok(Next::requeue(wait));
        }
        Box::pin(act::act(ctx, proxy, &observed, state, action)).await?
    };
    if matches!(outcome.effect, Effect::AwaitsPool) {
        return Ok(Next::requeue(POOL_RETRY));
    }
    let uid = proxy.uid().unwrap_or_default();
    observed.is_monitored = ctx.health.verdict(&uid).is_some();
    tracing::debug!(action = ?outcome.action, "decided");

    // The backoff starts before the status is written, because that write starts another pass.
    let next = schedule::update_backoff_and_schedule(ctx, proxy, &observed, &outcome, now);
    if matches!(outcome.effect, Effect::FinalizerRemoved) {
        ctx.health.remove(&uid);
        return Ok(Next::await_change());
    }

    // Compute and write the status.
    let prepares_create = matches!(
        outcome.action,
        Action::AddFinalizer | Action::GenerateCredentials
    );
    if prepares_create && outcome.failure.is_none() && !proxy.has_status() {
        // The next pass follows at once, and writes the first status.
        return Ok(next);
    }
    // The backoff has the failure of this pass, or of an earlier one whose status write may have
    // been refused.
    let backoff = ctx.in_memory.backoff(proxy, ctx.clock.elapsed());
    let shown_failure = backoff.map(|(_, failure)| failure);
    let providers = ctx.providers.names().collect::<Vec<_>>().join(", ");
    let pass = Pass {
        proxy,
        observed: &observed,
        action: outcome.action,
        withheld: outcome.withheld.as_ref(),
        effect: &outcome.effect,
        attempt: outcome.attempt.as_ref(),
        failure: shown_failure.as_ref().or(outcome.failure.as_ref()),
        providers: &providers,
        now,
    };
    let mut status = status::compute_status(&pass);
    // The first status with the address of a new member is held back until its probes have a result.
    let wait_for_probes = first_probe::hold_back_or_add_verdict(ctx, &pass, &mut status);
    // A call to the provider may have taken long, and pools rely on the order of ends.
    let step = (outcome.action, outcome.change());
    machine::record(&mut status, proxy, &observed, step, ctx.clock.now());
    let has_new_status = proxy.status.as_ref() != Some(&status);
    if has_new_status && wait_for_probes.is_none() {
        history::write_status(ctx, proxy, &status, outcome.resource_version).await?;
        publish_events(ctx, proxy, &status).await;
        ctx.in_memory.forget_unpublished(proxy);
    }

    // Update the state in memory. This comes last, because a refused write repeats the pass, which
    // would count a failed create twice.
    record_result_of_create(ctx, proxy, &status, outcome.ending);
    update_probes(ctx, proxy, &observed, &status);
    if !exists(&ctx.proxies, proxy) {
        // It was deleted during the pass.
        ctx.forget(&uid);
    }
    if let Some(wait) = wait_for_probes {
        return Ok(Next::requeue(wait));
    }
    Ok(next)
}

/// Whether a pass has found that the instance and its Secrets stay as they are.
fn is_idle(proxy: &Proxy, observed: &Observed, action: Action) -> bool {
    matches!(
        action,
        Action::PublishEndpoint | Action::AwaitRunning | Action::AwaitRestart | Action::Wait
    ) && observed.auth.is_complete()
        && instance::has_hash_of_request(proxy, observed)
}

/// Tells the allowances if the latest create has turned out to be a failure or a success.
fn record_result_of_create(
    ctx: &Context,
    proxy: &Proxy,
    status: &ProxyStatus,
    ending: Option<Ending>,
) {
    let allowances = &ctx.allowances;
    match ending {
        Some(Ending::Refused) => {
            allowances.record_create_failure(proxy, CreateFailure::Refused, ctx.clock.elapsed());
        },
        Some(Ending::Early) => allowances.record_early_end(proxy, &*ctx.clock),
        None => {},
    }
    let has_passed = status
        .boot
        .as_ref()
        .is_some_and(|it| it.state == BootState::Passed);
    if has_passed && proxy.is_unproven() {
        allowances.record_first_probe(proxy);
    }
}

/// Publishes events for the differences between the Proxy and its new status.
async fn publish_events(ctx: &Context, proxy: &Proxy, status: &ProxyStatus) {
    if object::is_just_restored(proxy) {
        let note = "this Proxy was restored or copied, and gets a new instance. If it comes from a cluster \
                    that no longer exists, its old instance may still cost money: see docs/operate/backup.md";
        ctx.events
            .publish_warning(proxy, "Create", conditions::REASON_RESTORED, note.into())
            .await;
    }
    let before = proxy
        .status
        .as_ref()
        .map(|status| status.conditions.as_slice())
        .unwrap_or_default();
    let after = &status.conditions;
    let events = &ctx.events;
    // The ordinary start of a pool's member publishes fewer events.
    if proxy.pool().is_some() && status.instance_failures.is_empty() {
        events
            .publish_new_member_transitions(proxy, before, after)
            .await;
    } else {
        events.publish_transitions(proxy, before, after).await;
    }
}
