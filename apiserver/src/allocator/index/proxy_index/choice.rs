//! Chooses a proxy for a lease, by walking a *ranking*: the free proxies of a group, sorted best first.
//!
//! Each group has a general ranking, which ignores the target. If a choice has to skip many proxies in it, the
//! *class* of the lease (all leases with the same target and needs) gets a ranking of its own.
//!
//! A *crawl* is a set of leases that rotate through a pool. Its leases *spread*: they prefer the exit that their site
//! has not seen for longest. An exit is *bad* if it was last found banned, refused, failing or slow for the site.

use std::sync::Arc;

use crawl_api::pool::LeasePolicy;

use super::ProxyIndex;
use crate::allocator::index::candidate_group::{CandidateGroup, MAX_SEARCHED, MAX_SKIPPED};
use crate::allocator::index::ranking::{Rank, SiteUse};
use crate::allocator::index::tracked_proxy::{GroupId, TrackedProxy};
use crate::allocator::limits::bad_exits::SiteExits;
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{LeaseClass, LeaseFacts};

/// The most proxies of equal load and latency that a choice compares, to find the one that was released longest ago for
/// the target. A proxy that ranks behind the best one so far counts too, whether or not it could serve the lease.
const MAX_COMPARED: usize = 32;

/// The number of new rankings after which the removed ones are forgotten.
const RANKINGS_PER_CLEANUP: u64 = 1024;

/// How many proxies a choice may look at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Search {
    Complete,
    /// It ends after [`MAX_SEARCHED`] proxies, because the caller can do without a result.
    Short,
}

/// A proxy with a free slot, as a lease sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate<'a> {
    pub(crate) exit: &'a str,
    pub(crate) is_bad: bool,
    /// The leases that its exit has for the site.
    pub(crate) leases: usize,
    /// Whether a crawl may rotate to it. Three kinds of proxies are not rotatable: one with the exit of a session, because
    /// the session would have to move, one whose health flaps, and a gateway, because its traffic costs money.
    pub(crate) is_rotatable: bool,
}

/// What a choice has found.
#[derive(Default)]
struct SearchResult {
    best: Option<ProxyId>,
    /// Number of proxies that it has looked at.
    inspected: usize,
    /// Number of inspected proxies that it could have left out if the class of the lease had its own ranking.
    skipped: usize,
}

