//! Deletes the leases of pods that have ended.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::ApiError;

use super::{ControllerContext, SYNC_POLL_INTERVAL};
use crate::allocator::lease::LeaseKey;
use crate::objects::lease::status;

/// How often to look for pods whose end the watch did not report.
const INTERVAL: Duration = Duration::from_secs(30);

impl ControllerContext {
    /// Deletes the leases of pods that ended while they were not watched. A pod counts as ended only if it is missing
    /// in two rounds in a row, because the watch may not have delivered a new pod yet. For the leases that were restored
    /// at the start, one round is enough, because they are older than the list of pods.
    pub(super) async fn delete_leases_of_missing_pods(self) {
        let mut missing: HashSet<Arc<str>> = self.allocator.pods().into_iter().collect();
        while !self.cluster.has_synced_pods() {
            self.clock.sleep(SYNC_POLL_INTERVAL).await;
        }
        loop {
            let missing_now: HashSet<_> = self
                .allocator
                .pods()
                .into_iter()
                .filter(|uid| !self.cluster.has_pod(uid))
                .collect();
            for uid in missing_now.intersection(&missing) {
                self.delete_leases_of_pod(uid).await;
            }
            missing = missing_now;
            self.clock.sleep(INTERVAL).await;
        }
    }

    /// Deletes all leases of a pod. It only logs errors, because [`Self::delete_leases_of_missing_pods`] tries again.
    pub async fn delete_leases_of_pod(&self, pod_uid: &str) {
        for key in self.allocator.leases_of_pod(pod_uid) {
            let LeaseKey {
                namespace, name, ..
            } = &key;
            match self.delete_lease_of_pod(&key, pod_uid).await {
                Ok(()) => {
                    tracing::debug!(%namespace, lease = %name, pod_uid, "deleted a lease with its pod");
                },
                Err(error) => tracing::warn!(
                    %error, %namespace, lease = %name, pod_uid, "a lease cannot be deleted with its pod"
                ),
            }
        }
    }

    async fn delete_lease_of_pod(&self, key: &LeaseKey, pod_uid: &str) -> Result<(), ApiError> {
        loop {
            // Another pod may have become the holder.
            let lease = self.read_lease(key).await?.filter(|lease| {
                let holder = status::holder(lease);
                holder.is_some_and(|holder| holder.pod_uid.as_deref() == Some(pod_uid))
            });
            let Some(lease) = lease else {
                return Ok(());
            };
            let is_deleted = self.delete_lease(&lease).await?;
            if is_deleted {
                return Ok(());
            }
        }
    }
}
