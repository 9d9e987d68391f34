//! Chooses a proxy for a lease.

use std::collections::HashSet;
use std::sync::Arc;

use super::ProxyIndex;
use crate::allocator::index::candidate_group::{CandidateGroup, MAX_SKIPPED};
use crate::allocator::index::ranking::Rank;
use crate::allocator::index::tracked_proxy::{GroupId, TrackedProxy};
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::model::constraints::SchemeSet;
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{LeaseClass, LeaseFacts};

/// How many proxies of equal load and latency are compared by their last release for the target. They begin with those
/// that were released longest ago for any target. A proxy with a worse rank counts, even if it could not serve the lease.
const MAX_COMPARED: usize = 32;

/// Free exits are counted among so many proxies.
const MAX_COUNTED: usize = 1024;

/// What a choice has found.
#[derive(Default)]
struct Found {
    best: Option<ProxyId>,
    /// Number of proxies that it has looked at.
    inspected: usize,
    /// Number of those that cannot serve the lease, or whose exits sessions remember.
    skipped: usize,
}

impl ProxyIndex {
    /// The best proxy that the rules allow, among those whose exit `is_wanted`.
    pub(crate) fn choose(
        &mut self,
        lease: &LeaseFacts<'_>,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Option<ProxyId> {
        let (group, class) = self.prepare_choice(lease.request);
        let found = self.find_best(group, &class, lease, is_wanted);
        self.inspected += found.inspected;
        if found.skipped > MAX_SKIPPED {
            self.add_class_ranking(group, &class);
        }
        found.best
    }

    /// Returns the group and the class of a lease.
    pub(super) fn prepare_choice(&mut self, request: &LeaseRequest) -> (GroupId, LeaseClass) {
        let id = self.group_id(&request.candidates);
        let class = self.class_of(id, request);
        if let Some(group) = self.groups.get_mut(&id) {
            group.mark_used(&class, self.group_lookups);
        }
        (id, class)
    }

    fn class_of(&self, id: GroupId, request: &LeaseRequest) -> LeaseClass {
        let LeaseRequest {
            target, namespace, ..
        } = request;
        let is_different = self
            .limits
            .cooldowns
            .differ_for(namespace, target.as_deref());
        let group = self.groups.get(&id);
        let has_lists = group.is_some_and(CandidateGroup::has_target_lists);
        LeaseClass {
            host: if has_lists { &request.host } else { target }.clone(),
            target: target.clone(),
            namespace: is_different.then(|| Arc::clone(namespace)),
            has_session: request.session.is_some()
                && group.is_some_and(CandidateGroup::has_rotating),
        }
    }

    fn find_best(
        &self,
        id: GroupId,
        class: &LeaseClass,
        lease: &LeaseFacts<'_>,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Found {
        let Some(group) = self.groups.get(&id) else {
            return Found::default();
        };
        let request = lease.request;
        let can_take = |id| {
            self.get(id).is_some_and(|proxy| is_wanted(&proxy.exit))
                && self.check(lease, id).is_ok()
        };
        match group.ranking(class) {
            Some(ranking) => Self::find_first(ranking.iter(request.schemes), can_take),
            None => self.compare(group, class, request, can_take),
        }
    }

    fn find_first(ranks: impl Iterator<Item = Rank>, can_take: impl Fn(ProxyId) -> bool) -> Found {
        let mut found = Found::default();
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

    /// Chooses from a group that is sorted without regard to the target.
    fn compare(
        &self,
        group: &CandidateGroup,
        class: &LeaseClass,
        request: &LeaseRequest,
        can_take: impl Fn(ProxyId) -> bool,
    ) -> Found {
        let target = class.target.as_deref();
        let mut found = Found::default();
        let mut best: Option<Rank> = None;
        let mut compared = 0;
        for sorted in group.free.iter(request.schemes) {
            if best.is_some_and(|best| best.precedes(&sorted)) {
                break;
            }
            found.inspected += 1;
            let Some(proxy) = self.proxies.get(&sorted.proxy) else {
                continue;
            };
            let rank = Rank {
                sessions: proxy.sessions_for(target),
                last_release: proxy.last_release(target),
                ..sorted
            };
            // The rank is compared first, because `can_take` costs much more.
            if best.is_none_or(|best| rank < best) {
                if !can_take(rank.proxy) {
                    found.skipped += 1;
                    continue;
                }
                best = Some(rank);
            }
            if rank.sessions > 0 {
                found.skipped += 1;
                continue;
            }
            compared += 1;
            if rank.last_release == 0 || target.is_none() || compared >= MAX_COMPARED {
                break;
            }
        }
        found.best = best.map(|rank| rank.proxy);
        found
    }

    /// How many exits can be leased for a target; `enough` if there are more, or a gateway, whose leases share no exit.
    pub(super) fn free_exits(&mut self, request: &LeaseRequest, enough: usize) -> usize {
        let id = self.group_id(&request.candidates);
        let class = LeaseClass {
            namespace: None,
            has_session: false,
            ..self.class_of(id, request)
        };
        let key = (id, class.clone());
        if let Some(free) = self.free_exits.get(&key) {
            return *free;
        }
        if let Some(group) = self.groups.get_mut(&id) {
            group.mark_used(&class, self.group_lookups);
        }
        let (free, inspected) = self.count_free_exits(id, &class, enough);
        self.inspected += inspected;
        if inspected > free + MAX_SKIPPED {
            self.add_class_ranking(id, &class);
        }
        self.free_exits.insert(key, free);
        free
    }

    /// Also returns how many proxies it has looked at. If these are too many, it assumes that there are `enough` exits.
    fn count_free_exits(&self, id: GroupId, class: &LeaseClass, enough: usize) -> (usize, usize) {
        let Some(group) = self.groups.get(&id) else {
            return (0, 0);
        };
        let ranking = group.ranking(class).unwrap_or(&group.free);
        let mut exits = HashSet::new();
        let mut inspected = 0;
        for rank in ranking.iter(SchemeSet::ALL) {
            inspected += 1;
            let can_serve = |proxy: &&TrackedProxy| self.limits.may_serve(class, rank.proxy, proxy);
            let free = self.get(rank.proxy).filter(can_serve);
            exits.extend(free.map(|proxy| &proxy.exit));
            let info = free.and_then(|proxy| proxy.info.as_ref());
            let is_gateway = info.is_some_and(ProxyInfo::is_gateway);
            if is_gateway || exits.len() >= enough || inspected >= MAX_COUNTED {
                return (enough, inspected);
            }
        }
        (exits.len(), inspected)
    }

    /// The next leases of this class are chosen from a ranking of their own, if that helps.
    pub(super) fn add_class_ranking(&mut self, id: GroupId, class: &LeaseClass) {
        if let Some(group) = self.groups.get_mut(&id)
            && group.add_class_ranking(class, self.group_lookups)
        {
            let target = class.target.clone().unwrap_or_else(|| ALL_TARGETS.into());
            self.ranked_groups.entry(target).or_default().insert(id);
            self.rankings += 1;
            if self.rankings.is_multiple_of(1024) {
                self.forget_removed_rankings();
            }
            self.update_group(id);
        }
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
