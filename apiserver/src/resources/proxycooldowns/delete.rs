//! Deletes a cooldown. Its exit can be leased again at once, and its earlier bans no longer lengthen the next
//! cooldown.

use aggregated_api::error::ApiError;
use aggregated_api::registry::{CommitHook, DeleteStrategy, RequestCtx, TxnExtras};
use aggregated_api::store::Revision;
use async_trait::async_trait;
use crawl_api::cooldown::ProxyCooldown;

use super::CooldownStrategy;
use crate::allocator::Allocator;
use crate::allocator::cooldowns::CooldownKey;
use crate::objects::cooldown_fields;

#[async_trait]
impl DeleteStrategy<ProxyCooldown> for CooldownStrategy {
    async fn plan(&self, ctx: &RequestCtx, old: &ProxyCooldown) -> Result<TxnExtras, ApiError> {
        if ctx.dry_run {
            return Ok(TxnExtras::default());
        }
        Ok(TxnExtras::with_hook(PendingDelete {
            allocator: self.allocator.clone(),
            key: Some(cooldown_fields::key(old)),
        }))
    }
}

/// Tells the allocator of a deletion once it is committed. If it is dropped before that, a controller reads the
/// object again.
struct PendingDelete {
    allocator: Allocator,
    key: Option<CooldownKey>,
}

impl CommitHook for PendingDelete {
    fn committed(mut self: Box<Self>, _: Revision) {
        if let Some(key) = self.key.take() {
            self.allocator.remove_cooldown(&key);
        }
    }
}

impl Drop for PendingDelete {
    fn drop(&mut self) {
        // The store may have committed the delete although its response was lost.
        if let Some(key) = self.key.take() {
            self.allocator.retry_cooldown(key);
        }
    }
}
