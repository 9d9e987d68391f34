//! All proxies, and the choice of one for a lease.
//!
//! Every [`CandidateGroup`] keeps its free proxies sorted, and a choice takes the first one that can serve the target,
//! in O(log n). It takes O(n) for the first lease with a new selector, and when leases for a target get their own ranking.

mod choice;
pub(super) mod session_exits;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::proxy::ExitMode;

use super::candidate_group::{CandidateGroup, LabelGroup, LeaseClass};
use super::constraints::{Candidates, LeaseConstraints};
use super::cooldowns::{ALL_TARGETS, Cooldown, CooldownKey, Cooldowns, Parties};
use super::counts::{Change, Counts, NestedCounts};
use super::fair_share::LeasedExits;
use super::grants_record::GrantsRecord;
use super::pacing::Pacing;
use super::pool_info::{PoolInfo, PoolKey};
use super::proxy_info::{ProxyId, ProxyInfo};
use super::target_capacity::ExitIndex;
use super::tracked_proxy::{GroupId, TrackedProxy};
use super::wait_queue::QueueKey;

/// Number of selectors in a namespace whose groups are kept. A new one replaces the least recently used.
const MAX_LABEL_GROUPS: usize = 128;

#[derive(Debug, Default)]
pub(super) struct ProxyIndex {
    pub(super) proxies: HashMap<ProxyId, TrackedProxy>,
    ids: HashMap<Arc<str>, ProxyId>,
    pub(super) pools: HashMap<PoolKey, PoolInfo>,
    exits: ExitIndex,
    pub(super) leased_exits: LeasedExits,
    /// Results of [`Self::free_exits`] since the last change of a proxy, by group and target.
    free_exits: HashMap<(GroupId, Arc<str>), usize>,
    cooldowns: Cooldowns,
    pub(super) pacing: Pacing,
    /// Number of sessions that remember each exit, by target.
    session_targets: NestedCounts,
    pub(super) groups: HashMap<GroupId, CandidateGroup>,
    pub(super) group_ids: HashMap<Candidates, GroupId>,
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
    /// Number of proxies that all choices and denials have looked at.
    pub(super) inspected: usize,
    /// Number of proxies from which groups and rankings were built.
    sorted: usize,
}

impl ProxyIndex {
    pub(super) fn id(&self, uid: &str) -> Option<ProxyId> {
        self.ids.get(uid).copied()
    }

    pub(super) fn get(&self, id: ProxyId) -> Option<&TrackedProxy> {
        self.proxies.get(&id)
    }

