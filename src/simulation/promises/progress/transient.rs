//! Checks four wrong states that a simulated pool may pass through, but must not stay in.
//!
//! Each check has a stopwatch in `world.judge.clocks`. It adds `step`, the time since the last
//! check, while the state lasts, and fails when the stopwatch passes its limit. The stopwatch
//! returns to zero when the state ends, and while the operator is *hindered*, which means that it
//! is down or its watches lag.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::delays::is_out_of_creates;
use super::gaps::GapFinder;
use super::{SETTLE_TIME, run_clock};
use crate::simulation::kubernetes::Object;
use crate::simulation::promises::{
    Breach, LONGEST_LAG, NOTICE_TIME, Promise, is_active, is_deleted, require, spec,
};
use crate::simulation::world::World;

/// The time within which a member that gets no machine moves to a placement with room.
const TIME_TO_MOVE: Duration = Duration::from_mins(3);

/// Checks that a member without a machine soon moves to a placement that has room.
pub(super) fn check_placements(
    world: &mut World,
    pool: &ProxyPool,
    step: Duration,
) -> Result<(), Breach> {
    let is_free = !world.process.is_hindered(world.now()) && !is_out_of_creates(world, pool);
    let waiting = GapFinder::new(world, pool).waiting_beside_room();
    let time = run_clock(
        &mut world.judge.clocks.waiting_beside_room,
        is_free && waiting.is_some(),
        step,
    );
    require(
        time <= TIME_TO_MOVE,
        Promise::NoPlacementHoldsBackAnother,
        || {
            format!(
                "{} has no machine, although a placement has room",
                waiting.unwrap()
            )
        },
    )
}

/// Checks that the status does not call an update complete while a member is outdated.
pub(super) fn check_completion(
    world: &mut World,
    pool: &ProxyPool,
    step: Duration,
) -> Result<(), Breach> {
    let says_complete = pool
        .condition(c::PROGRESSING)
        .is_some_and(|it| it.reason == c::REASON_ROLLOUT_COMPLETE);
    let is_outdated = |it: &&Arc<Proxy>| {
        let record = world.judge.of(it);
        let Some(due_since) = record.due_since else {
            return false;
        };
        // A deleted member no longer counts, unless the update has deleted it and the owner has
        // paused it since. It then keeps its machine.
        let was_due_at_drain = record.drain_began.is_some_and(|began| due_since <= began);
        let was_replaced = record.is_removed_by_pool && was_due_at_drain;
        let is_held = it.spec.paused && was_replaced && !it.is_surplus();
        !is_deleted(it) || is_held
    };
    let outdated = world.members().find(is_outdated).map(|it| it.name_any());
    let is_false = says_complete && outdated.is_some() && !world.process.is_hindered(world.now());
    let time = run_clock(&mut world.judge.clocks.falsely_complete, is_false, step);
    require(time <= NOTICE_TIME, Promise::StatusIsTrue, || {
        format!(
            "the update is called complete, and {} is outdated",
            outdated.unwrap()
        )
    })
}

/// Checks that a condition reports a password that is too old, if no member comes or goes.
pub(super) fn check_overdue_passwords(
    world: &mut World,
    pool: &ProxyPool,
    step: Duration,
) -> Result<(), Breach> {
    let is_old = |it: &&Arc<Proxy>| {
        is_active(it) && world.has_serving_machine(it) && spec::has_old_password(world, it)
    };
    let overdue = world.members().find(is_old).map(|it| it.name_any());
    let stands_still = world.now() > world.judge.last_member_change + SETTLE_TIME
        && !world.members().any(|it| is_deleted(it));
    let is_silent =
        pool.condition(c::PASSWORDS_ROTATED).is_none() && !world.process.is_hindered(world.now());
    let time = run_clock(
        &mut world.judge.clocks.silently_overdue,
        overdue.is_some() && stands_still && is_silent,
        step,
    );
    require(time <= SETTLE_TIME, Promise::StatusIsTrue, || {
        format!(
            "nothing says that the password of {} is overdue",
            overdue.unwrap()
        )
    })
}

/// Checks that some Secret has the password of each machine with leases. An operator that has
/// restarted during the machine's drain may have lost it.
pub(super) fn check_stored_passwords(world: &mut World, step: Duration) -> Result<(), Breach> {
    let is_lost = |proxy: &&Arc<Proxy>| {
        let password = world.machine_of(proxy).unwrap().password().as_bytes();
        let secrets = world.kubernetes.all().filter_map(Object::as_secret);
        let mut values = secrets.flat_map(|it| it.data.iter().flatten());
        let has_restarted = world
            .judge
            .of(proxy)
            .drain_began
            .is_some_and(|began| world.process.started + LONGEST_LAG >= began);
        !has_restarted && values.all(|(_, value)| value.0 != password)
    };
    let lost = world
        .proxies()
        .filter(|it| world.leases_on(it) > 0)
        .find(is_lost)
        .map(|it| it.name_any());
    let is_missing = lost.is_some() && !world.process.is_hindered(world.now());
    let time = run_clock(&mut world.judge.clocks.without_password, is_missing, step);
    require(
        time <= NOTICE_TIME,
        Promise::PasswordsLastAsLongAsMachines,
        || format!("no Secret has the password of {} any more", lost.unwrap()),
    )
}
