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
mod numbers;
mod unserved;
mod wanted_sites;

use self::active::{ActiveLeases, count_active};
pub(crate) use self::cooldowns::banned_proxies;
use self::cooldowns::proxies_with_cooldown;
pub use self::numbers::{PoolDemand, UnservedLeases};
use self::unserved::{EqualLeases, count_beyond_help, group_unserved, keep_needed};
use super::LockedState;
use crate::allocator::index::denied_leases::DeniedLease;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::denial::Denial;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::rules::Reason;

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

#[cfg(test)]
mod tests {
    use super::numbers::name;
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
