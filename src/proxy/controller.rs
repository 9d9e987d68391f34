//! The entry point of the Proxy controller. A *pass* is one reconciliation of a Proxy: it reads the
//! instance and its Secrets, plans one action, carries it out, writes the status, and schedules the
//! next pass. After a failed call, a *backoff* keeps passes from calling the provider for a while.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions;
use crawl_api::proxy::{Proxy, ProxyStatus};
use jiff::Timestamp;
use kube::runtime::controller::Action as Next;
use kube::{Api, ResourceExt};
use runtime_kit::{Classify, ErrorClass};
use tracing::Instrument;

use super::act::{self, ActionResult, Effect};
use super::context::Context;
use super::drain::Drain;
use super::failure::{Error, ProvisioningFailure, Source};
use super::observed::{Observed, ReconcileMode};
use super::plan::{self, Action};
use super::probes::update_probes;
use super::state::ProxyState;
use super::status::{self, Pass};
use super::{first_probe, instance, object, own_metadata, read};
use crate::post_params;
use crate::providers::Middleware;
use crate::watch::exists;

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

/// The time until the next pass if the cached Proxy lacks the operator's own last write. Usually
/// the watch delivers that write sooner, which also starts a pass.
const CACHE_RETRY: Duration = Duration::from_secs(1);

/// The number of failed passes in a row at which the log gets a warning.
const FAILURES_UNTIL_WARNING: u32 = 3;

/// The time until the next pass after an action whose write normally starts one by itself. It
/// matters only if that write has changed nothing.
const AFTER_WRITE: Duration = Duration::from_millis(100);

