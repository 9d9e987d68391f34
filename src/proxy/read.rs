//! The first step of a *pass*, which is one reconciliation of a Proxy. It reads Secrets, leases,
//! the instance and its health, and changes only the state in memory.
//!
//! This file has the order of the reads, and finds the instance. [`request`] reads the Secrets and
//! builds the create request, and [`console`] looks for an error of cloud-init.
//!
//! To save calls, an instance is looked up in the *shared list* where possible. That is a cached
//! list of all instances of this cluster at one provider. A *search* is a call for one Proxy alone.

mod console;
mod not_found;
mod request;

use std::time::Duration;

use crawl_api::names;
use crawl_api::proxy::{DeletionPolicy, Proxy};
use jiff::Timestamp;
use kube::ResourceExt;
use providers::{Instance, InstanceState, Lookup, Middleware, Provider, Tags};

use self::console::read_cloud_init_error;
pub(crate) use self::request::keeps_machine;
use self::request::{Secrets, build_request, is_member_with_instance, read_secrets};
use super::context::Context;
use super::drain::{self, Drain};
use super::failure::{ProvisioningFailure, Source};
use super::in_memory_state::Creates;
use super::naming::identity_tags;
use super::observed::{self, Observed, ReconcileMode};
use super::secret_reader::SecretReader;
use super::{attempt, instance, instance_credentials, object};
use crate::instance_facts;

/// The target of log lines. The submodules use it, so that their lines have the name of this step.
const LOG_TARGET: &str = module_path!();

/// Asks the lease API for the progress of a drain, if there is one.
async fn read_drain(ctx: &Context, proxy: &Proxy, now: Timestamp) -> Drain {
    let leases = if drain::needs_lease_view(proxy) {
        Some(ctx.leases.read(proxy).await)
    } else {
        None
    };
    drain::compute_drain(proxy, leases.as_ref(), now)
}

/// Reads everything that a pass needs. A failure is returned in [`Observed::read_failure`].
pub(super) async fn read(
    ctx: &Context,
    proxy: &Proxy,
    secrets: &mut SecretReader<'_>,
    now: Timestamp,
) -> Observed {
    let drain = read_drain(ctx, proxy, now).await;
    let result = Box::pin(read_except_drain(ctx, proxy, secrets, drain.clone(), now)).await;
    let mut observed = result.unwrap_or_else(|failure| Observed {
        drain,
        read_failure: Some(failure),
        ..Observed::empty(ReconcileMode::BackingOff)
    });
    observed.is_pool_deleted = proxy.pool().is_some() && ctx.live_pool_of(proxy).is_none();
    observed
}

