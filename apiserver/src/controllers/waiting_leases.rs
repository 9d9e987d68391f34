//! Gives waiting leases the slots that are reserved for them. This controller also ends the allocator's restore after
//! a start, because no slot is reserved before that.

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};
use crawl_api::lease::LeasePhase;

use super::{ControllerContext, SYNC_POLL_INTERVAL, next_work};
use crate::access::{Access, MAX_AGE_FOR_REQUESTS};
use crate::allocator::lease::LeaseKey;
use crate::cluster::cache::WatchState;
use crate::objects::lease::{outage, status};

impl ControllerContext {
    pub(super) async fn bind_waiting(self) {
        // Several proxies can share an exit, so the leases of an exit are known only when all proxies are listed.
        while self.cluster.proxies_and_pools_watch() != WatchState::Synced {
            self.clock.sleep(SYNC_POLL_INTERVAL).await;
        }
        self.allocator.finish_restore();
        let reserved = &self.allocator.notifiers().bindings;
        loop {
            let leases = next_work(reserved, || self.allocator.take_bindings()).await;
            self.for_each(leases, |context, key| async move {
                if let Err(error) = context.bind_lease(&key).await {
                    context.back_off("binding a waiting lease", &error).await;
                    context.allocator.request_resync(key);
                }
            })
            .await;
        }
    }

    /// Stores a waiting lease with the proxy that is reserved for it, if its holder still has the permissions. After a
    /// write conflict, it reads the lease again and starts over.
    async fn bind_lease(&self, key: &LeaseKey) -> Result<(), ApiError> {
        loop {
            let lease = self.read_lease(key).await?.filter(|lease| {
                status::phase(lease) == LeasePhase::Pending
                    && lease.metadata.deletion_timestamp.is_none()
            });
            let Some(mut lease) = lease else {
                self.allocator.dequeue(&key.uid);
                return Ok(());
            };
            // If the holder has lost a permission, the review has taken the lease out of the queue and has freed its
            // slot.
            if self.access.review(&key.uid, MAX_AGE_FOR_REQUESTS).await != Access::Open {
                return Ok(());
            }
            let has_lost_pools = self.access.remove_denied_fallback_pools(&mut lease).await;
            if has_lost_pools {
                // The slot may be in a fallback pool that the holder has lost, so the lease joins the queue again.
                let leases = &self.collections.leases;
                let written = leases.replace(lease, TxnExtras::default()).await?;
                let Written::Committed(lease) = written else {
                    continue;
                };
                self.allocator.dequeue(&key.uid);
                self.allocator.sync_lease(status::stored_lease(&lease));
                return Ok(());
            }
            self.allocator.wait_for_reserved_secret(&key.uid).await?;
            // A lease whose slot is no longer reserved keeps waiting.
            let Some((slot, extras)) = self.allocator.bind(&key.uid) else {
                return Ok(());
            };
            let now = self.clock.now();
            status::set_bound_after_wait(&mut lease, &slot, now);
            outage::update(&mut lease, &self.cluster);
            let created = lease.metadata.creation_timestamp.clone();
            match self.collections.leases.replace(lease, extras).await? {
                Written::Committed(_) => {
                    if let Some(created) = created {
                        self.metrics.observe_wait(now.duration_since(created.0));
                    }
                    return Ok(());
                },
                Written::Conflict => {},
            }
        }
    }
}
