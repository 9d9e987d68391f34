//! Applies the rule of `limits::fair_share` to the proxies of a pool. If several namespaces may use a pool, one that
//! already has its *share* must leave some slots and exits free for the others.

use super::ProxyIndex;
use crate::allocator::limits::fair_share::SlotUsage;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::request::LeaseRequest;

impl ProxyIndex {
    /// How many more slots of a pool must become free before a namespace may take one, so that others get their share.
    pub(crate) fn missing_slots(&self, pool: &PoolKey, namespace: &str) -> usize {
        let slots = self.shared_slots(pool);
        slots.map_or(0, |slots| slots.missing(namespace))
    }

    /// How many more exits of a pool must become free for a target before a lease may take one, so that others get their
    /// share.
    pub(crate) fn missing_exits(&mut self, request: &LeaseRequest) -> usize {
        let LeaseRequest {
            candidates: Candidates::Pool(pool),
            target: Some(target),
            namespace,
            ..
        } = request
        else {
            return 0;
        };
        let is_limited = |info: &PoolInfo| info.is_shared && info.max_leases_per_target == 1;
        if !self.limits.pools.get(pool).is_some_and(is_limited) {
            return 0;
        }
        let usage = self.leased_exits.usage(pool, target, namespace);
        usage.map_or(0, |usage| {
            usage.missing_exits(|enough| self.free_exits(request, enough))
        })
    }

    /// Whether a namespace has its share of a pool, or more.
    pub(crate) fn has_used_its_share(&self, candidates: &Candidates, namespace: &str) -> bool {
        let Candidates::Pool(pool) = candidates else {
            return false;
        };
        let slots = self.shared_slots(pool);
        slots.is_some_and(|slots| slots.has_used_its_share(namespace))
    }

    /// The used and free slots of a pool. It is `None` unless the pool is shared with other namespaces.
    fn shared_slots(&self, pool: &PoolKey) -> Option<&SlotUsage> {
        self.limits.pools.get(pool).filter(|pool| pool.is_shared)?;
        Some(&self.group(&Candidates::Pool(pool.clone()))?.slots)
    }
}