/// Reads everything except the drain. Each step needs the results of those before it:
/// 1. the Secrets, and from them the create request;
/// 2. the instance, whose entry in the shared list is checked against that request;
/// 3. the credentials of the instance, which the request shows to be current or outdated;
/// 4. its console, in which these credentials are masked.
///
/// # Errors
/// A Secret that this pass needs cannot be used. A failed call to the provider is no error here, but
/// goes into [`Observed::read_failure`], so that the rest of what was read is kept.
async fn read_except_drain(
    ctx: &Context,
    proxy: &Proxy,
    secrets: &mut SecretReader<'_>,
    drain: Drain,
    now: Timestamp,
) -> Result<Observed, ProvisioningFailure> {
    let provider = ctx.provider_of(proxy);
    let deleting = object::is_deleting(proxy);
    let Secrets {
        auth,
        cloud_init,
        failure: secrets_failure,
    } = read_secrets(ctx, proxy, secrets, now).await?;
    // A backoff because of a Secret has ended, because the Secrets were just read.
    let backoff = ctx.in_memory.backoff(proxy, ctx.clock.elapsed());
    let backing_off = backoff.is_some_and(|(_, failure)| failure.source == Source::Provider);
    let mode = observed::choose_mode(proxy, provider.is_some(), backing_off);
    let mut observed = Observed {
        drain,
        verdict: ctx.health.verdict(&proxy.uid().unwrap_or_default()),
        probe_target: ctx.health.probe_target(&proxy.spec.health_check),
        auth,
        secrets_failure,
        ..Observed::empty(mode)
    };
    // With the policy Abandon, the Proxy can be deleted while the provider is down.
    let abandoning = deleting && proxy.spec.deletion_policy == DeletionPolicy::Abandon;
    let compares_instance = mode == ReconcileMode::Managed || is_member_with_instance(proxy);
    let can_build_request = provider.is_some() && observed.secrets_failure.is_none();
    if compares_instance
        && can_build_request
        && !deleting
        && let Some((request, equivalent)) = build_request(ctx, proxy, cloud_init, &observed.auth)
    {
        observed.request = Some(request);
        observed.equivalent_hash = equivalent;
    }
    if let Some(provider) = provider
        && mode == ReconcileMode::Managed
        && !abandoning
    {
        let result = read_provider(ctx, proxy, provider, &mut observed, now).await;
        if let Err(failure) = result {
            observed.mode = ReconcileMode::BackingOff;
            observed.read_failure = Some(failure);
        }
    }
    observed.watched_for = watch(ctx, proxy, &observed);
    observed.still_answers = not_found::still_answers(ctx, proxy, &observed, now).await;
    observed.instance_credentials = instance_credentials::read(ctx, proxy, &observed).await;
    if let Some(provider) = provider {
        observed.default_machine_type = provider.default_machine_type().map(str::to_owned);
        observed.whole_hours = provider.whole_hours(proxy.machine_type());
        observed.cloud_init_error =
            read_cloud_init_error(ctx, proxy, provider, &observed, now).await;
    }
    Ok(observed)
}

/// Records the state of the instance, and returns the value of [`Observed::watched_for`].
fn watch(ctx: &Context, proxy: &Proxy, observed: &Observed) -> Duration {
    if instance::is_excused(proxy, observed) {
        ctx.in_memory.stop_watching(proxy);
        return Duration::ZERO;
    }
    let is_starting = observed.instance.as_ref().map(instance::is_starting);
    ctx.in_memory
        .watched_for(proxy, is_starting, ctx.clock.elapsed())
}

/// Adds what the provider says of the instance to `observed`.
async fn read_provider(
    ctx: &Context,
    proxy: &Proxy,
    provider: &Middleware,
    observed: &mut Observed,
    now: Timestamp,
) -> Result<(), ProvisioningFailure> {
    let asked_at = ctx.clock.elapsed();
    let found = if let Some(id) = object::provider_id(proxy) {
        read_instance(ctx, proxy, provider, id, observed, now).await?
    } else if needs_search(ctx, proxy, provider).await {
        observed.has_searched = true;
        search(ctx, proxy, provider).await?
    } else {
        None
    };
    match found.as_ref().map(|found| found.state) {
        Some(InstanceState::Gone(cause)) => observed.gone = Some(cause),
        Some(_) => observed.instance = found,
        None => {
            observed.not_visible_yet = record_missing_instance(ctx, proxy, provider, asked_at, now);
        },
    }
    // While a cloud deletes an instance, it may show it as running or as stopped. Treat both as
    // stopping, so that the instance is neither used again nor taken for preempted.
    let is_terminating =
        proxy.endpoint().is_none() && instance_facts::termination_cause(proxy).is_some();
    let is_visible = observed.instance.is_some();
    if let Some(instance) = &mut observed.instance
        && is_terminating
        && ctx.in_memory.awaits_deletion(proxy, is_visible, asked_at)
    {
        instance.state = InstanceState::Stopping;
    }
    Ok(())
}

/// Records that a call that began at `asked_at` has not found the instance. Returns whether it may still appear.
fn record_missing_instance(
    ctx: &Context,
    proxy: &Proxy,
    provider: &Middleware,
    asked_at: Duration,
    now: Timestamp,
) -> bool {
    let has_unique_names = provider.has_unique_names();
    let delay = provider.consistency_delay();
    if !object::may_become_visible(proxy, has_unique_names, delay, now) {
        return false;
    }
    // The wait counts from the first "not found" to the start of this call, so a slow call cannot shorten it.
    let since = ctx.in_memory.record_not_found(proxy, ctx.clock.elapsed());
    asked_at.saturating_sub(since) < delay
}

