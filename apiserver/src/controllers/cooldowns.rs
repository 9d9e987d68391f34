//! Ends cooldowns: exits can be leased again, and the `ProxyCooldown` objects are deleted.
//!
//! The allocator ends a cooldown by itself, and then names its object as *outdated*. It also does so if a write of the
//! object may have failed, or if a user has *moved* the end. This controller reads each such object, and corrects the
//! store or the allocator. It also stores the history of bans, with the code in `bans.rs`.

use aggregated_api::error::ApiError;
use aggregated_api::registry::{TxnExtras, Written};
use crawl_api::cooldown::ProxyCooldown;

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
            // A write whose outcome is unknown must be decided before its object is read.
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
            // The writes of a moved cooldown are counted before the read, so that the allocator can tell afterwards
            // whether another one came in between. Other cooldowns have no such count.
            let writes_if_moved = self.allocator.moved_cooldown_writes(key);
            let stored = cooldowns.get_latest(&key.namespace, &key.name).await?;
            if let Some(writes) = writes_if_moved {
                let is_adopted = self.adopt_moved_end(key, writes, stored.as_ref());
                if !is_adopted {
                    return Ok(());
                }
            }
            let Some(stored) = stored else {
                self.allocator.observe_missing_cooldown(key);
                return Ok(());
            };
            if !self.must_delete_cooldown(key, &stored) {
                return Ok(());
            }
            match cooldowns.remove(&stored, TxnExtras::default()).await? {
                Written::Committed(_) => return Ok(()),
                // The object has changed since the read, so it is read again.
                Written::Conflict => {},
            }
        }
    }

    /// Gives the allocator the stored end of a moved cooldown. Returns `false` if the object may have been written
    /// since `writes` was counted. The allocator then names it as outdated again.
    fn adopt_moved_end(
        &self,
        key: &CooldownKey,
        writes: u64,
        stored: Option<&ProxyCooldown>,
    ) -> bool {
        let in_force = stored
            .filter(|stored| cooldown_fields::is_in_force(stored))
            .map(|stored| cooldown_fields::cooldown(stored, &*self.clock));
        self.allocator.observe_moved_cooldown(key, writes, in_force)
    }

    /// Whether the cooldown of an object has ended, and it is up to this controller to delete the object.
    fn must_delete_cooldown(&self, key: &CooldownKey, stored: &ProxyCooldown) -> bool {
        let is_managed_by_user = cooldown_fields::is_kept_after_end(stored);
        let is_already_deleted = !cooldown_fields::is_in_force(stored);
        if is_managed_by_user || is_already_deleted {
            return false;
        }
        self.allocator.cooldown(key).is_none()
    }
}
