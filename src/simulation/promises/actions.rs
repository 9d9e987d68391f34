//! Checks each write of the simulated operator against the promises of a pool, at the moment when
//! it happens. A check that fails returns a [`Breach`].
//!
//! The pool's decisions are judged by its *view*, which is what its cache showed when it began to
//! reconcile. `world.judge` has what the checks remember. A member *falls due* when it has to be
//! replaced, and is *surplus* if the pool has shrunk and no longer needs it.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{DeletionPolicy, Proxy};
use kube::ResourceExt;

use super::{
    Breach, LONGEST_LAG, NOTICE_TIME, Promise, View, is_active, is_deleted, is_ready, paid_time,
    report, require, spec,
};
use crate::providers::InstanceRequest;
use crate::simulation::cloud::Machine;
use crate::simulation::kubernetes::{Author, Object, Write};
use crate::simulation::world::World;

/// Members that fall due within this time of each other may be replaced in any order.
const EQUALLY_URGENT_WITHIN: Duration = Duration::from_mins(3);

/// A pool that creates more members than this within a minute is taken to be in a loop.
const MAX_NEW_MEMBERS: usize = 100;

/// Checks a write of any object, and updates what the checks remember of it.
pub(in crate::simulation) fn check_write(world: &mut World, write: &Write) {
    let before = write.before.as_ref();
    let after = write.after.as_ref();
    if write.author == Author::Operator {
        world.judge.last_write = world.now();
    }
    if write.author == Author::Owner && write.object().as_secret().is_some() {
        world.judge.last_new_secret = before.map(|_| world.now());
    }
    let result = match write.object() {
        Object::Proxy(_) => check_proxy(
            world,
            write.author,
            before.and_then(Object::as_proxy),
            after.and_then(Object::as_proxy),
        ),
        Object::Pool(_) => check_pool(world, before, after.and_then(Object::as_pool)),
        Object::Secret(_) | Object::ConfigMap(_) => Ok(()),
    };
    report(world, result);
}

/// Checks that a pool that is deleted in the foreground is gone only after its machines.
fn check_pool(
    world: &mut World,
    before: Option<&Object>,
    after: Option<&Arc<ProxyPool>>,
) -> Result<(), Breach> {
    let Some(before) = before else {
        return Ok(());
    };
    if let Some(after) = after {
        if before.as_pool().unwrap().spec.placements != after.spec.placements {
            world.judge.may_be_uneven = true;
        }
        return Ok(());
    }
    let left = world.members().find(|it| world.machine_of(it).is_some());
    require(
        !before.awaits_dependents() || left.is_none(),
        Promise::PoolOutlastsItsMachines,
        || {
            format!(
                "the pool is gone, and {} still has a machine",
                left.unwrap().name_any()
            )
        },
    )
}

/// Checks the creation, change or removal of a Proxy.
fn check_proxy(
    world: &mut World,
    author: Author,
    before: Option<&Arc<Proxy>>,
    after: Option<&Arc<Proxy>>,
) -> Result<(), Breach> {
    let now = world.now();
    if let Some(proxy) = after {
        record_state(world, proxy);
    }
    let Some(before) = before else {
        return check_new_proxy(world, after.unwrap());
    };
    if author == Author::Operator && !is_deleted(before) {
        let deletes_it = after.is_none_or(|it| is_deleted(it));
        let marks_it_as_surplus = after.is_some_and(|it| it.is_surplus()) && !before.is_surplus();
        if deletes_it {
            check_member_deletion(world, before)?;
        } else if marks_it_as_surplus {
            check_shrinking(world, before)?;
        }
    }
    if after.is_none() {
        world.judge.last_member_change = now;
        check_end_of_proxy(world, before)?;
    }
    Ok(())
}

/// Records since when a Proxy is drained or paused, and that its pool has taken it back.
fn record_state(world: &mut World, proxy: &Proxy) {
    let now = world.now();
    let record = world.judge.of_mut(proxy);
    if proxy.is_marked_for_drain() {
        record.drain_began.get_or_insert(now);
    } else {
        record.drain_began = None;
    }
    if proxy.spec.paused {
        record.paused_since.get_or_insert(now);
    } else {
        record.paused_since = None;
    }
    if is_active(proxy) {
        record.is_removed_by_pool = false;
    }
}

/// What the cache showed when the pool's latest reconciliation began.
pub(super) fn view(world: &World) -> &View {
    world.judge.view.as_ref().unwrap()
}

