//! Counts how many leases of a pool are in use and wanted, for its `LeaseDemand` and thus for autoscalers.
//!
//! A lease is *unserved* if it waits or was denied. Its *shortage* says what it lacks, and so whether more proxies
//! would help. A *crawl* is the set of leases that one process rotates through a pool for one site. Those beyond its
//! need are *extra*: they give their exits up to waiting leases, so they must not make the pool grow.

mod crawls;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use crawl_api::lease_demand::{DELETING, STARTING};

use self::crawls::Crawls;
use super::{LockedState, PROXIES_PER_LOCK, State, explain};
use crate::allocator::index::denied_leases::DeniedLease;
use crate::allocator::index::recent_denials;
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::model::constraints::{Candidates, SessionKey};
use crate::allocator::model::counts::Counts;
use crate::allocator::model::denial::{Denial, NO_CANDIDATES};
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::{Lifecycle, ProxyId, ProxyInfo};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{Reason, Shortage, limits_leases_per_target};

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

/// A group of unserved leases that make the same request.
struct EqualLeases<'a> {
    request: &'a LeaseRequest,
    leases: usize,
    waits: bool,
    /// `None` if the leases accept only the exit of their session.
    shortage: Option<Shortage>,
    /// Whether the crawlers of its site have reached a limit that more exits do not raise.
    is_at_site_limit: bool,
}

/// The field of [`UnservedLeases`] in which a lease counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Waiting,
    Denied,
    DeniedInCooldown,
}

impl EqualLeases<'_> {
    /// Where the leases count in [`PoolDemand::all`].
    fn field(&self) -> Option<Field> {
        if self.waits {
            return Some(Field::Waiting);
        }
        match self.shortage? {
            Shortage::Cooldown => Some(Field::DeniedInCooldown),
            Shortage::Mismatch | Shortage::Unusable | Shortage::InUse => Some(Field::Denied),
        }
    }

    /// Where the leases count in [`PoolDemand::for_scaling`].
    fn field_for_scaling(&self) -> Option<Field> {
        match self.shortage? {
            Shortage::Mismatch => None,
            _ if self.is_at_site_limit => None,
            Shortage::Cooldown => Some(Field::DeniedInCooldown),
            Shortage::Unusable | Shortage::InUse => self.field(),
        }
    }
}

/// The leases that are wanted, by registrable domain; those without a target under `None`.
#[derive(Clone, Default)]
struct WantedSites {
    by_target: HashMap<Option<Arc<str>>, WantedSite>,
    /// Whether `maxLeasesPerTarget` would limit the leases that have no proxy yet. It would not in a pool of gateways.
    limits_new_leases: bool,
}

/// The leases that are wanted for one site.
#[derive(Clone, Default)]
struct WantedSite {
    leases: usize,
    /// The number that counts against `maxLeasesPerTarget`. Each lease is one visitor, except that a session counts once
    /// for each of its exits, and once for all its leases that have no exit yet.
    visitors: usize,
    sessions: HashSet<(Arc<SessionKey>, Option<Arc<str>>)>,
    namespaces: HashSet<Arc<str>>,
    /// Proxies that are in cooldown for this site, but not for all.
    in_cooldown: usize,
    /// The parts of `leases` and `visitors` that crawls have beyond their need.
    extra_leases: usize,
    extra_visitors: usize,
}

impl WantedSite {
    fn add(&mut self, namespace: &Arc<str>, leases: usize) {
        self.leases += leases;
        self.namespaces.insert(Arc::clone(namespace));
    }

    fn add_visitors(
        &mut self,
        session: Option<Arc<SessionKey>>,
        exit: Option<&Arc<str>>,
        leases: usize,
    ) {
        let Some(session) = session else {
            self.visitors += leases;
            return;
        };
        let is_new_visitor = self.sessions.insert((session, exit.cloned()));
        if is_new_visitor {
            self.visitors += 1;
        }
    }
}

impl WantedSites {
    /// Adds a lease that has this proxy, or for which it is reserved.
    fn add_active(
        &mut self,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
        session: Option<Arc<SessionKey>>,
        proxy: &TrackedProxy,
        is_extra: bool,
    ) {
        let site = self.by_target.entry(target.cloned()).or_default();
        let visitors_before = site.visitors;
        site.add(namespace, 1);
        if proxy.info().is_none_or(limits_leases_per_target) {
            site.add_visitors(session, Some(proxy.exit()), 1);
        }
        if is_extra {
            site.extra_leases += 1;
            site.extra_visitors += site.visitors - visitors_before;
        }
    }

