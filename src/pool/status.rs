//! Computes the status of a pool: the numbers of its members, and its conditions. It does no I/O.
//!
//! A *rollout* is a rolling update, which replaces the *outdated* members. It *deletes first* if
//! there is no room to create a successor beforehand. The condition `Withheld` says what keeps the
//! pool from acting, such as a limit or a paused member.

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::names;
use crawl_api::pool::{ProxyPool, ProxyPoolStatus};
use crawl_api::progress::Progress;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use runtime_kit::plural::{count, count_with};

use super::cooldown_growth::grows_for_cooldowns;
use super::error::Error;
use super::lease_counts::LeaseCounts;
use super::limits::{LimitedBy, SUPPORTED_MEMBERS};
use super::list::members::ListState;
use super::member::{Member, Readiness};
use super::obstacles::{
    compute_overdue_passwords, compute_paused, describe_wait, first_few, withheld_by_pause,
};
use super::placement_status::compute_placements_met;
use super::plan::{Action, plan};
use super::progress::compute_progress;
use super::requests::compute_requests_valid;
use super::rollout::Rollout;
use super::state::PoolState;
use super::surplus::compute_shrinking;
use super::trials::compute_stopped;
use crate::{placement, references};

/// How many failing members a condition describes.
const MAX_FAILURES: usize = 3;

/// Computes the status, except the parts about bans and fallback pools. `failure` is the write that
/// has just failed, if any.
pub(super) fn compute_status(
    pool: &ProxyPool,
    state: &PoolState,
    failure: Option<&Error>,
    now: Timestamp,
) -> ProxyPoolStatus {
    let rollout = Rollout::of(state);
    let conditions = compute_conditions(pool, state, &rollout, failure, now);
    let mut status = ProxyPoolStatus {
        desired_replicas: i32::try_from(state.replicas).unwrap_or(i32::MAX),
        // A halted or blocked rollout forgets that it deletes first, because there may be room for
        // a surge when it continues.
        delete_first: rollout.delete_first
            && rollout.failures.is_empty()
            && !rollout.is_blocked_by_limit(state),
        grows_for_cooldowns: grows_for_cooldowns(state, &rollout),
        ban_replacement: None,
        failed_boots: state.trials.as_ref().map(|it| it.record.clone()),
        replace_requests: state.requests.clone(),
        selector: Some(format!("{}={}", names::LABEL_POOL, pool.name_any())),
        conditions,
        observed_generation: pool.metadata.generation,
        ..ProxyPoolStatus::default()
    };
    set_counts(&mut status, state);
    status
}

/// Brings the pool's stored conditions up to date.
fn compute_conditions(
    pool: &ProxyPool,
    state: &PoolState,
    rollout: &Rollout,
    failure: Option<&Error>,
    now: Timestamp,
) -> Vec<Condition> {
    let mut conditions = pool.status.clone().unwrap_or_default().conditions;
    let generation = pool.metadata.generation;
    let set_or_remove = |conditions: &mut Vec<Condition>,
                         type_: &str,
                         update: Option<ConditionUpdate>| match update {
        Some(update) => c::set(conditions, update, generation, now),
        None => c::remove(conditions, type_),
    };
    let updates = [
        (c::LIST_VALID, state.list.as_ref().map(list_valid)),
        (c::READY, Some(ready(state, failure))),
        (c::PROGRESSING, Some(progressing(state, rollout))),
        (c::WITHHELD, withheld(state, rollout)),
        (c::SIZE_SUPPORTED, too_large(state)),
        (c::PLACEMENTS_MET, compute_placements_met(state, rollout)),
        (c::REQUESTS_VALID, compute_requests_valid(pool, state)),
        (
            c::PASSWORDS_ROTATED,
            compute_overdue_passwords(state, rollout, now),
        ),
    ];
    for (type_, update) in updates {
        set_or_remove(&mut conditions, type_, update);
    }
    // Releases up to 0.8.0 have stored this condition.
    c::remove(&mut conditions, "PaidTimeUsed");
    // While there are surplus members, the stored condition stays unless there is a newer one.
    if state.surplus.is_empty() {
        c::remove(&mut conditions, c::SHRINKING);
    } else if let Some(shrinking) = compute_shrinking(state) {
        c::set(&mut conditions, shrinking, generation, now);
    }
    let namespaces = invalid_allowed_namespaces(pool);
    set_or_remove(&mut conditions, c::ALLOWED_NAMESPACES_VALID, namespaces);
    let placeholders = references::unknown_placeholder(&pool.spec.template.spec);
    set_or_remove(&mut conditions, c::PLACEHOLDERS_VALID, placeholders);
    // The progress comes last, because it summarises the other conditions.
    compute_progress(&conditions, state, rollout).set(&mut conditions, generation, now);
    conditions
}

