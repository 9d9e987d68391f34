//! Checks a simulated pool with `usePaidTime`, at a cloud that bills whole hours.
//!
//! When such a pool shrinks, the members that it no longer needs become *surplus*. The pool has to
//! keep their machines while these are paid for, use them again before it buys others, and delete
//! idle ones before another hour begins. `world.judge` has what the checks remember, and the
//! operator is *hindered* while it is down or its watches lag.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::{Breach, NOTICE_TIME, Promise, is_deleted, is_ready, require, spec, view};
use crate::simulation::cloud::Machine;
use crate::simulation::world::World;

/// The last part of a paid hour, in which the pool deletes an idle machine.
const LAST_MINUTES: Duration = Duration::from_mins(4);

/// The machine of a surplus member, if the pool uses its paid time.
fn paid_machine<'a>(world: &'a World, member: &Proxy) -> Option<&'a Machine> {
    let is_used = world.live_pool()?.uses_paid_time();
    if !is_used || !member.is_surplus() || is_deleted(member) {
        return None;
    }
    let machine = world.machine_of(member)?;
    machine.is_billed_by_the_hour().then_some(machine)
}

/// Whether this surplus member may stay because its machine is paid for by the hour.
pub(super) fn may_stay(world: &World, member: &Proxy) -> bool {
    paid_machine(world, member).is_some() && !member.spec.drain
}

fn is_idle(world: &World, member: &Proxy) -> bool {
    may_stay(world, member) && !member.spec.paused && world.leases_on(member) == 0
}

/// Whether a member waits for the end of its paid hour. The simulation goes on until the pool has deleted it.
pub(super) fn has_idle_member(world: &World) -> bool {
    world.members().any(|member| is_idle(world, member))
}

/// Whether the member could serve in place of a new one.
fn is_reusable(world: &World, pool: &ProxyPool, member: &Proxy) -> bool {
    let works = is_ready(member) && world.has_serving_machine(member) && !member.spec.drain;
    let is_up_to_date = world.judge.of(member).last_replaceable != Some(world.now());
    let is_open = spec::placement_of(pool, member).is_some_and(|it| !it.paused);
    let has_room = is_open && !spec::is_above_limits(world, pool);
    works && is_up_to_date && has_room
}

/// Records the present time for each member that the pool may delete although it is paid for,
/// because the member is not reusable or the operator is hindered.
pub(super) fn update_records(world: &mut World, pool: &ProxyPool) {
    let now = world.now();
    let is_hindered = world.process.is_hindered(now);
    let members: Vec<_> = world.members().cloned().collect();
    for member in &members {
        if is_hindered || !is_reusable(world, pool, member) {
            world.judge.of_mut(member).last_unwanted = Some(now);
        }
    }
}

/// Whether the member has been reusable for long enough that the operator must have noticed.
fn is_surely_reusable(world: &World, member: &Proxy) -> bool {
    let last_unwanted = world.judge.of(member).last_unwanted;
    last_unwanted.is_none_or(|at| at + NOTICE_TIME < world.now())
}

/// Checks that the pool does not delete this surplus member early in its paid hour, unless it is of
/// no more use.
pub(super) fn check_deletion(world: &World, member: &Proxy) -> Result<(), Breach> {
    let now = world.now();
    let has_paid_time =
        paid_machine(world, member).is_some_and(|it| now + LAST_MINUTES < it.paid_until(now));
    require(
        !has_paid_time || !is_surely_reusable(world, member),
        Promise::UsesPaidTime,
        || format!("{} is deleted early in its paid hour", member.name_any()),
    )
}

/// Checks that a pool that creates a member or buys a machine has no paid surplus member to use instead.
pub(super) fn check_purchase(world: &World) -> Result<(), Breach> {
    let is_still_spare = |seen: &&Arc<Proxy>| {
        let present = world.members().find(|it| it.uid() == seen.uid());
        present.is_some_and(|it| may_stay(world, it) && is_surely_reusable(world, it))
    };
    let spare = view(world)
        .members
        .iter()
        .filter(|seen| seen.is_surplus())
        .find(is_still_spare);
    require(spare.is_none(), Promise::UsesPaidTime, || {
        let name = spare.unwrap().name_any();
        format!("the pool buys a machine, although {name} is paid for")
    })
}

/// Checks that no machine begins a new hour after it has been idle in the last minutes of the one
/// before.
pub(super) fn check_idle_hours(world: &mut World) -> Result<(), Breach> {
    let now = world.now();
    let is_hindered = world.process.is_hindered(now);
    let members: Vec<_> = world.members().cloned().collect();
    for member in &members {
        let could_go = is_idle(world, member) && !is_hindered;
        let record = world.judge.of_mut(member);
        record.idle_since = could_go.then(|| record.idle_since.unwrap_or(now));
        let Some(idle_since) = record.idle_since else {
            continue;
        };
        let machine = world.machine_of(member).unwrap();
        // The machine must be gone by the end of the first hour that leaves the pool time to act.
        let last_chance = machine.paid_until(idle_since + LAST_MINUTES);
        require(now < last_chance, Promise::UsesPaidTime, || {
            format!("{} begins a paid hour while it is idle", member.name_any())
        })?;
    }
    Ok(())
}