    /// Subtracts the extra leases of crawls, and returns their number.
    fn remove_extras(&mut self) -> usize {
        let before = self.leases();
        for site in self.by_target.values_mut() {
            site.leases -= site.extra_leases;
            site.visitors -= site.extra_visitors;
        }
        before - self.leases()
    }

    /// Adds the groups for which `field_of` names a field, and counts them.
    fn add_unserved<'a>(
        &mut self,
        groups: &[EqualLeases<'a>],
        field_of: fn(&EqualLeases<'a>) -> Option<Field>,
    ) -> UnservedLeases {
        let add = |sites: &mut Self, field| {
            let mut leases = 0;
            for group in groups.iter().filter(|group| field_of(group) == Some(field)) {
                let request = group.request;
                let site = sites.by_target.entry(request.target.clone()).or_default();
                site.add(&request.namespace, group.leases);
                if sites.limits_new_leases {
                    site.add_visitors(request.session_key(), None, group.leases);
                }
                leases += group.leases;
            }
            leases
        };
        let waiting = add(self, Field::Waiting);
        let denied = add(self, Field::Denied);
        // This must be read before the leases that were denied for a cooldown are added.
        let largest_target_wanted = self.most_visitors();
        let denied_in_cooldown = add(self, Field::DeniedInCooldown);
        UnservedLeases {
            waiting,
            denied,
            denied_in_cooldown,
            largest_target_wanted,
            largest_target_wanted_with_cooldown: self.most_visitors(),
        }
    }

    fn leases(&self) -> usize {
        self.by_target.values().map(|site| site.leases).sum()
    }

    /// The sites, without the entry for the leases that have no target.
    fn named(&self) -> impl Iterator<Item = &WantedSite> {
        self.by_target
            .iter()
            .filter_map(|(target, site)| target.is_some().then_some(site))
    }

    fn most_visitors(&self) -> usize {
        self.named().map(|site| site.visitors).max().unwrap_or(0)
    }
}

/// Counts the leases that a pool has, and those that it lacks.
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
    let ActiveLeases { mut sites, crawls } = count_active(state, &members, &mut demand);
    let mut groups = group_unserved(state, pool, &waiting, denied, &mut demand);
    count_beyond_help(&groups, &mut demand);
    // Count all unserved leases, and then only those for which the pool should grow.
    demand.all = sites.clone().add_unserved(&groups, EqualLeases::field);
    state.pause();
    demand.extra = sites.remove_extras();
    keep_needed(state, &mut groups, crawls, &mut demand);
    demand.for_scaling = sites.add_unserved(&groups, EqualLeases::field_for_scaling);
    demand.proxies_wanted_with_cooldown = proxies_with_cooldown(state, &members, &demand, sites);
    demand
}

/// Finds out what each waiting or denied lease lacks, and counts the reasons of the denied ones in `demand`. `waiting`
/// has each request with the number of leases that make it.
fn group_unserved<'a>(
    state: &mut impl LockedState,
    pool: &PoolKey,
    waiting: &'a [(LeaseRequest, usize)],
    denied: &'a [DeniedLease],
    demand: &mut PoolDemand,
) -> Vec<EqualLeases<'a>> {
    let mut groups = Vec::new();
    // These two maps cache the results for equal leases.
    let mut shortages = HashMap::new();
    let mut limits = HashMap::new();
    let mut is_at_site_limit = |state: &State, request: &LeaseRequest| {
        request.target.as_ref().is_some_and(|domain| {
            let namespace = &request.namespace;
            let key = (Arc::clone(domain), Arc::clone(namespace));
            *limits.entry(key).or_insert_with(|| {
                let sites = &state.sites;
                sites.is_at_limit(domain, namespace, &pool.namespace, state.now)
            })
        })
    };
    for (request, leases) in waiting {
        let shortage = if state.needs_own_exit(request) {
            None
        } else {
            let cached = shortages.entry(recent_denials::key(request));
            Some(*cached.or_insert_with(|| shortage_of_waiter(state, request)))
        };
        groups.push(EqualLeases {
            request,
            leases: *leases,
            waits: true,
            shortage,
            is_at_site_limit: is_at_site_limit(state, request),
        });
    }
    for chunk in denied.chunks(PROXIES_PER_LOCK) {
        for lease in chunk {
            let shortage = if state.needs_own_exit(&lease.request) {
                None
            } else {
                Some(lease.reason.map_or(Shortage::Unusable, Reason::shortage))
            };
            if shortage.is_some() {
                *demand.denial_reasons.entry(name(lease.reason)).or_default() += 1;
            }
            groups.push(EqualLeases {
                request: &lease.request,
                leases: 1,
                waits: false,
                shortage,
                is_at_site_limit: is_at_site_limit(state, &lease.request),
            });
        }
        state.pause();
    }
    groups
}

