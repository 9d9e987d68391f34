//! Works out whether a simulated pool is waiting for something that ends by itself. Such time does
//! not count towards the deadlines by which the pool has to reach its spec.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;

use crate::simulation::cloud::Machine;
use crate::simulation::promises::{is_deleted, spec};
use crate::simulation::world::World;

/// The time within which the default timeouts replace a machine that never serves.
pub(super) const TIME_TO_GIVE_UP: Duration = Duration::from_mins(18);

/// The longest pause before a Proxy's second bad machine is replaced.
const LONGEST_BACKOFF: Duration = Duration::from_mins(64);

/// The time within which the operator calls a cloud again after its outage.
const TIME_TO_CALL_AGAIN: Duration = Duration::from_mins(6);

/// How long a create may count against `limits.createsPerHour`: an hour, and a minute of tolerance.
const CREATE_COUNTS_FOR: Duration = Duration::from_mins(61);

/// Whether the pool waits for something that ends by itself: a drain, a bad machine, an outage, or its limit on creates.
pub(super) fn is_delayed(world: &World, pool: Option<&ProxyPool>) -> bool {
    let now = world.now();
    let is_draining =
        |proxy: &Arc<Proxy>| proxy.is_marked_for_drain() && world.leases_on(proxy) > 0;
    let outage_ends = world.cloud.outage_ends;
    let waits_for_proxy = world
        .proxies()
        .any(|it| is_draining(it) || may_recover(world, it));
    let waits_for_cloud = outage_ends.is_some_and(|end| now < end + TIME_TO_CALL_AGAIN);
    waits_for_proxy || waits_for_cloud || pool.is_some_and(|it| is_out_of_creates(world, it))
}

/// Whether a Proxy's machine does not serve, and the operator still has time to replace it.
fn may_recover(world: &World, proxy: &Proxy) -> bool {
    let now = world.now();
    let Some(machine) = world.machine_of(proxy) else {
        return awaits_next_try(world, proxy);
    };
    if machine.serves(now) {
        return false;
    }
    let backoff = if count_machines_ever(world, proxy) > 1 {
        LONGEST_BACKOFF
    } else {
        Duration::ZERO
    };
    now < failing_since(machine, now) + TIME_TO_GIVE_UP + backoff
}

/// Since when a machine does not serve. One that has not stopped serving has never begun to.
pub(super) fn failing_since(machine: &Machine, now: Duration) -> Duration {
    if machine.serves_until <= now {
        machine.serves_until
    } else {
        machine.created
    }
}

/// Whether a member without a machine may be waiting for the next try in a place whose boots have been repaired.
fn awaits_next_try(world: &World, proxy: &Proxy) -> bool {
    if proxy.pool().is_none() {
        return false;
    }
    let place = spec::place_of_member(proxy);
    let is_recent_failure = |machine: &Machine| {
        machine.fails_to_boot()
            && machine.created >= world.judge.last_resume
            && world.now() < machine.created + LONGEST_BACKOFF
    };
    let mut machines = world.cloud.machines.iter();
    world.cloud.boot_fault(place).is_none()
        && machines.any(|it| it.place() == place && is_recent_failure(it))
}

/// How many machines a Proxy has had, including its present one.
pub(super) fn count_machines_ever(world: &World, proxy: &Proxy) -> usize {
    let uid = proxy.metadata.uid.as_deref();
    let machines = world.cloud.machines.iter();
    machines.filter(|it| Some(it.proxy_uid()) == uid).count()
}

/// Whether a member waits for a machine because `limits.createsPerHour` is used up.
pub(super) fn is_out_of_creates(world: &World, pool: &ProxyPool) -> bool {
    let recent = world
        .cloud
        .machines
        .iter()
        .filter(|it| world.now() < it.created + CREATE_COUNTS_FOR);
    // One is added, because the operator also counts a create whose result it does not know.
    let is_used_up = spec::create_limit(pool).is_some_and(|limit| recent.count() + 1 >= limit);
    is_used_up
        && world
            .members()
            .any(|it| !is_deleted(it) && world.machine_of(it).is_none())
}