/// The condition `AllowedNamespacesValid`, if a part of `spec.allowedNamespaces` is invalid.
fn invalid_allowed_namespaces(pool: &ProxyPool) -> Option<ConditionUpdate> {
    let allowed = pool.spec.allowed_namespaces.as_ref()?;
    let problem = references::allowed_namespaces_problem(allowed)?;
    Some(ConditionUpdate::new(
        c::ALLOWED_NAMESPACES_VALID,
        false,
        c::REASON_INVALID_REFERENCE,
        problem,
    ))
}

/// Sets the numbers of the members that the pool has now, and their price.
fn set_counts(status: &mut ProxyPoolStatus, state: &PoolState) {
    let count = |is_counted: fn(&Member) -> bool| {
        let members = state.members.iter().filter(|member| is_counted(member));
        i32::try_from(members.count()).unwrap_or(i32::MAX)
    };
    status.replicas = count(|_| true);
    status.ready_replicas = count(|member| member.readiness == Readiness::Ready);
    status.updated_replicas = count(|member| member.outdated.is_none());
    status.available_replicas = count(|member| member.available);
    status.surplus_replicas = i32::try_from(state.surplus.len())
        .ok()
        .filter(|members| *members > 0);
    status.price_per_hour.clone_from(&state.price_per_hour);
}

/// The status of a pool that does nothing because one of its members cannot be decoded. It is the
/// stored status, with conditions that name the problem.
pub(super) fn with_unreadable_member(
    pool: &ProxyPool,
    problem: &str,
    now: Timestamp,
) -> ProxyPoolStatus {
    let mut status = pool.status.clone().unwrap_or_default();
    let message = format!("{problem}; the pool changes no members until you correct this field");
    let stalled = Progress::Stalled(c::REASON_MEMBER_UNREADABLE.into(), message.clone());
    stalled.set(&mut status.conditions, pool.metadata.generation, now);
    let withheld = ConditionUpdate::new(c::WITHHELD, true, c::REASON_MEMBER_UNREADABLE, message);
    c::set(
        &mut status.conditions,
        withheld,
        pool.metadata.generation,
        now,
    );
    status
}

/// The status of a pool that is being deleted. A deletion in the foreground waits for its members, so the status keeps counting
/// them, and names those that are paused.
pub(super) fn of_deleted_pool(
    pool: &ProxyPool,
    state: &PoolState,
    now: Timestamp,
) -> ProxyPoolStatus {
    let mut status = pool.status.clone().unwrap_or_default();
    status.desired_replicas = 0;
    set_counts(&mut status, state);
    let generation = pool.metadata.generation;
    let ready = ConditionUpdate::new(
        c::READY,
        false,
        c::REASON_DELETING,
        "the pool is being deleted",
    );
    c::set(&mut status.conditions, ready, generation, now);
    match withheld_by_pause(state.paused_terminating.iter().cloned()) {
        Some(withheld) => c::set(&mut status.conditions, withheld, generation, now),
        None => c::remove(&mut status.conditions, c::WITHHELD),
    }
    status
}

/// Writes `1 member is` or `2 members are`.
fn members_are(number: usize) -> String {
    count_with(number, "member is", "members are")
}

/// The condition `ListValid` of a pool that gets its members from a list of proxies.
fn list_valid(list: &ListState) -> ConditionUpdate {
    if let Some((reason, message)) = &list.problem {
        return ConditionUpdate::new(c::LIST_VALID, false, reason, message.as_str());
    }
    let mut message = format!("the list has {}", count(list.endpoints, "endpoint"));
    if let Some(ignored) = &list.ignored_columns {
        message = format!("{message}; {ignored}");
    }
    ConditionUpdate::new(c::LIST_VALID, true, c::REASON_LIST_READ, message)
}

