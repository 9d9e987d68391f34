//! Checks each write to the simulated Kubernetes against the promises of a pool, at the moment when
//! it happens, and notes in `world.judge` what later checks need to know about it.
//!
//! [`creations`] checks a new Proxy. [`removals`] checks a member that the pool deletes, or marks
//! as *surplus* because it has shrunk. This file checks what a pool or a Proxy leaves behind when
//! it is gone. The pool's *view* is what its cache showed when it began to reconcile.

mod creations;
mod removals;

use std::sync::Arc;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{DeletionPolicy, Proxy};
use kube::ResourceExt;

use super::{Breach, Promise, addresses, ends, is_active, is_deleted, report, require, view};
use crate::simulation::kubernetes::{Author, Object, Write};
use crate::simulation::world::World;

/// Checks a write of any object, and updates what the checks remember of it.
pub(in crate::simulation) fn check_write(world: &mut World, write: &Write) {
    let before = write.before.as_ref();
    let after = write.after.as_ref();
    if write.author == Author::Operator {
        world.judge.last_write = world.now();
    }
    let result = match write.object() {
        Object::Proxy(_) => check_proxy(
            world,
            write.author,
            before.and_then(Object::as_proxy),
            after.and_then(Object::as_proxy),
        ),
        Object::Pool(_) => check_pool(world, write.author, before, after.and_then(Object::as_pool)),
        Object::Secret(_) | Object::ConfigMap(_) => Ok(()),
    };
    report(world, result);
}

/// Checks that a pool that is deleted in the foreground is gone only after its machines. It also
/// records that a change of the placements excuses an uneven spread of the members.
fn check_pool(
    world: &mut World,
    author: Author,
    before: Option<&Object>,
    after: Option<&Arc<ProxyPool>>,
) -> Result<(), Breach> {
    let Some(before) = before else {
        return Ok(());
    };
    if let Some(after) = after {
        let before = before.as_pool().unwrap();
        if before.spec.placements != after.spec.placements {
            world.judge.may_be_uneven = true;
        }
        return addresses::check_size_is_kept(world, author, before, after);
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
    // This comes first, because it creates the record of a new Proxy, which all checks expect.
    if let Some(proxy) = after {
        record_state(world, proxy);
        addresses::record_service(world, proxy);
    }
    let Some(before) = before else {
        return creations::check_new_proxy(world, after.unwrap());
    };
    match after {
        Some(after) => ends::check_new_ends(world, before, after)?,
        None => ends::check_gone_proxy(world, before)?,
    }
    if author == Author::Operator && !is_deleted(before) {
        let deletes_it = after.is_none_or(|it| is_deleted(it));
        let marks_it_as_surplus = after.is_some_and(|it| it.is_surplus()) && !before.is_surplus();
        if deletes_it {
            removals::check_member_deletion(world, before)?;
        } else if marks_it_as_surplus {
            removals::check_shrinking(world, before)?;
        } else if let Some(after) = after {
            addresses::check_change(world, before, after)?;
        }
    }
    if after.is_none() {
        world.judge.last_member_change = now;
        world.judge.of_mut(before).deleted.get_or_insert(now);
        check_end_of_proxy(world, before)?;
    }
    Ok(())
}

/// Records since when a Proxy is drained or paused, and that its pool has taken it back.
fn record_state(world: &mut World, proxy: &Proxy) {
    let now = world.now();
    let record = world.judge.of_mut(proxy);
    record.port = proxy.pool().map(|_| proxy.spec.port);
    if is_deleted(proxy) {
        record.deleted.get_or_insert(now);
    }
    if proxy.is_marked_for_drain() {
        record.drain_began.get_or_insert(now);
    } else {
        record.drain_began = None;
    }
    if proxy.spec.drain {
        record.drained_by_owner_since.get_or_insert(now);
    } else {
        record.drained_by_owner_since = None;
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

/// The members that counted towards `replicas` in the pool's view, without those that it has removed since.
pub(super) fn staying(world: &World) -> impl Iterator<Item = &Arc<Proxy>> {
    let members = view(world).members.iter();
    members.filter(|it| !is_deleted(it) && !world.judge.of(it).is_removed_by_pool)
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
pub(super) fn check_leases(world: &World, proxy: &Proxy) -> Result<(), Breach> {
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