    /// After a change that affects free slots, the caller must call [`Self::update_ranks`].
    pub(super) fn get_mut(&mut self, id: ProxyId) -> Option<&mut TrackedProxy> {
        self.proxies.get_mut(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &TrackedProxy> {
        self.proxies.values()
    }

    pub(super) fn get_or_insert(&mut self, uid: &Arc<str>) -> ProxyId {
        if let Some(id) = self.id(uid) {
            return id;
        }
        self.last_id += 1;
        let id = self.last_id;
        let mut proxy = TrackedProxy::new(Arc::clone(uid));
        proxy.cooldowns = self.cooldowns.of_exit(&proxy.exit, |_| true);
        proxy.sessions = self.sessions_of_exit(&proxy.exit);
        self.exits.add_proxy(&proxy.exit, id, &proxy.targets);
        self.proxies.insert(id, proxy);
        self.ids.insert(Arc::clone(uid), id);
        id
    }

    pub(super) fn remove(&mut self, id: ProxyId) {
        self.set_info(id, None);
        if let Some(proxy) = self.proxies.remove(&id) {
            self.ids.remove(&proxy.uid);
            self.exits.remove_proxy(&proxy.exit, id, &proxy.targets);
        }
    }

    /// Sets the latest state of a proxy; `None` if the object was deleted.
    pub(super) fn set_info(&mut self, id: ProxyId, info: Option<ProxyInfo>) {
        let Some(mut proxy) = self.proxies.remove(&id) else {
            return;
        };
        for group in std::mem::take(&mut proxy.groups) {
            if let Some(group) = self.groups.get_mut(&group) {
                group.remove(id, &proxy);
            }
        }
        self.exits.remove_proxy(&proxy.exit, id, &proxy.targets);
        self.leased_exits.change_all(&proxy, Counts::subtract);
        let earlier_exit = Arc::clone(&proxy.exit);
        proxy.info = info;
        proxy.update_exit();
        proxy.cooldowns = self.cooldowns.of_exit(&proxy.exit, |_| true);
        proxy.resting = self
            .cooldowns
            .of_exit(&proxy.exit, |cooldown| cooldown.shared);
        proxy.sessions = self.sessions_of_exit(&proxy.exit);
        self.exits.add_proxy(&proxy.exit, id, &proxy.targets);
        self.leased_exits.change_all(&proxy, Counts::add);
        if let Some(info) = &proxy.info {
            proxy.groups = self.groups_of(info);
        }
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                group.add(id, &proxy);
            }
        }
        let exit = Arc::clone(&proxy.exit);
        let has_leases = !proxy.targets.is_empty();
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

    /// Sets the latest state of a pool; `None` if the object was deleted.
    pub(super) fn set_pool(&mut self, key: &PoolKey, info: Option<PoolInfo>) {
        let before = match info {
            Some(info) => self.pools.insert(key.clone(), info),
            None => self.pools.remove(key),
        };
        if before == info {
            return;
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
    }

    /// Sets the stored grants record.
    pub(super) fn set_record(&mut self, id: ProxyId, record: GrantsRecord, version: u64) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.record = record;
            proxy.record_version = version;
        }
        self.update_ranks(id);
        self.capacity_freed = true;
    }

    /// Returns and resets [`Self::capacity_freed`].
    pub(super) fn take_capacity_freed(&mut self) -> bool {
        std::mem::take(&mut self.capacity_freed)
    }

    pub(super) fn set_capacity_freed(&mut self) {
        self.capacity_freed = true;
    }
}

impl ProxyIndex {
    pub(super) fn candidates(&mut self, candidates: &Candidates) -> Vec<ProxyId> {
        let id = self.group_id(candidates);
        self.groups
            .get(&id)
            .map(|group| group.members.iter().copied().collect())
            .unwrap_or_default()
    }

    /// Leases for a target on all proxies with the exit IP of this one.
    pub(super) fn target_leases(&self, proxy: &TrackedProxy, target: &str) -> usize {
        self.exits.leases(&proxy.exit, Some(target))
    }

    /// How many leases for one target may share the exit of a proxy. Those of a gateway do not share one.
    pub(super) fn max_leases_per_target(&self, proxy: &TrackedProxy) -> usize {
        if proxy.info.as_ref().is_some_and(ProxyInfo::is_gateway) {
            return usize::MAX;
        }
        let pool = proxy.info.as_ref().and_then(|info| info.pool.as_ref());
        pool.and_then(|pool| self.pools.get(pool))
            .unwrap_or(&PoolInfo::DEFAULT)
            .max_leases_per_target
    }

    /// Whether the exit of a proxy has as many leases for a target as it may have. Only a session that has one of them may get
    /// more.
    pub(super) fn is_target_full(&self, id: ProxyId, target: Option<&str>) -> bool {
        let is_full = |(proxy, target)| {
            self.target_leases(proxy, target) >= self.max_leases_per_target(proxy)
        };
        self.get(id).zip(target).is_some_and(is_full)
    }

    /// All proxies with an exit IP.
    pub(super) fn proxies_with_exit(&self, exit: &str) -> impl Iterator<Item = ProxyId> {
        self.exits.proxies(exit)
    }
}