/// The condition `SizeSupported`, if the pool asks for more members than pools are tested with.
fn too_large(state: &PoolState) -> Option<ConditionUpdate> {
    let (field, size) = match &state.list {
        Some(list) => ("spec.external.listFrom", list.lines),
        None => ("spec.replicas", state.replicas),
    };
    (size > SUPPORTED_MEMBERS).then(|| {
        let message = format!(
            "{field} asks for {size} members, and pools are tested with up to {SUPPORTED_MEMBERS}. Split the pool, \
             and raise the memory limits of both servers, whose defaults are for {SUPPORTED_MEMBERS} proxies in all"
        );
        ConditionUpdate::new(c::SIZE_SUPPORTED, false, c::REASON_POOL_TOO_LARGE, message)
    })
}

/// The condition `Ready`.
fn ready(state: &PoolState, failure: Option<&Error>) -> ConditionUpdate {
    let condition =
        |status, reason, message: String| ConditionUpdate::new(c::READY, status, reason, message);
    if let Some(failure) = failure {
        return condition(false, c::REASON_MEMBER_WRITE_FAILED, failure.message());
    }
    let PoolState {
        replicas,
        members,
        unpriced,
        ..
    } = state;
    if let Some((reason, message)) = state.list.as_ref().and_then(|list| list.problem.as_ref())
        && *replicas == 0
    {
        return condition(false, reason, message.clone());
    }
    if *replicas == 0 {
        return condition(false, c::REASON_SCALED_TO_ZERO, "replicas is 0".into());
    }
    let ready = members
        .iter()
        .filter(|member| member.readiness == Readiness::Ready)
        .count();
    let mut message = if ready > *replicas {
        format!("{ready} of {replicas} members are ready")
    } else {
        format!("{ready} of {} ready", members_are(*replicas))
    };
    if ready < *replicas {
        message += &describe_wait(state, members.len() < *replicas);
    }
    if *unpriced > 0 {
        let free = count_with(
            unpriced,
            "member has no pricePerHour and counts",
            "members have no pricePerHour and count",
        );
        message = format!("{message}; {free} as 0 for the limit");
    }
    if ready < *replicas {
        condition(false, c::REASON_MEMBERS_NOT_READY, message)
    } else {
        condition(true, c::REASON_ALL_MEMBERS_READY, message)
    }
}

/// The condition `Progressing`, which says how far the rollout has come.
fn progressing(state: &PoolState, rollout: &Rollout) -> ConditionUpdate {
    let condition =
        |status, reason, message| ConditionUpdate::new(c::PROGRESSING, status, reason, message);
    let Rollout {
        delete_first,
        failures,
        ..
    } = rollout;
    let live_outdated = state.live_members().filter(|it| it.outdated.is_some());
    let outdated = live_outdated.count() + state.outdated_paused_terminating;
    let updated = state
        .members
        .iter()
        .filter(|it| it.outdated.is_none())
        .count();
    if outdated == 0 && !delete_first {
        let message = "all members match the template".to_owned();
        return condition(true, c::REASON_ROLLOUT_COMPLETE, message);
    }
    let progress = format!("{updated} of {} updated", members_are(updated + outdated));
    if let Some(problem) = &state.template_problem {
        let message = format!(
            "{progress}. The pool replaces no member until it can tell whether the template asks for other machines: {problem}"
        );
        return condition(false, c::REASON_ROLLOUT_HALTED, message);
    }
    if (rollout.outdated > 0 || *delete_first) && !failures.is_empty() {
        let message = describe_halt(&progress, failures);
        return condition(false, c::REASON_ROLLOUT_HALTED, message);
    }
    if rollout.is_blocked_by_limit(state) {
        let message = format!("{progress}. The others cannot be replaced: see Withheld");
        return condition(true, c::REASON_ROLLING_OUT, message);
    }
    if *delete_first {
        let message = describe_deleting_first(&progress, state);
        return condition(true, c::REASON_DELETING_FIRST, message);
    }
    let mut message = match state.terminating {
        0 => progress,
        terminating => format!(
            "{progress}, {} being deleted",
            count_with(terminating, "is", "are")
        ),
    };
    message += &describe_wait_in_rollout(state);
    condition(true, c::REASON_ROLLING_OUT, message)
}

