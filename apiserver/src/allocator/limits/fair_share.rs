//! Fair shares of a pool that several namespaces may use.
//!
//! The share of a namespace is the number of slots, divided by the number of namespaces that have leases there, and at
//! most half of the slots. A namespace that has its share
//!
//! - takes another slot only if a tenth of all slots, but at most [`MAX_KEPT`], stays free for others, and
//! - waits behind the leases of namespaces that have less than their share.
//!
//! If an exit can have only one lease for each target, the first rule also applies to the exits for each target.
//!
//! [`SlotUsage`] counts the slots and [`LeasedExits`] the exits. Both give a [`PoolUsage`], which applies the rule.

use std::collections::HashMap;
use std::sync::Arc;

use super::proxy_usage::ProxyUsage;
use crate::allocator::model::counts::{Change, Counts, NestedCounts};
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::ProxyId;

/// The most slots or exits that stay free for others.
const MAX_KEPT: usize = 50;
/// The divisor for the part of a pool that stays free for others: 10 keeps a tenth.
const KEPT_DIVISOR: usize = 10;

/// How much of a pool is free, and how much is used by a namespace and by all.
pub(crate) struct PoolUsage {
    free: usize,
    used_by_namespace: usize,
    used_by_all: usize,
    /// Number of namespaces that use it.
    namespaces: usize,
}

impl PoolUsage {
    /// How many more exits must become free before the namespace may take one. `count_free` counts free exits up to a limit.
    pub(crate) fn missing_exits(mut self, count_free: impl FnOnce(usize) -> usize) -> usize {
        // Counting free exits is slow, so `free` is still 0 here. That gives the smallest possible share: a namespace
        // below it is also below its true share. `missing` checks again with the counted exits.
        if !self.has_used_its_share() {
            return 0;
        }
        // With more than `MAX_KEPT` free exits nothing is missing, so the count can stop there.
        self.free = count_free(MAX_KEPT + 1);
        // Rounded down, so that one namespace can use all exits of a small pool.
        self.missing(self.size() / KEPT_DIVISOR)
    }

    fn size(&self) -> usize {
        self.used_by_all + self.free
    }

    /// Whether the namespace already uses its whole share.
    fn has_used_its_share(&self) -> bool {
        // A share is at most half of the pool, even for a namespace that is alone.
        let number_of_shares = self.namespaces.max(2);
        self.used_by_namespace * number_of_shares >= self.size()
    }

    /// How much more must become free before the namespace may use more, if `kept` stays free for others.
    fn missing(&self, kept: usize) -> usize {
        if !self.has_used_its_share() {
            return 0;
        }
        (kept.min(MAX_KEPT) + 1).saturating_sub(self.free)
    }
}

/// The exits that are leased for each target in each pool: the number of leases by namespace and exit.
#[derive(Debug, Default)]
pub(crate) struct LeasedExits(HashMap<(PoolKey, Arc<str>), NestedCounts>);

impl LeasedExits {
    /// Changes the number of leases on a proxy for a target.
    pub(crate) fn change(
        &mut self,
        pool: Option<&PoolKey>,
        exit: &Arc<str>,
        target: &Arc<str>,
        namespace: &Arc<str>,
        leases: usize,
        change: Change,
    ) {
        let Some(pool) = pool else {
            return;
        };
        let key = (pool.clone(), Arc::clone(target));
        let namespaces = self.0.entry(key.clone()).or_default();
        namespaces.change(namespace, |exits| change(exits, exit, leases));
        if namespaces.is_empty() {
            self.0.remove(&key);
        }
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds or subtracts all leases on a proxy.
    pub(crate) fn change_all(
        &mut self,
        pool: Option<&PoolKey>,
        exit: &Arc<str>,
        usage: &ProxyUsage,
        change: Change,
    ) {
        for (target, namespaces) in usage.targets().iter() {
            for (namespace, leases) in namespaces.iter() {
                self.change(pool, exit, target, namespace, leases, change);
            }
        }
    }

    /// How many exits are leased for a target. [`PoolUsage::missing_exits`] counts the free ones later.
    pub(crate) fn usage(
        &self,
        pool: &PoolKey,
        target: &Arc<str>,
        namespace: &str,
    ) -> Option<PoolUsage> {
        let namespaces = self.0.get(&(pool.clone(), Arc::clone(target)))?;
        Some(PoolUsage {
            free: 0,
            used_by_namespace: namespaces.get(namespace).map_or(0, Counts::len),
            used_by_all: namespaces.iter().map(|(_, exits)| exits.len()).sum(),
            namespaces: namespaces.iter().len(),
        })
    }
}

/// The slots of some proxies.
#[derive(Debug, Default)]
pub(crate) struct SlotUsage {
    by_proxy: HashMap<ProxyId, Slots>,
    total: Slots,
    /// Number of used slots by namespace of the lease.
    by_namespace: Counts,
}

#[derive(Clone, Copy, Debug, Default)]
struct Slots {
    /// The slots that leases hold, or that are reserved for them.
    used: usize,
    free: usize,
}

impl SlotUsage {
    /// Replaces the numbers of used and free slots of a proxy.
    pub(crate) fn set(&mut self, id: ProxyId, used: usize, free: usize) {
        let slots = Slots { used, free };
        let before = self.by_proxy.insert(id, slots).unwrap_or_default();
        self.total.used = self.total.used + slots.used - before.used;
        self.total.free = self.total.free + slots.free - before.free;
    }

    pub(crate) fn remove(&mut self, id: ProxyId) {
        let before = self.by_proxy.remove(&id).unwrap_or_default();
        self.total.used -= before.used;
        self.total.free -= before.free;
    }

    /// Changes the used slots by namespace. The caller must keep them in step with [`Self::set`] and
    /// [`Self::remove`].
    pub(crate) fn count_namespaces(&mut self, change: impl FnOnce(&mut Counts)) {
        change(&mut self.by_namespace);
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_proxy.is_empty() && self.by_namespace.is_empty()
    }

    /// How many more slots must become free before a namespace may take one.
    pub(crate) fn missing(&self, namespace: &str) -> usize {
        let usage = self.usage(namespace);
        // Unlike for exits, the tenth is rounded up, so that even a small pool keeps a slot for others.
        usage.missing(usage.size().div_ceil(KEPT_DIVISOR))
    }

    pub(crate) fn has_used_its_share(&self, namespace: &str) -> bool {
        self.usage(namespace).has_used_its_share()
    }

    fn usage(&self, namespace: &str) -> PoolUsage {
        PoolUsage {
            free: self.total.free,
            used_by_namespace: self.by_namespace.get(Some(namespace)),
            used_by_all: self.total.used,
            namespaces: self.by_namespace.len(),
        }
    }
}
