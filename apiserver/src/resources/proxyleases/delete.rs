//! Handles the delete of a `ProxyLease`, which frees its slot, or its place in the queue of waiting leases.

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{CommitHook, DeleteStrategy, RequestCtx, TxnExtras};
use aggregated_api::store::Revision;
use async_trait::async_trait;
use crawl_api::lease::{LeasePhase, ProxyLease};

use super::LeaseStrategy;
use crate::allocator::Allocator;
use crate::allocator::lease::LeaseKey;
use crate::binding_log::{DELETED, EndedBinding};
use crate::ended_leases::EndedLeases;
use crate::objects::lease::fields;
use crate::objects::lease::status::{self, EndReason};

#[async_trait]
impl DeleteStrategy<ProxyLease> for LeaseStrategy {
    async fn plan(&self, ctx: &RequestCtx, old: &ProxyLease) -> Result<TxnExtras, ApiError> {
        self.check_holder(ctx, old, "delete").await?;
        if ctx.dry_run || old.metadata.deletion_timestamp.is_some() {
            return Ok(TxnExtras::default());
        }
        self.past_bindings.add(old);
        let key = fields::key(old);
        let is_revoked = !status::is_held_by(old, &ctx.user.name);
        Ok(match status::phase(old) {
            LeasePhase::Bound => {
                let extras = self.context.free_slot(old, is_revoked).await?;
                let ended = EndedBinding::of(old, DELETED, Some(&ctx.user.name), ctx.now);
                self.past_bindings.log().log_on_commit(ended, extras)
            },
            LeasePhase::Pending => {
                self.context.revoke_past_bindings(old, is_revoked);
                TxnExtras::with_hook(DeleteWaiting {
                    allocator: self.allocator.clone(),
                    key: Some(key),
                })
            },
            LeasePhase::Expired | LeasePhase::Revoked => TxnExtras::with_hook(DeleteEnded {
                ended_leases: Arc::clone(&self.ended_leases),
                key,
            }),
        })
    }

    /// Marks a lease as released while finalizers delay its deletion, because it has no proxy any more.
    fn prepare_finalizing(&self, ctx: &RequestCtx, lease: &mut ProxyLease) {
        if !status::has_ended(lease) {
            status::set_ended(lease, EndReason::Released, ctx.now);
        }
    }

    /// No lease expires in a full store, so nothing else would free the slot and end the login.
    fn skips_finalizers_in_full_store(&self) -> bool {
        true
    }
}

/// The pending delete of a lease that waits for a proxy.
struct DeleteWaiting {
    allocator: Allocator,
    key: Option<LeaseKey>,
}

impl CommitHook for DeleteWaiting {
    fn committed(mut self: Box<Self>, _: Revision) {
        if let Some(key) = self.key.take() {
            self.allocator.dequeue(&key.uid);
        }
    }
}

impl Drop for DeleteWaiting {
    fn drop(&mut self) {
        // The store may have committed the delete although its response was lost.
        if let Some(key) = self.key.take() {
            self.allocator.request_resync(key);
        }
    }
}

/// The pending delete of a lease that has ended.
pub(super) struct DeleteEnded {
    pub(super) ended_leases: Arc<EndedLeases>,
    pub(super) key: LeaseKey,
}

impl CommitHook for DeleteEnded {
    fn committed(self: Box<Self>, _: Revision) {
        self.ended_leases.remove(&self.key);
    }
}
