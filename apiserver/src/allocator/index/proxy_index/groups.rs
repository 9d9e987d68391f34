//! Finds and creates groups, and keeps their members and rankings current.
//!
//! A *group* holds the proxies that a lease chooses from (its *candidates*): those of a pool, of a namespace, or with
//! certain labels. A *ranking* is its free members, sorted best first. A group has a general ranking, and may have
//! further ones for *classes* of leases with the same target and needs.
//!
//! Rankings do not follow changes by themselves. After a change of one proxy, call [`ProxyIndex::update_ranks`], and
//! after one that concerns its whole exit, [`ProxyIndex::update_ranks_of_exit`]. Both also clear `free_exits`, the
//! cached numbers of free exits.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::ProxyIndex;
use crate::allocator::index::candidate_group::{CandidateGroup, LabelGroup};
use crate::allocator::index::tracked_proxy::{GroupId, TrackedProxy};
use crate::allocator::index::wait_queue::QueueKey;
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{LeaseClass, ProxyFacts};

/// Number of selectors in a namespace whose groups are kept. A new one replaces the least recently used.
const MAX_LABEL_GROUPS: usize = 128;
/// The bytes with which a group counts the sessions or the cooldowns of one target.
const COUNT_BYTES: usize = 50;
/// The bytes of the rate at which a group's slots become free for one target.
const RATE_BYTES: usize = 250;
/// The bytes that the groups of a namespace's selectors may always use for their targets.
const KEPT_BYTES: usize = 2 << 20;

/// Lookups. Those that take `&mut self` create the group if there is none.
impl ProxyIndex {
    pub(crate) fn candidates(&mut self, candidates: &Candidates) -> Vec<ProxyId> {
        self.first_candidates(candidates, usize::MAX)
    }

    pub(crate) fn first_candidates(
        &mut self,
        candidates: &Candidates,
        limit: usize,
    ) -> Vec<ProxyId> {
        let id = self.group_id(candidates);
        self.groups
            .get(&id)
            .map(|group| group.members.iter().take(limit).copied().collect())
            .unwrap_or_default()
    }

    pub(crate) fn is_candidate(&mut self, candidates: &Candidates, id: ProxyId) -> bool {
        let group = self.group_id(candidates);
        self.get(id)
            .is_some_and(|proxy| proxy.groups.contains(&group))
    }

    pub(crate) fn members(&self, pool: &PoolKey) -> impl Iterator<Item = ProxyFacts<'_>> {
        self.members_of_group(&Candidates::Pool(pool.clone()))
    }

    /// The members of a group. For a selector, [`Self::add_group`] must come first.
    pub(crate) fn members_of_group<'a>(
        &'a self,
        candidates: &Candidates,
    ) -> impl Iterator<Item = ProxyFacts<'a>> + use<'a> {
        self.group(candidates)
            .into_iter()
            .flat_map(|group| &group.members)
            .filter_map(|id| self.facts(*id))
    }

    pub(crate) fn add_group(&mut self, candidates: &Candidates) {
        self.group_id(candidates);
    }

    pub(crate) fn size_of(&self, candidates: &Candidates) -> usize {
        self.group(candidates)
            .map_or(0, |group| group.members.len())
    }

    /// Whether no candidate has a free slot, and none treats the target of the request differently from other targets.
    pub(crate) fn is_full_for_any_target(&self, request: &LeaseRequest) -> bool {
        self.group(&request.selected()).is_some_and(|group| {
            !group.free.has_any(request.schemes)
                && !group.has_target_lists()
                && group.cooldowns.get(request.target.as_deref()) == 0
        })
    }

    /// Whether one of the proxies from which these waiting leases choose may have a free slot.
    pub(crate) fn has_free_slots(&self, queue: &QueueKey) -> bool {
        self.group(&queue.selected)
            .is_none_or(|group| group.free.has_any(queue.schemes))
    }

    /// The group for these candidates; `None` if no lease has needed it yet, or if it was removed.
    pub(super) fn group(&self, candidates: &Candidates) -> Option<&CandidateGroup> {
        self.groups.get(self.group_ids.get(candidates)?)
    }
}

