//! Keeps up to date what the checks of a simulated pool remember in `world.judge`, as far as it
//! follows from the pool's spec and from the passing of time. [`update`] runs after each event,
//! before each periodic check, and when the pool creates or deletes a member.
//!
//! A member is *replaceable* once the pool may replace it, and *due* once it has to. The *present
//! update* is the replacement of the due members. A *spread* divides the members among the pool's
//! placements by weight. The operator is *hindered* while it is down or its watches lag.

use std::time::Duration;

use crawl_api::pool::{PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;

use super::{NOTICE_TIME, is_active, is_deleted, paid_time, spec};
use crate::simulation::history::{CLOUD_INIT, LOGIN};
use crate::simulation::world::World;

/// Brings up to date what the checks remember of the members and of the present update.
///
/// The members' records come first, because the three later steps read their prices, and take
/// `last_replaceable == Some(now)` to mean that a member is replaceable at present.
pub(super) fn update(world: &mut World) {
    let Some(pool) = world.pool().cloned() else {
        return;
    };
    let members: Vec<_> = world.members().cloned().collect();
    for member in &members {
        update_due_times(world, &pool, member);
        update_prices(world, &pool, member);
    }
    paid_time::update_records(world, &pool);
    update_lack_of_room(world, &pool);
    update_excuse_for_uneven_spread(world, &pool);
}

/// Records since when the pool may replace a member, and since when it has to. If the reason ends,
/// only `due_since` is cleared, because the operator may already have acted on it.
fn update_due_times(world: &mut World, pool: &ProxyPool, member: &Proxy) {
    let now = world.now();
    let due = compute_due(world, pool, member);
    let is_hindered = world.process.is_hindered(now);
    let record = world.judge.of_mut(member);
    // An operator that is hindered has not seen yet that a reason has ended.
    let may_seem_replaceable = is_hindered && record.last_replaceable.is_some();
    if due.is_replaceable || may_seem_replaceable {
        record.last_replaceable = Some(now);
        record.replaceable_since.get_or_insert(now);
    }
    record.reasons.retain(|it, _| due.reasons.contains(it));
    for reason in &due.reasons {
        record.reasons.entry(*reason).or_insert(now);
    }
    if !due.reasons.is_empty() {
        record.due_since.get_or_insert(now);
        return;
    }
    let was_due = record.due_since.take().is_some();
    if was_due && !is_deleted(member) {
        // The member no longer needs replacing, but the operator may already have created its
        // replacement in the same placement. If the pool keeps both, its spread is uneven.
        world.judge.may_be_uneven = true;
    }
}

/// Whether a member is replaceable, or the operator may still act on a reason that has just ended.
pub(super) fn may_seem_replaceable(world: &World, member: &Proxy) -> bool {
    let last = world.judge.of(member).last_replaceable;
    last.is_some_and(|at| world.now() <= at + NOTICE_TIME)
}

/// Whether a member is up for replacement.
struct Due {
    /// The pool may replace it.
    is_replaceable: bool,
    /// Why the pool has to replace it.
    reasons: Vec<Reason>,
}

/// Why a member is due.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    Template,
    Secret,
    Request,
    Age,
}

fn compute_due(world: &World, pool: &ProxyPool, member: &Proxy) -> Due {
    let mut requests = pool.spec.replace_requests.iter();
    let is_requested = requests.any(|it| spec::is_selected(world, &it.token, member));
    let age = world.now().saturating_sub(world.judge.of(member).created);
    let max_age = pool
        .spec
        .max_age_seconds
        .map(|it| Duration::from_secs(it.into()));
    // The checks run only every ten seconds, so they allow a replacement slightly early. Otherwise
    // the operator could act on a member's age before the checks have noticed it.
    let early_age = age + Duration::from_secs(12);
    // The pool may act on a maximum age a tenth early.
    let may_be_old = max_age.is_some_and(|max| early_age >= max * 9 / 10)
        || spec::rotation(member).is_some_and(|max| early_age >= max);
    let is_old = max_age.is_some_and(|max| age >= max) || spec::has_old_password(world, member);
    let reasons: Vec<_> = [
        (
            Reason::Template,
            member.spec.port != pool.spec.template.spec.port,
        ),
        (Reason::Secret, has_old_secret(world, member)),
        (Reason::Request, is_requested),
        (Reason::Age, is_old),
    ]
    .into_iter()
    .filter_map(|(reason, applies)| applies.then_some(reason))
    .collect();
    Due {
        is_replaceable: may_be_old || !reasons.is_empty(),
        reasons,
    }
}

