//! Chooses a proxy for a lease that rotates: the one that was least recently used for its site.

use crawl_api::pool::LeasePolicy;

use super::ProxyIndex;
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::limits::sites::Standing;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::LeaseFacts;

/// A proxy with a free slot, as a crawl sees it. The best one is the smallest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate {
    is_flapping: bool,
    pub(crate) standing: Standing,
    /// The sessions that remember its exit for the site, and the leases that the exit has for the site.
    sessions: usize,
    pub(crate) leases: usize,
    last_use: u64,
    is_gateway: bool,
    pub(crate) id: ProxyId,
}

impl Candidate {
    /// Whether a crawl should take it although it has working exits. A session would have to move if it found its exit
    /// in use, and the traffic of a gateway costs money.
    pub(crate) fn is_inviting(&self) -> bool {
        self.standing <= Standing::Open
            && self.sessions == 0
            && !self.is_flapping
            && !self.is_gateway
    }
}

impl ProxyIndex {
    /// Whether a lease gets the least recently used exit. Other leases get the first one in the order of their pool.
    pub(crate) fn spreads(&mut self, request: &LeaseRequest) -> bool {
        request.crawl.is_some() && {
            let group = self.group_id(&request.candidates);
            let group = self.groups.get(&group);
            group.is_some_and(|group| group.policy != LeasePolicy::Pack)
        }
    }

    /// The proxies with a free slot, in the order of their pool. The rules may still refuse them.
    pub(crate) fn free_candidates<'a>(
        &'a self,
        request: &'a LeaseRequest,
        standing: impl Fn(&str) -> Standing + 'a,
    ) -> impl Iterator<Item = Candidate> + 'a {
        let (group, target) = (self.group(&request.candidates), request.target.as_deref());
        let ranks = group
            .into_iter()
            .flat_map(|it| it.free.iter(request.schemes));
        ranks.filter_map(move |rank| {
            let proxy = self.get(rank.proxy)?;
            Some(Candidate {
                is_flapping: rank.flapping,
                standing: standing(proxy.exit()),
                sessions: proxy.sessions_for(target),
                leases: self.leases_on_exit(proxy, request),
                last_use: proxy.last_use(target),
                is_gateway: proxy.info()?.is_gateway(),
                id: rank.proxy,
            })
        })
    }

    /// The best of these candidates that the rules allow.
    pub(crate) fn least_used(
        &self,
        lease: &LeaseFacts<'_>,
        candidates: impl Iterator<Item = Candidate>,
    ) -> Option<ProxyId> {
        let mut best: Option<Candidate> = None;
        for candidate in candidates {
            // Among equals, the order of the pool decides.
            let is_better = best.is_none_or(|best| {
                Candidate {
                    id: best.id,
                    ..candidate
                } < best
            });
            if is_better && self.check(lease, candidate.id).is_ok() {
                best = Some(candidate);
            }
        }
        best.map(|candidate| candidate.id)
    }

    /// Whether a site has no lease, and has not used this proxy recently. Then a search of the whole pool gains nothing,
    /// and a crawl of many sites would need one for each of them.
    pub(crate) fn is_new_to_site(&self, id: ProxyId, request: &LeaseRequest) -> bool {
        let (group, target) = (self.group(&request.candidates), request.target.as_deref());
        group.is_some_and(|group| group.targets.get(target) == 0)
            && self.get(id).is_some_and(|it| it.last_release(target) == 0)
    }

    pub(crate) fn leases_on_exit(&self, proxy: &TrackedProxy, request: &LeaseRequest) -> usize {
        self.limits
            .exits
            .leases(proxy.exit(), request.target.as_deref())
    }
}
