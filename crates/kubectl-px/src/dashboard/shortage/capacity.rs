//! Compares the leases that crawlers want with what their pool can hold. All numbers come from the
//! pool's `LeaseDemand`.
//!
//! A pool that several namespaces share keeps the last tenth of its slots for those that have less
//! than their fair share. These slots are its *reserve*.

use crawl_api::lease::denial::ABOVE_FAIR_SHARE;
use crawl_api::lease_demand::LeaseDemandStatus;

use crate::dashboard::pools::Members;

/// A shared pool keeps one in this number of its slots for other namespaces.
const RESERVE_DIVISOR: i32 = 10;

/// A limit of the pool that the wanted leases exceed.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    /// The slots of all its proxies.
    Slots,
    /// The leases that `maxLeasesPerTarget` allows for one site.
    LeasesPerSite,
}

/// The number of leases with and without a proxy.
pub(super) fn wanted_leases(demand: &LeaseDemandStatus) -> i32 {
    demand.active + unserved(demand)
}

/// The number of leases without a proxy that a larger pool would help.
pub(super) fn unserved(demand: &LeaseDemandStatus) -> i32 {
    let scaling = demand.for_scaling;
    scaling.waiting + scaling.denied
}

/// The number of different exit IPs among the leasable proxies.
pub(super) fn distinct_exits(demand: &LeaseDemandStatus) -> i32 {
    demand.leasable - demand.duplicate_exits.unwrap_or_default()
}

/// The limit that the wanted leases exceed, or `None` if they all fit.
pub(super) fn exceeded_limit(demand: &LeaseDemandStatus) -> Option<Limit> {
    exceeded_limit_with(demand, 0)
}

/// The limit that the wanted leases would exceed if the pool had `more_proxies` additional leasable
/// proxies. Returns `None` if they would all fit.
fn exceeded_limit_with(demand: &LeaseDemandStatus, more_proxies: i32) -> Option<Limit> {
    let slots_per_proxy = demand.capacity / demand.leasable.max(1);
    let slots = demand
        .capacity
        .saturating_add(slots_per_proxy.saturating_mul(more_proxies));
    if wanted_leases(demand) > slots {
        return Some(Limit::Slots);
    }
    let exits = distinct_exits(demand) + more_proxies;
    if demand.for_scaling.largest_target_wanted > exits.saturating_mul(demand.max_leases_per_target)
    {
        return Some(Limit::LeasesPerSite);
    }
    None
}

/// Whether the shortage is due to the proxies that accept no leases: the pool has no others, or it
/// would be large enough with them.
pub(super) fn unusable_proxies_would_help(demand: &LeaseDemandStatus) -> bool {
    let unusable: i32 = demand.not_leasable.values().sum();
    unusable > 0 && (demand.leasable == 0 || exceeded_limit_with(demand, unusable).is_none())
}

/// The number of free slots that a shared pool keeps from its waiting leases, for other namespaces.
/// The demand does not say why a lease waits. So this assumes that the reserve is the reason if
/// only the last tenth of the slots is free, and neither a site nor a cooldown is the limit.
pub(in crate::dashboard) fn reserved_slots(
    members: Option<&Members>,
    demand: &LeaseDemandStatus,
) -> i32 {
    let free = demand.capacity - demand.active;
    let is_last_tenth = free > 0 && free <= div_ceil(demand.capacity, RESERVE_DIVISOR);
    if !is_last_tenth || unserved(demand) <= 0 {
        return 0;
    }
    if demand.denial_reasons.contains_key(ABOVE_FAIR_SHARE) {
        return free;
    }
    let is_shared = members.is_some_and(|members| members.is_shared);
    let has_other_limit =
        demand.proxies_wanted_with_cooldown.is_some() || is_busiest_site_full(demand);
    if is_shared && !has_other_limit {
        free
    } else {
        0
    }
}

/// Whether the busiest site wants more leases than `maxLeasesPerTarget` allows, and may already
/// have all that it can get.
fn is_busiest_site_full(demand: &LeaseDemandStatus) -> bool {
    let slots_for_one_site = distinct_exits(demand).saturating_mul(demand.max_leases_per_target);
    demand.for_scaling.largest_target_wanted > slots_for_one_site
        && demand.active >= slots_for_one_site
}

/// The number of replicas with which all wanted leases get a proxy.
pub(super) fn needed_replicas(members: &Members, demand: &LeaseDemandStatus) -> i32 {
    let mut slots = wanted_leases(demand);
    if members.is_shared {
        // Adding a ninth leaves a tenth of the result free for other namespaces.
        slots += div_ceil(slots, RESERVE_DIVISOR - 1);
    }
    // The busiest site needs enough different exit IPs. Proxies that share an exit IP come on top.
    let needed_exits = div_ceil(
        demand.for_scaling.largest_target_wanted,
        demand.max_leases_per_target,
    );
    let proxies_for_exits = needed_exits + demand.duplicate_exits.unwrap_or_default();
    let unusable = (members.desired - demand.leasable).max(0);
    let usable = div_ceil(slots, members.slots_each).max(proxies_for_exits);
    // The unusable members stay in the pool, and the advice is always at least one member more.
    (usable + unusable).max(members.desired + 1)
}

fn div_ceil(number: i32, divisor: i32) -> i32 {
    let divisor = divisor.max(1);
    number.saturating_add(divisor - 1) / divisor
}