/// Counts the unserved leases that a larger pool would not help.
fn count_beyond_help(groups: &[EqualLeases<'_>], demand: &mut PoolDemand) {
    let leases_with = |shortage| {
        let groups = groups.iter().filter(|group| group.shortage == shortage);
        groups.map(|group| group.leases).sum()
    };
    demand.need_own_exit = leases_with(None);
    demand.fit_no_proxy = leases_with(Some(Shortage::Mismatch));
    let at_site_limit = groups.iter().filter(|group| {
        group.is_at_site_limit && group.shortage.is_some_and(|it| it != Shortage::Mismatch)
    });
    demand.at_site_limit = at_site_limit.map(|group| group.leases).sum();
}

/// Removes from `groups` the leases that their crawl does not need, and those that will get the exit of an extra
/// lease. Of the others, it counts in [`PoolDemand::spare`] the waiting ones whose crawl already has an exit.
fn keep_needed(
    state: &mut impl LockedState,
    groups: &mut Vec<EqualLeases<'_>>,
    mut crawls: Crawls,
    demand: &mut PoolDemand,
) {
    let mut unclaimed_extras = demand.extra;
    groups.retain_mut(|group| {
        let request = group.request;
        group.leases = crawls.count_needed(
            state,
            request.crawl.as_ref(),
            request.host.as_deref(),
            group.leases,
        );
        if group.field_for_scaling() == Some(Field::Waiting) {
            let served_by_extras = group.leases.min(unclaimed_extras);
            if served_by_extras > 0 {
                if state.would_get(request, &crawls.offered) {
                    group.leases -= served_by_extras;
                    unclaimed_extras -= served_by_extras;
                }
                state.pause();
            }
            if state.leases.held_by(request.crawl.as_deref()) > 0 {
                demand.spare += group.leases;
            }
        }
        group.leases > 0
    });
}

/// The sites and the crawls of the leases that have a slot in a pool.
#[derive(Default)]
struct ActiveLeases {
    sites: WantedSites,
    crawls: Crawls,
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
fn count_active(
    state: &mut impl LockedState,
    members: &[ProxyId],
    demand: &mut PoolDemand,
) -> ActiveLeases {
    let mut active = ActiveLeases::default();
    active.add_reserved(state, members);
    let mut exits = HashSet::new();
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

/// What a waiting lease lacks. It is the shortage of the [`main_reason`] that the lease would get if it were denied
/// now.
fn shortage_of_waiter(state: &mut impl LockedState, request: &LeaseRequest) -> Shortage {
    if state.session_facts(request).is_blocked {
        return Reason::SiteBlocked.shortage();
    }
    let mut shortage = Shortage::Unusable;
    // In a busy pool, the first candidates decide. Collecting all of them for each waiting lease would take long.
    for limit in [PROXIES_PER_LOCK, usize::MAX] {
        let candidates = state.proxies.first_candidates(&request.candidates, limit);
        let visited = explain::visit_candidates(state, request, &candidates, |_, _, _, verdict| {
            shortage = shortage.max(verdict.err().map_or(Shortage::InUse, Reason::shortage));
            // No shortage ranks above `InUse`, so the error only ends the visit early.
            if shortage == Shortage::InUse {
                Err(())
            } else {
                Ok(())
            }
        });
        state.pause();
        if visited.is_err() || candidates.len() < limit {
            break;
        }
    }
    shortage
}

/// How many proxies the pool needs despite its cooldowns: those in cooldown for a site, plus enough others for the
/// leases of that site. The site that needs most decides. It is 0 if no proxy is in cooldown for a wanted lease.
fn proxies_with_cooldown(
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
    in_cooldown_for_all + needed.fold(for_slots(sites.leases()), usize::max)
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