impl ProxyIndex {
    /// The best proxy that the rules allow, among those that are wanted.
    pub(crate) fn choose(
        &mut self,
        lease: &LeaseFacts<'_>,
        search: Search,
        is_wanted: impl Fn(Candidate<'_>) -> bool,
    ) -> Option<ProxyId> {
        let (group, class) = self.prepare_choice(lease.request);
        loop {
            let found = self.find_best(group, &class, lease, search, &is_wanted);
            self.inspected += found.inspected;
            if found.skipped <= MAX_SKIPPED {
                return found.best;
            }
            // The search was long. It is repeated in a ranking for this class of leases, unless there can be no new one.
            let has_new_ranking = self.add_class_ranking(group, &class);
            if !has_new_ranking {
                return found.best;
            }
        }
    }

    /// The proxies that are likely to be chosen after this one: the next `number` in each of its groups.
    pub(crate) fn next_in_rank(&self, id: ProxyId, number: usize) -> impl Iterator<Item = ProxyId> {
        self.get(id)
            .into_iter()
            .flat_map(|proxy| &proxy.groups)
            .filter_map(|group| self.groups.get(group))
            .flat_map(move |group| group.free.behind(id).take(number))
    }

    /// How many wanted proxies the rules allow, as far as a short search finds them. It stops when it has `enough`.
    pub(crate) fn count_wanted(
        &mut self,
        lease: &LeaseFacts<'_>,
        enough: usize,
        is_wanted: impl Fn(Candidate<'_>) -> bool,
    ) -> usize {
        let (group, class) = self.prepare_choice(lease.request);
        let Some(group) = self.groups.get(&group) else {
            return 0;
        };
        let ranking = group.ranking(&class).unwrap_or(&group.free);
        let mut number = 0;
        for rank in ranking.iter(lease.request.schemes).take(MAX_SEARCHED) {
            if number == enough {
                break;
            }
            self.inspected += 1;
            if self.can_take(lease, rank.proxy, &is_wanted) {
                number += 1;
            }
        }
        number
    }

    /// A rotatable proxy with this exit that the rules allow, if nobody uses the exit for the site.
    pub(crate) fn choose_with_exit(
        &mut self,
        lease: &LeaseFacts<'_>,
        exit: &str,
    ) -> Option<ProxyId> {
        let group = self.group_id(&lease.request.selected());
        self.inspected += 1;
        self.proxies_with_exit(exit).find(|id| {
            let is_free = |it: &TrackedProxy| it.groups.contains(&group) && it.has_free_slot();
            self.get(*id).is_some_and(is_free)
                && self.can_take(lease, *id, |it| it.is_rotatable && it.leases == 0)
        })
    }

    fn can_take(
        &self,
        lease: &LeaseFacts<'_>,
        id: ProxyId,
        is_wanted: impl Fn(Candidate<'_>) -> bool,
    ) -> bool {
        self.candidate(lease.request, id).is_some_and(is_wanted) && self.check(lease, id).is_ok()
    }

    pub(crate) fn candidate(&self, request: &LeaseRequest, id: ProxyId) -> Option<Candidate<'_>> {
        let proxy = self.get(id)?;
        let target = request.target.as_deref();
        let info = proxy.info()?;
        let bad_exits = self.bad_exits_for(request);
        Some(Candidate {
            exit: &proxy.exit,
            is_bad: bad_exits.is_some_and(|it| it.get(&proxy.exit).is_some()),
            leases: self.limits.exits.leases(&proxy.exit, target),
            is_rotatable: proxy.sessions_for(target) == 0 && !info.flapping && !info.is_gateway(),
        })
    }

    pub(crate) fn bad_exits_for(&self, request: &LeaseRequest) -> Option<&SiteExits> {
        let target = request.target.as_deref().unwrap_or(ALL_TARGETS);
        self.bad_exits().of_site(&request.namespace, target)
    }

    /// Whether a lease gets the least recently used exit. For other leases, the load and the latency count first.
    pub(crate) fn spreads(&mut self, request: &LeaseRequest) -> bool {
        if request.crawl.is_none() {
            return false;
        }
        let (_, class) = self.prepare_choice(request);
        class.spreads
    }

    /// Returns the group and the class of a lease, and marks their ranking as used.
    pub(super) fn prepare_choice(&mut self, request: &LeaseRequest) -> (GroupId, LeaseClass) {
        let id = self.group_id(&request.selected());
        let class = self.class_of(id, request);
        if let Some(group) = self.groups.get_mut(&id) {
            group.mark_used(&class, self.group_lookups);
        }
        (id, class)
    }

    /// The class of a lease in a group. It leaves out what makes no difference there, so that more leases share a ranking.
    pub(super) fn class_of(&self, id: GroupId, request: &LeaseRequest) -> LeaseClass {
        let LeaseRequest {
            target, namespace, ..
        } = request;
        let has_own_cooldowns = self
            .limits
            .cooldowns
            .differ_for(namespace, target.as_deref());
        let group = self.groups.get(&id);
        let has_lists = group.is_some_and(CandidateGroup::has_target_lists);
        let spreads =
            request.crawl.is_some() && group.is_some_and(|it| it.policy != LeasePolicy::Pack);
        // This is always set for a lease that spreads, so that its class and its ranking stay the same when the first
        // exit turns out to be bad.
        let may_have_bad_exits = spreads || self.bad_exits_for(request).is_some();
        let host = if has_lists { &request.host } else { target };
        LeaseClass {
            host: host.clone(),
            target: target.clone(),
            namespace: has_own_cooldowns.then(|| Arc::clone(namespace)),
            has_session: request.session.is_some()
                && group.is_some_and(CandidateGroup::has_rotating),
            spreads,
            bad_exits_of: may_have_bad_exits.then(|| Arc::clone(namespace)),
        }
    }

    /// Searches a group once, in the ranking of the class if there is one, and otherwise in the general one.
    fn find_best(
        &self,
        id: GroupId,
        class: &LeaseClass,
        lease: &LeaseFacts<'_>,
        search: Search,
        is_wanted: impl Fn(Candidate<'_>) -> bool,
    ) -> SearchResult {
        let Some(group) = self.groups.get(&id) else {
            return SearchResult::default();
        };
        let can_take = |id| self.can_take(lease, id, &is_wanted);
        let most = match search {
            Search::Complete => usize::MAX,
            Search::Short => MAX_SEARCHED,
        };
        if let Some(ranking) = group.ranking(class) {
            let ranks = ranking.iter(lease.request.schemes).take(most);
            Self::find_first(ranks, can_take)
        } else {
            let ranks = group.free.iter(lease.request.schemes).take(most);
            self.compare(group, class, ranks, can_take)
        }
    }

    /// Chooses from the ranking of a class, in which the first proxy that the lease can take is the best.
    fn find_first(
        ranks: impl Iterator<Item = Rank>,
        can_take: impl Fn(ProxyId) -> bool,
    ) -> SearchResult {
        let mut found = SearchResult::default();
        for rank in ranks {
            found.inspected += 1;
            if can_take(rank.proxy) {
                found.best = Some(rank.proxy);
                break;
            }
            found.skipped += 1;
        }
        found
    }

    /// Chooses from the general ranking of a group. That ignores the target, so the first few proxies are compared by
    /// their rank for this class of leases.
    ///
    /// The search ends when no later proxy can be better, when one is good enough, or when enough were compared. A proxy
    /// that the lease cannot take or would rather avoid does not count as compared, but as skipped. Many skipped ones
    /// make [`Self::choose`] give the class its own ranking.
    fn compare(
        &self,
        group: &CandidateGroup,
        class: &LeaseClass,
        ranks: impl Iterator<Item = Rank>,
        can_take: impl Fn(ProxyId) -> bool,
    ) -> SearchResult {
        let target = class.target.as_deref();
        let mut found = SearchResult::default();
        let mut best: Option<Rank> = None;
        let mut compared = 0;
        for general in ranks {
            // The ranks are sorted, so no later proxy could be better either.
            if best.is_some_and(|best| best.precedes(&general)) {
                break;
            }
            found.inspected += 1;
            let Some(proxy) = self.proxies.get(&general.proxy) else {
                continue;
            };
            let rank = self.limits.rank_for(class, proxy, general);
            // The rank is compared first, because `can_take` costs much more.
            if best.is_none_or(|best| rank < best) {
                if !can_take(rank.proxy) {
                    found.skipped += 1;
                    continue;
                }
                best = Some(rank);
            }
            // A bad exit or that of a session never ends the search, because a better one may follow.
            if rank.bad_result > 0 || rank.sessions > 0 {
                found.skipped += 1;
                continue;
            }
            compared += 1;
            let is_unused = proxy.last_release(target) == 0;
            // In a ranking for leases that spread, the proxies that have served the site would come last.
            if class.spreads && !is_unused {
                found.skipped += 1;
            }
            let most_compared = if class.spreads {
                MAX_SEARCHED
            } else {
                MAX_COMPARED
            };
            if compared >= most_compared || is_good_enough(group, class, &rank, is_unused) {
                break;
            }
        }
        found.best = best.map(|rank| rank.proxy);
        found
    }

    /// Gives a class of leases a ranking of its own, if that speeds up their choices. Returns whether the ranking is
    /// new.
    pub(super) fn add_class_ranking(&mut self, id: GroupId, class: &LeaseClass) -> bool {
        let Some(group) = self.groups.get_mut(&id) else {
            return false;
        };
        let is_new = group.add_class_ranking(class, self.group_lookups, &self.limits);
        if is_new {
            let target = class.target.clone().unwrap_or_else(|| ALL_TARGETS.into());
            self.ranked_groups.entry(target).or_default().insert(id);
            self.rankings += 1;
            if self.rankings.is_multiple_of(RANKINGS_PER_CLEANUP) {
                self.forget_removed_rankings();
            }
            self.sort_group(id, Some(class));
        }
        is_new
    }

    fn forget_removed_rankings(&mut self) {
        self.ranked_groups.retain(|target, groups| {
            let is_for_target =
                |class: &LeaseClass| class.target.as_deref().unwrap_or(ALL_TARGETS) == &**target;
            groups.retain(|id| {
                let group = self.groups.get(id);
                group.is_some_and(|group| group.free_by_class.keys().any(is_for_target))
            });
            !groups.is_empty()
        });
    }
}

/// Whether a choice may stop at a proxy with this rank. `is_unused` says that the proxy remembers no lease for the
/// target.
fn is_good_enough(
    group: &CandidateGroup,
    class: &LeaseClass,
    rank: &Rank,
    is_unused: bool,
) -> bool {
    let target = class.target.as_deref();
    if !class.spreads {
        return is_unused || target.is_none();
    }
    // The first lease for a site takes any proxy that has not served it. In a crawl of many sites, most sites need
    // only that one lease, and proxies soon forget which sites they have served.
    let is_first_lease = is_unused && group.targets.get(target) == 0;
    rank.site_use == SiteUse::default() || is_first_lease
}