/// The message of a rollout that has halted because these new members fail.
fn describe_halt(progress: &str, failures: &[String]) -> String {
    let mut described: Vec<_> = failures.iter().take(MAX_FAILURES).cloned().collect();
    if failures.len() > MAX_FAILURES {
        described.push(format!("and {} more", failures.len() - MAX_FAILURES));
    }
    format!(
        "{progress}, and {}: {}. The rollout continues when they recover, or when \
         the template, its Secret or the placements change",
        count_with(failures.len(), "of these fails", "of these fail"),
        described.join("; ")
    )
}

/// The message of a rollout that deletes each member before it creates the successor.
fn describe_deleting_first(progress: &str, state: &PoolState) -> String {
    let lacking = state
        .members
        .iter()
        .filter(|member| member.lacks_capacity)
        .count();
    let mut message = format!(
        "{progress}. There is no room for one more (quota, limits.replicas or \
         limits.pricePerHour), so each member is deleted before another is created"
    );
    if lacking > 0 {
        message = format!(
            "{message}. The provider has no room for {}. If this persists, add a placement, or lower replicas, which deletes machines",
            count(lacking, "member")
        );
    }
    message += &describe_wait_in_rollout(state);
    message
}

/// The clause that says what a rollout waits for.
fn describe_wait_in_rollout(state: &PoolState) -> String {
    let needs_new_members = true;
    describe_wait(state, needs_new_members)
}

/// The condition `Withheld`, which says why the pool has fewer members than `replicas`, or keeps
/// members that should go.
fn withheld(state: &PoolState, rollout: &Rollout) -> Option<ConditionUpdate> {
    if let LeaseCounts::Awaited(error) = &state.lease_counts
        && plan(state) == Action::AwaitLeases
    {
        let message = format!(
            "members have to be deleted, but it is unknown which of them have leases: {error}"
        );
        return Some(ConditionUpdate::new(
            c::WITHHELD,
            true,
            c::REASON_LEASE_API_UNAVAILABLE,
            message,
        ));
    }
    let limited = compute_stopped(state).or_else(|| limited(state, rollout));
    match (compute_paused(state, rollout), limited) {
        (Some(paused), Some(mut limited)) => {
            limited.message = format!("{}. Also, {}", limited.message, paused.message);
            Some(limited)
        },
        (paused, limited) => paused.or(limited),
    }
}

/// The condition `Withheld`, if a limit is in the way.
fn limited(state: &PoolState, rollout: &Rollout) -> Option<ConditionUpdate> {
    let replicas = state.replicas;
    let blocked = rollout.is_blocked_by_limit(state);
    if !blocked && rollout.desired >= replicas {
        return None;
    }
    let (reason, limit) = match state.headroom.limited_by.as_ref()? {
        // The condition Ready reports the first, and `compute_stopped` the second.
        LimitedBy::PausedPlacements | LimitedBy::FailedBoots => return None,
        LimitedBy::Replicas(limit) => (
            c::REASON_REPLICA_LIMIT,
            format!("limits.replicas ({limit})"),
        ),
        LimitedBy::PricePerHour(limit) => (
            c::REASON_PRICE_LIMIT,
            format!("limits.pricePerHour ({limit})"),
        ),
    };
    let message = if blocked {
        format!(
            "{limit} allows fewer than the present {}, so {}. Raise the limit, or lower replicas, which deletes machines",
            count(state.members.len() + state.surplus.len(), "member"),
            count_with(
                rollout.outdated,
                "outdated one could not be replaced and stays",
                "outdated ones could not be replaced and stay"
            )
        )
    } else {
        format!(
            "{limit} allows {} of {}",
            rollout.desired,
            count(replicas, "member")
        )
    };
    // The price limit might pay for more members in a placement that the pool avoids.
    let avoided = state
        .placements
        .iter()
        .filter(|it| it.exhausted && !it.placement.paused);
    let message = match first_few(avoided.map(|it| placement::describe(&it.placement))) {
        Some(names) if reason == c::REASON_PRICE_LIMIT && !blocked => format!(
            "{message}; the pool avoids {names} for lack of working machines, and kubectl px resume lets it try again"
        ),
        Some(_) | None => message,
    };
    Some(ConditionUpdate::new(c::WITHHELD, true, reason, message))
}
