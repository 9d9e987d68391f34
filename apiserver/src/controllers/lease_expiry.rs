//! Ends leases that were not renewed in time, that waited for longer than `waitSeconds`, or whose proxy was drained.

use aggregated_api::error::ApiError;
use crawl_api::lease::LeasePhase;

use super::{ControllerContext, RETRY_DELAY};
use crate::allocator::lease::TrackedLease;
use crate::objects::lease::status::{self, EndReason, REASON_DRAIN_TIMED_OUT};

/// The most leases that are ended in one round.
const BATCH_SIZE: usize = 256;

impl ControllerContext {
    pub(super) async fn expire_leases(self) {
        loop {
            // Holders cannot renew during an outage, so only the leases end that no renewal could have kept.
            if self.is_in_outage() {
                self.expire_all(self.allocator.past_deadline(BATCH_SIZE))
                    .await;
                self.clock.sleep(RETRY_DELAY).await;
                continue;
            }
            let changed = self.allocator.notifiers().expiry.notified();
            let expired = self.allocator.expired(BATCH_SIZE);
            if expired.is_empty() {
                match self.allocator.next_end() {
                    None => changed.await,
                    Some(end) => {
                        let left = end.saturating_sub(self.clock.elapsed());
                        tokio::select! {
                            () = changed => {},
                            () = self.clock.sleep(left) => {},
                        }
                    },
                }
                continue;
            }
            self.expire_all(expired).await;
        }
    }

    pub(super) fn is_in_outage(&self) -> bool {
        self.heartbeat.outage(self.clock.elapsed()).is_some()
    }

    async fn expire_all(&self, leases: Vec<TrackedLease>) {
        self.for_each(leases, |context, lease| async move {
            if let Err(error) = context.expire(&lease).await {
                context.back_off("ending a lease", &error).await;
            }
        })
        .await;
    }

    /// Ends a lease that [`Allocator::expired`] has returned.
    ///
    /// [`Allocator::expired`]: crate::allocator::Allocator::expired
    pub async fn expire(&self, tracked: &TrackedLease) -> Result<(), ApiError> {
        let Some(lease) = self.read_lease(&tracked.key).await? else {
            self.allocator.observe_missing_lease(&tracked.key);
            return Ok(());
        };
        // It may have been renewed meanwhile, or a lease that waited may have got a proxy.
        let latest = self.allocator.lease(&tracked.key.uid);
        if latest.is_some_and(|latest| latest.ends_at() > self.clock.elapsed()) {
            return Ok(());
        }
        let stored = status::stored_lease(&lease);
        let has_ended = status::has_ended(&lease) || lease.metadata.deletion_timestamp.is_some();
        // The store has a renewal that the allocator lacks if the store's response was lost. The ttl then begins again.
        let was_renewed = stored.renewed_at != tracked.renewed_at;
        if has_ended || was_renewed {
            self.allocator.sync_lease(stored);
            return Ok(());
        }
        let is_in_outage = self.is_in_outage();
        // During an outage, a lease lasts beyond the end of its ttl.
        let lasts_until = if is_in_outage {
            self.clock.elapsed()
        } else {
            tracked.expires_at
        };
        let was_drained = tracked
            .drain_deadline
            .is_some_and(|deadline| deadline <= lasts_until);
        let denial = self.access.why_suspended(&tracked.key.uid);
        let reason = match (status::phase(&lease), &denial) {
            (LeasePhase::Pending, _) => EndReason::WaitTimedOut,
            _ if was_drained => EndReason::Revoked(REASON_DRAIN_TIMED_OUT),
            _ if is_in_outage => return Ok(()),
            // A suspended lease cannot be renewed, so its ttl may end before its grace period.
            (_, Some(why)) => EndReason::AccessLost(why),
            (_, None) => EndReason::Expired,
        };
        // After a conflict the next batch has the lease again.
        self.end_lease(&lease, reason).await.map(drop)
    }
}
