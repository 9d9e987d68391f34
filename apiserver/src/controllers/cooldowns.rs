//! Ends cooldowns: exits can be leased again, and the `ProxyCooldown` objects are deleted.

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};

use super::ControllerContext;
use crate::allocator::cooldowns::CooldownKey;
use crate::objects::cooldown_fields;

impl ControllerContext {
    /// Runs the controller. It wakes when a cooldown ends, or when the write of an object may have failed.
    pub(super) async fn sync_cooldowns(self) {
        loop {
            let changed = self.allocator.notifiers().cooldowns.notified();
            let outdated = self.allocator.take_outdated_cooldowns();
            // Bans are stored before cooldowns are deleted, so that a restart finds each ban in one of the two.
            self.store_bans().await;
            if outdated.is_empty() {
                match self.allocator.next_cooldown_end() {
                    None => changed.await,
                    Some(end) => {
                        let left = end.saturating_sub(self.clock.elapsed());
                        tokio::select! {
                            () = changed => {},
                            () = self.clock.sleep(left) => {},
                        }
                    },
                }
                continue;
            }
            while let Err(error) = self.wait_for_earlier_writes().await {
                self.back_off("reading cooldowns again", &error).await;
            }
            self.for_each(outdated, |context, key| async move {
                if let Err(error) = context.sync_cooldown(&key).await {
                    context.back_off("deleting a cooldown", &error).await;
                    context.allocator.retry_cooldown(key);
                }
            })
            .await;
        }
    }

    /// Makes a cooldown in the allocator and its `ProxyCooldown` agree. If the cooldown has ended, the object is deleted.
    /// If the object is missing, the cooldown ends. If a user has changed the object's end, the cooldown gets that end.
    async fn sync_cooldown(&self, key: &CooldownKey) -> Result<(), ApiError> {
        let cooldowns = &self.collections.cooldowns;
        loop {
            // `writes` is `None` unless a user has changed the end. From it, the allocator can tell afterwards whether
            // the object was written during the following read.
            let writes = self.allocator.moved_cooldown_writes(key);
            let stored = cooldowns.get_latest(&key.namespace, &key.name).await?;
            if let Some(writes) = writes {
                let in_force = stored
                    .as_ref()
                    .filter(|stored| cooldown_fields::is_in_force(stored))
                    .map(|stored| cooldown_fields::cooldown(stored, &*self.clock));
                let is_adopted = self.allocator.observe_moved_cooldown(key, writes, in_force);
                if !is_adopted {
                    // The object was written during the read, and the allocator asks for another read.
                    return Ok(());
                }
            }
            let Some(stored) = stored else {
                self.allocator.observe_missing_cooldown(key);
                return Ok(());
            };
            let is_kept = cooldown_fields::is_kept_after_end(&stored)
                || !cooldown_fields::is_in_force(&stored);
            if is_kept || self.allocator.cooldown(key).is_some() {
                return Ok(());
            }
            let removed = cooldowns.remove(&stored, TxnExtras::default()).await?;
            if let Written::Committed(_) = removed {
                return Ok(());
            }
        }
    }
}