/// Whether a Secret has changed since the machine of this Proxy was built.
fn has_old_secret(world: &World, proxy: &Proxy) -> bool {
    let Some(machine) = world.machine_of(proxy) else {
        return false;
    };
    let wanted = world.secret_text(CLOUD_INIT, "cloud-init");
    let built_from = machine.request.cloud_init.as_deref().unwrap();
    let shares_password = proxy
        .spec
        .auth
        .as_ref()
        .is_some_and(|it| it.secret_ref.is_some());
    // The first line names the version. The others differ anyway, because the operator fills in
    // the login.
    built_from.lines().next() != wanted.lines().next()
        || (shares_password && machine.password() != world.secret_text(LOGIN, "password"))
}

/// Widens the range of prices that a member has had, so that it includes the present one.
fn update_prices(world: &mut World, pool: &ProxyPool, member: &Proxy) {
    let Some(price) = spec::placement_of(pool, member).map(spec::price_of) else {
        return;
    };
    let record = world.judge.of_mut(member);
    let known = record.prices.clone().unwrap_or(price..=price);
    let lowest = price.min(*known.start());
    let highest = price.max(*known.end());
    record.prices = Some(lowest..=highest);
}

/// Notes that the present update lacks room for a further member. The note lasts until the pool has
/// stopped changing.
fn update_lack_of_room(world: &mut World, pool: &ProxyPool) {
    if lacks_room(world, pool) {
        world.judge.has_lacked_room = true;
    } else if !is_changing(world, pool) {
        world.judge.has_lacked_room = false;
    }
}

/// Whether the pool has to delete a member before it can create a successor.
fn lacks_room(world: &World, pool: &ProxyPool) -> bool {
    let members: Vec<_> = world.members().collect();
    let is_limited =
        |placement: &PoolPlacement| spec::allowance(world, pool, &members, placement) == 0;
    let is_any_limited = spec::open_placements(pool).any(is_limited);
    // In a spread, a successor must not move to another placement only because that is cheaper.
    if spec::is_spread(pool) && is_any_limited {
        return true;
    }
    // A deletion frees money and quota, but no stock.
    let may_free_room = is_any_limited || spec::has_lacked_quota_lately(world);
    may_free_room
        && spec::open_placements(pool).all(|it| is_limited(it) || spec::may_avoid(world, it))
}

/// Whether the pool is in the middle of a change: a member is leaving or may be replaced, or too
/// few members serve.
fn is_changing(world: &World, pool: &ProxyPool) -> bool {
    let now = world.now();
    let is_rolling = world
        .members()
        .any(|it| is_deleted(it) || world.judge.of(it).last_replaceable == Some(now));
    let serving = world
        .members()
        .filter(|it| is_active(it) && world.has_serving_machine(it))
        .count();
    is_rolling || serving < spec::replicas(pool)
}

/// Notes that something explains an uneven spread. The note lasts until the pool is complete and
/// even again.
fn update_excuse_for_uneven_spread(world: &mut World, pool: &ProxyPool) {
    let has_refusal = spec::open_placements(pool).any(|it| spec::may_avoid(world, it));
    let has_displaced_member = world
        .members()
        .any(|member| spec::placement_of(pool, member).is_none_or(|it| it.paused));
    let is_complete = !is_changing(world, pool) && world.members().count() == spec::replicas(pool);
    let is_hindered = world.process.is_hindered(world.now());
    if has_refusal || has_displaced_member || !spec::can_afford_spread(pool) {
        world.judge.may_be_uneven = true;
    } else if is_complete && !spec::is_uneven(world, pool) && !is_hindered {
        world.judge.may_be_uneven = false;
    }
}
