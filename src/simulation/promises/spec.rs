//! Works out what the owner of a simulated pool has asked for, independently of the pool's
//! controller: which members are *due* for replacement, what they cost, and what the limits allow.
//! All prices are in cents per hour.
//!
//! A *place* is a zone with a machine type. A *spread* divides the members among the pool's
//! placements by weight. A *request* is an entry of `replaceRequests`. The operator is *hindered*
//! while it is down or its watches lag, and `world.judge` has what the checks remember.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::{PlacementPolicy, PoolPlacement, ProxyPool};
use crawl_api::proxy::Proxy;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

use super::{is_active, is_deleted, paid_time};
use crate::simulation::history::{CLOUD_INIT, LOGIN, place};
use crate::simulation::world::World;

/// How long a pool may avoid a placement after the cloud has refused a machine there. The pool
/// avoids it for 15 minutes, and that period may start again when the member retries after five.
const REFUSAL_MEMORY: Duration = Duration::from_mins(21);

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
    pool.spec.replicas.try_into().unwrap()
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

/// How many members the limits surely allow in this placement, in addition to these.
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

pub(super) fn has_refused_lately(world: &World, placement: &PoolPlacement) -> bool {
    let last = world.cloud.last_refusal(place_of(placement));
    last.is_some_and(|at| world.now() < at + REFUSAL_MEMORY)
}

fn has_lacked_quota_lately(world: &World) -> bool {
    let zones = world.cloud.zones.values();
    let last = zones.filter_map(|it| it.last_refusal_for_quota).max();
    last.is_some_and(|at| world.now() < at + REFUSAL_MEMORY)
}

fn is_spread(pool: &ProxyPool) -> bool {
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
fn can_afford_spread(pool: &ProxyPool) -> bool {
    let weights: usize = open_placements(pool).map(weight).sum();
    let share =
        |placement| u64::try_from((replicas(pool) * weight(placement)).div_ceil(weights)).unwrap();
    let price: u64 = open_placements(pool)
        .map(|it| share(it) * price_of(it))
        .sum();
    price_limit(pool).is_none_or(|limit| price <= limit)
}

/// Whether a Secret has changed since the machine of this Proxy was built.
fn has_old_secret(world: &World, proxy: &Proxy) -> bool {
    let Some(machine) = world.machine_of(proxy) else {
        return false;
    };
    let wanted = world.secret_text(CLOUD_INIT, "cloud-init");
    let built_from = machine.request.cloud_init.as_deref().unwrap();
    let shares_password = proxy
        .spec
        .auth
        .as_ref()
        .is_some_and(|it| it.secret_ref.is_some());
    built_from.lines().next() != wanted.lines().next()
        || (shares_password && machine.password() != world.secret_text(LOGIN, "password"))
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
        "token" => !world.judge.of(member).tokens.contains(token),
        "zone" => value.as_str() == member.zone(),
        "proxies" => value[0] == member.name_any(),
        _ => false,
    };
    request.as_object().unwrap().iter().all(fits)
}

pub(super) fn has_old_password(world: &World, member: &Proxy) -> bool {
    let machine = world.machine_of(member);
    let due = machine
        .zip(rotation(member))
        .map(|(machine, time)| machine.created + time);
    due.is_some_and(|due| due <= world.now())
}

/// `auth.rotateSeconds` of a member.
fn rotation(member: &Proxy) -> Option<Duration> {
    Some(Duration::from_secs(
        member.spec.auth.as_ref()?.rotate_seconds?.into(),
    ))
}

/// Whether members fall due by themselves, so that the pool never settles.
pub(super) fn keeps_rolling(pool: &ProxyPool) -> bool {
    let auth = pool.spec.template.spec.auth.as_ref();
    pool.spec.max_age_seconds.is_some() || auth.is_some_and(|it| it.rotate_seconds.is_some())
}

/// Whether a member is up for replacement.
struct Due {
    /// The pool may replace it.
    is_replaceable: bool,
    /// The pool has to replace it.
    is_due: bool,
}

fn compute_due(world: &World, pool: &ProxyPool, member: &Proxy) -> Due {
    let mut requests = pool.spec.replace_requests.iter();
    let is_asked = member.spec.port != pool.spec.template.spec.port
        || has_old_secret(world, member)
        || requests.any(|it| is_selected(world, &it.token, member));
    let age = world.now().saturating_sub(world.judge.of(member).created);
    let max_age = pool
        .spec
        .max_age_seconds
        .map(|it| Duration::from_secs(it.into()));
    // The checks run only every ten seconds, so they allow a replacement slightly early. Otherwise
    // the operator could act on a member's age before the checks have noticed it.
    let early_age = age + Duration::from_secs(12);
    let may_be_old = max_age.is_some_and(|max| early_age >= max * 9 / 10)
        || rotation(member).is_some_and(|max| early_age >= max);
    let is_old = max_age.is_some_and(|max| age >= max) || has_old_password(world, member);
    Due {
        is_replaceable: is_asked || may_be_old,
        is_due: is_asked || is_old,
    }
}

