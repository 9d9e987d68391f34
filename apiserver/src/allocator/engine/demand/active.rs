//! Counts the members of a pool and its *active* leases: those that have a slot, or for which one is reserved.

use std::collections::HashSet;
use std::sync::Arc;

use crawl_api::lease_demand::{DELETING, STARTING};

use super::crawls::Crawls;
use super::numbers::PoolDemand;
use super::wanted_sites::WantedSites;
use crate::allocator::engine::{LockedState, PROXIES_PER_LOCK, State};
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::model::proxy_info::{Lifecycle, ProxyId, ProxyInfo};
use crate::allocator::rules::{Reason, limits_leases_per_target};

/// The sites and the crawls of the leases that have a slot in a pool.
#[derive(Default)]
pub(super) struct ActiveLeases {
    pub(super) sites: WantedSites,
    pub(super) crawls: Crawls,
}

impl ActiveLeases {
    /// Adds the waiting leases for which a slot of one of these members is reserved. `members` is sorted.
    fn add_reserved(&mut self, state: &State, members: &[ProxyId]) {
        for (request, id) in state.waiting.reserved() {
            if members.binary_search(&id).is_ok()
                && let Some(proxy) = state.proxies.get(id)
            {
                let target = request.target.as_ref();
                let session = request.session_key();
                let needed = self.crawls.count_needed(
                    state,
                    request.crawl.as_ref(),
                    request.host.as_deref(),
                    1,
                );
                let is_extra = needed == 0;
                self.sites
                    .add_active(target, &request.namespace, session, proxy, is_extra);
            }
        }
    }

    /// Adds the leases that have this proxy.
    fn add_leases_of(&mut self, state: &State, id: ProxyId, proxy: &TrackedProxy) {
        let leases = state.leases.on_proxy(id, None);
        for lease in leases.filter_map(|(uid, _)| state.leases.get(uid)) {
            let target = lease.target.as_ref();
            let session = lease.session.clone();
            let needed =
                self.crawls
                    .count_needed(state, lease.crawl.as_ref(), lease.host.as_deref(), 1);
            let is_extra = needed == 0;
            self.sites
                .add_active(target, &lease.key.namespace, session, proxy, is_extra);
            // A crawl with extra leases may give up any of its leases, and not only those that were counted last.
            if state.leases.is_extra(lease) {
                self.crawls.add_offered(id, target);
            }
        }
    }
}

/// Counts the members and their leases in `demand`, and returns these leases. `members` is sorted.
pub(super) fn count_active(
    state: &mut impl LockedState,
    members: &[ProxyId],
    demand: &mut PoolDemand,
) -> ActiveLeases {
    let mut active = ActiveLeases::default();
    active.add_reserved(state, members);
    let mut exits = HashSet::new();
    // Whether there are members to which `maxLeasesPerTarget` applies, and members to which it does not.
    let mut has_limited = false;
    let mut has_unlimited = false;
    for chunk in members.chunks(PROXIES_PER_LOCK) {
        for id in chunk {
            let Some(proxy) = state.proxies.get(*id) else {
                continue;
            };
            demand.active += proxy.usage().used_slots();
            active.add_leases_of(state, *id, proxy);
            let Some(info) = proxy.info() else {
                continue;
            };
            if limits_leases_per_target(info) {
                has_limited = true;
            } else {
                has_unlimited = true;
            }
            if let Some(reason) = why_not_leasable(info) {
                *demand.not_leasable.entry(reason).or_default() += 1;
                continue;
            }
            demand.leasable += 1;
            demand.capacity += info.max_leases;
            let is_new_exit = exits.insert(Arc::clone(proxy.exit()));
            if !is_new_exit {
                demand.duplicate_exits += 1;
            }
        }
        state.pause();
    }
    // An empty pool counts as limited.
    active.sites.limits_new_leases = has_limited || !has_unlimited;
    active
}

/// The key of a member in [`PoolDemand::not_leasable`]; `None` if it accepts leases.
fn why_not_leasable(info: &ProxyInfo) -> Option<&'static str> {
    let Err(not_accepting) = info.accepting else {
        return None;
    };
    Some(match info.lifecycle {
        Lifecycle::Starting => STARTING,
        Lifecycle::Surplus => Reason::Surplus.name(),
        Lifecycle::Deleting => DELETING,
        Lifecycle::InService => not_accepting.reason(),
    })
}
