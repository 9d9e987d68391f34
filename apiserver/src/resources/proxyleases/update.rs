//! Handles update and patch of a `ProxyLease`. Only its metadata can be changed.

use std::sync::Arc;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{CommitHook, RequestCtx, TxnExtras, UpdateStrategy};
use aggregated_api::store::Revision;
use async_trait::async_trait;
use crawl_api::lease::{Holder, ProxyLease, selector};
use serde_json::Value;

use super::LeaseStrategy;
use super::holder::validate_owners;
use super::size_limit::validate_size;
use crate::allocator::lease::LeaseKey;
use crate::allocator::quotas::ExceededQuota;
use crate::ended_leases::{EndedLeases, will_be_kept};
use crate::objects::lease::{fields, status};
use crate::resources::memory_share;

#[async_trait]
impl UpdateStrategy<ProxyLease> for LeaseStrategy {
    fn normalize_manifest(&self, manifest: &mut Value) {
        selector::normalize_manifest(manifest);
    }

    fn normalize_merge_patch(&self, patch: &mut Value) {
        selector::normalize_merge_patch(patch);
    }

    fn prepare(
        &self,
        ctx: &RequestCtx,
        new: &mut ProxyLease,
        old: &ProxyLease,
    ) -> Result<(), ApiError> {
        new.status.clone_from(&old.status);
        // Two spellings of the same target are equal.
        if fields::changed_fields(&ctx.namespace, &new.spec, &old.spec).is_empty() {
            new.spec.clone_from(&old.spec);
        }
        Ok(())
    }

    fn validate_size(&self, new: &ProxyLease, old: &ProxyLease) -> Vec<FieldError> {
        validate_size(new, Some(old))
    }

    fn validate(&self, ctx: &RequestCtx, new: &ProxyLease, old: &ProxyLease) -> Vec<FieldError> {
        let changed = fields::changed_fields(&ctx.namespace, &new.spec, &old.spec);
        let mut errors: Vec<_> = changed
            .into_iter()
            .map(|field| FieldError::invalid(field.path, &field.new, "field is immutable"))
            .collect();
        if new.metadata.owner_references != old.metadata.owner_references {
            errors.extend(validate_owners(new));
        }
        errors
    }

    async fn plan(
        &self,
        ctx: &RequestCtx,
        new: &ProxyLease,
        old: &ProxyLease,
    ) -> Result<TxnExtras, ApiError> {
        self.check_holder(ctx, old, "change").await?;
        // This check ends a lease whose holder has lost a permission for too long, and the write then has a conflict.
        // Until then the lease may be changed, because new metadata give it no proxy and no time.
        self.review_access(ctx, &mut old.clone()).await?;
        let existing = old.metadata.owner_references.as_deref();
        self.check_owners(new, existing.unwrap_or_default()).await?;
        memory_share::check_update(&self.context, ctx, new, old).await?;
        // The rest is for an ended lease that gets its first finalizer or loses its last. Such leases have a quota.
        let is_kept = will_be_kept(new);
        if !status::has_ended(old) || is_kept == will_be_kept(old) {
            return Ok(TxnExtras::default());
        }
        let lease = self.new_lease(ctx, old, &Holder::default());
        if is_kept
            && let Some(exceeded @ ExceededQuota::Finalizers { .. }) =
                self.allocator.exceeded_quota(&lease)
        {
            return Err(self.quota_error(ctx, old, &exceeded));
        }
        Ok(TxnExtras::with_hook(ChangeFinalizers {
            ended_leases: Arc::clone(&self.ended_leases),
            key: lease.key,
            is_kept,
        }))
    }
}

/// The pending write of an ended lease that gets its first finalizer, or loses its last.
struct ChangeFinalizers {
    ended_leases: Arc<EndedLeases>,
    key: LeaseKey,
    is_kept: bool,
}

impl CommitHook for ChangeFinalizers {
    fn committed(self: Box<Self>, _: Revision) {
        self.ended_leases.set_kept(&self.key, self.is_kept);
        // If it was deleted meanwhile, the next deletion of ended leases finds that out.
        self.ended_leases.add(self.key);
    }
}