/// Brings up to date what the checks remember of the members and of the present update.
pub(super) fn update_records(world: &mut World) {
    let Some(pool) = world.pool().cloned() else {
        return;
    };
    let members: Vec<_> = world.members().cloned().collect();
    for member in &members {
        update_due_times(world, &pool, member);
        update_prices(world, &pool, member);
    }
    paid_time::update_records(world, &pool);
    update_lack_of_room(world, &pool);
    update_excuse_for_uneven_spread(world, &pool);
}

/// Records since when the pool may replace a member, and since when it has to.
fn update_due_times(world: &mut World, pool: &ProxyPool, member: &Proxy) {
    let now = world.now();
    let due = compute_due(world, pool, member);
    let is_hindered = world.process.is_hindered(now);
    let record = world.judge.of_mut(member);
    // An operator that is hindered has not seen yet that a reason has ended.
    let may_seem_replaceable = is_hindered && record.last_replaceable.is_some();
    if due.is_replaceable || may_seem_replaceable {
        record.last_replaceable = Some(now);
        record.replaceable_since.get_or_insert(now);
    }
    if due.is_due {
        record.due_since.get_or_insert(now);
    } else {
        record.due_since = None;
    }
}

/// Widens the range of prices that a member has had, so that it includes the present one.
fn update_prices(world: &mut World, pool: &ProxyPool, member: &Proxy) {
    let Some(price) = placement_of(pool, member).map(price_of) else {
        return;
    };
    let record = world.judge.of_mut(member);
    let known = record.prices.clone().unwrap_or(price..=price);
    let lowest = price.min(*known.start());
    let highest = price.max(*known.end());
    record.prices = Some(lowest..=highest);
}

/// Whether the pool is in the middle of a change: a member is leaving or may be replaced, or too
/// few members serve.
fn is_changing(world: &World, pool: &ProxyPool) -> bool {
    let now = world.now();
    let is_rolling = world
        .members()
        .any(|it| is_deleted(it) || world.judge.of(it).last_replaceable == Some(now));
    let serving = world
        .members()
        .filter(|it| is_active(it) && world.has_serving_machine(it))
        .count();
    is_rolling || serving < replicas(pool)
}

/// Whether the pool has to delete a member before it can create a successor.
fn lacks_room(world: &World, pool: &ProxyPool) -> bool {
    let members: Vec<_> = world.members().collect();
    let is_limited = |placement: &PoolPlacement| allowance(world, pool, &members, placement) == 0;
    let is_any_limited = open_placements(pool).any(is_limited);
    // In a spread, a successor must not move to another placement only because that is cheaper.
    if is_spread(pool) && is_any_limited {
        return true;
    }
    // A deletion frees money and quota, but no stock.
    let may_free_room = is_any_limited || has_lacked_quota_lately(world);
    may_free_room && open_placements(pool).all(|it| is_limited(it) || has_refused_lately(world, it))
}

/// Notes that the present update lacks room for a further member. The note lasts until the pool has
/// stopped changing.
fn update_lack_of_room(world: &mut World, pool: &ProxyPool) {
    if lacks_room(world, pool) {
        world.judge.has_lacked_room = true;
    } else if !is_changing(world, pool) {
        world.judge.has_lacked_room = false;
    }
}

/// Notes that something explains an uneven spread. The note lasts until the pool is complete and
/// even again.
fn update_excuse_for_uneven_spread(world: &mut World, pool: &ProxyPool) {
    let has_refusal = open_placements(pool).any(|it| has_refused_lately(world, it));
    let has_displaced_member = world
        .members()
        .any(|member| placement_of(pool, member).is_none_or(|it| it.paused));
    let is_complete = !is_changing(world, pool) && world.members().count() == replicas(pool);
    let is_hindered = world.process.is_hindered(world.now());
    if has_refusal || has_displaced_member || !can_afford_spread(pool) {
        world.judge.may_be_uneven = true;
    } else if is_complete && !is_uneven(world, pool) && !is_hindered {
        world.judge.may_be_uneven = false;
    }
}