/// Changes.
impl ProxyIndex {
    /// Removes a proxy from all its groups. Its counts are subtracted from theirs, so this must come before it
    /// changes.
    pub(super) fn leave_groups(&mut self, id: ProxyId, proxy: &mut TrackedProxy) {
        for group in std::mem::take(&mut proxy.groups) {
            if let Some(group) = self.groups.get_mut(&group) {
                group.remove(id, proxy);
            }
        }
    }

    /// Adds a proxy to the groups that its `info` belongs to. It is not ranked there until [`Self::update_ranks`].
    pub(super) fn join_groups(&mut self, id: ProxyId, proxy: &mut TrackedProxy) {
        if let Some(info) = &proxy.info {
            proxy.groups = self.groups_of(info);
        }
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                group.add(id, proxy);
            }
        }
    }

    /// The groups that a proxy belongs to: those of its namespace, its pool, and the selectors that match it.
    fn groups_of(&mut self, info: &ProxyInfo) -> Vec<GroupId> {
        let namespace = Candidates::Namespace(Arc::clone(&info.namespace));
        let mut groups = vec![self.group_id(&namespace)];
        if let Some(pool) = &info.pool {
            groups.push(self.group_id(&Candidates::Pool(pool.clone())));
        }
        let by_labels = self
            .label_groups
            .get(&info.namespace)
            .into_iter()
            .flatten()
            .filter(|group| group.matches(info));
        groups.extend(by_labels.map(|group| group.id));
        groups
    }

    /// Updates the rank of a proxy in all its groups.
    pub(super) fn update_ranks(&mut self, id: ProxyId) {
        self.free_exits.clear();
        let Some(proxy) = self.proxies.get(&id) else {
            return;
        };
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                group.update_rank(id, proxy, &self.limits);
            }
        }
    }

    /// Updates the ranks of the proxies with an exit, after its leases, cooldowns or sessions have changed for a
    /// target or for [`ALL_TARGETS`]. `changed` is the proxy that has got or lost a lease, if there is one.
    pub(super) fn update_ranks_of_exit(
        &mut self,
        exit: &str,
        target: &str,
        changed: Option<ProxyId>,
    ) {
        if let Some(id) = changed {
            self.update_ranks(id);
        }
        self.free_exits.clear();
        // General rankings ignore the exit. So for the other proxies, only the rankings for this target can change.
        let all_groups: BTreeSet<GroupId>;
        let groups = if target == ALL_TARGETS {
            all_groups = self.ranked_groups.values().flatten().copied().collect();
            Some(&all_groups)
        } else {
            self.ranked_groups.get(target)
        };
        let is_affected =
            |class: &LeaseClass| target == ALL_TARGETS || class.target.as_deref() == Some(target);
        for group_id in groups.into_iter().flatten() {
            for id in self
                .limits
                .proxies_within(exit)
                .filter(|id| changed != Some(*id))
            {
                let Some(proxy) = self.proxies.get(&id) else {
                    continue;
                };
                let group = self.groups.get_mut(group_id);
                if let Some(group) = group.filter(|group| group.members.contains(&id)) {
                    group.update_class_ranks(id, proxy, is_affected, &self.limits);
                }
            }
        }
    }

    /// Ranks all members of a group in its new ranking: the one for a class of leases, or else the general one.
    pub(super) fn sort_group(&mut self, id: GroupId, class: Option<&LeaseClass>) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        self.sorted += group.members.len();
        for member in group.members.clone() {
            match (self.proxies.get(&member), class) {
                (Some(proxy), Some(class)) => {
                    group.update_class_ranks(member, proxy, |it| it == class, &self.limits);
                },
                (Some(proxy), None) => group.update_rank(member, proxy, &self.limits),
                (None, _) => {},
            }
        }
    }

    /// The ID of the group for these candidates. It creates the group if there is none, and marks it as used.
    pub(super) fn group_id(&mut self, candidates: &Candidates) -> GroupId {
        // This counter serves as the clock that tells which group was used last.
        self.group_lookups += 1;
        if let Some(id) = self.group_ids.get(candidates).copied() {
            if candidates.has_selector()
                && let Some(groups) = self.label_groups.get_mut(candidates.namespace())
                && let Some(group) = groups.iter_mut().find(|group| group.id == id)
            {
                group.last_used = self.group_lookups;
            }
            return id;
        }
        self.last_id += 1;
        let id = self.last_id;
        let pool = candidates.pool().and_then(|it| self.limits.pools.get(it));
        let policy = pool.unwrap_or(&PoolInfo::DEFAULT).lease_policy;
        self.groups.insert(id, CandidateGroup::new(policy));
        self.group_ids.insert(candidates.clone(), id);
        if candidates.has_selector() {
            self.add_label_group(id, &candidates.namespace().into(), candidates);
        }
        id
    }

    /// Fills the new group of a selector with the matching proxies. If the namespace has too many such groups, the
    /// least recently used are removed.
    fn add_label_group(&mut self, id: GroupId, namespace: &Arc<str>, candidates: &Candidates) {
        let members = self.candidates(&Candidates::Namespace(Arc::clone(namespace)));
        // A namespace without proxies keeps only the group of its latest selector.
        let limit = if members.is_empty() {
            1
        } else {
            MAX_LABEL_GROUPS
        };
        // Make room for the new group.
        self.remove_label_groups(namespace, limit - 1);
        let label_group = LabelGroup {
            id,
            selector: candidates.selector(),
            candidates: candidates.clone(),
            last_used: self.group_lookups,
        };
        self.sorted += members.len();
        for member in members {
            let Some(proxy) = self.proxies.get_mut(&member) else {
                continue;
            };
            let info = proxy.info.as_ref();
            if info.is_some_and(|info| label_group.matches(info)) {
                proxy.groups.push(id);
                if let Some(group) = self.groups.get_mut(&id) {
                    group.add(member, proxy);
                }
            }
        }
        let groups = self.label_groups.entry(Arc::clone(namespace)).or_default();
        groups.push(label_group);
        self.sort_group(id, None);
    }

    /// Removes the least recently used groups of a namespace until `keep` remain.
    fn remove_label_groups(&mut self, namespace: &str, keep: usize) {
        let Some(groups) = self.label_groups.get_mut(namespace) else {
            return;
        };
        while groups.len() > keep {
            let by_use = groups.iter().enumerate();
            let Some((oldest, _)) = by_use.min_by_key(|(_, group)| group.last_used) else {
                return;
            };
            let removed = groups.swap_remove(oldest);
            self.group_ids.remove(&removed.candidates);
            let members = self.groups.remove(&removed.id).map(|group| group.members);
            for member in members.into_iter().flatten() {
                if let Some(proxy) = self.proxies.get_mut(&member) {
                    proxy.groups.retain(|group| *group != removed.id);
                }
            }
        }
    }
}

/// Memory. Each group of a selector has its own numbers for each target of its members.
impl ProxyIndex {
    /// The bytes of these numbers beyond [`KEPT_BYTES`].
    pub(crate) fn memory_of_selectors(&self, namespace: &str) -> usize {
        let label_groups = self.label_groups.get(namespace).into_iter().flatten();
        let bytes: usize = label_groups
            .filter_map(|group| self.groups.get(&group.id))
            .map(|group| {
                let counts = group.sessions.len() + group.cooldowns.len();
                counts * COUNT_BYTES + group.releases.len() * RATE_BYTES
            })
            .sum();
        bytes.saturating_sub(KEPT_BYTES)
    }

    /// Frees [`Self::memory_of_selectors`] by removing the least recently used groups, and returns it.
    pub(crate) fn forget_selectors(&mut self, namespace: &str) -> usize {
        let bytes = self.memory_of_selectors(namespace);
        while self.memory_of_selectors(namespace) > 0 {
            let groups = self.label_groups.get(namespace).map_or(0, Vec::len);
            self.remove_label_groups(namespace, groups.saturating_sub(1));
        }
        bytes
    }
}
