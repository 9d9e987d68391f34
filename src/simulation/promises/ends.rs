//! Checks that the history has each machine once, with a cause that fits what has happened.

use crawl_api::history::{EndCause, Machine};
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::{Breach, Promise, require};
use crate::instance_facts::has_finalizer;
use crate::simulation::world::World;

/// Checks a write that adds an ended machine to the history of a Proxy.
pub(super) fn check_new_ends(world: &World, before: &Proxy, after: &Proxy) -> Result<(), Breach> {
    let is_new = |it: &&Machine| !before.ended_machines().contains(it);
    for entry in after.ended_machines().iter().filter(is_new) {
        let fault = fault_of(world, before, entry);
        require(fault.is_none(), Promise::HistoryIsTrue, || {
            let cause = entry.cause.as_deref().unwrap_or_default();
            format!("{} ends as {cause}, but {}", entry.proxy, fault.unwrap())
        })?;
    }
    Ok(())
}

fn fault_of(world: &World, proxy: &Proxy, entry: &Machine) -> Option<&'static str> {
    let mut machines = world.cloud.machines.iter();
    let Some(machine) = machines.find(|it| it.has_id(&entry.instance)) else {
        // A member may be deleted before the operator has learned that its create has failed.
        let has_operation = proxy.status.as_ref()?.operation.is_some();
        return (!has_operation).then_some("there never was such a machine");
    };
    let mut earlier = proxy.ended_machines().iter();
    // A machine that the cloud did not show for a while has an entry for each part of its life.
    let is_lost = |it: &Machine| it.end_cause() == Some(EndCause::InstanceLost);
    if earlier.any(|it| it.instance == entry.instance && !is_lost(it)) {
        return Some("it has ended before");
    }
    let is_deleted_by_operator = world.judge.deleted_by_operator.contains(&machine.key);
    let is_removed_by_pool = world.judge.of(proxy).is_removed_by_pool;
    match entry.end_cause() {
        None => Some("that is no cause"),
        Some(EndCause::InstanceLost) if is_deleted_by_operator && machine.stop_cause.is_none() => {
            Some("the operator has deleted it")
        },
        Some(EndCause::Deleted | EndCause::PoolDeleted) if is_removed_by_pool => {
            Some("its pool has given it up")
        },
        Some(EndCause::Abandoned | EndCause::InstanceLost) => None,
        Some(_) if machine.serves(world.now()) => Some("it still serves"),
        Some(_) => None,
    }
}

/// Checks that a Proxy that is gone has recorded its last machine, and that its pool has a copy.
pub(super) fn check_gone_proxy(world: &World, proxy: &Proxy) -> Result<(), Breach> {
    if !has_finalizer(proxy) {
        return Ok(());
    }
    let owner = proxy.pool().map(|it| it.uid.clone());
    let pool = world.live_pool().filter(|it| it.uid() == owner);
    let history = pool.map(|it| it.history().cloned().unwrap_or_default());
    let is_copied = |machine| history.as_ref().is_none_or(|it| it.has_recorded(machine));
    let is_kept = proxy.machine().is_none() && proxy.ended_machines().iter().all(is_copied);
    require(is_kept, Promise::HistoryIsTrue, || {
        format!(
            "{} is gone, and no history has its machine",
            proxy.name_any()
        )
    })
}