/// Runs the steps of a pass, and returns when the next one is due.
async fn run_pass(ctx: &Context, proxy: &Proxy) -> Result<Next, Error> {
    if ctx.states.is_outdated(proxy) {
        return Ok(Next::requeue(CACHE_RETRY));
    }
    let has_restored_metadata = Box::pin(own_metadata::restore(ctx, proxy)).await?;
    if has_restored_metadata {
        return Ok(Next::requeue(CACHE_RETRY));
    }
    let now = ctx.clock.now();
    let mut observed = read::read(ctx, proxy, now).await;
    let outcome = if let Some(failure) = observed.read_failure.clone() {
        ActionResult::read_failed(proxy, failure)
    } else {
        let state = ProxyState::new(proxy, &observed, now);
        let action = plan::plan(state);
        Box::pin(act::act(ctx, proxy, &observed, state, action)).await?
    };
    let uid = proxy.uid().unwrap_or_default();
    observed.is_monitored = ctx.health.verdict(&uid).is_some();
    tracing::debug!(action = ?outcome.action, "decided");

    let next = update_backoff_and_schedule(ctx, proxy, &observed, &outcome, now);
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
    // A failure of an earlier pass is shown too, because its status write may have been refused.
    let backoff = ctx.in_memory.backoff(proxy, ctx.clock.elapsed());
    let earlier_failure = backoff.map(|(_, failure)| failure);
    let providers = ctx.providers.names().collect::<Vec<_>>().join(", ");
    let pass = Pass {
        proxy,
        observed: &observed,
        action: outcome.action,
        withheld: outcome.withheld.as_ref(),
        effect: &outcome.effect,
        attempt: outcome.attempt.as_ref(),
        failure: outcome.failure.as_ref().or(earlier_failure.as_ref()),
        providers: &providers,
        now,
    };
    let mut status = status::compute_status(&pass);
    let wait_for_probes = first_probe::hold_back_or_add_verdict(ctx, &pass, &mut status);
    let has_new_status = proxy.status.as_ref() != Some(&status);
    if has_new_status && wait_for_probes.is_none() {
        write_status(ctx, proxy, &status, outcome.resource_version).await?;
        ctx.in_memory.forget_unpublished(proxy);
    }

    // Update the state in memory, which has to wait until the status is written.
    if let Some(failure) = outcome.create_failure {
        let elapsed = ctx.clock.elapsed();
        ctx.budgets.record_create_failure(proxy, failure, elapsed);
    }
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

/// Writes the status, and publishes events for what has changed.
async fn write_status(
    ctx: &Context,
    proxy: &Proxy,
    status: &ProxyStatus,
    resource_version: Option<String>,
) -> Result<(), Error> {
    let mut changed = proxy.clone();
    changed.metadata.resource_version = resource_version;
    changed.metadata.managed_fields = None;
    changed.status = Some(status.clone());
    let namespace = proxy.namespace().unwrap_or_default();
    let proxies: Api<Proxy> = Api::namespaced(ctx.client.clone(), &namespace);
    let written = proxies
        .replace_status(&proxy.name_any(), &post_params(), &changed)
        .await
        .map_err(Error::Write)?;
    ctx.states
        .record_write(proxy, written.resource_version().as_deref());
    let was_terminating = object::termination_cause(proxy).is_some();
    if !was_terminating && let Some(termination) = &status.termination {
        ctx.replacements.count(proxy, termination.cause);
    }
    publish_events(ctx, proxy, status).await;
    Ok(())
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

/// Starts or ends the backoff, and decides when the next pass is due.
fn update_backoff_and_schedule(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    outcome: &ActionResult,
    now: Timestamp,
) -> Next {
    let is_backing_off = observed.mode == ReconcileMode::BackingOff;
    if !is_backing_off {
        // This pass could read the Secrets, so a backoff because of them ends.
        let _ended = ctx
            .in_memory
            .end_backoff_if(proxy, |failure| failure.source == Source::Secret);
    }
    if let Some(failure) = &outcome.failure {
        let delay = back_off(ctx, proxy, failure);
        if is_draining(proxy, observed) {
            return Next::requeue(delay.min(ctx.settings.polls.deletion));
        }
        return Next::requeue(delay);
    }
    // A pass during a backoff makes no calls, so it does not show a recovery.
    if !is_backing_off {
        ctx.states.reset_backoff(proxy);
    }
    schedule_after_action(ctx, proxy, observed, outcome, now)
}

/// Whether the Proxy waits for its leases to end.
fn is_draining(proxy: &Proxy, observed: &Observed) -> bool {
    proxy.is_marked_for_drain() && !matches!(observed.drain, Drain::Done(..))
}

/// Decides when the next pass is due after an action that has not failed.
fn schedule_after_action(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    outcome: &ActionResult,
    now: Timestamp,
) -> Next {
    let polls = &ctx.settings.polls;
    let next_poll = next_shared_poll(ctx.clock.elapsed(), polls.drift);
    if ctx.settings.dry_run && outcome.withheld.is_some() {
        return Next::requeue(next_poll);
    }
    let delay = match outcome.action {
        Action::Create | Action::AwaitInstance | Action::StoreId => polls.provisioning,
        Action::AwaitRunning => {
            // Before the provider's instances are listed again, a pass would see nothing new.
            let next_list = ctx.provider_of(proxy).map(Middleware::time_to_next_list);
            polls.provisioning.max(next_list.unwrap_or_default())
        },
        Action::Drain(_) | Action::Delete(_) | Action::AwaitDeletion => polls.deletion,
        Action::PublishEndpoint | Action::Wait if is_draining(proxy, observed) => polls.deletion,
        Action::PublishEndpoint if !proxy.is_managed() => return Next::await_change(),
        Action::PublishEndpoint | Action::AwaitBudget => {
            let mut soonest = next_poll;
            if let Some(withheld) = &outcome.withheld
                && let Some(retry_after) = withheld.retry_after
            {
                soonest = soonest.min(retry_after);
            }
            // No watch event marks the end of `unhealthyTimeoutSeconds`, so a pass must be due then.
            if let Some(left) = instance::time_to_recover(proxy, observed, now)
                && !left.is_zero()
            {
                soonest = soonest.min(left);
            }
            soonest
        },
        Action::AddFinalizer
        | Action::GenerateCredentials
        | Action::StoreHash
        | Action::ClearId
        | Action::RemoveFinalizer => AFTER_WRITE,
        Action::Wait if observed.mode == ReconcileMode::BackingOff => {
            let backoff = ctx.in_memory.backoff(proxy, ctx.clock.elapsed());
            backoff.map_or(polls.provisioning, |(left, _)| left)
        },
        // No event reports that the password of a paused member has become too old.
        Action::Wait if proxy.spec.paused && proxy.pool().is_some() => next_poll,
        Action::Wait => return Next::await_change(),
    };
    Next::requeue(delay)
}

/// Logs a failure, and starts a backoff. Returns its duration.
fn back_off(ctx: &Context, proxy: &Proxy, failure: &ProvisioningFailure) -> Duration {
    let ProvisioningFailure {
        source: _,
        class,
        reason,
        message,
        retry_after,
    } = failure;
    let provisioned = proxy.condition(conditions::PROVISIONED);
    let is_new = provisioned.is_none_or(|condition| condition.reason != *reason);
    let backoff = || retry_after.unwrap_or_else(|| ctx.states.next_backoff(proxy));
    let delay = match class {
        ErrorClass::Quota => {
            if is_new {
                tracing::info!(reason, error = message, "the provider has no capacity");
            }
            ctx.settings.polls.quota
        },
        ErrorClass::RateLimited => {
            if is_new {
                tracing::info!(reason, error = message, "calls to the provider are paused");
            }
            backoff()
        },
        ErrorClass::Unauthenticated | ErrorClass::Forbidden | ErrorClass::Conflict => {
            if is_new {
                tracing::warn!(reason, error = message, "access refused");
            }
            ctx.settings.polls.quota
        },
        ErrorClass::Invalid => {
            if is_new {
                tracing::warn!(reason, error = message, "the provider rejects the request");
            }
            // The cause may be a Secret or a setting of the provider, which can change without the spec.
            ctx.settings.polls.quota
        },
        ErrorClass::NotFound | ErrorClass::AlreadyExists | ErrorClass::Transient => {
            let delay = backoff();
            if ctx.states.failures(proxy) == FAILURES_UNTIL_WARNING {
                tracing::warn!(reason, error = message, "the provider keeps failing");
            } else {
                tracing::debug!(reason, error = message, "the provider failed");
            }
            delay
        },
    };
    let until = ctx.clock.elapsed() + delay;
    ctx.in_memory.start_backoff(proxy, until, failure.clone());
    delay
}

/// The time until the next poll: at least half an interval, and less than one and a half. All
/// proxies are polled at the same times, so that they share a cached list.
fn next_shared_poll(elapsed: Duration, interval: Duration) -> Duration {
    let since_last = elapsed.as_nanos() % interval.as_nanos().max(1);
    let since_last = Duration::from_nanos(u64::try_from(since_last).unwrap_or_default());
    let left = interval.saturating_sub(since_last);
    if left < interval / 2 {
        left + interval
    } else {
        left
    }
}
