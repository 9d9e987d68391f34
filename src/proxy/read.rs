//! The first step of a *pass*, which is one reconciliation of a Proxy. It reads Secrets, leases,
//! the instance and its health, and changes only the state in memory.
//!
//! To save calls, an instance is looked up in the *shared list* where possible. That is a cached
//! list of all instances of this cluster at one provider.

use std::time::Duration;

use crawl_api::logins::LoginKind;
use crawl_api::proxy::{DeletionPolicy, ManagedFields, Proxy};
use crawl_api::proxy_credentials::Credentials;
use crawl_api::{conditions, names};
use jiff::Timestamp;
use kube::ResourceExt;
use runtime_kit::{Classify, ErrorClass};

use super::context::Context;
use super::drain::{self, Drain};
use super::failure::{ProvisioningFailure, Source};
use super::in_memory_state::{ConsoleResult, Creates};
use super::naming::{identity_tags, instance_name, tag_value};
use super::observed::{self, Observed, ReconcileMode};
use super::secrets::{self, ProxyAuth};
use super::{attempt, cloud_init_errors, instance, instance_credentials, object};
use crate::providers::{
    Instance, InstanceRequest, InstanceState, Lookup, Middleware, Provider, Tags,
};
use crate::spec_hash;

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
pub(super) async fn read(ctx: &Context, proxy: &Proxy, now: Timestamp) -> Observed {
    let drain = read_drain(ctx, proxy, now).await;
    match Box::pin(read_except_drain(ctx, proxy, drain.clone(), now)).await {
        Ok(observed) => observed,
        Err(failure) => Observed {
            drain,
            read_failure: Some(failure),
            ..Observed::empty(ReconcileMode::BackingOff)
        },
    }
}

