//! Checks each machine that the simulated operator creates or deletes, at the moment of its call to
//! the cloud. `world.judge` has what the checks remember.

use std::time::Duration;

use super::actions::check_leases;
use super::{Breach, LONGEST_LAG, NOTICE_TIME, Promise, is_deleted, report, require, spec};
use crate::providers::InstanceRequest;
use crate::simulation::cloud::Machine;
use crate::simulation::world::World;

/// How long a create surely counts against `limits.createsPerHour`: an hour, less a minute of
/// tolerance.
const CREATE_COUNTS_FOR: Duration = Duration::from_mins(59);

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
        .max(now.saturating_sub(CREATE_COUNTS_FOR));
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

/// Checks that the operator may delete the machine with this index in the cloud's list.
pub(in crate::simulation) fn check_machine_deletion(world: &mut World, index: usize) {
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
