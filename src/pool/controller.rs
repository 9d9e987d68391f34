//! The entry point of the pool controller. A *pass* is one reconciliation of a pool: it reads the
//! members, plans one action, carries it out, writes the status, and schedules the next pass.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use controller_kit::post_params;
use crawl_api::conditions as c;
use crawl_api::pool::{ProxyPool, ProxyPoolStatus};
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::runtime::controller::Action as Next;
use kube::{Api, ResourceExt};
use runtime_kit::decode::Unreadable;
use tracing::Instrument;

use super::context::Context;
use super::error::Error;
use super::lease_counts::{self, LeaseCounts};
use super::list;
use super::list::secrets::ListData;
use super::plan::{self, Action};
use super::read::Observed;
use super::state::PoolState;
use super::{
    act, banned, cooldown_growth, fallback, harmless_edits, history, read, replicas, status,
};

/// The time until the next pass if this one found an outdated cache. A pass also starts as soon as
/// the missing change reaches the cache.
const CACHE_RETRY: Duration = Duration::from_secs(1);

/// The time until the next pass if this one could not use a Secret of an edited template.
const TEMPLATE_RETRY: Duration = Duration::from_secs(5);

/// The time until the next pass if this one could not read the pool's list of proxies.
const LIST_RETRY: Duration = Duration::from_secs(20);

/// How often a pool with `replaceBanned` asks the lease API for bans. It has to poll, because no
/// event reports when the last lease or session that needs a banned member has ended.
const BAN_POLL: Duration = Duration::from_secs(5);

/// How long a pass with few writes sleeps at its end, for each full hundred of members. Every
/// change of a member starts a pass that reads all members, so the pause lets the next pass handle
/// many changes at once.
const PAUSE_PER_HUNDRED_MEMBERS: Duration = Duration::from_millis(20);

/// Runs one pass over a pool.
///
/// # Errors
/// A member or the status could not be written; the pass is repeated.
pub async fn reconcile(pool: Arc<ProxyPool>, ctx: Arc<Context>) -> Result<Next, Error> {
    let span = tracing::info_span!(
        "pool",
        namespace = pool.namespace(),
        name = pool.name_any(),
        uid = pool.uid(),
        generation = pool.metadata.generation,
    );
    let mut pause = Duration::ZERO;
    let result = Box::pin(run_pass(&ctx, &pool, &mut pause).instrument(span)).await;
    if !pause.is_zero() {
        ctx.shutdown
            .run_until_cancelled(ctx.clock.sleep(pause))
            .await;
    }
    result
}

/// Decides when a failed pass is repeated.
#[expect(
    clippy::needless_pass_by_value,
    reason = "the signature that kube-runtime asks for"
)]
pub fn error_policy(pool: Arc<ProxyPool>, error: &Error, ctx: Arc<Context>) -> Next {
    let namespace = pool.namespace();
    let name = pool.name_any();
    let text = runtime_kit::chain(error).to_string();
    if error.is_outdated_cache() {
        tracing::debug!(namespace, name, error = text, "pass repeated");
    } else {
        tracing::warn!(namespace, name, error = text, "pass failed");
    }
    Next::requeue(ctx.states.next_backoff(&*pool))
}

