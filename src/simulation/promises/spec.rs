//! Works out what the owner of a simulated pool has asked for, independently of the pool's
//! controller: what the members cost, what the limits allow, whether the spread is even, and which
//! members a request or an old password selects. It changes nothing. Prices are in cents per hour.
//!
//! A *place* is a zone with a machine type. A *spread* divides the members among the pool's
//! placements by weight. A *request* is an entry of `replaceRequests`. `world.judge` has what the
//! checks remember.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::{PlacementPolicy, PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

use super::is_active;
use crate::simulation::cloud::Machine;
use crate::simulation::history::place;
use crate::simulation::world::World;

/// How long a pool may avoid a placement after the cloud has refused a machine there. The pool
/// avoids it for 15 minutes, and that period may start again when the member retries after five.
const REFUSAL_MEMORY: Duration = Duration::from_mins(21);

/// How long a pool may avoid a placement after a machine has failed to boot there, although others work.
const FAILED_BOOT_MEMORY: Duration = Duration::from_mins(150);

/// How long a preemption may count against its placement: an hour, and then as long as a refusal.
const PREEMPTION_MEMORY: Duration = Duration::from_mins(81);

/// Parses a price with at most two decimals, such as `0.05`.
pub(super) fn cents(price: &str) -> u64 {
    let (whole, fraction) = price.split_once('.').unwrap_or((price, ""));
    format!("{whole}{fraction:0<2}").parse().unwrap()
}

pub(super) fn price_of(placement: &PoolPlacement) -> u64 {
    placement.price_per_hour.as_deref().map_or(0, cents)
}

pub(super) fn place_of(placement: &PoolPlacement) -> &str {
    place(
        placement.zone.as_deref().unwrap(),
        placement.machine_type.as_deref(),
    )
}

pub(super) fn place_of_member(member: &Proxy) -> &str {
    place(member.zone().unwrap(), member.machine_type())
}

pub(super) fn placement_of<'a>(pool: &'a ProxyPool, member: &Proxy) -> Option<&'a PoolPlacement> {
    pool.spec
        .placements
        .iter()
        .find(|it| place_of(it) == place_of_member(member))
}

/// The placements that are not paused.
pub(super) fn open_placements(pool: &ProxyPool) -> impl Iterator<Item = &PoolPlacement> {
    pool.spec.placements.iter().filter(|it| !it.paused)
}

pub(super) fn replicas(pool: &ProxyPool) -> usize {
    pool.replicas().try_into().unwrap()
}

pub(super) fn max_unavailable(pool: &ProxyPool) -> usize {
    hundredths(pool, &pool.spec.strategy.max_unavailable) / 100
}

pub(super) fn max_surge(pool: &ProxyPool) -> usize {
    hundredths(pool, &pool.spec.strategy.max_surge).div_ceil(100)
}

/// A number or a percentage of the strategy, in hundredths of a member.
fn hundredths(pool: &ProxyPool, value: &IntOrString) -> usize {
    match value {
        IntOrString::Int(number) => usize::try_from(*number).unwrap() * 100,
        IntOrString::String(text) => {
            replicas(pool) * text.trim_end_matches('%').parse::<usize>().unwrap()
        },
    }
}

/// What the members cost, in cents. It is a range, because the operator may have missed a price of a placement that is gone.
pub(in crate::simulation) fn cost<'a>(
    world: &World,
    pool: &ProxyPool,
    members: impl IntoIterator<Item = &'a Arc<Proxy>>,
) -> RangeInclusive<u64> {
    let price = |member: &Arc<Proxy>| match placement_of(pool, member).map(price_of) {
        Some(price) => price..=price,
        None => world.judge.of(member).prices.clone().unwrap(),
    };
    let prices = members.into_iter().map(price);
    prices.fold(0..=0, |sum, it| {
        sum.start() + it.start()..=sum.end() + it.end()
    })
}

pub(super) fn price_limit(pool: &ProxyPool) -> Option<u64> {
    pool.spec
        .limits
        .as_ref()?
        .price_per_hour
        .as_deref()
        .map(cents)
}

pub(super) fn replica_limit(pool: &ProxyPool) -> Option<usize> {
    pool.spec.limits.as_ref()?.replicas?.try_into().ok()
}

pub(super) fn create_limit(pool: &ProxyPool) -> Option<usize> {
    pool.spec.limits.as_ref()?.creates_per_hour?.try_into().ok()
}

/// How many members the limits surely allow in this placement, in addition to these. Without
/// limits, it is `usize::MAX`.
pub(super) fn allowance(
    world: &World,
    pool: &ProxyPool,
    members: &[&Arc<Proxy>],
    placement: &PoolPlacement,
) -> usize {
    let spent = *cost(world, pool, members.iter().copied()).end();
    let by_price = match price_limit(pool) {
        Some(limit) => usize::try_from(limit.saturating_sub(spent) / price_of(placement)).unwrap(),
        None => usize::MAX,
    };
    let by_replicas = match replica_limit(pool) {
        Some(limit) => limit.saturating_sub(members.len()),
        None => usize::MAX,
    };
    by_price.min(by_replicas)
}

/// Whether the owner has set a limit below what the pool has.
pub(super) fn is_above_limits(world: &World, pool: &ProxyPool) -> bool {
    let spent = *cost(world, pool, world.members()).end();
    price_limit(pool).is_some_and(|limit| spent > limit)
        || replica_limit(pool).is_some_and(|limit| world.members().count() > limit)
}

