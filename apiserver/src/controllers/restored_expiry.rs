//! Updates `expiresAt` of all leases after a restart or an outage, when every lease gets more time.
//!
//! Otherwise `expiresAt` could be in the past although the lease has not ended.

use std::time::Duration;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};
use crawl_api::lease::{LeasePhase, ProxyLease};

use super::{ControllerContext, RETRY_DELAY};
use crate::allocator::lease::LeaseKey;
use crate::objects::lease::{fields, status};

/// The most leases that are updated in a second. After a restart, the garbage collector of Kubernetes lists all leases, and
/// each lease that changes during such a list is in memory twice.
const LEASES_PER_SECOND: usize = 2000;

impl ControllerContext {
    pub(super) async fn extend_restored_leases(self) {
        self.wait_for_lists().await;
        loop {
            self.extend_all_leases().await;
            self.heartbeat.leases_extended.notified().await;
        }
    }

    /// Updates all leases once, in the order in which they end.
    async fn extend_all_leases(&self) {
        // An unreadable lease has already stopped the start.
        let leases = self.collections.leases.try_iter().flatten();
        let mut ends: Vec<_> = leases
            .filter(|lease| status::phase(lease) == LeasePhase::Bound)
            .filter_map(|lease| {
                // A clone of the allocator's key shares its strings, which saves memory.
                let key = self.allocator.lease(fields::uid(&lease))?.key;
                let end = lease.status.and_then(|status| status.expires_at);
                Some((end.map(|time| time.0), key))
            })
            .collect();
        ends.sort_unstable();
        for (index, part) in ends.chunks(LEASES_PER_SECOND).enumerate() {
            if index > 0 {
                self.clock.sleep(Duration::from_secs(1)).await;
            }
            let keys = part.iter().map(|(_, key)| key.clone()).collect();
            self.for_each(keys, Self::extend_until_stored).await;
        }
    }

    async fn extend_until_stored(self, key: LeaseKey) {
        let Some(mut lease) = self.collections.leases.get(&key.namespace, &key.name) else {
            return;
        };
        loop {
            match self.extend_lease(lease.clone()).await {
                Ok(None) => return,
                Ok(Some(changed)) => lease = changed,
                Err(error) => {
                    self.back_off("extending a lease", &error).await;
                    // No lease expires meanwhile, so it is enough to try again afterwards.
                    while self.is_in_outage() {
                        self.clock.sleep(RETRY_DELAY).await;
                    }
                },
            }
        }
    }

    /// Writes the new `expiresAt` of one lease. After a conflict it returns the latest state, with which the caller
    /// tries again.
    async fn extend_lease(&self, mut lease: ProxyLease) -> Result<Option<ProxyLease>, ApiError> {
        // `lease_conditions.rs` updates draining leases, together with their conditions.
        if status::is_draining(&lease) {
            return Ok(None);
        }
        let is_extended = self.update_expires_at(&mut lease);
        if !is_extended {
            return Ok(None);
        }
        let key = fields::key(&lease);
        let leases = &self.collections.leases;
        match leases.replace(lease, TxnExtras::default()).await? {
            Written::Committed(_) => Ok(None),
            Written::Conflict => self.read_lease(&key).await,
        }
    }

    /// Sets `expiresAt` to the time in the allocator, if that is later. Returns whether it did.
    pub(super) fn update_expires_at(&self, lease: &mut ProxyLease) -> bool {
        let Some(tracked) = self.allocator.lease(fields::uid(lease)) else {
            return false;
        };
        // A pending renewal writes `expiresAt` itself.
        let was_renewed = tracked.renewed_at != status::renewed_at(lease);
        if !status::has_proxy(lease) || !tracked.committed || was_renewed {
            return false;
        }
        let left = tracked.expires_at.saturating_sub(self.clock.elapsed());
        status::extend(lease, status::add(self.clock.now(), left))
    }
}
