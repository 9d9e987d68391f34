//! The writes with which controllers end or delete a lease. Each frees the lease's slot in the same transaction.
//!
//! An *ended* lease stays in the store for a while, so that its holder can read the reason. A *removed* one is gone at
//! once. A waiting lease has no slot, and leaves the allocator's queue only after the write is committed.

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};
use crawl_api::lease::ProxyLease;
use http::StatusCode;

use super::ControllerContext;
use crate::binding_log::{EndedBinding, POD_ENDED};
use crate::ended_leases::will_be_kept;
use crate::objects::lease::fields;
use crate::objects::lease::status::{self, EndReason};

impl ControllerContext {
    /// Frees the slot of a lease, if it has one, and returns what its write must contain.
    ///
    /// `is_revoked` says that the lease is taken from its holder, who then loses its open tunnels too. So does the
    /// holder of a suspended lease, who could otherwise keep them by releasing it in time.
    pub(crate) async fn free_slot(
        &self,
        lease: &ProxyLease,
        is_revoked: bool,
    ) -> Result<TxnExtras, ApiError> {
        let uid = fields::uid(lease);
        let loses_tunnels = self.revoke_past_bindings(lease, is_revoked);
        let revoked = loses_tunnels.then(|| self.login_of(lease)).flatten();
        let Some((proxy_uid, token)) = revoked else {
            return Ok(self.allocator.release(uid).await?);
        };
        // The releases of a proxy commit in their order. With this call before the release, and the record after it,
        // the last record has the revocations of all earlier ones.
        self.revocations.add(proxy_uid, token, self.clock.now());
        let mut extras = self.allocator.release(uid).await?;
        extras.ops.extend(self.revocations.put(proxy_uid));
        Ok(extras)
    }

    /// Decides whether an ending lease loses its tunnels, and if so revokes its bindings on the proxies that it has left.
    pub(crate) fn revoke_past_bindings(&self, lease: &ProxyLease, is_revoked: bool) -> bool {
        if !is_revoked && self.access.why_suspended(fields::uid(lease)).is_none() {
            return false;
        }
        let now = self.clock.now();
        for (proxy_uid, token) in self.past_bindings.of_lease(&fields::key(lease)) {
            let proxy = self.allocator.proxy(&proxy_uid);
            if proxy.is_some_and(|proxy| proxy.has_login_per_lease()) {
                self.revocations.add_earlier(&proxy_uid, token, now);
                let is_urgent = false;
                self.allocator.retry_endpoint(&proxy_uid, is_urgent);
            }
        }
        true
    }

    /// The uid of a lease's proxy and its token there, unless that proxy is known to have one login for all.
    fn login_of<'a>(&self, lease: &'a ProxyLease) -> Option<(&'a str, i64)> {
        let status = lease.status.as_ref().filter(|_| status::has_proxy(lease))?;
        let proxy_uid = &status.proxy.as_ref()?.uid;
        let proxy = self.allocator.proxy(proxy_uid);
        let may_have_logins = proxy.is_none_or(|proxy| proxy.has_login_per_lease());
        may_have_logins.then_some((proxy_uid, status.last_token?))
    }

    /// Frees the slot of a lease, and returns what its write must contain. When that commits, the log gets a line
    /// about the proxy that the lease had.
    async fn release(
        &self,
        lease: &ProxyLease,
        cause: &'static str,
        is_revoked: bool,
    ) -> Result<TxnExtras, ApiError> {
        let extras = self.free_slot(lease, is_revoked).await?;
        let ended = EndedBinding::of(lease, cause, None, self.clock.now());
        Ok(self.past_bindings.log().log_on_commit(ended, extras))
    }

    /// Ends a lease and frees its slot in one transaction. Returns `false` if the lease was changed since it
    /// was read.
    pub(super) async fn end_lease(
        &self,
        lease: &ProxyLease,
        reason: EndReason<'_>,
    ) -> Result<bool, ApiError> {
        let key = fields::key(lease);
        let is_revoked = matches!(reason, EndReason::Revoked(_) | EndReason::AccessLost(_));
        let extras = self.release(lease, reason.name(), is_revoked).await?;
        let mut ended = lease.clone();
        status::set_ended(&mut ended, reason, self.clock.now());
        match self.collections.leases.replace(ended, extras).await {
            Ok(Written::Committed(_)) => {
                self.allocator.dequeue(&key.uid);
                self.ended_leases.set_kept(&key, will_be_kept(lease));
                self.ended_leases.add(key);
                Ok(true)
            },
            Ok(Written::Conflict) => Ok(false),
            // A full store accepts only deletes.
            Err(error) if error.code() == StatusCode::INSUFFICIENT_STORAGE => {
                self.remove_lease(lease, reason.name(), is_revoked).await
            },
            Err(error) => Err(error),
        }
    }

    /// Deletes the lease of a pod that has ended, and frees its slot in one transaction. Returns `false` if the lease was
    /// changed since it was read.
    pub async fn delete_lease(&self, lease: &ProxyLease) -> Result<bool, ApiError> {
        let is_revoked = false;
        self.remove_lease(lease, POD_ENDED, is_revoked).await
    }

    /// Removes a lease from the store. `cause` is for the log. Returns `false` if the lease was changed since it was read.
    pub(super) async fn remove_lease(
        &self,
        lease: &ProxyLease,
        cause: &'static str,
        is_revoked: bool,
    ) -> Result<bool, ApiError> {
        let key = fields::key(lease);
        let extras = self.release(lease, cause, is_revoked).await?;
        // This comes before the write, so that a report which finds no lease still finds the proxy that it had.
        self.past_bindings.add(lease);
        match self.collections.leases.remove(lease, extras).await? {
            Written::Committed(_) => {
                self.allocator.dequeue(&key.uid);
                self.ended_leases.remove(&key);
                Ok(true)
            },
            Written::Conflict => Ok(false),
        }
    }
}
