//! Counts the leases that use one proxy. Memory runs ahead of the store here: a lease counts as soon as it is
//! granted, and is *releasing* from the moment it ends until that write has committed.

use std::sync::Arc;

use crate::allocator::model::counts::{Change, Counts, NestedCounts};

#[derive(Debug, Default)]
pub(crate) struct ProxyUsage {
    /// Leases that hold a slot once all pending writes have committed.
    leases: usize,
    /// Leases whose release is pending or may have failed. Their slots can be granted again at once, because the
    /// writes for one proxy commit in order. But they still count for `maxLeasesPerTarget`, because a grant on
    /// another proxy with the same exit IP would not wait for the release.
    releasing: usize,
    /// Slots that are reserved for waiting leases.
    reserved: usize,
    targets: NestedCounts,
    namespaces: Counts,
}

impl ProxyUsage {
    pub(crate) fn leases(&self) -> usize {
        self.leases
    }

    /// Slots that are not free for new leases.
    pub(crate) fn used_slots(&self) -> usize {
        self.leases + self.reserved
    }

    /// Leases that may hold a slot in the store.
    pub(crate) fn active_leases(&self) -> usize {
        self.leases + self.releasing
    }

    /// Leases, releasing leases and reserved slots by target and namespace of the lease.
    pub(crate) fn targets(&self) -> &NestedCounts {
        &self.targets
    }

    /// Leases and reserved slots by namespace of the lease.
    pub(crate) fn namespaces(&self) -> &Counts {
        &self.namespaces
    }

    pub(crate) fn add_lease(&mut self) {
        self.leases += 1;
    }

    pub(crate) fn start_release(&mut self) {
        self.leases = self.leases.saturating_sub(1);
        self.releasing += 1;
    }

    pub(crate) fn finish_release(&mut self) {
        self.releasing = self.releasing.saturating_sub(1);
    }

    pub(crate) fn reserve(&mut self) {
        self.reserved += 1;
    }

    pub(crate) fn unreserve(&mut self) {
        self.reserved = self.reserved.saturating_sub(1);
    }

    pub(crate) fn count_namespace(&mut self, namespace: &Arc<str>, change: Change) {
        change(&mut self.namespaces, namespace, 1);
    }

    pub(crate) fn count_target(&mut self, target: &Arc<str>, namespace: &Arc<str>, change: Change) {
        self.targets
            .change(target, |namespaces| change(namespaces, namespace, 1));
    }
}