/// Records a new Proxy, and checks that its pool needs it and stays within its limits.
fn check_new_proxy(world: &mut World, member: &Arc<Proxy>) -> Result<(), Breach> {
    world.judge.of_mut(member).created = world.now();
    if member.pool().is_none() {
        return Ok(());
    }
    let pool = Arc::clone(&view(world).pool);
    let record = world.judge.of_mut(member);
    record.tokens = pool
        .spec
        .replace_requests
        .iter()
        .map(|it| it.token.clone())
        .collect();
    record.prices = spec::placement_of(&pool, member)
        .map(spec::price_of)
        .map(|price| price..=price);
    spec::update_records(world);
    paid_time::check_purchase(world)?;
    check_surge(world, &pool)?;
    world.judge.last_member_change = world.now();
    check_rate_of_creates(world)?;
    check_limits(world, &pool)
}

/// Checks that the pool has no more members than `replicas` and `maxSurge` allow. Members count as
/// the pool has seen them, and those that it has created since are added.
fn check_surge(world: &World, pool: &ProxyPool) -> Result<(), Breach> {
    let seen = &view(world).members;
    let unseen = world
        .members()
        .filter(|member| seen.iter().all(|it| it.uid() != member.uid()))
        .filter(|member| is_active(member));
    let active = staying(world).count() + unseen.count();
    require(
        active <= spec::replicas(pool) + spec::max_surge(pool),
        Promise::LimitsHold,
        || format!("the pool has {active} members, which is more than maxSurge allows"),
    )
}

/// Checks that the pool does not create members in a loop.
fn check_rate_of_creates(world: &World) -> Result<(), Breach> {
    let records = world.judge.records.values();
    let recent = records.filter(|it| world.now() < it.created + Duration::from_mins(1));
    require(
        recent.count() <= MAX_NEW_MEMBERS,
        Promise::NothingIsReplacedUnasked,
        || "the pool keeps exchanging its members".into(),
    )
}

/// Checks `limits.replicas` and `limits.pricePerHour`.
fn check_limits(world: &World, pool: &ProxyPool) -> Result<(), Breach> {
    let members = world.members().count();
    require(
        spec::replica_limit(pool).is_none_or(|limit| members <= limit),
        Promise::LimitsHold,
        || format!("the pool has {members} members"),
    )?;
    let cost = *spec::cost(world, pool, world.members()).start();
    require(
        spec::price_limit(pool).is_none_or(|limit| cost <= limit),
        Promise::LimitsHold,
        || format!("the members cost {cost} cents"),
    )
}

/// Checks `limits.createsPerHour` for a new machine. The operator counts creates only since its
/// start, and knows a new limit only after its watch has shown it.
pub(in crate::simulation) fn check_new_machine(world: &mut World, request: &InstanceRequest) {
    let now = world.now();
    // Only members ask for a zone. The Proxy without a pool does not.
    let is_of_pool = |request: &InstanceRequest| request.placement.zone.is_some();
    let has_seen_limit = now > world.judge.last_event + LONGEST_LAG;
    if !has_seen_limit || !is_of_pool(request) {
        return;
    }
    let Some(limit) = world.pool().and_then(|it| spec::create_limit(it)) else {
        return;
    };
    let since = world
        .process
        .started
        .max(now.saturating_sub(Duration::from_mins(59)));
    let created = world
        .cloud
        .machines
        .iter()
        .filter(|it| it.created >= since && is_of_pool(&it.request))
        .count();
    let result = require(created <= limit, Promise::LimitsHold, || {
        format!("the pool has bought {created} machines within an hour")
    });
    report(world, result);
}

/// Checks that the pool has a reason to delete this member, and that enough others are ready.
fn check_member_deletion(world: &mut World, member: &Arc<Proxy>) -> Result<(), Breach> {
    let name = member.name_any();
    spec::update_records(world);
    require(!member.spec.paused, Promise::PausedMembersStay, || {
        format!("the pool has deleted {name}")
    })?;
    let is_replaceable = world
        .judge
        .of(member)
        .last_replaceable
        .is_some_and(|at| world.now() <= at + NOTICE_TIME);
    if member.is_surplus() {
        paid_time::check_deletion(world, member)?;
        let has_reason = is_replaceable
            || world.leases_on(member) == 0
            || view(world).pool.spec.surplus_timeout_seconds.is_some();
        return require(has_reason, Promise::LeasesOutlastDrains, || {
            format!("shrinking ends the leases of {name}")
        });
    }
    if !is_replaceable {
        world.judge.may_be_uneven = true;
    }
    if world.has_serving_machine(member) && is_ready(member) {
        require(is_replaceable, Promise::NothingIsReplacedUnasked, || {
            format!("nobody has asked to replace {name}")
        })?;
        check_order(world, member)?;
    }
    let min_ready = view(world).pool.spec.strategy.min_ready_seconds;
    record_and_check_removal(world, member, min_ready)
}

