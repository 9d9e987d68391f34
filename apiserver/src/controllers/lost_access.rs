//! Ends the leases of holders who have lost their [access](crate::access), also if they send no more requests.
//!
//! The permissions of all holders are checked in rounds. A lease ends if a permission is still denied at the end of a
//! *grace period*, which begins with the first denial.

use std::time::Duration;

use aggregated_api::error::ApiError;

use super::ControllerContext;
use crate::access::{Access, MAX_AGE_OF_DENIALS};
use crate::allocator::lease::LeaseKey;
use crate::objects::lease::status::{self, EndReason};

/// How long the result of a permission check is reused. Together with one [`INTERVAL`] and the grace period, this
/// ends a lease within a minute.
const MAX_AGE: Duration = Duration::from_secs(15);
/// The longest time between two rounds.
const INTERVAL: Duration = MAX_AGE_OF_DENIALS;
/// The shortest time between two rounds, however many grace periods end.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

impl ControllerContext {
    pub(super) async fn end_leases_without_access(self) {
        loop {
            let now = self.clock.elapsed();
            let deadline = self.access.next_deadline(now);
            let left = deadline.map_or(INTERVAL, |deadline| deadline.saturating_sub(now));
            let next_round = self.clock.sleep(left.clamp(MIN_INTERVAL, INTERVAL));
            self.review_holders().await;
            next_round.await;
        }
    }

    /// Checks the permissions of all holders once, and ends the leases whose grace period is over. It only logs
    /// errors, because the next round tries again.
    pub async fn review_holders(&self) {
        let mut live = self.access.leases();
        let untracked = live
            .extract_if(.., |key| self.allocator.lease(&key.uid).is_none())
            .collect();
        self.for_each(live, |context, key| async move {
            let access = context.access.review_in_background(&key.uid, MAX_AGE).await;
            if let Access::Lost(why) = access
                && let Err(error) = Box::pin(context.revoke_access(&key, &why)).await
            {
                tracing::warn!(%error, "a lease that has lost its access cannot be ended");
            }
        })
        .await;
        if let Err(error) = self.update_stored_holders(untracked).await {
            tracing::warn!(%error, "the identities of holders cannot be written");
        }
    }

    /// Ends a lease, unless it has ended already. `why` says which permission its holder lacks.
    pub(crate) async fn revoke_access(&self, key: &LeaseKey, why: &str) -> Result<(), ApiError> {
        while let Some(lease) = self.read_lease(key).await? {
            let reason = EndReason::AccessLost(why);
            if status::has_ended(&lease) {
                break;
            }
            let is_committed = self.end_lease(&lease, reason).await?;
            if is_committed {
                break;
            }
        }
        Ok(())
    }

    /// Stores the changed identities of holders, and deletes those of ended leases. `untracked` are the leases that
    /// the allocator does not have. They are read again, because a lease is also missing there for a moment while it
    /// gives up its proxy.
    async fn update_stored_holders(&self, untracked: Vec<LeaseKey>) -> Result<(), ApiError> {
        let mut ended = Vec::new();
        for key in untracked {
            let lease = self.read_lease(&key).await?;
            if lease.as_ref().is_none_or(status::has_ended) {
                ended.push(key.uid);
            }
        }
        self.access.remove(&*self.store, &ended).await?;
        Ok(self.access.save(&*self.store).await?)
    }
}
