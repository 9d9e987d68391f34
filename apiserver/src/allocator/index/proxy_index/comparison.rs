//! Shows the debug log how the proxies that a lease chooses from (its *candidates*) compare. Unlike a real choice,
//! these lookups create no group of proxies and no ranking, so the log cannot change a decision.

use crawl_api::pool::LeasePolicy;

use super::ProxyIndex;
use crate::allocator::index::candidate_group::CandidateGroup;
use crate::allocator::index::ranking::Rank;
use crate::allocator::limits::sessions::SessionExit;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::LeaseClass;

/// The rule by which the usable proxies are ordered for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Strategy {
    Policy(LeasePolicy),
    /// The lease rotates through the pool, and prefers the exit that its site has not seen for longest.
    Spread,
}

impl ProxyIndex {
    fn group_and_class(&self, request: &LeaseRequest) -> Option<(&CandidateGroup, LeaseClass)> {
        let id = *self.group_ids.get(&request.selected())?;
        Some((self.groups.get(&id)?, self.class_of(id, request)))
    }

    /// The strategy that applies to a lease. It is `None` if the group of its candidates does not exist yet.
    pub(crate) fn strategy(&self, request: &LeaseRequest) -> Option<Strategy> {
        let (group, class) = self.group_and_class(request)?;
        if class.spreads {
            return Some(Strategy::Spread);
        }
        Some(Strategy::Policy(group.policy))
    }

    /// The rank of a proxy for a lease; `None` if it has no free slot.
    pub(crate) fn rank(&self, request: &LeaseRequest, id: ProxyId) -> Option<Rank> {
        let (group, class) = self.group_and_class(request)?;
        let proxy = self.get(id)?;
        let (_, general) = group.general_rank(id, proxy)?;
        Some(self.limits.rank_for(&class, proxy, general))
    }

    /// The first `number` free candidates in the order of a choice, and then the first `number` of all candidates. A proxy
    /// can be in both parts.
    pub(crate) fn sample(&self, request: &LeaseRequest, number: usize) -> Vec<ProxyId> {
        let Some((group, class)) = self.group_and_class(request) else {
            return Vec::new();
        };
        let ranking = group.ranking(&class).unwrap_or(&group.free);
        let free = ranking.iter(request.schemes).map(|rank| rank.proxy);
        let members = group.members.iter().copied();
        free.take(number).chain(members.take(number)).collect()
    }

    /// The candidates that have this exit. The result is empty if their group does not exist yet.
    pub(crate) fn known_with_exit(
        &self,
        exit: &SessionExit,
        candidates: &Candidates,
    ) -> Vec<ProxyId> {
        let group = self.group_ids.get(candidates);
        group.map_or_else(Vec::new, |group| self.members_with_exit(exit, *group))
    }

    /// The number of candidates that have a free slot, whether or not a lease may use it.
    pub(crate) fn number_with_free_slot(&self, candidates: &Candidates) -> usize {
        self.group(candidates).map_or(0, |group| group.free.len())
    }
}
