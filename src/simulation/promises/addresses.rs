//! Checks that the simulated operator gives up a working address only for a reason.
//!
//! A machine *has served* once its Proxy has been healthy with it. It may go if its owner has asked
//! for that, which the other checks judge, or on *evidence* against it:
//!
//! - It is a spot machine, and is stopped.
//! - It has been dead or stopped for `unhealthyTimeoutSeconds`. It is not drained, and few others
//!   fail with it, unless the owner has run `kubectl px resume`.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::actions::staying;
use super::{
    Breach, LONGEST_LAG, NOTICE_TIME, Promise, is_active, is_ready, records, require, spec, view,
};
use crate::simulation::cloud::{Machine, StopCause};
use crate::simulation::kubernetes::Author;
use crate::simulation::world::World;

/// The time within which the status of a Proxy shows that its machine is down.
const TIME_TO_SHOW_FAILURE: Duration = Duration::from_mins(3);

/// Records that the machine of this Proxy has served, if its status says so.
pub(super) fn record_service(world: &mut World, proxy: &Proxy) {
    let machine = world.machine_of(proxy);
    let served =
        machine.filter(|it| proxy.is_healthy() && names(proxy, it) && it.serves(world.now()));
    if let Some(key) = served.map(|it| it.key.clone()) {
        world.judge.served.insert(key);
    }
}

/// Whether the status of the Proxy names this machine.
fn names(proxy: &Proxy, machine: &Machine) -> bool {
    let id = proxy.status.as_ref().and_then(|it| it.provider_id.as_ref());
    id.is_some_and(|id| machine.has_id(id))
}

/// The machine of a Proxy, if it has served and is not being deleted.
fn served_machine<'a>(world: &'a World, proxy: &Proxy) -> Option<&'a Machine> {
    let machine = world.machine_of(proxy)?;
    let has_served = world.judge.served.contains(&machine.key);
    (has_served && machine.deleted == Duration::MAX).then_some(machine)
}

/// The present outage of a machine, or one whose end the operator may not have noticed yet. It may
/// also have missed a short time between two outages.
pub(super) fn last_outage(world: &World, machine: &Machine) -> Option<Range<Duration>> {
    let now = world.now();
    let mut outage = now.min(machine.serves_until)..now;
    for earlier in machine.past_outages.iter().rev() {
        if earlier.end + NOTICE_TIME >= outage.start {
            outage.start = earlier.start;
        }
    }
    (machine.stop_cause.is_some() || !outage.is_empty()).then_some(outage)
}

/// Checks that the operator may give up the machine of this Proxy, although nobody has asked for it.
pub(super) fn check_evidence(world: &World, proxy: &Proxy) -> Result<(), Breach> {
    let objection = reason_to_keep(world, proxy);
    require(objection.is_none(), Promise::ServedMachinesStay, || {
        let name = proxy.name_any();
        format!(
            "{name} loses a machine that has served and {}",
            objection.unwrap()
        )
    })
}

/// Why the Proxy has to keep its machine. It is `None` if that has never served, or if there is
/// evidence against it.
fn reason_to_keep(world: &World, proxy: &Proxy) -> Option<&'static str> {
    let machine = served_machine(world, proxy)?;
    let Some(outage) = last_outage(world, machine) else {
        return Some("still works");
    };
    let drained_since = world.judge.of(proxy).drained_by_owner_since;
    if drained_since.is_some_and(|since| world.now() > since + LONGEST_LAG || since <= outage.start)
    {
        return Some("is drained");
    }
    let may_be_stopped =
        machine.stop_cause != Some(StopCause::Breakdown) || !machine.past_outages.is_empty();
    if machine.request.placement.spot && may_be_stopped {
        return None;
    }
    // Times in objects have whole seconds, so the operator may be up to one early.
    let lasts = outage.end.saturating_sub(outage.start) + Duration::from_secs(1);
    if lasts < Duration::from_secs(proxy.spec.unhealthy_timeout_seconds.into()) {
        return Some("has been down for less than unhealthyTimeoutSeconds");
    }
    let is_resumed = world.judge.last_resume >= outage.start;
    (fails_with_many(world, proxy) && !is_resumed).then_some("fails together with many others")
}

