//! Updates the conditions of leases when their proxy changes, and revokes leases whose proxy does not exist any more.
//!
//! The allocator derives a *disposition* from the state of each proxy: its leases stay, are warned, get a deadline,
//! or end.

use std::time::Duration;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};
use http::StatusCode;

use super::{ControllerContext, next_work};
use crate::allocator::disposition::LeaseDisposition;
use crate::allocator::lease::TrackedLease;
use crate::objects::lease::status::{self, EndReason};

impl ControllerContext {
    pub(super) async fn sync_conditions(self) {
        let changed = &self.allocator.notifiers().conditions;
        loop {
            let leases = next_work(changed, || self.allocator.take_outdated_conditions()).await;
            self.for_each(leases, |context, (lease, disposition)| async move {
                match context.apply_disposition(&lease, disposition).await {
                    Ok(true) => {},
                    Ok(false) => context.allocator.retry_conditions(&lease.key.uid),
                    Err(error) => {
                        let action = "updating the conditions of a lease";
                        context.back_off(action, &error).await;
                        context.allocator.retry_conditions(&lease.key.uid);
                    },
                }
            })
            .await;
        }
    }

    /// Writes what a disposition means for one lease. Returns `false` if the lease was changed meanwhile, so that
    /// this must be repeated.
    async fn apply_disposition(
        &self,
        tracked: &TrackedLease,
        disposition: LeaseDisposition,
    ) -> Result<bool, ApiError> {
        let Some(mut lease) = self.read_lease(&tracked.key).await? else {
            self.allocator.observe_missing_lease(&tracked.key);
            return Ok(true);
        };
        if status::has_ended(&lease) || lease.metadata.deletion_timestamp.is_some() {
            self.allocator.sync_lease(status::stored_lease(&lease));
            return Ok(true);
        }
        // Nothing is written if the disposition is that of a proxy which the lease has left, or is leaving.
        let present = self.allocator.lease(&tracked.key.uid);
        if present.is_some_and(|it| it.proxy != tracked.proxy || it.releasing) {
            return Ok(true);
        }
        let now = self.clock.now();
        let drain_deadline = match &disposition {
            LeaseDisposition::Revoke { reason } => {
                return self.end_lease(&lease, EndReason::Revoked(reason)).await;
            },
            LeaseDisposition::Drain { deadline } => {
                let left = Duration::try_from(deadline.duration_since(now));
                Some(self.clock.elapsed() + left.unwrap_or(Duration::ZERO))
            },
            LeaseDisposition::Keep | LeaseDisposition::Warn { .. } => None,
        };
        // `expiresAt` may be outdated after a restart or a cancelled drain.
        self.update_expires_at(&mut lease);
        status::set_disposition(&mut lease, &disposition, now);
        let leases = &self.collections.leases;
        let uid = &tracked.key.uid;
        match leases.replace(lease, TxnExtras::default()).await {
            Ok(Written::Committed(_)) => {
                self.allocator
                    .confirm_conditions(uid, disposition, drain_deadline);
                Ok(true)
            },
            Ok(Written::Conflict) => Ok(false),
            // A full store keeps the old conditions, but can still delete the lease at the deadline of a drain.
            Err(error) if error.code() == StatusCode::INSUFFICIENT_STORAGE => {
                let shown = tracked.shown_disposition.clone();
                self.allocator
                    .confirm_conditions(uid, shown, drain_deadline);
                Err(error)
            },
            Err(error) => Err(error),
        }
    }
}