/// Whether a proxy can serve these leases if it has a free slot.
fn can_serve(
    proxy: &TrackedProxy,
    class: &LeaseClass,
    exits: &ExitIndex,
    cooldowns: &Cooldowns,
    max_leases_per_target: usize,
) -> bool {
    let Some(info) = &proxy.info else {
        return false;
    };
    let target = class.target.as_deref();
    let parties = Parties {
        proxy: &info.namespace,
        lease: class.namespace.as_deref().unwrap_or_default(),
    };
    info.allows_target(target)
        && !(class.has_session && info.exit_mode == ExitMode::Rotating)
        && exits.has_capacity(&proxy.exit, target, max_leases_per_target)
        && cooldowns.end(&proxy.exit, target, parties).is_none()
}

/// Cooldowns.
impl ProxyIndex {
    pub(super) fn cooldowns(&self) -> &Cooldowns {
        &self.cooldowns
    }

    /// When the exit of a proxy can be leased again; `None` if it does not rest.
    pub(super) fn cooldown_end(
        &self,
        proxy: &TrackedProxy,
        constraints: &LeaseConstraints,
    ) -> Option<Duration> {
        let parties = Parties {
            proxy: &proxy.info.as_ref()?.namespace,
            lease: &constraints.namespace,
        };
        let target = constraints.target.as_deref();
        self.cooldowns.end(&proxy.exit, target, parties)
    }

    /// Adds a cooldown, or replaces the one with the same key.
    pub(super) fn set_cooldown(&mut self, cooldown: Cooldown) {
        self.remove_cooldown(&cooldown.key);
        self.count_cooldown(&cooldown, Counts::add);
        let (exit, target) = (Arc::clone(&cooldown.exit), Arc::clone(&cooldown.target));
        self.cooldowns.insert(cooldown);
        self.update_ranks_of_exit(&exit, &target, None);
    }

    pub(super) fn remove_cooldown(&mut self, key: &CooldownKey) -> Option<Cooldown> {
        let cooldown = self.cooldowns.remove(key)?;
        self.count_cooldown(&cooldown, Counts::subtract);
        self.update_ranks_of_exit(&cooldown.exit, &cooldown.target, None);
        self.capacity_freed = true;
        Some(cooldown)
    }

    fn count_cooldown(&mut self, cooldown: &Cooldown, change: Change) {
        for id in self.exits.proxies(&cooldown.exit) {
            let Some(proxy) = self.proxies.get_mut(&id) else {
                continue;
            };
            let target = &cooldown.target;
            change(&mut proxy.cooldowns, target, 1);
            let rested_before = proxy.rested_targets();
            if cooldown.shared {
                change(&mut proxy.resting, target, 1);
            }
            let rested = proxy.rested_targets();
            for group in &proxy.groups {
                if let Some(group) = self.groups.get_mut(group) {
                    change(&mut group.cooldowns, target, 1);
                    group.resting.subtract_each(&rested_before);
                    group.resting.add_each(&rested);
                }
            }
        }
    }

    /// Pools of other namespaces that have proxies with this exit, with their number of proxies. A proxy without a pool
    /// counts as a member of a pool with all proxies of its namespace.
    pub(super) fn pools_of_others(&self, exit: &str, namespace: &str) -> Vec<(Candidates, usize)> {
        let proxies = self.exits.proxies(exit).filter_map(|id| self.get(id));
        let infos = proxies.filter_map(|proxy| proxy.info.as_ref());
        let mut pools: Vec<(Candidates, usize)> = Vec::new();
        for info in infos.filter(|info| &*info.namespace != namespace) {
            let pool = match &info.pool {
                Some(pool) => Candidates::Pool(pool.clone()),
                None => Candidates::Namespace(Arc::clone(&info.namespace)),
            };
            if !pools.iter().any(|(known, _)| *known == pool) {
                let size = self.size_of(&pool);
                pools.push((pool, size));
            }
        }
        pools
    }

    /// Whether one of the proxies from which these waiting leases choose may have a free slot.
    pub(super) fn has_free_slots(&self, queue: &QueueKey) -> bool {
        let group = self.group(&queue.candidates);
        group.is_none_or(|group| group.free.has_any(queue.schemes))
    }