/// Whether more than one member and more than a fifth of the pool are down, as the operator must know by now.
fn fails_with_many(world: &World, proxy: &Proxy) -> bool {
    let is_down = |other: &&Arc<Proxy>| {
        let is_set_aside = other.spec.drain || other.spec.paused || !is_active(other);
        let since =
            served_machine(world, other).map(|it| it.serves_until.max(world.process.started));
        let is_shown =
            since.is_some_and(|it| it.saturating_add(TIME_TO_SHOW_FAILURE) < world.now());
        is_shown && !is_set_aside && other.uid() != proxy.uid()
    };
    let others = world.members().filter(is_down).count();
    proxy.pool().is_some() && others > 0 && (others + 1) * 5 > world.members().count()
}

/// Checks a write of the operator that keeps a Proxy: it must not forget a machine, nor take a
/// surplus member back in order to push out one that has to stay.
pub(super) fn check_change(world: &World, before: &Proxy, after: &Proxy) -> Result<(), Breach> {
    let forgotten =
        served_machine(world, before).filter(|it| names(before, it) && !names(after, it));
    require(forgotten.is_none(), Promise::ServedMachinesStay, || {
        format!("{} forgets a machine that still exists", after.name_any())
    })?;
    if !before.is_surplus() || after.is_surplus() {
        return Ok(());
    }
    let has_to_stay = |member: &&Arc<Proxy>| {
        let is_kept = reason_to_keep(world, member).is_some();
        is_active(member) && is_kept && !records::may_seem_replaceable(world, member)
    };
    require(
        staying(world).filter(has_to_stay).count() < spec::replicas(&view(world).pool),
        Promise::ServedMachinesStay,
        || {
            format!(
                "the pool takes {} back, although no member may go",
                after.name_any()
            )
        },
    )
}

/// Checks that a pool with `present` members marks this one as surplus only if it also has to
/// remove all newer ones that are otherwise equal.
pub(super) fn check_newest_go_first(
    world: &World,
    member: &Proxy,
    present: usize,
) -> Result<(), Breach> {
    let pool = &view(world).pool;
    let Some(bought) = purchase_of_plain_member(world, member) else {
        return Ok(());
    };
    let is_newer = |other: &&Arc<Proxy>| {
        let is_bought_later = purchase_of_plain_member(world, other)
            .is_some_and(|it| it > bought + Duration::from_secs(2));
        is_bought_later && spec::place_of_member(other) == spec::place_of_member(member)
    };
    let newer: Vec<_> = staying(world)
        .filter(is_newer)
        .map(|it| it.name_any())
        .collect();
    let excess = present - spec::replicas(pool);
    require(
        newer.len() < excess || pool.spec.max_age_seconds.is_some(),
        Promise::KeepsItsFirstAddresses,
        || format!("{} has to go before the newer {newer:?}", member.name_any()),
    )
}

/// When the machine of a member was bought, if the member is ready, idle and up to date.
fn purchase_of_plain_member(world: &World, member: &Proxy) -> Option<Duration> {
    let machine = served_machine(world, member)?;
    let mut leases = world.leases.iter().filter(|it| it.machine == machine.key);
    let is_idle = leases.all(|it| it.ends + NOTICE_TIME < world.now());
    let is_plain =
        is_ready(member) && is_active(member) && !member.spec.paused && !member.spec.drain;
    let is_up_to_date = !records::may_seem_replaceable(world, member);
    (is_idle && is_plain && is_up_to_date).then_some(machine.created)
}

/// Checks that the operator writes `replicas` only if it is absent, and then keeps the pool's size.
pub(super) fn check_size_is_kept(
    world: &mut World,
    author: Author,
    before: &ProxyPool,
    after: &ProxyPool,
) -> Result<(), Breach> {
    if before.spec.replicas.is_some() {
        world.judge.last_replicas = spec::replicas(before);
    }
    if author != Author::Operator || before.spec.replicas == after.spec.replicas {
        return Ok(());
    }
    // The operator may not have seen the last number. It then knows the one before, or its members.
    let present = staying(world).filter(|it| is_active(it)).count();
    let known = spec::replicas(before);
    let stated = world.judge.last_replicas;
    let written = spec::replicas(after);
    let is_same_size = (present.min(stated)..=known.max(present).max(stated)).contains(&written);
    require(
        before.spec.replicas.is_none() && is_same_size,
        Promise::ServedMachinesStay,
        || format!("a pool with {present} members gets {written} replicas instead of {stated}"),
    )
}