/// The members that counted towards `replicas` in the pool's view, without those that it has removed since.
fn staying(world: &World) -> impl Iterator<Item = &Arc<Proxy>> {
    let members = view(world).members.iter();
    members.filter(|it| !is_deleted(it) && !world.judge.of(it).is_removed_by_pool)
}

/// Checks that no other ready member fell due long before the one that is deleted.
fn check_order(world: &World, deleted: &Proxy) -> Result<(), Breach> {
    let earliest = world.judge.of(deleted).replaceable_since.unwrap();
    let is_overtaken = |other: &&Arc<Proxy>| {
        let due = world
            .judge
            .of(other)
            .due_since
            .map(|it| it.max(world.process.started));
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

/// Checks that the pool may mark this member as surplus.
fn check_shrinking(world: &mut World, member: &Arc<Proxy>) -> Result<(), Breach> {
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
    let present = not_removed.max(staying(world).count());
    let has_too_many = present > spec::replicas(&view(world).pool);
    require(has_too_many, Promise::NothingIsReplacedUnasked, || {
        format!("the pool still needs {name}")
    })?;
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

/// Checks that a Proxy that is gone leaves neither a lease nor, unless it was abandoned, a machine.
fn check_end_of_proxy(world: &mut World, proxy: &Proxy) -> Result<(), Breach> {
    check_leases(world, proxy)?;
    let is_abandoned = proxy.spec.deletion_policy == DeletionPolicy::Abandon;
    world.judge.of_mut(proxy).is_abandoned = is_abandoned;
    require(
        is_abandoned || world.machine_of(proxy).is_none(),
        Promise::MachinesFollowTheirPolicy,
        || {
            format!(
                "the machine of {} runs on without its Proxy",
                proxy.name_any()
            )
        },
    )
}

/// Checks that a Proxy has no lease left when it or its machine goes.
fn check_leases(world: &World, proxy: &Proxy) -> Result<(), Breach> {
    require(
        world.leases_on(proxy) == 0,
        Promise::LeasesOutlastDrains,
        || {
            format!(
                "{} loses a lease before its drain has ended",
                proxy.name_any()
            )
        },
    )
}

/// Checks that the operator may delete the machine with this index in the cloud's list.
pub(in crate::simulation) fn check_machine_deletion(world: &mut World, index: usize) {
    let result = check_deleted_machine(world, &world.cloud.machines[index]);
    report(world, result);
}

fn check_deleted_machine(world: &World, machine: &Machine) -> Result<(), Breach> {
    let now = world.now();
    let name = machine.proxy_name();
    let record = &world.judge.records[machine.proxy_uid()];
    require(
        !record.is_abandoned,
        Promise::MachinesFollowTheirPolicy,
        || format!("the abandoned machine of {name} is deleted"),
    )?;
    let Some(proxy) = world
        .proxies()
        .find(|it| it.metadata.uid.as_deref() == Some(machine.proxy_uid()))
    else {
        return Ok(());
    };
    // A call to the cloud has no precondition, so a pause takes effect only once the operator has seen it.
    let is_paused = record
        .paused_since
        .is_some_and(|since| now > since + LONGEST_LAG);
    require(!is_paused, Promise::PausedMembersStay, || {
        format!("the machine of {name} is deleted")
    })?;
    check_leases(world, proxy)?;
    // A Proxy without a pool replaces its own machine after a change of a Secret, which the owner may have undone since.
    let is_asked = proxy.pool().is_none()
        && world
            .judge
            .last_new_secret
            .is_some_and(|at| at + LONGEST_LAG >= machine.created);
    // A new machine is replaced if it has got the address of one that has failed.
    let is_new = now < machine.created + NOTICE_TIME;
    let may_be_bad = is_new || !machine.serves(now);
    let has_reason = is_deleted(proxy) || is_asked || may_be_bad;
    require(has_reason, Promise::NothingIsReplacedUnasked, || {
        format!("the machine of {name} is healthy")
    })
}