/// Runs the steps of a pass, and returns when the next one is due if no event starts it earlier.
///
/// `pause` is an output too: the time for which [`reconcile`] sleeps afterwards, so that not even an event starts
/// the next pass. It is not part of the result, because it also applies if this pass fails. See
/// [`PAUSE_PER_HUNDRED_MEMBERS`].
async fn run_pass(ctx: &Context, pool: &ProxyPool, pause: &mut Duration) -> Result<Next, Error> {
    if ctx.states.is_outdated(pool) {
        return Ok(Next::requeue(CACHE_RETRY));
    }
    if pool.metadata.deletion_timestamp.is_some() {
        return run_pass_of_deleted_pool(ctx, pool, pause).await;
    }
    let now = ctx.clock.now();
    let elapsed = ctx.clock.elapsed();

    // Read. What needs a request comes before the members, so that those are as fresh as possible.
    // The list is pending during its first download.
    let Poll::Ready(list) = Box::pin(read::read_list(ctx, pool)).await else {
        return Ok(Next::requeue(list::downloads::POLL));
    };
    let ban_view = Box::pin(read::read_bans(ctx, pool)).await;
    // The unreadable Proxies are collected before and after the members are read, because the watch can change them in between.
    let mut unreadable = ctx.unreadable.all();
    let mut observed = observe(ctx, pool, list, now, elapsed);
    unreadable.extend(ctx.unreadable.all());
    *pause = pause_for(observed.proxies.len());
    let history = history::with_ends_of_members(pool, &observed.proxies);
    if let Some(problem) = unreadable_member(&unreadable, &observed.proxies) {
        let mut status = status::with_unreadable_member(pool, &problem, now);
        status.history = history;
        write_status(ctx, pool, status).await?;
        return Ok(Next::await_change());
    }
    report_exhausted_placements(ctx, pool, &observed.newly_exhausted).await;
    observed.edits = Box::pin(harmless_edits::find(ctx, pool, &observed.proxies)).await;

    // Plan. The banned members are marked as outdated first, so that the plan replaces them.
    let mut state = PoolState::new(pool, &observed, now);
    let mut fill_in_failure = None;
    if pool.spec.replicas.is_none() {
        match Box::pin(replicas::fill_in(ctx, pool, state.replicas)).await {
            Ok(()) => return Ok(Next::requeue(CACHE_RETRY)),
            Err(error) if error.is_outdated_cache() => return Err(error),
            // The pool knows its size anyway, so it goes on.
            Err(error) => fill_in_failure = Some(error),
        }
    }
    record_download_history(ctx, pool, &state);
    let ban_plan = ban_view.and_then(|view| banned::plan_bans(pool, &state.members, &view, now));
    if let Some(ban_plan) = &ban_plan {
        ban_plan.mark(&mut state.members);
    }
    let mut action = plan::plan(&state);
    // Counting leases costs a request, so it is done only if the plan asks for it.
    if action == Action::CountLeases {
        state.lease_counts = ctx.leases.count(pool, &*ctx.clock).await;
        action = plan::plan(&state);
    }
    if action == Action::Nothing {
        action = history::withdraw_causes(&state);
    }
    tracing::debug!(?action, "decided");
    let list_wait = until_next_read_of_list(&observed, &action);

    // Act. `observed` would keep the old states of all members in memory while the writes go on.
    drop(observed);
    let has_many_writes = action.size() >= plan::MIN_BATCH;
    let failure = Box::pin(act::act(ctx, pool, action)).await.err();
    let failure = failure.or(fill_in_failure);

    // Write the status, even if the action has failed, so that it shows the failure.
    let shown_failure = failure.as_ref().filter(|error| !error.is_outdated_cache());
    let mut status = status::compute_status(pool, &state, shown_failure, now);
    status.history = history;
    banned::set_status(&mut status, ban_plan, now);
    if let Some(pools) = &ctx.pools {
        fallback::set_condition(&mut status, pool, pools, now);
    }
    write_status(ctx, pool, status).await?;
    if let Some(failure) = failure {
        return Err(failure);
    }
    ctx.states.reset_backoff(pool);
    if has_many_writes {
        // The pause is for collecting small changes. After a whole batch, more work is probably waiting.
        *pause = Duration::ZERO;
    }
    Ok(schedule_next_pass(ctx, pool, &state, list_wait))
}

/// Reads the members from the cache, and adds the pool's list and what its AutoScaler allows.
fn observe(
    ctx: &Context,
    pool: &ProxyPool,
    list: Option<Result<ListData, list::secrets::Unreadable>>,
    now: Timestamp,
    elapsed: Duration,
) -> Observed {
    let mut observed = read::read(
        pool,
        &ctx.proxies,
        &ctx.expectations,
        &ctx.exhausted,
        now,
        elapsed,
    );
    observed.list = match list {
        Some(Ok(list)) => Some(list.within_limit(ctx.max_list_proxies, &observed.proxies)),
        Some(Err(problem)) => Some(Err(problem)),
        None => None,
    };
    if let Some(scalers) = ctx.scalers.get() {
        observed.max_replicas_for_cooldowns = cooldown_growth::max_replicas(pool, &scalers.state());
    }
    observed
}

/// Stores what this pass has learned from the pool's list, if that was downloaded.
fn record_download_history(ctx: &Context, pool: &ProxyPool, state: &PoolState) {
    if let Some(list) = &state.list
        && let Some(history) = list.history.clone()
    {
        let uid = pool.uid().unwrap_or_default();
        ctx.downloads.record(&uid, history, list.needs_download);
    }
}

/// The time until the pool reads its list again, or `None` if it has no list.
fn until_next_read_of_list(observed: &Observed, action: &Action) -> Option<Duration> {
    match &observed.list {
        // The pool polls, because no watch reports a changed permission or the end of an outage.
        Some(Err(_)) => Some(LIST_RETRY),
        // More may be left to do, and an action that wrote only Secrets starts no further pass.
        Some(Ok(_)) if *action != Action::Nothing => Some(CACHE_RETRY),
        Some(Ok(_)) => Some(list::member_secrets::RESYNC),
        None => None,
    }
}