/// Reads everything except the drain.
///
/// # Errors
/// A Secret that this pass needs cannot be used.
async fn read_except_drain(
    ctx: &Context,
    proxy: &Proxy,
    drain: Drain,
    now: Timestamp,
) -> Result<Observed, ProvisioningFailure> {
    let provider = ctx.provider_of(proxy);
    let deleting = object::is_deleting(proxy);
    let Secrets {
        auth,
        cloud_init,
        failure: secrets_failure,
    } = read_secrets(ctx, proxy, now).await?;
    // A backoff because of a Secret has ended, because the Secrets were just read.
    let backoff = ctx.in_memory.backoff(proxy, ctx.clock.elapsed());
    let backing_off = backoff.is_some_and(|(_, failure)| failure.source == Source::Provider);
    let mode = observed::choose_mode(proxy, provider.is_some(), backing_off);
    let mut observed = Observed {
        drain,
        verdict: ctx.health.verdict(&proxy.uid().unwrap_or_default()),
        probe_target: ctx.health.probe_target(&proxy.spec.health_check),
        unpaused_for: ctx.in_memory.unpaused_for(proxy, ctx.clock.elapsed()),
        auth,
        secrets_failure,
        ..Observed::empty(mode)
    };
    // With the policy Abandon, the Proxy can be deleted while the provider is down.
    let abandoning = deleting && proxy.spec.deletion_policy == DeletionPolicy::Abandon;
    let compares_instance = mode == ReconcileMode::Managed || is_member_with_instance(proxy);
    let can_build_request = provider.is_some() && observed.secrets_failure.is_none();
    if compares_instance && can_build_request && !deleting {
        observed.request = build_request(ctx, proxy, cloud_init, &observed.auth);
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
    observed.instance_credentials = instance_credentials::read(ctx, proxy, &observed).await;
    if let Some(provider) = provider {
        observed.default_machine_type = provider.default_machine_type().map(str::to_owned);
        observed.whole_hours = provider.whole_hours(proxy.machine_type());
        observed.cloud_init_error =
            read_cloud_init_error(ctx, proxy, provider, &observed, now).await;
    }
    Ok(observed)
}

/// What the Secrets of a Proxy contain, as far as they could be read.
struct Secrets {
    auth: ProxyAuth,
    /// The cloud-init with its placeholders filled in.
    cloud_init: Option<String>,
    /// Why one of the Secrets cannot be used.
    failure: Option<ProvisioningFailure>,
}

/// Reads the credentials, and then the cloud-init.
///
/// # Errors
/// A Secret cannot be used, and the Proxy has no instance. An existing instance stays in use without its Secrets.
async fn read_secrets(
    ctx: &Context,
    proxy: &Proxy,
    now: Timestamp,
) -> Result<Secrets, ProvisioningFailure> {
    let (auth, failure) = match read_auth(ctx, proxy, now).await {
        Ok(auth) => {
            let rendered = read_cloud_init(ctx, proxy, &auth).await;
            match rendered {
                Ok(cloud_init) => {
                    return Ok(Secrets {
                        auth,
                        cloud_init,
                        failure: None,
                    });
                },
                Err(failure) => (auth, failure),
            }
        },
        Err(failure) => (ProxyAuth::NoCredentials, failure),
    };
    let has_instance = proxy.is_managed() && proxy.has_instance();
    if !has_instance {
        return Err(failure);
    }
    Ok(Secrets {
        auth,
        cloud_init: None,
        failure: Some(failure),
    })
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
    let is_terminating = proxy.endpoint().is_none() && object::termination_cause(proxy).is_some();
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

/// Whether a Proxy belongs to a pool and has an instance. Such a Proxy compares its instance with
/// its Secrets even while it is paused or its provider fails, because its pool must know whether it
/// is outdated.
fn is_member_with_instance(proxy: &Proxy) -> bool {
    proxy.pool().is_some() && proxy.has_instance()
}

/// Reads the credentials that the spec asks for. A Proxy that is being deleted usually needs none.
async fn read_auth(
    ctx: &Context,
    proxy: &Proxy,
    now: Timestamp,
) -> Result<ProxyAuth, ProvisioningFailure> {
    // An external VM with a login for each lease must be told that its logins end, and that
    // message is signed with its key.
    let needs_key = !proxy.is_managed() && proxy.present_login_kind() == LoginKind::PerLease;
    if object::is_deleting(proxy) && !needs_key {
        return Ok(ProxyAuth::NoCredentials);
    }
    secrets::read_auth(&ctx.client, proxy, now).await
}

/// Reads the cloud-init and fills in its placeholders. Returns `None` if the spec has none, or if
/// no instance may be created.
async fn read_cloud_init(
    ctx: &Context,
    proxy: &Proxy,
    auth: &ProxyAuth,
) -> Result<Option<String>, ProvisioningFailure> {
    let Some(provider) = ctx.provider_of(proxy) else {
        return Ok(None);
    };
    if object::is_deleting(proxy) || (proxy.spec.paused && !is_member_with_instance(proxy)) {
        return Ok(None);
    }
    secrets::check_key_delivery(proxy, provider)?;
    secrets::read_cloud_init(&ctx.client, proxy, auth).await
}

/// Builds the create request that the spec asks for, or `None` for an external Proxy.
fn build_request(
    ctx: &Context,
    proxy: &Proxy,
    cloud_init: Option<String>,
    auth: &ProxyAuth,
) -> Option<InstanceRequest> {
    // Without `..`, so that a new field cannot be forgotten here.
    let ManagedFields {
        placement,
        port,
        cloud_init: _, // the parameter has it with its values
        auth: _,       // the parameter has the credentials
    } = proxy.spec.instance_fields().managed?;
    let mut tags = identity_tags(&ctx.settings.cluster_id, proxy);
    let namespace = proxy.namespace().unwrap_or_default();
    tags.insert(names::TAG_NAMESPACE.into(), tag_value(&namespace));
    tags.insert(names::TAG_NAME.into(), tag_value(&proxy.name_any()));
    let mut request = InstanceRequest {
        name: instance_name(&ctx.settings.name_prefix, &proxy.uid().unwrap_or_default()),
        placement,
        cloud_init,
        port,
        auth: auth.credentials().map(InstanceRequest::auth_for),
        tags,
    };
    let hash = spec_hash::to_tag(&spec_hash::of_request(&request));
    request.tags.insert(names::TAG_SPEC_HASH.into(), hash);
    Some(request)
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
    let lookup = if proxy.endpoint().is_some() {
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
    if deleting && !object::has_finalizer(proxy) {
        return false;
    }
    let creates = ctx.in_memory.creates(proxy);
    // Where names may repeat, the status shows each create before it is sent.
    let may_have_been_requested = provider.has_unique_names() || attempt::last(proxy).is_some();
    let may_have_instance = creates == Creates::Sent
        || attempt::is_pending(proxy)
        || object::termination_cause(proxy).is_some();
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
    let poll = if proxy.endpoint().is_some() {
        polls.drift
    } else {
        polls.provisioning
    };
    (poll / 2).min(MAX_CACHE_AGE)
}

/// Looks for an error of cloud-init on the console of an instance that was never healthy. Reads the
/// console only once for each instance.
async fn read_cloud_init_error(
    ctx: &Context,
    proxy: &Proxy,
    provider: &Middleware,
    observed: &Observed,
    now: Timestamp,
) -> Option<String> {
    let id = &observed.instance.as_ref()?.id;
    let verdict = observed.verdict.as_ref()?;
    // The first successful probe sets the latency.
    let never_healthy = verdict.healthy == Some(false) && verdict.latency.is_none();
    let waited_long_enough = verdict.reason == conditions::REASON_PROBE_NEVER_SUCCEEDED
        || object::is_unhealthy_too_long(proxy, now);
    if !never_healthy || !waited_long_enough {
        return None;
    }
    let result = if let Some(result) = ctx.in_memory.console(proxy, id) {
        result
    } else {
        let credentials = observed
            .instance_credentials
            .as_ref()
            .map(|kept| &kept.credentials)
            .or_else(|| observed.auth.credentials())
            .map(InstanceRequest::auth_for);
        let result = read_console(provider, id, credentials.as_ref()).await?;
        ctx.in_memory.record_console(proxy, id, result.clone());
        result
    };
    match result {
        ConsoleResult::Error(line) => Some(line),
        ConsoleResult::NoError => None,
    }
}

/// Reads the console of an instance. Returns `None` if the next pass has to try again.
async fn read_console(
    provider: &Middleware,
    id: &str,
    credentials: Option<&Credentials>,
) -> Option<ConsoleResult> {
    match provider.console(id).await {
        Ok(console) => {
            let console = console.unwrap_or_default();
            let line = cloud_init_errors::find_error(&console, credentials);
            Some(line.map_or(ConsoleResult::NoError, ConsoleResult::Error))
        },
        Err(error) => {
            let text = runtime_kit::chain(&error).to_string();
            tracing::warn!(id, error = text, "cannot read the console of an instance");
            let is_temporary = matches!(
                error.class(),
                ErrorClass::Transient | ErrorClass::RateLimited
            );
            if is_temporary {
                None
            } else {
                Some(ConsoleResult::NoError)
            }
        },
    }
}
