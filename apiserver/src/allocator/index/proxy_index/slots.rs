//! Counts the leases, reservations and releases of each proxy, and estimates from the releases when to retry.
//!
//! A slot is *reserved* for a waiting lease until that lease takes it. A release has two steps: the slot is free at
//! once, but the lease counts against `maxLeasesPerTarget` until the release is stored.
//!
//! Each change first updates the counts of the proxy, and ranks it last, because its rank is computed from these
//! counts. Waiting leases are offered a slot only after `capacity_freed` is set. A release that has only begun sets
//! `slot_released` instead, which [`ProxyIndex::offer_released_slots`] turns into `capacity_freed`.

use std::sync::Arc;
use std::time::Duration;

use super::ProxyIndex;
use crate::allocator::model::counts::{Change, Counts};
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;

impl ProxyIndex {
    /// Gives a lease a slot.
    pub(crate) fn add_lease(
        &mut self,
        id: ProxyId,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
    ) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.usage.add_lease();
        }
        self.count_namespace(id, namespace, Counts::add);
        self.count_target_and_rank(id, target, namespace, Counts::add);
    }

    /// Frees the slot of a lease. The lease still counts against `maxLeasesPerTarget` until [`Self::finish_release`].
    pub(crate) fn start_release(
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
        proxy.usage.start_release();
        self.count_namespace(id, namespace, Counts::subtract);
        self.update_ranks(id);
        self.slot_released = true;
    }

    /// Undoes [`Self::start_release`], because the release was not stored. The lease has never stopped counting for
    /// its target.
    pub(crate) fn cancel_release(&mut self, id: ProxyId, namespace: &Arc<str>) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.usage.finish_release();
            proxy.usage.add_lease();
        }
        self.count_namespace(id, namespace, Counts::add);
        self.update_ranks(id);
    }

    /// Stops counting a lease against `maxLeasesPerTarget`, once its release is stored.
    pub(crate) fn finish_release(
        &mut self,
        id: ProxyId,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
    ) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.usage.finish_release();
        }
        self.count_target_and_rank(id, target, namespace, Counts::subtract);
        self.capacity_freed = true;
    }

    /// Reserves a slot for a waiting lease.
    pub(crate) fn reserve_slot(&mut self, id: ProxyId, lease: &LeaseRequest) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.usage.reserve();
        }
        self.count_namespace(id, &lease.namespace, Counts::add);
        self.count_target_and_rank(id, lease.target.as_ref(), &lease.namespace, Counts::add);
    }

    /// Undoes [`Self::reserve_slot`].
    pub(crate) fn unreserve_slot(&mut self, id: ProxyId, lease: &LeaseRequest) {
        if let Some(proxy) = self.proxies.get_mut(&id) {
            proxy.usage.unreserve();
        }
        self.count_namespace(id, &lease.namespace, Counts::subtract);
        self.count_target_and_rank(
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
        proxy.usage.count_namespace(namespace, change);
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                group
                    .slots
                    .count_namespaces(|counts| change(counts, namespace, 1));
            }
        }
    }

    /// Changes the number of leases for a target, in the proxy, its groups, its exit and its pool. It then updates
    /// the ranks, also for a lease without a target.
    fn count_target_and_rank(
        &mut self,
        id: ProxyId,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
        change: Change,
    ) {
        let Some(target) = target else {
            self.update_ranks(id);
            return;
        };
        let Some(proxy) = self.proxies.get_mut(&id) else {
            return;
        };
        proxy.usage.count_target(target, namespace, change);
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                change(&mut group.targets, target, 1);
            }
        }
        if let Some(counts) = self.limits.exits.targets_mut(&proxy.exit) {
            change(counts, target, 1);
        }
        self.leased_exits
            .change(proxy.pool(), &proxy.exit, target, namespace, 1, change);
        let exit = Arc::clone(&proxy.exit);
        self.update_ranks_of_exit(&exit, target, Some(id));
    }
}

impl ProxyIndex {
    /// Counts a release in the groups of a proxy, which estimate from that how often slots become free.
    pub(crate) fn count_release(&mut self, id: ProxyId, target: Option<&Arc<str>>, now: Duration) {
        let Some(proxy) = self.proxies.get(&id) else {
            return;
        };
        for group in &proxy.groups {
            if let Some(group) = self.groups.get_mut(group) {
                group.releases.count_release(None, now);
                if let Some(target) = target {
                    let target = Some(Arc::clone(target));
                    group.releases.count_release(target, now);
                }
            }
        }
    }

    /// When the client of a denied lease should try again. With a `target`, it waits for the end of a lease for that
    /// target, and otherwise for any slot. `earlier` is the number of slots that go to others first.
    pub(crate) fn plan_retry(
        &mut self,
        lease: &LeaseRequest,
        target: Option<&Arc<str>>,
        earlier: usize,
        now: Duration,
    ) -> Option<Duration> {
        let group = self.group_ids.get(&lease.selected())?;
        let group = self.groups.get_mut(group)?;
        let releases = &mut group.releases;
        releases.plan_retry(target, &lease.namespace, earlier, now)
    }
}
