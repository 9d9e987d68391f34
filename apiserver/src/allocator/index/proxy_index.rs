//! All proxies in memory, sorted so that the choice for a lease is quick.
//!
//! Each proxy is a member of several *groups*: that of its namespace, that of its pool, and one for each selector that
//! matches it. A lease chooses from one [`CandidateGroup`], which keeps its free members sorted in a *ranking*. A choice
//! takes the first one that the rules allow, in O(log n). It takes O(n) for the first lease with a new selector, and when
//! the leases for a target get a ranking of their own.
//!
//! This file adds, changes and removes proxies and pools. Each of the modules below adds one subject to [`ProxyIndex`].

mod bad_exits;
mod checks;
pub(crate) mod choice;
pub(crate) mod comparison;
mod exit_cooldowns;
mod free_exits;
mod groups;
mod paced_grants;
mod session_exits;
mod shares;
mod slots;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::candidate_group::{CandidateGroup, LabelGroup};
use super::exit_limits::ExitLimits;
use super::record_state::FailedWrites;
use super::record_write::Effect;
use super::tracked_proxy::{GroupId, TrackedProxy};
use crate::allocator::limits::cooldowns::ALL_TARGETS;
use crate::allocator::limits::fair_share::LeasedExits;
use crate::allocator::limits::pacing::Pacing;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::counts::{Counts, NestedCounts};
use crate::allocator::model::grants_record::GrantsRecord;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::rules::LeaseClass;

/// The proxies, their groups, and everything else that decides which of them a lease can get.
#[derive(Debug, Default)]
pub(crate) struct ProxyIndex {
    /// The proxies are boxed, because up to half of the table is empty.
    proxies: HashMap<ProxyId, Box<TrackedProxy>>,
    /// The ID of each proxy, by its uid.
    ids: HashMap<Arc<str>, ProxyId>,
    /// The last number that was given out as a [`ProxyId`] or a [`GroupId`].
    last_id: u32,

    /// The pools, and the leases, cooldowns and bad results of each exit.
    limits: ExitLimits,
    /// The exits that each namespace has leased for each target. They decide whether it has its fair share of a
    /// shared pool.
    leased_exits: LeasedExits,
    /// The cached results of [`Self::free_exits`]. Each change of a proxy clears them.
    free_exits: HashMap<(GroupId, LeaseClass), usize>,
    pacing: Pacing,
    /// The number of sessions that remember each exit, by target.
    session_targets: NestedCounts,

    groups: HashMap<GroupId, CandidateGroup>,
    group_ids: HashMap<Candidates, GroupId>,
    /// The selectors of the groups that have one, by the namespace of the proxies.
    label_groups: HashMap<Arc<str>, Vec<LabelGroup>>,
    /// For each target, the groups that have a ranking for it. Groups whose ranking was dropped stay until the next
    /// cleanup. Leases without a target count under [`ALL_TARGETS`].
    ranked_groups: HashMap<Arc<str>, BTreeSet<GroupId>>,

    /// Whether there may be a free slot for a waiting lease.
    capacity_freed: bool,
    /// Whether a release has begun since [`Self::offer_released_slots`].
    slot_released: bool,

    /// The number of releases so far. It tells which of two proxies was released earlier.
    releases: u64,
    /// The number of lookups of groups so far. It tells which group or ranking has been unused for longest.
    group_lookups: u64,
    /// The number of rankings that were ever added for a class of leases.
    rankings: u64,
    /// The number of proxies that all choices and denials have looked at.
    inspected: usize,
    /// The number of proxies from which groups and rankings were built.
    sorted: usize,
}

