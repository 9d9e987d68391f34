//! Keeps each namespace within its *share* of the server's memory.
//!
//! One account adds up its objects and what the server remembers of it. A request that adds to it
//! first makes room. The namespace then loses its ended leases, next the bindings that its leases
//! have had, and last the sessions and learned sites that it has used least recently.
//!
//! The other tables that requests fill are small, and have fixed limits.

use std::collections::HashMap;
use std::time::Duration;

use aggregated_api::error::ApiError;
use futures::{StreamExt, TryStreamExt};

use super::{CONCURRENCY, ControllerContext};
use crate::allocator::NamespaceMemory;

/// How often a cached object counts, because an unread list keeps its previous version.
const COPIES_OF_OBJECTS: usize = 2;
/// The bytes that are freed beyond the excess, so that the next requests find room at once.
const HEADROOM: usize = 1 << 20;
/// The number of cooldowns that the reports of a namespace may cause, however full its share is.
const GUARANTEED_COOLDOWNS: usize = 1000;
/// The pause after a search for sessions and sites that has found none. A search holds up the grants
/// of all namespaces.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

/// The lock of the request that makes room. Others would otherwise take the deletes that it has
/// not finished for memory that cannot be freed.
///
/// It guards the monotonic times at which the namespaces' [`SEARCH_PAUSE`] ends.
pub(super) type RoomLock = tokio::sync::Mutex<HashMap<String, Duration>>;

/// The estimated memory of a namespace, in bytes.
struct Account {
    objects: usize,
    past_bindings: usize,
    allocator: NamespaceMemory,
}

impl Account {
    fn total(&self) -> usize {
        self.objects + self.past_bindings + self.allocator.needed + self.allocator.remembered
    }
}

impl ControllerContext {
    fn account(&self, namespace: &str) -> Account {
        let allocator = self.allocator.memory(namespace);
        let collections = &self.collections;
        let leases = collections.leases.counts(namespace).memory * COPIES_OF_OBJECTS;
        let sites = collections.sites.counts(namespace).memory * COPIES_OF_OBJECTS;
        let cooldowns = collections.cooldowns.counts(namespace).memory * COPIES_OF_OBJECTS;
        Account {
            objects: leases + sites + cooldowns.saturating_sub(allocator.foreign_objects),
            past_bindings: self.past_bindings.spare_memory(namespace),
            allocator,
        }
    }

    /// The bytes by which a namespace exceeds its share and `margin`.
    fn excess(&self, namespace: &str, margin: usize) -> usize {
        let account = self.account(namespace);
        let limit = account.allocator.share.saturating_add(margin);
        account.total().saturating_sub(limit)
    }

    /// Whether a report of this namespace may cause a cooldown, after it has made room.
    pub(crate) fn has_room_for_cooldown(&self, namespace: &str) -> bool {
        let memory = self.allocator.memory(namespace);
        memory.cooldowns < GUARANTEED_COOLDOWNS
            || (memory.cooldowns < memory.max_cooldowns() && self.excess(namespace, HEADROOM) == 0)
    }

    /// Whether [`Self::make_room`] would probably succeed. It changes nothing.
    pub(crate) fn can_make_room(&self, namespace: &str, margin: usize) -> bool {
        self.excess(namespace, margin) == 0
            || !self.ended_leases.oldest_of(namespace, 1).is_empty()
            || self.past_bindings.spare_memory(namespace) > 0
            || self.allocator.can_forget(namespace)
    }

    /// Frees memory until a namespace exceeds its share by at most `margin` bytes. Returns `false`
    /// if it has nothing left to lose.
    pub(crate) async fn make_room(&self, namespace: &str, margin: usize) -> Result<bool, ApiError> {
        if self.excess(namespace, margin) == 0 {
            return Ok(true);
        }
        Box::pin(self.free_memory(namespace, margin)).await
    }

    async fn free_memory(&self, namespace: &str, margin: usize) -> Result<bool, ApiError> {
        let mut pauses = self.room_lock.lock().await;
        let now = self.clock.elapsed();
        pauses.retain(|_, end| *end > now);
        // Reports go on while the store accepts no writes, so a failure must not stop the next steps.
        let deleted = self.delete_oldest_ended_leases(namespace, margin).await;
        loop {
            let excess = self.excess(namespace, margin);
            if excess == 0 {
                return Ok(true);
            }
            if self.past_bindings.spare_memory(namespace) > 0 {
                self.past_bindings.free(namespace, excess + HEADROOM);
                continue;
            }
            if pauses.contains_key(namespace) {
                return deleted.map(|()| false);
            }
            let bytes = excess + HEADROOM;
            let Some(sites) = self.allocator.forget_least_used(namespace, bytes) else {
                pauses.insert(namespace.to_owned(), now + SEARCH_PAUSE);
                return deleted.map(|()| false);
            };
            futures::stream::iter(sites)
                .map(|key| async move { self.write_site(&key, None).await })
                .buffer_unordered(CONCURRENCY)
                .try_collect::<Vec<_>>()
                .await?;
            self.wait_for_cache(namespace).await?;
        }
    }

    async fn delete_oldest_ended_leases(
        &self,
        namespace: &str,
        margin: usize,
    ) -> Result<(), ApiError> {
        // A delete that was just acknowledged may have made room already.
        self.wait_for_cache(namespace).await?;
        while self.excess(namespace, margin) > 0 {
            let oldest = self.ended_leases.oldest_of(namespace, CONCURRENCY);
            if oldest.is_empty() {
                break;
            }
            let deletes = oldest.iter().map(|key| self.delete_ended_lease(key));
            futures::future::try_join_all(deletes).await?;
            self.wait_for_cache(namespace).await?;
        }
        Ok(())
    }

    /// Waits until the account has all acknowledged writes.
    async fn wait_for_cache(&self, namespace: &str) -> Result<(), ApiError> {
        let any_name = "";
        let leases = &self.collections.leases;
        leases.get_latest(namespace, any_name).await.map(drop)
    }
}
