//! All proxies, and the choice of one for a lease.
//!
//! Every [`CandidateGroup`] keeps its free proxies sorted, and a choice takes the first one that the rules allow,
//! in O(log n). It takes O(n) for the first lease with a new selector, and when leases for a target get their own ranking.

pub(crate) mod choice;
mod exit_cooldowns;
mod groups;
mod paced_grants;
mod session_exits;
mod shares;
mod slots;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::candidate_group::{CandidateGroup, LabelGroup};
use super::exit_limits::ExitLimits;
use super::record_state::FailedWrites;
use super::record_write::Effect;
use super::tracked_proxy::{GroupId, TrackedProxy};
use super::wait_queue::QueueKey;
use crate::allocator::limits::bad_exits::{BadExits, ExitKey};
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::limits::fair_share::LeasedExits;
use crate::allocator::limits::pacing::Pacing;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::counts::{Counts, NestedCounts};
use crate::allocator::model::grants_record::GrantsRecord;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{self, LeaseClass, LeaseFacts, ProxyFacts, Reason, Turn};

#[derive(Debug, Default)]
pub(crate) struct ProxyIndex {
    /// Boxed, because up to half of the table is empty.
    proxies: HashMap<ProxyId, Box<TrackedProxy>>,
    ids: HashMap<Arc<str>, ProxyId>,
    limits: ExitLimits,
    leased_exits: LeasedExits,
    /// Results of [`Self::free_exits`] since the last change of a proxy, by group and class.
    free_exits: HashMap<(GroupId, LeaseClass), usize>,
    pacing: Pacing,
    /// Number of sessions that remember each exit, by target.
    session_targets: NestedCounts,
    groups: HashMap<GroupId, CandidateGroup>,
    group_ids: HashMap<Candidates, GroupId>,
    /// Groups with rankings for a target, and some that had one; for leases without a target under [`ALL_TARGETS`].
    ranked_groups: HashMap<Arc<str>, BTreeSet<GroupId>>,
    /// Number of rankings for certain leases that were ever added.
    rankings: u64,
    /// By namespace of the proxies.
    label_groups: HashMap<Arc<str>, Vec<LabelGroup>>,
    /// The last [`ProxyId`] or [`GroupId`].
    last_id: u32,
    releases: u64,
    group_lookups: u64,
    /// Whether there may be a free slot for a waiting lease.
    capacity_freed: bool,
    /// Whether a release has begun since [`Self::offer_released_slots`].
    slot_released: bool,
    /// Number of proxies that all choices and denials have looked at.
    inspected: usize,
    /// Number of proxies from which groups and rankings were built.
    sorted: usize,
}

impl ProxyIndex {
    pub(crate) fn by_uid(&self, uid: &str) -> Option<&TrackedProxy> {
        self.get(self.id(uid)?)
    }

    pub(crate) fn id(&self, uid: &str) -> Option<ProxyId> {
        self.ids.get(uid).copied()
    }

    pub(crate) fn get(&self, id: ProxyId) -> Option<&TrackedProxy> {
        self.proxies.get(&id).map(Box::as_ref)
    }

