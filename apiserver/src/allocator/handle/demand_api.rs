//! The allocator's methods for the *demand* of a pool: the leases that are in use, that wait, or that were denied and
//! whose clients are expected to try again.

use std::sync::Arc;
use std::time::Duration;

use super::Allocator;
use crate::allocator::engine::demand::{self, PoolDemand};
use crate::allocator::index::denied_leases::{AttemptId, DeniedLease};
use crate::allocator::model::constraints::{Candidates, LeaseConstraints};
use crate::allocator::model::denial::Denial;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::request::LeaseRequest;

/// The time by which a client may be late with its next attempt before its denied lease stops counting.
const TOLERANCE: Duration = Duration::from_secs(30);
/// Longest time until the next expected attempt.
const MAX_RETRY_TIME: Duration = Duration::from_mins(5);

impl Allocator {
    /// Counts a lease that was denied. `id` is the same for all attempts to create it.
    pub fn add_denied(&self, id: AttemptId, constraints: &LeaseConstraints, denial: &Denial) {
        let Candidates::Pool(pool) = &constraints.candidates else {
            return;
        };
        let now = self.0.clock.elapsed();
        let retry_time = Duration::from_secs(denial.retry_seconds(now).into());
        let lease = DeniedLease {
            request: Arc::new(LeaseRequest::of(constraints)),
            reason: demand::main_reason(denial),
            ends_at: now + retry_time.min(MAX_RETRY_TIME) + TOLERANCE,
        };
        self.0.denied.lock().add(pool, id, lease);
    }

    /// Stops counting a lease as denied, because it now has a proxy or waits for one. This also ends the other
    /// denials of its session for the same site.
    pub fn remove_denied(&self, id: AttemptId, constraints: &LeaseConstraints) {
        if let Candidates::Pool(pool) = &constraints.candidates {
            let mut denied = self.0.denied.lock();
            denied.remove(pool, id);
            if constraints.session.is_some() {
                denied.remove_session(pool, &LeaseRequest::of(constraints));
            }
        }
    }

    pub fn demand(&self, pool: &PoolKey) -> PoolDemand {
        let denied = self.0.denied.lock().of_pool(pool, self.0.clock.elapsed());
        demand::of_pool(&mut self.0.caught_up(), pool, &denied)
    }

    /// Counts for each site the leasable proxies of a pool that are in a reported cooldown, and returns the highest
    /// count.
    pub(crate) fn banned_proxies(&self, pool: &PoolKey) -> usize {
        demand::banned_proxies(&mut self.0.caught_up(), pool)
    }
}