    pub(super) fn size_of(&self, candidates: &Candidates) -> usize {
        let group = self.group(candidates);
        group.map_or(0, |group| group.members.len())
    }

    /// The group for these candidates; `None` if no lease has needed it yet, or if it was removed.
    pub(super) fn group(&self, candidates: &Candidates) -> Option<&CandidateGroup> {
        self.groups.get(self.group_ids.get(candidates)?)
    }

    /// How much work all choices were, in proxies.
    pub(super) fn examined(&self) -> usize {
        self.inspected + self.sorted
    }
}

/// Counting leases.
impl ProxyIndex {
    pub(super) fn add_lease(
        &mut self,
        id: ProxyId,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
    ) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.leases += 1;
        }
        self.count_namespace(id, namespace, Counts::add);
        self.count_target(id, target, namespace, Counts::add);
    }

    /// Frees the slot of a lease. Its target stays in use until [`Self::finish_release`].
    pub(super) fn start_release(
        &mut self,
        id: ProxyId,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
    ) {
        let Some(proxy) = self.proxies.get_mut(&id) else {
            return;
        };
        self.releases += 1;
        proxy.remember_release(target, self.releases);
        proxy.leases = proxy.leases.saturating_sub(1);
        proxy.releasing += 1;
        self.count_namespace(id, namespace, Counts::subtract);
        self.update_ranks(id);
        self.capacity_freed = true;
    }

    /// The release was not stored. The lease still holds its slot.
    pub(super) fn cancel_release(&mut self, id: ProxyId, namespace: &Arc<str>) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.releasing = proxy.releasing.saturating_sub(1);
            proxy.leases += 1;
        }
        self.count_namespace(id, namespace, Counts::add);
        self.update_ranks(id);
    }

    /// The release is stored.
    pub(super) fn finish_release(
        &mut self,
        id: ProxyId,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
    ) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.releasing = proxy.releasing.saturating_sub(1);
        }
        self.count_target(id, target, namespace, Counts::subtract);
        self.capacity_freed = true;
    }

    /// Reserves a slot for a waiting lease.
    pub(super) fn reserve_slot(&mut self, id: ProxyId, lease: &LeaseConstraints) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.reserved += 1;
        }
        self.count_namespace(id, &lease.namespace, Counts::add);
        self.count_target(id, lease.target.as_ref(), &lease.namespace, Counts::add);
    }

    pub(super) fn unreserve_slot(&mut self, id: ProxyId, lease: &LeaseConstraints) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.reserved = proxy.reserved.saturating_sub(1);
        }
        self.count_namespace(id, &lease.namespace, Counts::subtract);
        self.count_target(
            id,
            lease.target.as_ref(),
            &lease.namespace,
            Counts::subtract,
        );
        self.capacity_freed = true;
    }

    /// Changes the number of used slots of a namespace.
    fn count_namespace(&mut self, id: ProxyId, namespace: &Arc<str>, change: Change) {
        let Some(proxy) = self.proxies.get_mut(&id) else {
            return;
        };
        change(&mut proxy.namespaces, namespace, 1);
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                change(&mut group.slots.by_namespace, namespace, 1);
            }
        }
    }

    /// Changes the number of leases for a target.
    fn count_target(
        &mut self,
        id: ProxyId,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
        change: Change,
    ) {
        let Some(target) = target else {
            return self.update_ranks(id);
        };
        let Some(proxy) = self.proxies.get_mut(&id) else {
            return;
        };
        proxy
            .targets
            .change(target, |namespaces| change(namespaces, namespace, 1));
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                change(&mut group.targets, target, 1);
            }
        }
        if let Some(counts) = self.exits.targets_mut(&proxy.exit) {
            change(counts, target, 1);
        }
        self.leased_exits
            .change(proxy, target, namespace, 1, change);
        let exit = Arc::clone(&proxy.exit);
        self.update_ranks_of_exit(&exit, target, Some(id));
    }
}