    pub(crate) fn get_mut(&mut self, id: ProxyId) -> Option<&mut TrackedProxy> {
        self.proxies.get_mut(&id).map(Box::as_mut)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &TrackedProxy> {
        self.proxies.values().map(Box::as_ref)
    }

    pub(crate) fn get_or_insert(&mut self, uid: &Arc<str>) -> ProxyId {
        if let Some(id) = self.id(uid) {
            return id;
        }
        self.last_id += 1;
        let id = self.last_id;
        let mut proxy = Box::new(TrackedProxy::new(Arc::clone(uid)));
        proxy.cooldowns = self.limits.cooldowns.of_exit(&proxy.exit, |_| true);
        proxy.sessions = self.sessions_of_exit(&proxy.exit);
        self.limits
            .exits
            .add_proxy(&proxy.exit, id, proxy.usage.targets());
        self.proxies.insert(id, proxy);
        self.ids.insert(Arc::clone(uid), id);
        id
    }

    pub(crate) fn remove(&mut self, id: ProxyId) {
        self.set_info(id, None);
        if let Some(proxy) = self.proxies.remove(&id) {
            self.ids.remove(&proxy.uid);
            self.limits
                .exits
                .remove_proxy(&proxy.exit, id, proxy.usage.targets());
        }
    }

    /// Sets the latest state of a proxy; `None` if the object was deleted.
    pub(crate) fn set_info(&mut self, id: ProxyId, info: Option<ProxyInfo>) {
        let Some(mut proxy) = self.proxies.remove(&id) else {
            return;
        };
        for group in std::mem::take(&mut proxy.groups) {
            if let Some(group) = self.groups.get_mut(&group) {
                group.remove(id, &proxy);
            }
        }
        self.limits
            .exits
            .remove_proxy(&proxy.exit, id, proxy.usage.targets());
        self.leased_exits
            .change_all(proxy.pool(), &proxy.exit, &proxy.usage, Counts::subtract);
        let earlier_exit = Arc::clone(&proxy.exit);
        let (aliases, no_leases) = (&mut self.limits.aliases, NestedCounts::default());
        if let Some(alias) = &proxy.alias {
            aliases.remove_proxy(alias, id, &no_leases);
        }
        proxy.info = info;
        let pool = proxy.pool().and_then(|pool| self.limits.pools.get(pool));
        proxy.update_exit(pool.is_some_and(PoolInfo::counts_prefixes));
        if let Some(alias) = &proxy.alias {
            aliases.add_proxy(alias, id, &no_leases);
        }
        proxy.cooldowns = self.limits.count_cooldowns(&proxy, |_| true);
        proxy.resting = self.limits.count_cooldowns(&proxy, |cooldown| {
            cooldown.is_shared_in(proxy.namespace_and_name().0)
        });
        proxy.sessions = self.sessions_of_exit(&proxy.exit);
        self.limits
            .exits
            .add_proxy(&proxy.exit, id, proxy.usage.targets());
        self.leased_exits
            .change_all(proxy.pool(), &proxy.exit, &proxy.usage, Counts::add);
        if let Some(info) = &proxy.info {
            proxy.groups = self.groups_of(info);
        }
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                group.add(id, &proxy);
            }
        }
        let exit = Arc::clone(&proxy.exit);
        let has_leases = !proxy.usage.targets().is_empty();
        self.proxies.insert(id, proxy);
        self.update_ranks(id);
        if exit != earlier_exit && has_leases {
            // They count for the other exit now.
            self.update_ranks_of_exit(&earlier_exit, ALL_TARGETS, None);
            self.update_ranks_of_exit(&exit, ALL_TARGETS, None);
        }
        self.capacity_freed = true;
    }

    fn sessions_of_exit(&self, exit: &str) -> Counts {
        self.session_targets.get(exit).cloned().unwrap_or_default()
    }

    fn groups_of(&mut self, info: &ProxyInfo) -> Vec<GroupId> {
        let namespace = Candidates::Namespace(Arc::clone(&info.namespace));
        let mut groups = vec![self.group_id(&namespace)];
        if let Some(pool) = &info.pool {
            groups.push(self.group_id(&Candidates::Pool(pool.clone())));
        }
        let by_labels = self.label_groups.get(&info.namespace).into_iter().flatten();
        let by_labels = by_labels.filter(|group| group.matches(info));
        groups.extend(by_labels.map(|group| group.id));
        groups
    }

    /// Sets the latest state of a pool; `None` if the object was deleted. Returns the members that now count for another
    /// exit.
    pub(crate) fn set_pool(&mut self, key: &PoolKey, info: Option<PoolInfo>) -> Vec<ProxyId> {
        let before = match info {
            Some(info) => self.limits.pools.insert(key.clone(), info),
            None => self.limits.pools.remove(key),
        };
        if before == info {
            return Vec::new();
        }
        let counts_prefixes = |pool: Option<PoolInfo>| pool.is_some_and(|it| it.counts_prefixes());
        let mut moved = Vec::new();
        if counts_prefixes(before) != counts_prefixes(info) {
            moved = self.candidates(&Candidates::Pool(key.clone()));
            moved.retain(|id| self.get(*id).is_some_and(|proxy| proxy.alias.is_some()));
        }
        for id in &moved {
            let info = self.get(*id).and_then(|proxy| proxy.info.clone());
            self.set_info(*id, info);
        }
        let id = self.group_id(&Candidates::Pool(key.clone()));
        if let Some(group) = self.groups.get_mut(&id) {
            group.policy = info.unwrap_or(PoolInfo::DEFAULT).lease_policy;
            group.free_by_class.clear();
            // The limit of leases per target concerns all groups of the members.
            for member in group.members.clone() {
                self.update_ranks(member);
            }
        }
        self.capacity_freed = true;
        moved
    }

    pub(crate) fn pool(&self, key: &PoolKey) -> Option<&PoolInfo> {
        self.limits.pools.get(key)
    }

    /// Sets the stored grants record.
    pub(crate) fn set_record(
        &mut self,
        id: ProxyId,
        record: GrantsRecord,
        version: u64,
    ) -> Option<FailedWrites> {
        let failed = self
            .proxies
            .get_mut(&id)?
            .record
            .set_stored(record, version);
        self.update_ranks(id);
        self.capacity_freed = true;
        Some(failed)
    }

    /// A write of the grants record has finished. `failed` is its effect unless it was committed.
    pub(crate) fn finish_write(&mut self, id: ProxyId, failed: Option<Effect>) {
        let has_failed = failed.is_some();
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.record.finish_write(failed);
        }
        if has_failed {
            self.update_ranks(id);
        }
    }

    /// Waiting leases get a released slot when the release is stored, because only then is its target free for the oldest of
    /// them. This offers it earlier, before a new lease could take it.
    pub(crate) fn offer_released_slots(&mut self) {
        self.capacity_freed |= std::mem::take(&mut self.slot_released);
    }

    /// Returns and resets [`Self::capacity_freed`].
    pub(crate) fn take_capacity_freed(&mut self) -> bool {
        self.slot_released &= !self.capacity_freed;
        std::mem::take(&mut self.capacity_freed)
    }

    pub(crate) fn set_capacity_freed(&mut self) {
        self.capacity_freed = true;
    }
}