/// Schedules the next pass for the first time at which something may change without an event.
fn schedule_next_pass(
    ctx: &Context,
    pool: &ProxyPool,
    state: &PoolState,
    list_wait: Option<Duration>,
) -> Next {
    let uid = pool.uid().unwrap_or_default();
    let awaits_lease_api = matches!(state.lease_counts, LeaseCounts::Awaited(_));
    let replaces_banned = pool.spec.replace_banned.is_some();
    let waits = [
        ctx.expectations.next_expiry(pool, ctx.clock.elapsed()),
        awaits_lease_api.then_some(lease_counts::RETRY),
        state.next_change,
        list_wait,
        state.template_problem.as_ref().map(|_| TEMPLATE_RETRY),
        replaces_banned.then_some(BAN_POLL),
        ctx.downloads.take_next_check(&uid),
    ];
    match waits.into_iter().flatten().min() {
        Some(wait) => Next::requeue(wait),
        None => Next::await_change(),
    }
}

/// Publishes a warning for each placement that has just stopped giving members a machine.
async fn report_exhausted_placements(ctx: &Context, pool: &ProxyPool, messages: &[String]) {
    for message in messages {
        tracing::info!(message, "placement exhausted");
        ctx.events
            .publish_warning(
                pool,
                "Place",
                c::REASON_PLACEMENT_EXHAUSTED,
                message.clone(),
            )
            .await;
    }
}

/// Runs a pass over a pool that is being deleted. It writes only the status, because Kubernetes'
/// garbage collector deletes the members.
async fn run_pass_of_deleted_pool(
    ctx: &Context,
    pool: &ProxyPool,
    pause: &mut Duration,
) -> Result<Next, Error> {
    let now = ctx.clock.now();
    let observed = read::read(
        pool,
        &ctx.proxies,
        &ctx.expectations,
        &ctx.exhausted,
        now,
        ctx.clock.elapsed(),
    );
    *pause = pause_for(observed.proxies.len());
    let state = PoolState::new(pool, &observed, now);
    let mut status = status::of_deleted_pool(pool, &state, now);
    status.history = history::with_ends_of_members(pool, &observed.proxies);
    write_status(ctx, pool, status).await?;
    Ok(Next::await_change())
}

fn pause_for(members: usize) -> Duration {
    let hundreds = u32::try_from(members / 100).unwrap_or(0);
    PAUSE_PER_HUNDRED_MEMBERS * hundreds
}

/// Describes the first member that cannot be read. It may look outdated or unready, so no decision can rely on it.
fn unreadable_member(
    unreadable: &[Arc<Unreadable<Proxy>>],
    members: &[Arc<Proxy>],
) -> Option<String> {
    let is_member = |uid| members.iter().any(|member| &member.metadata.uid == uid);
    unreadable
        .iter()
        .filter(|proxy| is_member(&proxy.identity.uid))
        .map(ToString::to_string)
        .min()
}

/// Writes the status if it has changed, and publishes events for changed conditions.
async fn write_status(
    ctx: &Context,
    pool: &ProxyPool,
    status: ProxyPoolStatus,
) -> Result<(), Error> {
    if pool.status.as_ref() == Some(&status) {
        return Ok(());
    }
    let before = pool.status.clone().unwrap_or_default().conditions;
    let after = status.conditions.clone();
    let mut changed = pool.clone();
    changed.status = Some(status);
    let namespace = pool.namespace().unwrap_or_default();
    let api: Api<ProxyPool> = Api::namespaced(ctx.client.clone(), &namespace);
    let written = api
        .replace_status(&pool.name_any(), &post_params(), &changed)
        .await
        .map_err(Error::Status)?;
    ctx.states
        .record_write(pool, written.resource_version().as_deref());
    ctx.events
        .publish_pool_transitions(pool, &before, &after)
        .await;
    if let Some(lines) = changed_lines(&before, &after) {
        ctx.events
            .publish_warning(pool, c::LIST_VALID, c::REASON_INVALID_LINES, lines)
            .await;
    }
    Ok(())
}

/// The message about the unused lines of a list, if the list had such lines before and the message
/// has changed. The condition keeps its reason in that case, so no transition reports it.
fn changed_lines(before: &[Condition], after: &[Condition]) -> Option<String> {
    let old = c::find(before, c::LIST_VALID)?;
    let new = c::find(after, c::LIST_VALID)?;
    let keeps_reason =
        old.reason == c::REASON_INVALID_LINES && new.reason == c::REASON_INVALID_LINES;
    if keeps_reason && old.message != new.message {
        Some(new.message.clone())
    } else {
        None
    }
}
