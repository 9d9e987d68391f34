//! Checks each member that a simulated pool *removes*. There are two ways: the pool deletes the
//! member, or marks it as *surplus* because it has shrunk. Either needs a reason, has to take the
//! members in the right order, and has to leave enough of them ready.
//!
//! A member is *replaceable* once the pool may replace it, and *due* once it has to. An *update* is
//! the replacement of the due members. The pool is judged by its *view*, which is what its cache
//! showed when it began to reconcile. `world.judge` has what the checks remember.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::staying;
use crate::simulation::promises::records::Reason;
use crate::simulation::promises::{
    Breach, Promise, addresses, is_active, is_ready, paid_time, records, require, spec, view,
};
use crate::simulation::world::World;

/// Members that fall due within this time of each other may be replaced in any order.
const EQUALLY_URGENT_WITHIN: Duration = Duration::from_mins(3);

/// Checks that the pool has a reason to delete this member, and that enough others are ready.
pub(super) fn check_member_deletion(world: &mut World, member: &Arc<Proxy>) -> Result<(), Breach> {
    let name = member.name_any();
    // The member may have become replaceable since the last periodic check.
    records::update(world);
    require(!member.spec.paused, Promise::PausedMembersStay, || {
        format!("the pool has deleted {name}")
    })?;
    let is_replaceable = records::may_seem_replaceable(world, member);
    if member.is_surplus() {
        return check_surplus_deletion(world, member, is_replaceable);
    }
    if !is_replaceable {
        addresses::check_evidence(world, member)?;
        // The pool gives up a member that does not work, and its successor may go elsewhere.
        world.judge.may_be_uneven = true;
    }
    // Only a member that works needs a reason, and has to wait for its turn.
    if world.has_serving_machine(member) && is_ready(member) {
        require(is_replaceable, Promise::NothingIsReplacedUnasked, || {
            format!("nobody has asked to replace {name}")
        })?;
        check_order(world, member)?;
    }
    let min_ready = view(world).pool.spec.strategy.min_ready_seconds;
    record_and_check_removal(world, member, min_ready)
}

/// Checks that the deletion of a surplus member wastes no paid time, and ends no lease without a
/// reason. Its removal was recorded and checked when it became surplus.
fn check_surplus_deletion(
    world: &World,
    member: &Proxy,
    is_replaceable: bool,
) -> Result<(), Breach> {
    paid_time::check_deletion(world, member)?;
    let has_reason = is_replaceable
        || world.leases_on(member) == 0
        || view(world).pool.spec.surplus_timeout_seconds.is_some();
    require(has_reason, Promise::LeasesOutlastDrains, || {
        format!("shrinking ends the leases of {}", member.name_any())
    })
}

/// Checks that no other ready member fell due long before the one that is deleted. A member that its
/// owner has drained serves nobody, so it may go at any time.
fn check_order(world: &World, deleted: &Proxy) -> Result<(), Breach> {
    if deleted.spec.drain {
        return Ok(());
    }
    let earliest = world.judge.of(deleted).replaceable_since.unwrap();
    let is_overtaken = |other: &&Arc<Proxy>| {
        // An operator that has restarted does not know who fell due first before its start.
        let due = known_due_time(world, other).map(|it| it.max(world.process.started));
        let still_serves = world
            .members()
            .any(|it| it.uid() == other.uid() && is_active(it) && is_ready(it));
        still_serves
            && !other.spec.paused
            && due.is_some_and(|due| due + EQUALLY_URGENT_WITHIN < earliest)
    };
    let overtaken = staying(world).find(is_overtaken);
    require(overtaken.is_none(), Promise::FirstDueGoesFirst, || {
        format!(
            "{} was due long before {}",
            overtaken.unwrap().name_any(),
            deleted.name_any()
        )
    })
}

/// Since when a member is due, as far as its pool can know. A reason that the owner has taken back
/// no longer counts.
fn known_due_time(world: &World, member: &Proxy) -> Option<Duration> {
    let reasons = world.judge.of(member).reasons.iter();
    let known_time = |(reason, since): (&Reason, &Duration)| match reason {
        Reason::Template => estimate_after_lost_successor(world, member).unwrap_or(*since),
        Reason::Secret | Reason::Request | Reason::Age => *since,
    };
    reasons.map(known_time).min()
}