impl ProxyIndex {
    pub(crate) fn candidates(&mut self, candidates: &Candidates) -> Vec<ProxyId> {
        self.first_candidates(candidates, usize::MAX)
    }

    pub(crate) fn members(&self, pool: &PoolKey) -> impl Iterator<Item = ProxyFacts<'_>> {
        let group = self.group(&Candidates::Pool(pool.clone())).into_iter();
        group
            .flat_map(|it| &it.members)
            .filter_map(|id| self.facts(*id))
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

    /// Whether no candidate has a free slot, and none treats the target of the request differently from other targets.
    pub(crate) fn is_full_for_any_target(&self, request: &LeaseRequest) -> bool {
        self.group(&request.candidates).is_some_and(|group| {
            !group.free.has_any(request.schemes)
                && !group.has_target_lists()
                && group.cooldowns.get(request.target.as_deref()) == 0
        })
    }

    /// Whether one of the proxies from which these waiting leases choose may have a free slot.
    pub(crate) fn has_free_slots(&self, queue: &QueueKey) -> bool {
        let group = self.group(&queue.candidates);
        group.is_none_or(|group| group.free.has_any(queue.schemes))
    }

    pub(crate) fn size_of(&self, candidates: &Candidates) -> usize {
        let group = self.group(candidates);
        group.map_or(0, |group| group.members.len())
    }

    /// The group for these candidates; `None` if no lease has needed it yet, or if it was removed.
    fn group(&self, candidates: &Candidates) -> Option<&CandidateGroup> {
        self.groups.get(self.group_ids.get(candidates)?)
    }

