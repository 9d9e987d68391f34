//! The allocator's methods for fallback pools and budgets.
//!
//! A pool that a site keeps refusing is *closed* for that site, so that leases go to the next pool. Later it is *on
//! trial*: leases use it again, but one refusal closes it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease_report::RequestCounts;

use super::Allocator;
use crate::allocator::limits::closed_pools::Observation;
use crate::allocator::limits::sites::SiteKey;
use crate::allocator::model::constraints::LeaseConstraints;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::request::LeaseRequest;

impl Allocator {
    /// The pool that serves a new lease, if it has fallback pools.
    pub(crate) fn choose_pool(&self, constraints: &LeaseConstraints) -> Option<PoolKey> {
        if constraints.pools.is_empty() {
            return None;
        }
        let request = LeaseRequest::of(constraints);
        self.0.update(|state| state.choose_pool(&request).cloned())
    }

    /// Whether a lease should move to another of its pools, given the requests that it has just reported.
    pub(crate) fn should_change_pool(
        &self,
        constraints: &LeaseConstraints,
        counts: RequestCounts,
    ) -> bool {
        if constraints.pools.is_empty() {
            return false;
        }
        let request = LeaseRequest::of(constraints);
        self.0
            .update(|state| state.should_change_pool(&request, counts))
    }

    /// Whether this pool can serve the lease, now or later.
    pub(crate) fn can_ever_serve(&self, constraints: &LeaseConstraints, pool: &PoolKey) -> bool {
        let request = LeaseRequest::of(constraints);
        self.0.update(|state| state.can_ever_serve(&request, pool))
    }

    /// Whether no member of its pool matches the selector of a lease, and no new one would.
    pub(crate) fn matches_no_member(&self, constraints: &LeaseConstraints) -> bool {
        let request = LeaseRequest::of(constraints);
        self.0.update(|state| state.matches_no_member(&request))
    }

    /// Whether a pool is closed or on trial for a site. `is_plain` says that the asking client sees only tunnels and
    /// no responses, so that its tunnels count as a passed trial.
    pub(crate) fn is_refused(&self, site: &SiteKey, pool: &PoolKey, is_plain: bool) -> bool {
        self.0
            .update(|state| state.is_refused(site, pool, is_plain))
    }

    /// Counts what a site has done with the requests through a pool, in this order. Returns whether that has closed or
    /// opened the pool.
    pub(crate) fn observe_requests(
        &self,
        site: &SiteKey,
        pool: &PoolKey,
        seen: Vec<Observation>,
    ) -> bool {
        let has_refusal = seen.iter().any(Observation::is_refusal);
        let has_changed = self
            .0
            .update(|state| state.observe_requests(site, pool, seen));
        if has_refusal {
            self.0.notifiers.sites.notify_one();
        }
        has_changed
    }

    /// Sets which namespaces have spent their budget for which pools, and so get no leases there. `until` is the
    /// monotonic time at which the next day of the budgets begins, and denied clients are told to retry then.
    pub fn set_spent_budgets(&self, spent: BTreeSet<(Arc<str>, PoolKey)>, until: Duration) {
        self.0.update(|state| state.set_spent_budgets(spent, until));
    }
}
