//! Takes the proxy from a lease during a report or a renewal. The lease then ends, or waits for another proxy.

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{CommitHook, RequestCtx, TxnExtras};
use aggregated_api::store::Revision;
use crawl_api::lease::ProxyLease;

use super::LeaseStrategy;
use crate::allocator::lease::{LeaseKey, StoredLease};
use crate::allocator::{Allocator, joined};
use crate::binding_log::EndedBinding;
use crate::ended_leases::{EndedLeases, will_be_kept};
use crate::objects::lease::{fields, status};

impl LeaseStrategy {
    /// Frees the slot of a lease, and returns the operations and commit hooks that its write must contain.
    ///
    /// `before` is the lease with its proxy, and `lease` is the same lease as it will be written. `cause` goes into the
    /// log of ended bindings. The hook of `counts` counts the last requests. It runs first, so that the log line has them.
    pub(super) async fn leave_proxy(
        &self,
        ctx: &RequestCtx,
        before: &ProxyLease,
        lease: &ProxyLease,
        cause: &'static str,
        counts: TxnExtras,
    ) -> Result<TxnExtras, ApiError> {
        self.past_bindings.add(before);
        let key = fields::key(lease);
        let is_revoked = status::has_ended(lease) && !status::is_held_by(before, &ctx.user.name);
        let release = self.context.free_slot(before, is_revoked).await?;
        let slot = joined(release, self.usage.keep_last_counts(&key));
        let afterwards = TxnExtras::with_hook(PendingRelease {
            allocator: self.allocator.clone(),
            ended_leases: Arc::clone(&self.ended_leases),
            key,
            is_kept: will_be_kept(lease),
            waiting: (!status::has_ended(lease)).then(|| status::stored_lease(lease)),
        });
        let ended = EndedBinding::of(before, cause, Some(&ctx.user.name), ctx.now);
        let extras = joined(joined(counts, slot), afterwards);
        Ok(self.past_bindings.log().log_on_commit(ended, extras))
    }
}

/// After the commit, this queues the lease for another proxy, or for its deletion.
struct PendingRelease {
    allocator: Allocator,
    ended_leases: Arc<EndedLeases>,
    key: LeaseKey,
    /// Whether finalizers will keep the lease when it is deleted.
    is_kept: bool,
    /// The lease as it is stored now, if it waits for another proxy.
    waiting: Option<StoredLease>,
}

impl CommitHook for PendingRelease {
    fn committed(self: Box<Self>, _: Revision) {
        if let Some(waiting) = self.waiting {
            self.allocator.sync_lease(waiting);
        } else {
            self.ended_leases.set_kept(&self.key, self.is_kept);
            self.ended_leases.add(self.key);
        }
    }
}