    /// How much work all choices were, in proxies.
    pub(crate) fn examined(&self) -> usize {
        self.inspected + self.sorted
    }

    pub(crate) fn is_candidate(&mut self, candidates: &Candidates, id: ProxyId) -> bool {
        let group = self.group_id(candidates);
        self.get(id)
            .is_some_and(|proxy| proxy.groups.contains(&group))
    }

    pub(crate) fn count_inspected(&mut self, proxies: usize) {
        self.inspected += proxies;
    }

    /// The proxies that a cooldown for this exit covers.
    pub(crate) fn infos_with_exit(&self, exit: &str) -> impl Iterator<Item = &ProxyInfo> {
        self.limits
            .proxies_within(exit)
            .filter_map(|id| self.get(id)?.info())
    }

    /// All proxies whose leases count for an exit.
    pub(crate) fn proxies_with_exit(&self, exit: &str) -> impl Iterator<Item = ProxyId> {
        self.limits.exits.proxies(exit)
    }
}

/// Bad exits.
impl ProxyIndex {
    pub(crate) fn bad_exits(&self) -> &BadExits {
        &self.limits.bad_exits
    }

    /// This is only for changes that affect no rank.
    pub(crate) fn bad_exits_mut(&mut self) -> &mut BadExits {
        &mut self.limits.bad_exits
    }

    /// Adds or removes a bad exit, and updates the ranks of its proxies.
    pub(crate) fn change_bad_exit(&mut self, key: &ExitKey, change: impl FnOnce(&mut BadExits)) {
        change(&mut self.limits.bad_exits);
        self.update_ranks_of_exit(&key.exit, &key.target, None);
    }
}

/// The rules.
impl ProxyIndex {
    /// What the rules need to know of a proxy; `None` if it was deleted.
    pub(crate) fn facts(&self, id: ProxyId) -> Option<ProxyFacts<'_>> {
        self.limits.facts(id, self.get(id)?)
    }

    /// The verdict of the rules for a lease that has no slot yet.
    pub(crate) fn check(&self, lease: &LeaseFacts<'_>, id: ProxyId) -> Result<(), Reason> {
        let mut proxy = self.facts(id).ok_or(Reason::Draining)?;
        if !matches!(lease.request.candidates, Candidates::Pool(_))
            && let Some(pool) = &proxy.info.pool
        {
            proxy.missing_slots = self.missing_slots(pool, &lease.request.namespace);
        }
        rules::check(lease, &proxy)
    }

    pub(crate) fn turn(&mut self, request: &LeaseRequest, now: Duration) -> Turn {
        // Shares and pace are counted in the group.
        if let Candidates::Labels { .. } = request.candidates {
            self.group_id(&request.candidates);
        }
        Turn {
            missing_slots: match &request.candidates {
                Candidates::Pool(pool) => self.missing_slots(pool, &request.namespace),
                Candidates::Namespace(_) | Candidates::Labels { .. } => 0,
            },
            missing_exits: self.missing_exits(request),
            paced_until: self.next_paced_grant(request).filter(|next| *next > now),
        }
    }
}

#[cfg(test)]
impl ProxyIndex {
    pub(crate) fn inspected(&self) -> usize {
        self.inspected
    }

    pub(crate) fn rankings(&self) -> u64 {
        self.rankings
    }

    pub(crate) fn group_ids(&self) -> &HashMap<Candidates, GroupId> {
        &self.group_ids
    }

    pub(crate) fn assert_empty(&self) {
        assert!(self.proxies.is_empty() && self.leased_exits.is_empty());
        for group in self.groups.values() {
            assert!(group.members.is_empty() && group.slots.is_empty());
            let counts = [
                &group.targets,
                &group.resting,
                &group.cooldowns,
                &group.sessions,
            ];
            assert!(counts.into_iter().all(Counts::is_empty), "{group:?}");
        }
    }
}
