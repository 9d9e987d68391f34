//! Counts the members of a pool that are in cooldown, and how large the pool must be to make up for them.

use std::collections::HashSet;
use std::sync::Arc;

use super::numbers::PoolDemand;
use super::wanted_sites::WantedSites;
use crate::allocator::engine::{LockedState, PROXIES_PER_LOCK};
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::counts::Counts;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::ProxyId;

/// How many proxies the pool needs despite its cooldowns: those in cooldown for a site, plus enough others for the
/// leases of that site. The site that needs most decides. It is 0 if no proxy is in cooldown for a wanted lease.
///
/// `demand` must already have the numbers of leasable members and of their slots.
pub(super) fn proxies_with_cooldown(
    state: &mut impl LockedState,
    members: &[ProxyId],
    demand: &PoolDemand,
    mut sites: WantedSites,
) -> usize {
    let everybody: HashSet<_> = sites
        .by_target
        .values()
        .flat_map(|site| &site.namespaces)
        .cloned()
        .collect();
    let mut in_cooldown_for_all = 0;
    // The pool's `maxLeasesPerTarget`, which is the same for all members.
    let mut per_exit = 1;
    for chunk in members.chunks(PROXIES_PER_LOCK) {
        for id in chunk {
            let proxy = state.proxies.get(*id).filter(|proxy| proxy.is_accepting());
            let Some((proxy, facts)) = proxy.zip(state.proxies.facts(*id)) else {
                continue;
            };
            per_exit = facts.pool.max_leases_per_target.max(1);
            let has_cooldown = |target: Option<&str>, namespaces: &HashSet<Arc<str>>| {
                namespaces
                    .iter()
                    .any(|namespace| facts.cooldown_end(target, namespace).is_some())
            };
            if has_cooldown(None, &everybody) {
                in_cooldown_for_all += 1;
                continue;
            }
            for target in proxy.cooldown_targets() {
                if let Some(site) = sites.by_target.get_mut(&Some(Arc::clone(target)))
                    && has_cooldown(Some(target), &site.namespaces)
                {
                    site.in_cooldown += 1;
                }
            }
        }
        state.pause();
    }
    if in_cooldown_for_all == 0 && sites.by_target.values().all(|site| site.in_cooldown == 0) {
        return 0;
    }
    // The number of proxies that have enough slots for `leases`, at the pool's average number of slots.
    let for_slots = |leases: usize| (leases * demand.leasable).div_ceil(demand.capacity.max(1));
    let needed = sites.named().map(|site| {
        site.in_cooldown + for_slots(site.leases).max(site.visitors.div_ceil(per_exit))
    });
    let for_all_leases = for_slots(sites.leases());
    in_cooldown_for_all + needed.fold(for_all_leases, usize::max)
}

/// Counts for each site the leasable proxies of a pool that are in cooldown for all namespaces, and returns the
/// highest count.
pub(crate) fn banned_proxies(state: &mut impl LockedState, pool: &PoolKey) -> usize {
    let members = state.proxies.candidates(&Candidates::Pool(pool.clone()));
    let mut by_site = Counts::default();
    for chunk in members.chunks(PROXIES_PER_LOCK) {
        let proxies = chunk.iter().filter_map(|id| state.proxies.get(*id));
        for proxy in proxies.filter(|proxy| proxy.is_accepting()) {
            by_site.add_each(&proxy.targets_in_shared_cooldown());
        }
        state.pause();
    }
    let named = by_site.iter().filter(|(site, _)| &***site != ALL_TARGETS);
    by_site.get(Some(ALL_TARGETS)) + named.map(|(_, count)| count).max().unwrap_or(0)
}
