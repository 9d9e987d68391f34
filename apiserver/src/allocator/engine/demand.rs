//! How many leases of a pool are in use and wanted.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use crawl_api::lease_demand::{DELETING, STARTING};

use super::{LockedState, PROXIES_PER_LOCK, explain};
use crate::allocator::index::denied_leases::DeniedLease;
use crate::allocator::index::recent_denials;
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::model::constraints::{Candidates, SessionKey};
use crate::allocator::model::counts::Counts;
use crate::allocator::model::denial::{Denial, NO_CANDIDATES};
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::{Lifecycle, ProxyId};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{Reason, Shortage};

/// The numbers of a `LeaseDemand`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolDemand {
    pub active: usize,
    pub waiting: usize,
    pub denied: usize,
    pub denied_in_cooldown: usize,
    pub denial_reasons: BTreeMap<&'static str, usize>,
    pub largest_target_wanted: usize,
    pub largest_target_wanted_with_cooldown: usize,
    pub proxies_wanted_with_cooldown: usize,
    pub leasable: usize,
    pub capacity: usize,
    pub not_leasable: BTreeMap<&'static str, usize>,
    pub duplicate_exits: usize,
    pub need_own_exit: usize,
    pub fit_no_proxy: usize,
}

/// The leases that are wanted, by registrable domain; those without a target under `None`.
#[derive(Default)]
struct Sites(HashMap<Option<Arc<str>>, Site>);

#[derive(Default)]
struct Site {
    leases: usize,
    /// What the site sees: the leases of a session on one exit are one visitor, and so are those that lack an exit.
    visitors: usize,
    sessions: HashSet<(Arc<SessionKey>, Option<Arc<str>>)>,
    namespaces: HashSet<Arc<str>>,
    /// Proxies that are in cooldown for this site, but not for all.
    resting: usize,
}

impl Site {
    fn add(
        &mut self,
        namespace: &Arc<str>,
        session: Option<Arc<SessionKey>>,
        exit: Option<&Arc<str>>,
        leases: usize,
    ) {
        self.leases += leases;
        self.visitors += match session {
            Some(session) => usize::from(self.sessions.insert((session, exit.cloned()))),
            None => leases,
        };
        self.namespaces.insert(Arc::clone(namespace));
    }
}

impl Sites {
    fn add(&mut self, request: &LeaseRequest, exit: Option<&Arc<str>>, leases: usize) {
        let site = self.0.entry(request.target.clone()).or_default();
        site.add(&request.namespace, request.session_key(), exit, leases);
    }

    fn leases(&self) -> usize {
        self.0.values().map(|site| site.leases).sum()
    }

    fn most_visitors(&self) -> usize {
        let named = self.0.iter().filter(|(target, _)| target.is_some());
        named.map(|(_, site)| site.visitors).max().unwrap_or(0)
    }
}

/// Waiting and denied leases count alike. Those that accept only the exit of their session, or that do not fit the
/// proxies of the pool, count apart: more proxies would not help them.
pub(crate) fn of_pool(
    state: &mut impl LockedState,
    pool: &PoolKey,
    denied: &[DeniedLease],
) -> PoolDemand {
    let (mut demand, mut sites) = (PoolDemand::default(), Sites::default());
    let candidates = Candidates::Pool(pool.clone());
    let mut waiting = Vec::new();
    for (request, leases) in state.waiting.unserved(&candidates) {
        if state.needs_own_exit(request) {
            demand.need_own_exit += leases;
        } else {
            waiting.push((request.clone(), leases));
        }
    }
    let members = state.proxies.candidates(&candidates);
    count_active(state, &members, &mut demand, &mut sites);

    let mut in_cooldown = Vec::new();
    let mut verdicts = HashMap::new();
    for (request, leases) in &waiting {
        let key = recent_denials::key(request);
        match verdicts
            .entry(key)
            .or_insert_with(|| shortage_of_waiter(state, request))
        {
            Shortage::Mismatch => demand.fit_no_proxy += leases,
            Shortage::Cooldown => in_cooldown.push((request, *leases)),
            Shortage::Unusable | Shortage::InUse => {
                demand.waiting += leases;
                sites.add(request, None, *leases);
            },
        }
    }
    for chunk in denied.chunks(PROXIES_PER_LOCK) {
        for lease in chunk {
            if state.needs_own_exit(&lease.request) {
                demand.need_own_exit += 1;
                continue;
            }
            *demand.denial_reasons.entry(name(lease.reason)).or_default() += 1;
            match lease.reason.map_or(Shortage::Unusable, Reason::shortage) {
                Shortage::Mismatch => demand.fit_no_proxy += 1,
                Shortage::Cooldown => in_cooldown.push((&lease.request, 1)),
                Shortage::Unusable | Shortage::InUse => {
                    demand.denied += 1;
                    sites.add(&lease.request, None, 1);
                },
            }
        }
        state.pause();
    }
    demand.largest_target_wanted = sites.most_visitors();
    for (request, leases) in in_cooldown {
        demand.denied_in_cooldown += leases;
        sites.add(request, None, leases);
    }
    demand.largest_target_wanted_with_cooldown = sites.most_visitors();
    demand.proxies_wanted_with_cooldown = proxies_with_cooldown(state, &members, &demand, sites);
    demand
}

