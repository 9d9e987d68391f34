//! Checks each machine that the simulated operator creates or deletes, at the moment of its call to
//! the cloud. `world.judge` has what the checks remember.

use std::time::Duration;

use super::actions::check_leases;
use super::{
    Breach, LONGEST_LAG, NOTICE_TIME, Promise, addresses, is_deleted, paid_time, report, require,
    spec,
};
use crate::simulation::cloud::{BOOT_TIMEOUT, Machine};
use crate::simulation::world::World;

/// How long a create surely counts against `limits.createsPerHour`: an hour, less a minute of
/// tolerance.
const CREATE_COUNTS_FOR: Duration = Duration::from_mins(59);

/// How many machines a place may sell within an hour after two have ended there without a probe.
const MAX_FURTHER_TRIES: usize = 4;

/// Checks the machine that the cloud has just sold.
pub(in crate::simulation) fn check_new_machine(world: &mut World) {
    let machine = world.cloud.machines.last().unwrap();
    let result = check_purchase(world, machine);
    report(world, result);
}

fn check_purchase(world: &World, machine: &Machine) -> Result<(), Breach> {
    check_rate_after_early_ends(world, machine)?;
    if machine.is_of_pool() {
        paid_time::check_purchase(world)?;
        check_creates_per_hour(world)?;
        check_end_of_trials(world, machine)?;
    }
    Ok(())
}

/// Checks that the operator slows down in a place whose machines end while they boot. An event or a restart may make
/// it try afresh. Each template counts by itself, so that a bad one does not hold back its correction.
fn check_rate_after_early_ends(world: &World, new: &Machine) -> Result<(), Breach> {
    let now = world.now();
    let place = new.place();
    let since = (world.judge.last_event + LONGEST_LAG)
        .max(world.process.started)
        .max(now.saturating_sub(CREATE_COUNTS_FOR));
    let machines = world.cloud.machines.iter();
    let ended: Vec<_> = machines
        .filter(|it| it.place() == place && it.created >= since)
        .filter(|it| it.request.port == new.request.port)
        .filter(|it| it.fails_to_boot() && it.serves_until <= now)
        .collect();
    let Some(second) = ended.get(1) else {
        return Ok(());
    };
    let noticed = second.created + NOTICE_TIME;
    let tries = ended.iter().filter(|it| it.created > noticed).count();
    require(
        tries <= MAX_FURTHER_TRIES,
        Promise::FailedBootsCostLittle,
        || format!("zone {place} has sold {} machines in vain", ended.len()),
    )
}

/// Checks that a pool buys nothing after it has waited in vain for a new machine in each of several placements, unless
/// something has happened since, or the new machine replaces one that has served.
fn check_end_of_trials(world: &World, new: &Machine) -> Result<(), Breach> {
    let now = world.now();
    let Some(pool) = world.live_pool() else {
        return Ok(());
    };
    let machines = world.cloud.machines.iter();
    let recent: Vec<_> = machines
        .filter(|it| it.is_of_pool() && it.created > world.judge.last_event + NOTICE_TIME)
        .collect();
    let was_awaited = |machine: &Machine| {
        let timeout = machine.created + BOOT_TIMEOUT;
        machine.serves_until.min(machine.deleted) > timeout && now > timeout + NOTICE_TIME
    };
    let has_failed = |place| {
        recent
            .iter()
            .any(|it| it.place() == place && was_awaited(it))
    };
    let are_all_tried = spec::open_placements(&pool).count() > 1
        && spec::open_placements(&pool).all(|it| has_failed(spec::place_of(it)));
    let machines = world.cloud.machines.iter().rev();
    let predecessor = machines
        .filter(|it| it.proxy_uid() == new.proxy_uid())
        .nth(1);
    let has_hope = recent
        .iter()
        .copied()
        .chain(predecessor)
        .any(|it| it.has_served(now));
    require(
        !are_all_tried || has_hope || world.process.is_hindered(now),
        Promise::FailedBootsCostLittle,
        || "the pool buys a machine, although none has worked in any placement".into(),
    )
}

/// Checks `limits.createsPerHour`. The operator knows a new limit only after its watch has shown it. Of the machines from
/// before its start, it knows only those that its members still have.
fn check_creates_per_hour(world: &World) -> Result<(), Breach> {
    let now = world.now();
    let has_seen_limit = now > world.judge.last_event + LONGEST_LAG;
    let limit = world.pool().and_then(|it| spec::create_limit(it));
    let Some(limit) = limit.filter(|_| has_seen_limit) else {
        return Ok(());
    };
    let is_known = |machine: &Machine| {
        let mut of_members = world.members().filter_map(|it| world.machine_of(it));
        machine.created >= world.process.started || of_members.any(|it| it.key == machine.key)
    };
    let machines = world.cloud.machines.iter();
    let created = machines
        .filter(|it| it.is_of_pool() && now <= it.created + CREATE_COUNTS_FOR)
        .filter(|it| is_known(it))
        .count();
    require(created <= limit, Promise::LimitsHold, || {
        format!("the pool has bought {created} machines within an hour")
    })
}

/// Checks that the operator may delete the machine with this index in the cloud's list.
pub(in crate::simulation) fn check_machine_deletion(world: &mut World, index: usize) {
    let key = world.cloud.machines[index].key.clone();
    world.judge.deleted_by_operator.insert(key);
    let result = check_deleted_machine(world, &world.cloud.machines[index]);
    report(world, result);
}

/// Checks that the machine is not abandoned. If its Proxy still exists, that must be neither paused
/// nor leased, and there must be a reason for the deletion.
fn check_deleted_machine(world: &World, machine: &Machine) -> Result<(), Breach> {
    let now = world.now();
    let name = machine.proxy_name();
    let record = &world.judge.records[machine.proxy_uid()];
    require(
        !record.is_abandoned,
        Promise::MachinesFollowTheirPolicy,
        || format!("the abandoned machine of {name} is deleted"),
    )?;
    let Some(proxy) = world.proxy_with_uid(machine.proxy_uid()) else {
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
    // If the pool has deleted the Proxy, its reason was checked then.
    if is_deleted(proxy) || is_asked {
        return Ok(());
    }
    addresses::check_evidence(world, proxy)?;
    // A new machine is replaced if it has got the address of one that has failed.
    let is_new = now < machine.created + NOTICE_TIME;
    let may_be_bad =
        is_new || addresses::last_outage(world, machine).is_some() || !machine.serves(now);
    require(may_be_bad, Promise::NothingIsReplacedUnasked, || {
        format!("the machine of {name} is healthy")
    })
}
