//! Checks each new Proxy of the simulation: its pool must need it, and must stay within its limits.
//!
//! The pool is judged by its *view*, which is what its cache showed when it began to reconcile.
//! `world.judge` has a *record* of what the checks remember about each Proxy.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;

use super::staying;
use crate::simulation::promises::{
    Breach, Promise, is_active, paid_time, records, require, spec, view,
};
use crate::simulation::world::World;

/// A pool that creates more members than this within a minute is taken to be in a loop.
const MAX_NEW_MEMBERS: usize = 100;

/// Records a new Proxy, and checks that its pool needs it and stays within its limits.
pub(super) fn check_new_proxy(world: &mut World, member: &Arc<Proxy>) -> Result<(), Breach> {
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
    // The new member has its record by now, which the update and the checks below read.
    records::update(world);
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