/// `members` is sorted.
fn count_active(
    state: &mut impl LockedState,
    members: &[ProxyId],
    demand: &mut PoolDemand,
    sites: &mut Sites,
) {
    for (request, id) in state.waiting.reserved() {
        if members.binary_search(&id).is_ok() {
            sites.add(request, state.proxies.get(id).map(TrackedProxy::exit), 1);
        }
    }
    let mut exits = HashSet::new();
    for chunk in members.chunks(PROXIES_PER_LOCK) {
        for id in chunk {
            let Some(proxy) = state.proxies.get(*id) else {
                continue;
            };
            demand.active += proxy.usage().used_slots();
            let leases = state.leases.on_proxy(*id, None);
            for lease in leases.filter_map(|(uid, _)| state.leases.get(uid)) {
                let site = sites.0.entry(lease.target.clone()).or_default();
                site.add(
                    &lease.key.namespace,
                    lease.session.clone(),
                    Some(proxy.exit()),
                    1,
                );
            }
            let Some(info) = proxy.info() else {
                continue;
            };
            let reason = match (info.accepting, info.lifecycle) {
                (Ok(()), _) => {
                    demand.leasable += 1;
                    demand.capacity += info.max_leases;
                    demand.duplicate_exits += usize::from(!exits.insert(Arc::clone(proxy.exit())));
                    continue;
                },
                (Err(_), Lifecycle::Starting) => STARTING,
                (Err(_), Lifecycle::Deleting) => DELETING,
                (Err(refusal), Lifecycle::InService) => refusal.reason(),
            };
            *demand.not_leasable.entry(reason).or_default() += 1;
        }
        state.pause();
    }
}

/// What [`main_reason`] would mean if the lease were denied now.
fn shortage_of_waiter(state: &mut impl LockedState, request: &LeaseRequest) -> Shortage {
    let mut shortage = Shortage::Unusable;
    let visited = explain::visit_candidates(state, request, |_, _, _, verdict| {
        shortage = shortage.max(verdict.err().map_or(Shortage::InUse, Reason::shortage));
        if shortage == Shortage::InUse {
            Err(())
        } else {
            Ok(())
        }
    });
    state.pause();
    if visited.is_ok() {
        shortage
    } else {
        Shortage::InUse
    }
}

/// The proxies in cooldown for a site, and enough others for its leases: the most that a site needs. 0 if no proxy is in
/// cooldown for a wanted lease.
fn proxies_with_cooldown(
    state: &mut impl LockedState,
    members: &[ProxyId],
    demand: &PoolDemand,
    mut sites: Sites,
) -> usize {
    let everybody: HashSet<_> = sites
        .0
        .values()
        .flat_map(|site| &site.namespaces)
        .cloned()
        .collect();
    let (mut resting_for_all, mut per_exit) = (0, 1);
    for chunk in members.chunks(PROXIES_PER_LOCK) {
        for id in chunk {
            let proxy = state.proxies.get(*id).filter(|proxy| proxy.is_accepting());
            let Some((proxy, facts)) = proxy.zip(state.proxies.facts(*id)) else {
                continue;
            };
            per_exit = facts.pool.max_leases_per_target.max(1);
            let rests = |target: Option<&str>, namespaces: &HashSet<Arc<str>>| {
                namespaces
                    .iter()
                    .any(|namespace| facts.cooldown_end(target, namespace).is_some())
            };
            if rests(None, &everybody) {
                resting_for_all += 1;
                continue;
            }
            for target in proxy.cooldown_targets() {
                if let Some(site) = sites.0.get_mut(&Some(Arc::clone(target))) {
                    site.resting += usize::from(rests(Some(target), &site.namespaces));
                }
            }
        }
        state.pause();
    }
    if resting_for_all == 0 && sites.0.values().all(|site| site.resting == 0) {
        return 0;
    }
    let for_slots = |leases: usize| (leases * demand.leasable).div_ceil(demand.capacity.max(1));
    let named = sites.0.iter().filter(|(target, _)| target.is_some());
    let needed = named.map(|(_, site)| {
        site.resting + for_slots(site.leases).max(site.visitors.div_ceil(per_exit))
    });
    resting_for_all + needed.fold(for_slots(sites.leases()), usize::max)
}

pub(crate) fn banned_proxies(state: &mut impl LockedState, pool: &PoolKey) -> usize {
    let members = state.proxies.candidates(&Candidates::Pool(pool.clone()));
    let mut by_site = Counts::default();
    for chunk in members.chunks(PROXIES_PER_LOCK) {
        let proxies = chunk.iter().filter_map(|id| state.proxies.get(*id));
        for proxy in proxies.filter(|proxy| proxy.is_accepting()) {
            by_site.add_each(&proxy.rested_targets());
        }
        state.pause();
    }
    let named = by_site.iter().filter(|(site, _)| &***site != ALL_TARGETS);
    by_site.get(Some(ALL_TARGETS)) + named.map(|(_, count)| count).max().unwrap_or(0)
}

/// The reason that an autoscaler must know: a cooldown only if no candidate is in use. `None` without candidates.
pub(crate) fn main_reason(denial: &Denial) -> Option<Reason> {
    let counts = denial
        .counts
        .iter()
        .filter_map(|(name, count)| Some((Reason::named(name)?, *count)));
    counts
        .max_by_key(|(reason, count)| (reason.shortage(), *count))
        .map(|(reason, _)| reason)
}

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
