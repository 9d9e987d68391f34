//! Starts the watch cache.
//!
//! It loads all objects as they were some revisions ago, and then *replays* the changes since that revision. The replay fills
//! the history, so that watches can resume after a restart. The cache is returned only when the replay is complete.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use runtime_kit::chain;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::{StoreCache, follow_store, kind_prefix};
use crate::error::ApiError;
use crate::registry::entry::Entry;
use crate::registry::kind_cache::HistoryLimits;
use crate::store::{self, Compare, Listing, Op, Revision, SERVED_PREFIX, Store};

/// A key that is written to a new store, so that its revision is not 0.
pub(super) const FIRST_KEY: &str = "/internal/begun";
/// How many revisions of history the cache reads from the store when it starts.
const RELOADED_REVISIONS: u64 = 16_384;
/// How many records the cache reads from the store at a time when it starts. Reading all at once would need twice the
/// memory.
pub(super) const RECORDS_PER_READ: usize = 1000;

impl StoreCache {
    /// Loads the store, and applies its changes until the cache is dropped or the store fails.
    ///
    /// # Errors
    /// The store cannot be read, or has an object that this version cannot read.
    pub async fn start(store: Arc<dyn Store>) -> Result<Arc<Self>, ApiError> {
        Self::start_with(store, HistoryLimits::default()).await
    }

    /// Starts the cache like [`Self::start`], with these limits on the history.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_with(
        store: Arc<dyn Store>,
        limits: HistoryLimits,
    ) -> Result<Arc<Self>, ApiError> {
        write_first_key_if_new(&*store).await?;
        // Load the objects at an earlier revision, and follow the store from there. That fills the history for watches.
        let first_page = list_at_earlier_revision(&*store).await?;
        let loaded_revision = first_page.revision;
        let cache = Arc::new(Self {
            kinds: RwLock::new(HashMap::new()),
            stored_bytes: Mutex::default(),
            limits,
            revision: watch::Sender::new(loaded_revision),
            failure: watch::Sender::new(None),
            writes: TaskTracker::new(),
            store: Arc::clone(&store),
        });
        cache.load_objects(first_page).await?;
        let latest_revision = store.revision();
        let batches = store.watch(SERVED_PREFIX, loaded_revision);
        // The task starts only now, because each change must find the object that it replaces already loaded.
        drop(tokio::spawn(follow_store(Arc::downgrade(&cache), batches)));
        cache.wait_for_replay(latest_revision).await?;
        Ok(cache)
    }

    /// Loads the objects of the first page of a list, and then reads and loads its other pages.
    async fn load_objects(&self, first_page: Listing) -> Result<(), ApiError> {
        let revision = first_page.revision;
        let mut next_page = Some(first_page);
        while let Some(page) = next_page {
            let read_next = async {
                let Some(last) = page.records.last().filter(|_| page.more) else {
                    return Ok(None);
                };
                // The smallest key after the last one is that key followed by a zero byte.
                let from = format!("{}\0", last.key);
                let limit = Some(RECORDS_PER_READ);
                let list = self
                    .store
                    .list(SERVED_PREFIX, Some(revision), Some(&from), limit);
                list.await.map(Some)
            };
            // The store reads the next page while this one is decoded.
            let (read, loaded) =
                futures::future::join(read_next, async { self.load_page(&page) }).await;
            loaded?;
            next_page = read?;
        }
        Ok(())
    }

    fn load_page(&self, page: &Listing) -> Result<(), ApiError> {
        for record in &page.records {
            let entry =
                Entry::decode(&record.key, &record.value, record.mod_revision).map_err(|e| {
                    ApiError::internal("the store holds an unreadable object", chain(&e))
                })?;
            self.update_stored_bytes(None, Some(&entry));
            self.kind(kind_prefix(&record.key)).load(entry);
        }
        Ok(())
    }

    /// Waits at the start until the cache has replayed the history up to `revision`. There is no timeout, because on a busy
    /// node that takes longer than [`CATCH_UP_TIMEOUT`](super::CATCH_UP_TIMEOUT).
    async fn wait_for_replay(&self, revision: Revision) -> Result<(), ApiError> {
        let mut reached = self.revision.subscribe();
        tokio::select! {
            biased;
            cause = self.wait_for_failure() => {
                return Err(ApiError::internal("the store cannot be loaded", cause));
            },
            _ = reached.wait_for(|current| *current >= revision) => {},
        }
        Ok(())
    }
}

/// Moves a new store past the revision 0, because clients read that resourceVersion as "any state".
async fn write_first_key_if_new(store: &dyn Store) -> Result<(), store::Error> {
    if store.revision() == 0 {
        let is_absent = Compare::Version(FIRST_KEY.into(), 0);
        let put = Op::Put(FIRST_KEY.into(), Bytes::new());
        store.txn(vec![is_absent], vec![put]).await?;
    }
    Ok(())
}

/// Reads the first page of all objects as they were [`RELOADED_REVISIONS`] ago, or else at the oldest revision that the
/// store still has.
async fn list_at_earlier_revision(store: &dyn Store) -> Result<Listing, store::Error> {
    let wanted = store.revision().saturating_sub(RELOADED_REVISIONS).max(1);
    let list_at = |at| store.list(SERVED_PREFIX, Some(at), None, Some(RECORDS_PER_READ));
    match list_at(wanted).await {
        Err(store::Error::Compacted { oldest, .. }) => list_at(oldest).await,
        other => other,
    }
}
