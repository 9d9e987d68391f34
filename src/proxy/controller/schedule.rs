//! Decides when the next *pass* is due, which is the next reconciliation of a Proxy.
//!
//! After a failure, a *backoff* keeps passes from calling the provider for a while. It is kept in two places:
//! - `ctx.in_memory` has the end of the present backoff, and the failure that has started it.
//! - `ctx.states` counts the failed passes in a row, by which `next_backoff` grows.

use std::time::Duration;

use crawl_api::conditions;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use kube::runtime::controller::Action as Next;
use providers::Middleware;
use runtime_kit::ErrorClass;

use super::{FAILURES_UNTIL_WARNING, LOG_TARGET};
use crate::proxy::act::ActionResult;
use crate::proxy::context::Context;
use crate::proxy::drain::Drain;
use crate::proxy::failure::{ProvisioningFailure, Source};
use crate::proxy::instance;
use crate::proxy::observed::{Observed, ReconcileMode};
use crate::proxy::plan::Action;

/// The time until the next pass after an action whose write normally starts one by itself. It
/// matters only if that write has changed nothing.
const AFTER_WRITE: Duration = Duration::from_millis(100);

/// Starts or ends the backoff, and decides when the next pass is due.
pub(super) fn update_backoff_and_schedule(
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
        // A drain needs no call to the provider, so it is checked during the backoff too.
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
        Action::PublishEndpoint | Action::AwaitRestart | Action::AwaitAllowance => {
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
    // A failure that the status already shows is not logged again.
    let provisioned = proxy.condition(conditions::PROVISIONED);
    let is_new = provisioned.is_none_or(|condition| condition.reason != *reason);
    let backoff = || retry_after.unwrap_or_else(|| ctx.states.next_backoff(proxy));
    let delay = match class {
        ErrorClass::Quota => {
            if is_new {
                tracing::info!(target: LOG_TARGET, reason, error = message, "the provider has no capacity");
            }
            ctx.settings.polls.quota
        },
        ErrorClass::RateLimited => {
            if is_new {
                tracing::info!(target: LOG_TARGET, reason, error = message, "calls to the provider are paused");
            }
            backoff()
        },
        ErrorClass::Unauthenticated | ErrorClass::Forbidden | ErrorClass::Conflict => {
            if is_new {
                tracing::warn!(target: LOG_TARGET, reason, error = message, "access refused");
            }
            ctx.settings.polls.quota
        },
        ErrorClass::Invalid => {
            if is_new {
                tracing::warn!(target: LOG_TARGET, reason, error = message, "the provider rejects the request");
            }
            // The cause may be a Secret or a setting of the provider, which can change without the spec.
            ctx.settings.polls.quota
        },
        ErrorClass::NotFound | ErrorClass::AlreadyExists | ErrorClass::Transient => {
            // `next_backoff` counts this failure, so it comes before the count is read.
            let delay = backoff();
            if ctx.states.failures(proxy) == FAILURES_UNTIL_WARNING {
                tracing::warn!(target: LOG_TARGET, reason, error = message, "the provider keeps failing");
            } else {
                tracing::debug!(target: LOG_TARGET, reason, error = message, "the provider failed");
            }
            delay
        },
    };
    let until = ctx.clock.elapsed() + delay;
    let mut failure = failure.clone();
    // The owner mends this outside the cluster, where the operator does not notice it.
    let is_refused = matches!(class, ErrorClass::Unauthenticated | ErrorClass::Forbidden);
    if is_refused
        && failure.source == Source::Provider
        && let Ok(time) = ctx.clock.now().checked_add(delay)
    {
        failure.message = format!("{message}; the operator tries again at {time:.0}");
    }
    ctx.in_memory.start_backoff(proxy, until, failure);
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
