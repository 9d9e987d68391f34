//! Counts how many leases of a pool are in use and wanted, for its `LeaseDemand` and thus for autoscalers.
//!
//! A lease is *active* if it has a slot, and *unserved* if it waits or was denied. The *shortage* of an unserved lease
//! says whether more proxies would help it. A *crawl* is the set of leases that one process rotates through a pool for
//! one site. Those beyond its need are *extra*: they give their exits up to waiting leases, so they must not make the
//! pool grow.
//!
//! `of_pool` runs the steps of the count, which are in the modules below.

mod active;
mod cooldowns;
mod crawls;
mod unserved;
mod wanted_sites;

use std::collections::BTreeMap;

use self::active::{ActiveLeases, count_active};
pub(crate) use self::cooldowns::banned_proxies;
use self::cooldowns::proxies_with_cooldown;
use self::unserved::{EqualLeases, count_beyond_help, group_unserved, keep_needed};
use super::LockedState;
use crate::allocator::index::denied_leases::DeniedLease;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::denial::{Denial, NO_CANDIDATES};
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::rules::Reason;

/// The numbers of a `LeaseDemand`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolDemand {
    pub active: usize,
    /// The active leases that crawls have beyond their need.
    pub extra: usize,
    /// The waiting leases of `for_scaling` whose crawl has other exits.
    pub spare: usize,
    /// Every waiting lease counts as waiting here, whatever it waits for.
    pub all: UnservedLeases,
    /// Only the leases that a larger pool would help. Those that wait for a cooldown count like those denied for it.
    pub for_scaling: UnservedLeases,
    /// The number of denied leases, by the reason for their denial.
    pub denial_reasons: BTreeMap<&'static str, usize>,
    /// The pool size that would serve all leases despite the cooldowns. It is 0 if no cooldown is in their way.
    pub proxies_wanted_with_cooldown: usize,
    /// The number of members that accept leases.
    pub leasable: usize,
    /// The slots of the leasable members.
    pub capacity: usize,
    /// The number of members that accept no leases, by reason.
    pub not_leasable: BTreeMap<&'static str, usize>,
    /// The leasable members beyond the first one of each exit.
    pub duplicate_exits: usize,
    /// The unserved leases that accept only the exit of their session.
    pub need_own_exit: usize,
    /// The unserved leases that no member suits, for example because of their scheme or target.
    pub fit_no_proxy: usize,
    /// The unserved leases whose site is at a limit that more exits would not raise.
    pub at_site_limit: usize,
}

/// The leases of a pool that have no proxy, and what they add to the busiest site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnservedLeases {
    pub waiting: usize,
    pub denied: usize,
    pub denied_in_cooldown: usize,
    /// The highest number of active, waiting and denied leases for one site, counted as for `maxLeasesPerTarget`.
    pub largest_target_wanted: usize,
    /// The same number, but including the leases of `denied_in_cooldown`.
    pub largest_target_wanted_with_cooldown: usize,
}

/// Counts the leases that a pool has, and those that it lacks. The lock is released now and then, so the numbers need not
/// all be from the same moment.
pub(crate) fn of_pool(
    state: &mut impl LockedState,
    pool: &PoolKey,
    denied: &[DeniedLease],
) -> PoolDemand {
    let mut demand = PoolDemand::default();
    let candidates = Candidates::Pool(pool.clone());
    let waiting: Vec<_> = state
        .waiting
        .unserved(&candidates)
        .map(|(request, leases)| (request.clone(), leases))
        .collect();
    let members = state.proxies.candidates(&candidates);
    // The active leases come first, because a crawl needs those of its leases that are counted first.
    let ActiveLeases { mut sites, crawls } = count_active(state, &members, &mut demand);
    let mut groups = group_unserved(state, pool, &waiting, denied, &mut demand);
    count_beyond_help(&groups, &mut demand);

    // The first count has all unserved leases. It works on a copy, so that `sites` keeps only the active ones.
    demand.all = sites.clone().add_unserved(&groups, EqualLeases::field);
    state.pause();

    // The second count has only the leases for which the pool should grow. `keep_needed` reads `demand.extra`.
    demand.extra = sites.remove_extras();
    keep_needed(state, &mut groups, crawls, &mut demand);
    demand.for_scaling = sites.add_unserved(&groups, EqualLeases::field_for_scaling);

    // By now, `sites` has the needed active leases and the unserved ones of the second count.
    demand.proxies_wanted_with_cooldown = proxies_with_cooldown(state, &members, &demand, sites);
    demand
}

/// The reason of a denial that matters most to an autoscaler. A cooldown is the main reason only if no candidate is
/// merely in use. It is `None` if the denial has no reasons.
pub(crate) fn main_reason(denial: &Denial) -> Option<Reason> {
    let counts = denial
        .counts
        .iter()
        .filter_map(|(name, count)| Some((Reason::named(name)?, *count)));
    counts
        .max_by_key(|(reason, count)| (reason.shortage(), *count))
        .map(|(reason, _)| reason)
}

/// The name under which a [`main_reason`] is shown.
fn name(reason: Option<Reason>) -> &'static str {
    reason.map_or(NO_CANDIDATES, Reason::name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cooldown_is_the_reason_only_if_no_candidate_is_in_use() {
        for (counts, expected) in [
            (vec![("InCooldown", 9), ("AtCapacity", 1)], "AtCapacity"),
            (vec![("InCooldown", 1), ("Unhealthy", 3)], "InCooldown"),
            (vec![("Draining", 1), ("Unhealthy", 3)], "Unhealthy"),
            (vec![], "NoCandidates"),
        ] {
            let denial = Denial {
                counts: counts.into_iter().collect(),
                ..Denial::default()
            };
            assert_eq!(name(main_reason(&denial)), expected);
        }
    }
}