/// If the first member with a later template has been deleted, the pool takes the creation of the
/// oldest remaining one for the time of the edit, as `docs/contributing/pool-promises.md` says.
fn estimate_after_lost_successor(world: &World, member: &Proxy) -> Option<Duration> {
    let records = world.judge.records.values();
    let successors = records.filter(|it| it.port > Some(member.spec.port));
    successors.clone().min_by_key(|it| it.created)?.deleted?;
    let remaining = successors.filter(|it| it.deleted.is_none());
    Some(
        remaining
            .map(|it| it.created)
            .min()
            .unwrap_or_else(|| world.now()),
    )
}

/// Checks that the pool may mark this member as surplus.
pub(super) fn check_shrinking(world: &mut World, member: &Arc<Proxy>) -> Result<(), Breach> {
    let name = member.name_any();
    world.judge.may_be_uneven = true;
    let seen = view(world)
        .members
        .iter()
        .find(|it| it.uid() == member.uid())
        .unwrap();
    require(!seen.spec.paused, Promise::PausedMembersStay, || {
        format!("the pool has marked {name} as surplus")
    })?;
    let not_removed = world
        .members()
        .filter(|it| !world.judge.of(it).is_removed_by_pool)
        .count();
    // The cache may lag, so the pool is right if it has too many members in truth or in its view.
    let present = not_removed.max(staying(world).count());
    let has_too_many = present > spec::replicas(&view(world).pool);
    require(has_too_many, Promise::NothingIsReplacedUnasked, || {
        format!("the pool still needs {name}")
    })?;
    // A member that the owner has drained has to go before any other.
    let drained = staying(world).find(|it| it.spec.drain && !it.spec.paused);
    require(
        seen.spec.drain || drained.is_none(),
        Promise::DrainedMembersGoFirst,
        || {
            format!(
                "{name} has to go, and {} stays",
                drained.unwrap().name_any()
            )
        },
    )?;
    addresses::check_newest_go_first(world, seen, present)?;
    // Unlike in an update, a member counts here as soon as it is ready.
    let min_ready_seconds = 0;
    record_and_check_removal(world, member, min_ready_seconds)
}

/// Records that the pool removes a member, and checks that enough others are ready. The pool need
/// not make up for a member that the owner has drained or paused, nor for a *bystander*, which
/// fails although this update has neither created it nor has to replace it.
fn record_and_check_removal(
    world: &mut World,
    removed: &Proxy,
    min_ready_seconds: u32,
) -> Result<(), Breach> {
    let ready_by = world.clock.now() - Duration::from_secs(min_ready_seconds.into());
    let is_available = |member: &Proxy| {
        is_ready(member) && member.condition(c::READY).unwrap().last_transition_time.0 <= ready_by
    };
    // This comes before the removal is recorded, which takes the member out of `staying`.
    let was_ready =
        staying(world).any(|it| it.uid() == removed.uid() && is_available(it) && !it.spec.drain);
    world.judge.of_mut(removed).is_removed_by_pool = true;

    // For a member that was never replaceable, this is the start of the simulation.
    let update_began = world
        .judge
        .of(removed)
        .replaceable_since
        .unwrap_or_default();
    let counts_as_ready = |member: &&Arc<Proxy>| {
        let record = world.judge.of(member);
        let is_bystander = record.due_since.is_none() && record.created <= update_began;
        let is_set_aside = member.spec.drain || member.spec.paused;
        is_available(member) || is_set_aside || is_bystander
    };
    // The removal of a member that was not ready takes nothing away, and so is always allowed.
    let left = staying(world).filter(counts_as_ready).count();
    let floor = fewest_ready_members(world);
    require(
        !was_ready || left >= floor,
        Promise::EnoughMembersServe,
        || {
            format!(
                "without {} the pool has {left} members instead of {floor}",
                removed.name_any()
            )
        },
    )
}

/// How many members have to stay ready: the pool's target size, less `maxUnavailable`.
fn fewest_ready_members(world: &World) -> usize {
    let pool = &view(world).pool;
    let members: Vec<_> = view(world).members.iter().collect();
    // The pool's target size is `replicas`, or less if the limits do not allow that many.
    let allowances =
        spec::open_placements(pool).map(|it| spec::allowance(world, pool, &members, it));
    let room = allowances.min().unwrap_or(0);
    let present = members.iter().filter(|it| !it.is_surplus()).count();
    let size = spec::replicas(pool).min(present.saturating_add(room));
    // An update without room for a further member may delete one first.
    let unavailable = if world.judge.has_lacked_room {
        spec::max_unavailable(pool).max(1)
    } else {
        spec::max_unavailable(pool)
    };
    size.saturating_sub(unavailable)
}