/// Lookups.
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

    pub(crate) fn pool(&self, key: &PoolKey) -> Option<&PoolInfo> {
        self.limits.pools.get(key)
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

/// Changes of proxies and pools.
impl ProxyIndex {
    /// The ID of the proxy with this uid. A new proxy is in no group until [`Self::set_info`] gives it a state.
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
        // The new state may have another exit, pool or label, so the proxy is counted anew everywhere.
        let earlier_exit = Arc::clone(&proxy.exit);
        self.leave_groups(id, &mut proxy);
        self.leave_exit(id, &proxy);
        proxy.info = info;
        self.join_exit(id, &mut proxy);
        self.join_groups(id, &mut proxy);

        let exit = Arc::clone(&proxy.exit);
        let has_leases = !proxy.usage.targets().is_empty();
        self.proxies.insert(id, proxy);
        self.update_ranks(id);
        if exit != earlier_exit && has_leases {
            // Its leases count for the new exit now, which changes the ranks of other proxies with either exit.
            self.update_ranks_of_exit(&earlier_exit, ALL_TARGETS, None);
            self.update_ranks_of_exit(&exit, ALL_TARGETS, None);
        }
        self.capacity_freed = true;
    }

    /// Subtracts a proxy and its leases from the counts of its exit.
    fn leave_exit(&mut self, id: ProxyId, proxy: &TrackedProxy) {
        self.limits
            .exits
            .remove_proxy(&proxy.exit, id, proxy.usage.targets());
        self.leased_exits
            .change_all(proxy.pool(), &proxy.exit, &proxy.usage, Counts::subtract);
        if let Some(alias) = &proxy.alias {
            let no_leases = NestedCounts::default();
            self.limits.aliases.remove_proxy(alias, id, &no_leases);
        }
    }

    /// Finds the exit of a proxy, gives the proxy the cooldowns and sessions of that exit, and counts its leases there.
    fn join_exit(&mut self, id: ProxyId, proxy: &mut TrackedProxy) {
        let pool = proxy.pool().and_then(|pool| self.limits.pools.get(pool));
        proxy.update_exit(pool.is_some_and(PoolInfo::counts_prefixes));
        if let Some(alias) = &proxy.alias {
            let no_leases = NestedCounts::default();
            self.limits.aliases.add_proxy(alias, id, &no_leases);
        }
        proxy.cooldowns = self.limits.count_cooldowns(proxy, |_| true);
        let (namespace, _) = proxy.namespace_and_name();
        proxy.shared_cooldowns = self
            .limits
            .count_cooldowns(proxy, |cooldown| cooldown.is_shared_in(namespace));
        proxy.sessions = self.sessions_of_exit(&proxy.exit);
        self.limits
            .exits
            .add_proxy(&proxy.exit, id, proxy.usage.targets());
        self.leased_exits
            .change_all(proxy.pool(), &proxy.exit, &proxy.usage, Counts::add);
    }

    fn sessions_of_exit(&self, exit: &str) -> Counts {
        self.session_targets.get(exit).cloned().unwrap_or_default()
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
        let members = self.candidates(&Candidates::Pool(key.clone()));
        for (candidates, id) in &self.group_ids {
            if candidates.pool() == Some(key)
                && let Some(group) = self.groups.get_mut(id)
            {
                group.policy = info.unwrap_or(PoolInfo::DEFAULT).lease_policy;
                group.free_by_class.clear();
            }
        }
        // The limit of leases per target concerns all groups of the members.
        for member in members {
            self.update_ranks(member);
        }
        self.capacity_freed = true;
        moved
    }

    /// Replaces the grants record of a proxy (its limits and last token) with the stored one. Returns the failed
    /// writes that the caller must correct.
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

    /// Records that a write of the grants record has finished. `failed` is `None` if it was committed, and otherwise
    /// the change that it was meant to store.
    pub(crate) fn finish_write(&mut self, id: ProxyId, failed: Option<Effect>) {
        let has_failed = failed.is_some();
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.record.finish_write(failed);
        }
        if has_failed {
            self.update_ranks(id);
        }
    }
}

/// Tells the waiting leases that a slot may be free.
impl ProxyIndex {
    /// Offers the slots whose release is not stored yet to the waiting leases, before a new lease could take them.
    /// Otherwise they are offered when the release is stored, because only then is the target free for the oldest
    /// waiting lease.
    pub(crate) fn offer_released_slots(&mut self) {
        self.capacity_freed |= std::mem::take(&mut self.slot_released);
    }

    /// Returns and resets [`Self::capacity_freed`].
    pub(crate) fn take_capacity_freed(&mut self) -> bool {
        if self.capacity_freed {
            self.slot_released = false;
        }
        std::mem::take(&mut self.capacity_freed)
    }

    pub(crate) fn set_capacity_freed(&mut self) {
        self.capacity_freed = true;
    }
}

/// Measures work, so that no change holds the lock for long.
impl ProxyIndex {
    /// The number of proxies that were inspected or sorted so far.
    pub(crate) fn examined(&self) -> usize {
        self.inspected + self.sorted
    }

    pub(crate) fn count_inspected(&mut self, proxies: usize) {
        self.inspected += proxies;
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
        assert!(self.proxies.is_empty());
        assert!(self.leased_exits.is_empty());
        for group in self.groups.values() {
            assert!(group.members.is_empty());
            assert!(group.slots.is_empty());
            let counts = [
                &group.targets,
                &group.members_in_cooldown,
                &group.cooldowns,
                &group.sessions,
            ];
            assert!(counts.into_iter().all(Counts::is_empty), "{group:?}");
        }
    }
}
