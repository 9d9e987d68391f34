//! Starts the watch cache.
//!
//! It loads the current objects and no history, so a watch that resumes after a restart first reads the store.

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
use crate::store::pages::read_each;
use crate::store::{self, Compare, Op, Record, SERVED_PREFIX, Store};

/// A key that is written to a new store, so that its revision is not 0.
pub(super) const FIRST_KEY: &str = "/internal/begun";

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
        let revision = store.current_revision().await?;
        let cache = Arc::new(Self {
            kinds: RwLock::new(HashMap::new()),
            stored_bytes: Mutex::default(),
            limits,
            revision: watch::Sender::new(revision),
            failure: watch::Sender::new(None),
            writes: TaskTracker::new(),
            store: Arc::clone(&store),
        });
        let load = |record| cache.load(&record);
        read_each(&*store, SERVED_PREFIX, Some(revision), load).await?;
        let batches = store.watch(SERVED_PREFIX, revision);
        // The task starts only now, because each change must find the object that it replaces already loaded.
        drop(tokio::spawn(follow_store(Arc::downgrade(&cache), batches)));
        Ok(cache)
    }

    fn load(&self, record: &Record) -> Result<(), store::Error> {
        let entry = Entry::decode(&record.key, &record.value, record.mod_revision)
            .map_err(|error| store::Error::Corrupt(chain(&error).to_string()))?;
        self.update_stored_bytes(None, Some(&entry));
        self.kind(kind_prefix(&record.key)).load(entry);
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
