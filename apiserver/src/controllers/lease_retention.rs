//! Deletes leases a minute after they have ended.

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};

use super::ControllerContext;
use crate::allocator::lease::LeaseKey;
use crate::objects::lease::status;

/// The most leases that are deleted in one round.
const BATCH_SIZE: usize = 256;

impl ControllerContext {
    pub(super) async fn delete_ended_leases(self) {
        loop {
            let due = self.ended_leases.due(BATCH_SIZE).await;
            self.for_each(due, |context, key| async move {
                if let Err(error) = context.delete_ended_lease(&key).await {
                    context.ended_leases.postpone(key);
                    context.back_off("deleting an ended lease", &error).await;
                }
            })
            .await;
        }
    }

    pub(super) async fn delete_ended_lease(&self, key: &LeaseKey) -> Result<(), ApiError> {
        self.delete_if_ended(key).await?;
        // The lease is gone or terminating, so it also leaves the count of ended leases that
        // finalizers will keep after their deletion.
        self.ended_leases.remove(key);
        Ok(())
    }

    async fn delete_if_ended(&self, key: &LeaseKey) -> Result<(), ApiError> {
        loop {
            let lease = self.read_lease(key).await?.filter(status::has_ended);
            let Some(lease) = lease else {
                return Ok(());
            };
            // It is deleted already, and only finalizers keep it.
            if lease.metadata.deletion_timestamp.is_some() {
                return Ok(());
            }
            self.past_bindings.add(&lease);
            let leases = &self.collections.leases;
            if let Written::Committed(_) = leases.delete(lease, TxnExtras::default()).await? {
                return Ok(());
            }
        }
    }
}