/// The tags of the instances in the shared list.
fn cluster_tag(ctx: &Context) -> Tags {
    Tags::from([(
        names::TAG_CLUSTER.to_owned(),
        ctx.settings.cluster_id.clone(),
    )])
}

/// Reads the instance by its id.
async fn read_instance(
    ctx: &Context,
    proxy: &Proxy,
    provider: &Middleware,
    id: &str,
    observed: &Observed,
    now: Timestamp,
) -> Result<Option<Instance>, ProvisioningFailure> {
    if object::is_in_transition(proxy) {
        return Ok(provider.get(id).await?);
    }
    let tags = cluster_tag(ctx);
    let max_age = max_cache_age(ctx, proxy);
    let lookup = if object::is_polled_rarely(proxy) {
        provider.get_cached(id, &tags, max_age).await?
    } else {
        provider.get_starting(id, &tags, max_age).await?
    };
    // If the shared list shows anything unexpected, ask the provider before anything is changed.
    Ok(match lookup {
        Lookup::Fresh(instance) => instance,
        Lookup::Cached(instance) if instance::is_expected(proxy, observed, &instance, now) => {
            Some(instance)
        },
        Lookup::Cached(_) => provider.get(id).await?,
    })
}

/// Whether a Proxy without an id needs a call of its own to look for its instance. The shared list is enough only if no
/// create can have made an instance that it lacks. `docs/contributing/architecture.md` has the argument.
async fn needs_search(ctx: &Context, proxy: &Proxy, provider: &Middleware) -> bool {
    let deleting = object::is_deleting(proxy);
    // The finalizer is added before the first create, so a deleted Proxy without it has no instance.
    // A live Proxy without the finalizer still asks the provider. That way it gets its finalizer only if
    // the provider answers, and can be deleted while the provider is down.
    if deleting && !instance_facts::has_finalizer(proxy) {
        return false;
    }
    let creates = ctx.in_memory.creates(proxy);
    // Where names may repeat, the status shows each create before it is sent.
    let may_have_been_requested = provider.has_unique_names() || attempt::last(proxy).is_some();
    let may_have_instance = creates == Creates::Sent
        || attempt::is_pending(proxy)
        || instance_facts::termination_cause(proxy).is_some();
    if may_have_instance || (deleting && may_have_been_requested) {
        return true;
    }
    // An earlier leader may have sent a create of which this process knows nothing.
    let is_inherited = creates == Creates::Inherited && may_have_been_requested;
    let uid = proxy.uid().unwrap_or_default();
    let tags = cluster_tag(ctx);
    let max_age = (ctx.settings.polls.drift / 2).min(MAX_CACHE_AGE);
    !provider
        .shared_list_lacks(&uid, is_inherited, &tags, max_age)
        .await
}

/// Looks for the instance by its tags.
async fn search(
    ctx: &Context,
    proxy: &Proxy,
    provider: &Middleware,
) -> Result<Option<Instance>, ProvisioningFailure> {
    let tags = identity_tags(&ctx.settings.cluster_id, proxy);
    let found = provider.list(&tags).await?;
    Ok(found
        .into_iter()
        .filter(|instance| !matches!(instance.state, InstanceState::Gone(_)))
        .min_by_key(|instance| (instance.created, instance.id.clone())))
}

/// The greatest age of a shared list, however rarely Proxies are polled.
const MAX_CACHE_AGE: Duration = Duration::from_secs(5);

/// The greatest age of a shared list that a pass accepts. It is shorter than the time between two passes, so that no
/// pass sees the list of the one before.
fn max_cache_age(ctx: &Context, proxy: &Proxy) -> Duration {
    let polls = &ctx.settings.polls;
    let poll = if object::is_polled_rarely(proxy) {
        polls.drift
    } else {
        polls.provisioning
    };
    (poll / 2).min(MAX_CACHE_AGE)
}