/// Groups and ranks.
impl ProxyIndex {
    /// Updates the rank of a proxy in all its groups.
    pub(super) fn update_ranks(&mut self, id: ProxyId) {
        self.free_exits.clear();
        let Some(proxy) = self.proxies.get(&id) else {
            return;
        };
        let limit = self.max_leases_per_target(proxy);
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                group.update_rank(id, proxy, |class| {
                    can_serve(proxy, class, &self.exits, &self.cooldowns, limit)
                });
            }
        }
    }

    /// The leases, cooldowns or sessions of an exit have changed for a target, or for [`ALL_TARGETS`]. This updates the
    /// rankings of its proxies for the target. The `changed` proxy has also got or lost a lease.
    fn update_ranks_of_exit(&mut self, exit: &str, target: &str, changed: Option<ProxyId>) {
        if let Some(id) = changed {
            self.update_ranks(id);
        }
        self.free_exits.clear();
        let groups: BTreeSet<GroupId> = if target == ALL_TARGETS {
            self.ranked_groups.values().flatten().copied().collect()
        } else {
            self.ranked_groups.get(target).cloned().unwrap_or_default()
        };
        let is_affected =
            |class: &LeaseClass| target == ALL_TARGETS || class.target.as_deref() == Some(target);
        for group_id in groups {
            for id in self.exits.proxies(exit).filter(|id| changed != Some(*id)) {
                let Some(proxy) = self.proxies.get(&id) else {
                    continue;
                };
                let limit = self.max_leases_per_target(proxy);
                let group = self.groups.get_mut(&group_id);
                if let Some(group) = group.filter(|group| group.members.contains(&id)) {
                    group.update_class_ranks(id, proxy, is_affected, |class| {
                        can_serve(proxy, class, &self.exits, &self.cooldowns, limit)
                    });
                }
            }
        }
    }

    /// Updates the ranks of all members of a group, only in this group.
    fn update_group(&mut self, id: GroupId) {
        let Some(mut group) = self.groups.remove(&id) else {
            return;
        };
        self.sorted += group.members.len();
        for member in group.members.clone() {
            if let Some(proxy) = self.proxies.get(&member) {
                let limit = self.max_leases_per_target(proxy);
                group.update_rank(member, proxy, |class| {
                    can_serve(proxy, class, &self.exits, &self.cooldowns, limit)
                });
            }
        }
        self.groups.insert(id, group);
    }

    /// Creates the group if there is none.
    fn group_id(&mut self, candidates: &Candidates) -> GroupId {
        self.group_lookups += 1;
        if let Some(id) = self.group_ids.get(candidates).copied() {
            if let Candidates::Labels { namespace, .. } = candidates
                && let Some(groups) = self.label_groups.get_mut(namespace)
                && let Some(group) = groups.iter_mut().find(|group| group.id == id)
            {
                group.last_used = self.group_lookups;
            }
            return id;
        }
        self.last_id += 1;
        let id = self.last_id;
        let pool = match candidates {
            Candidates::Pool(pool) => self.pools.get(pool),
            Candidates::Namespace(_) | Candidates::Labels { .. } => None,
        };
        let policy = pool.unwrap_or(&PoolInfo::DEFAULT).lease_policy;
        self.groups.insert(id, CandidateGroup::new(policy));
        self.group_ids.insert(candidates.clone(), id);
        if let Candidates::Labels { namespace, .. } = candidates {
            self.add_label_group(id, namespace, candidates);
        }
        id
    }

    fn add_label_group(&mut self, id: GroupId, namespace: &Arc<str>, candidates: &Candidates) {
        let members = self.candidates(&Candidates::Namespace(Arc::clone(namespace)));
        let limit = if members.is_empty() {
            1
        } else {
            MAX_LABEL_GROUPS
        };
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
        self.update_group(id);
    }

    /// Removes the least recently used groups of a namespace until `left` are left.
    fn remove_label_groups(&mut self, namespace: &str, left: usize) {
        let Some(groups) = self.label_groups.get_mut(namespace) else {
            return;
        };
        while groups.len() > left {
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