fn has_refused_lately(world: &World, placement: &PoolPlacement) -> bool {
    let last = world.cloud.last_refusal(place_of(placement));
    last.is_some_and(|at| world.now() < at + REFUSAL_MEMORY)
}

/// Whether the placement has sold a machine that fails to boot, which the pool may still hold against it. That ends with
/// `kubectl px resume`, or some time after a newer machine has served.
pub(super) fn has_failed_boot(world: &World, placement: &PoolPlacement) -> bool {
    let is_remembered = |machine: &Machine| {
        let is_resumed = machine.deleted.saturating_add(REFUSAL_MEMORY) <= world.judge.last_resume;
        let is_old = machine.deleted.saturating_add(FAILED_BOOT_MEMORY) < world.now();
        let is_overcome = is_old && has_served_since(world, machine.created);
        !is_resumed && !is_overcome
    };
    let mut machines = world.cloud.machines.iter();
    machines.any(|it| it.place() == place_of(placement) && it.fails_to_boot() && is_remembered(it))
}

/// Whether a machine serves that the pool has bought after this time.
fn has_served_since(world: &World, time: Duration) -> bool {
    let mut machines = world.cloud.machines.iter();
    machines.any(|it| it.is_of_pool() && it.created > time && it.serves(world.now()))
}

/// Whether the placement has lately lost more than three spot machines.
fn keeps_losing_spot_machines(world: &World, placement: &PoolPlacement) -> bool {
    let losses = world
        .cloud
        .machines
        .iter()
        .filter(|it| it.place() == place_of(placement) && it.stop_cause.is_some())
        .filter(|it| world.now() < it.serves_until + PREEMPTION_MEMORY);
    placement.spot && losses.count() > 3
}

/// Whether the pool has a reason to avoid a placement.
pub(super) fn may_avoid(world: &World, placement: &PoolPlacement) -> bool {
    has_refused_lately(world, placement)
        || has_failed_boot(world, placement)
        || keeps_losing_spot_machines(world, placement)
}

pub(super) fn has_lacked_quota_lately(world: &World) -> bool {
    let zones = world.cloud.zones.values();
    let last = zones.filter_map(|it| it.last_refusal_for_quota).max();
    last.is_some_and(|at| world.now() < at + REFUSAL_MEMORY)
}

pub(super) fn is_spread(pool: &ProxyPool) -> bool {
    pool.spec.placement_policy == Some(PlacementPolicy::Spread)
}

fn weight(placement: &PoolPlacement) -> usize {
    placement.weight.unwrap_or(1).try_into().unwrap()
}

/// Whether moving a member would bring the spread closer to the weights, by the method of Sainte-Laguë.
pub(super) fn is_uneven(world: &World, pool: &ProxyPool) -> bool {
    let count = |placement| {
        world
            .members()
            .filter(|it| is_active(it))
            .filter(|it| place_of_member(it) == place_of(placement))
            .count()
    };
    // This compares (2n - 1) / weight of `from` with (2n + 1) / weight of `to`, without dividing.
    let is_fuller = |from, to| {
        (2 * count(from)).saturating_sub(1) * weight(to) > (2 * count(to) + 1) * weight(from)
    };
    is_spread(pool)
        && open_placements(pool).any(|from| open_placements(pool).any(|to| is_fuller(from, to)))
}

/// Whether the price limit allows every placement its share, rounded up.
pub(super) fn can_afford_spread(pool: &ProxyPool) -> bool {
    let weights: usize = open_placements(pool).map(weight).sum();
    let share =
        |placement| u64::try_from((replicas(pool) * weight(placement)).div_ceil(weights)).unwrap();
    let price: u64 = open_placements(pool)
        .map(|it| share(it) * price_of(it))
        .sum();
    price_limit(pool).is_none_or(|limit| price <= limit)
}

/// Whether this request of the owner selects a member that is older than it.
pub(super) fn is_selected(world: &World, token: &str, member: &Proxy) -> bool {
    let request = world
        .judge
        .requests
        .iter()
        .find(|it| it["token"] == token)
        .unwrap();
    // Every field of the request has to fit. A mistyped field fits no member.
    let fits = |(field, value): (&String, &serde_json::Value)| match field.as_str() {
        // A member that was created with the token is newer than the request.
        "token" => !world.judge.of(member).tokens.contains(token),
        "zone" => value.as_str() == member.zone(),
        // A request of the simulation names only one member.
        "proxies" => value[0] == member.name_any(),
        _ => false,
    };
    request.as_object().unwrap().iter().all(fits)
}

/// Whether the machine of a member, and so its password, is older than `auth.rotateSeconds`.
pub(super) fn has_old_password(world: &World, member: &Proxy) -> bool {
    let machine = world.machine_of(member);
    let due = machine
        .zip(rotation(member))
        .map(|(machine, time)| machine.created + time);
    due.is_some_and(|due| due <= world.now())
}

/// `auth.rotateSeconds` of a member.
pub(super) fn rotation(member: &Proxy) -> Option<Duration> {
    Some(Duration::from_secs(
        member.spec.auth.as_ref()?.rotate_seconds?.into(),
    ))
}

/// Whether members fall due by themselves, so that the pool never settles.
pub(super) fn keeps_rolling(pool: &ProxyPool) -> bool {
    let auth = pool.spec.template.spec.auth.as_ref();
    pool.spec.max_age_seconds.is_some() || auth.is_some_and(|it| it.rotate_seconds.is_some())
}
