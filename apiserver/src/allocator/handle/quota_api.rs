//! The allocator's methods for the limits on the leases of a namespace or pod, and on the memory of a namespace.

use std::sync::Arc;

use aggregated_api::registry::{CommitHook, TxnExtras};
use aggregated_api::store::Revision;
use runtime_kit::watch::CompleteList;

use super::Allocator;
use super::shared_state::SharedState;
use crate::allocator::engine::memory::NamespaceMemory;
use crate::allocator::limits::quotas::{ExceededQuota, QuotaKey};
use crate::allocator::limits::sites::SiteKey;
use crate::allocator::model::lease::{LeaseKey, NewLease};

impl Allocator {
    /// The quota because of which [`Allocator::grant`] would refuse the lease, even if a proxy is free.
    pub fn exceeded_quota(&self, lease: &NewLease) -> Option<ExceededQuota> {
        self.0.read().exceeded_quota(lease)
    }

    pub fn memory(&self, namespace: &str) -> NamespaceMemory {
        self.0.read().memory(namespace)
    }

    /// Whether [`Self::forget_least_used`] would find a session or a site.
    pub(crate) fn can_forget(&self, namespace: &str) -> bool {
        self.0.read().can_forget(namespace)
    }

    /// Frees about `bytes` of the sessions and learned sites that a namespace has used least
    /// recently. The caller must delete or update the objects of the returned sites. Returns `None` if
    /// there was nothing to free.
    pub(crate) fn forget_least_used(&self, namespace: &str, bytes: usize) -> Option<Vec<SiteKey>> {
        self.0
            .update(|state| state.forget_least_used(namespace, bytes))
    }

    /// Sets the limit of a `ResourceQuota`; `None` if it has none for leases, or was deleted.
    pub fn observe_quota(&self, quota: QuotaKey, limit: Option<usize>) {
        self.0.update(|state| state.observe_quota(quota, limit));
    }

    /// Forgets the `ResourceQuota` objects that do not exist any more.
    pub fn retain_quotas(&self, existing: &CompleteList<QuotaKey>) {
        self.0.update(|state| state.retain_quotas(existing));
    }

    /// Makes the lease count for this pod, and end with it. The transaction that changes the holder must include the
    /// result.
    pub fn move_to_pod(
        &self,
        lease: &LeaseKey,
        pod_uid: Option<&str>,
    ) -> Result<TxnExtras, ExceededQuota> {
        self.0.update(|state| state.move_to_pod(lease, pod_uid))?;
        Ok(TxnExtras::with_hook(PendingPodChange {
            state: Arc::clone(&self.0),
            lease: Some(lease.clone()),
        }))
    }
}

/// A lease whose change of the pod is not stored yet.
struct PendingPodChange {
    state: Arc<SharedState>,
    lease: Option<LeaseKey>,
}

impl CommitHook for PendingPodChange {
    fn committed(mut self: Box<Self>, _: Revision) {
        self.lease = None;
    }
}

impl Drop for PendingPodChange {
    /// Has the lease read from the store again, unless the change is known to be committed.
    fn drop(&mut self) {
        if let Some(lease) = self.lease.take() {
            self.state.request_resync(lease);
        }
    }
}
