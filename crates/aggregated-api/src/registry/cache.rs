//! The watch cache: all stored objects in memory. After [`start`] has loaded it, one task, [`follow_store`], applies the changes
//! of the store to it. Nothing else changes its objects.
//!
//! Reads see every acknowledged write, because they wait until the cache has reached the store's revision. Each kind also
//! has a *history* of its recent changes. All watches of the kind read from it, so they need no queues of their own.
//!
//! The cache also does two things for writes. It counts the bytes of each namespace, so that none can fill the store. And it
//! tracks the writes that are under way, so that a shutdown can wait for them.

mod spawn_on_drop;
mod start;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::{Mutex, RwLock};
use runtime_kit::chain;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use self::spawn_on_drop::SpawnOnDrop;
use super::entry::{Entry, EntryError};
use super::kind_cache::{Change, HistoryLimits, KindCache};
use crate::error::ApiError;
use crate::shares::Shares;
use crate::store::{self, Batch, Revision, Store};

/// How long a read waits for the cache to reach a revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// The limit on the history of changes while the store has few objects, in bytes.
const MIN_HISTORY_LIMIT: usize = 4 << 20;

/// The watch cache of a store.
pub struct StoreCache {
    store: Arc<dyn Store>,
    /// The cache of each kind, by the prefix of its keys.
    kinds: RwLock<HashMap<String, Arc<KindCache>>>,
    /// Bytes of the stored objects, by namespace.
    stored_bytes: Mutex<Shares>,
    /// The limits on the history.
    limits: HistoryLimits,
    /// The cache has all changes up to this revision.
    revision: watch::Sender<Revision>,
    /// Why the cache no longer follows the store, once that has happened.
    failure: watch::Sender<Option<String>>,
    /// The writes that are under way, for which a shutdown waits.
    writes: TaskTracker,
}

impl StoreCache {
    /// The store behind the cache.
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Waits until the cache no longer gets the changes of the store, and returns the cause. The process must end then,
    /// because its responses would be stale.
    pub async fn wait_for_failure(&self) -> String {
        let mut failure = self.failure.subscribe();
        match failure.wait_for(Option::is_some).await {
            Ok(message) => message.clone().unwrap_or_default(),
            Err(_) => "the cache was dropped".to_owned(),
        }
    }

    /// Frees the cached changes up to and including `revision`. A watch that later resumes before that revision reads the
    /// store. A watch that is open and has not sent these changes yet ends with 410.
    pub fn drop_history_until(&self, revision: Revision) {
        for kind in self.kinds.read().values() {
            kind.drop_history_until(revision);
        }
    }

    /// Runs a write. If its request is cancelled, it continues in a task of its own.
    pub(super) async fn run_write<T: Send + 'static>(
        &self,
        write: impl Future<Output = T> + Send + 'static,
    ) -> T {
        SpawnOnDrop(Some(Box::pin(self.writes.track_future(write)))).await
    }

    /// Waits until all writes have ended, also those of cancelled requests. No write may start after this.
    pub(crate) async fn wait_for_writes(&self) {
        self.writes.close();
        self.writes.wait().await;
    }

    /// The cache of the kind with this key prefix. The first call creates it, empty and at the current revision. That is
    /// correct because a kind that has stored objects already has a cache.
    pub(crate) fn kind(&self, prefix: &str) -> Arc<KindCache> {
        if let Some(kind) = self.kinds.read().get(prefix) {
            return Arc::clone(kind);
        }
        // Another thread may have created it between the two locks, so this inserts only if it is still missing.
        let mut kinds = self.kinds.write();
        let revision = *self.revision.borrow();
        let kind = kinds
            .entry(prefix.to_owned())
            .or_insert_with(|| Arc::new(KindCache::new(revision, self.limits)));
        Arc::clone(kind)
    }

    /// Applies the events of a batch to the caches of their kinds, and advances all caches to the batch's revision.
    fn apply(&self, batch: &Batch) -> Result<(), EntryError> {
        let mut by_kind: HashMap<&str, Vec<Arc<Change>>> = HashMap::new();
        // The objects after earlier events of this batch. The caches of the kinds do not have them yet.
        let mut changed_in_batch: HashMap<&str, Option<Arc<Entry>>> =
            HashMap::with_capacity(batch.events.len());
        for event in &batch.events {
            let prefix = kind_prefix(&event.key);
            let previous = match changed_in_batch.get(&*event.key) {
                Some(entry) => entry.clone(),
                None => self.cached_entry(prefix, &event.key),
            };
            let current = event
                .current
                .as_ref()
                .map(|record| Entry::decode(&record.key, &record.value, record.mod_revision))
                .transpose()?
                .map(Arc::new);
            self.update_stored_bytes(previous.as_deref(), current.as_deref());
            let Some(change) = Change::between(event.revision, previous, current.clone()) else {
                continue;
            };
            by_kind.entry(prefix).or_default().push(Arc::new(change));
            changed_in_batch.insert(&event.key, current);
        }
        self.advance_kinds(batch.revision, by_kind);
        // This comes last, because readers that wait for the revision then read the caches of the kinds.
        self.revision.send_replace(batch.revision);
        Ok(())
    }

    /// The cached object of a key, whose kind has this prefix.
    fn cached_entry(&self, prefix: &str, key: &str) -> Option<Arc<Entry>> {
        let kinds = self.kinds.read();
        kinds.get(prefix).and_then(|kind| kind.get(key))
    }

    /// Gives the cache of each kind its changes. The kinds without changes advance to `revision` too.
    fn advance_kinds(&self, revision: Revision, mut by_kind: HashMap<&str, Vec<Arc<Change>>>) {
        // This creates the cache of each kind that has none yet. `self.revision` is still that from before the batch, so the
        // history of a new cache covers the batch.
        for prefix in by_kind.keys() {
            drop(self.kind(prefix));
        }
        // The kinds are collected first, so that their map is not locked while the changes are applied.
        let kinds: Vec<_> = self
            .kinds
            .read()
            .iter()
            .map(|(prefix, kind)| (Arc::clone(kind), by_kind.remove(prefix.as_str())))
            .collect();
        let mut histories = Vec::with_capacity(kinds.len());
        for (kind, changes) in kinds {
            kind.apply(revision, changes.unwrap_or_default());
            histories.push((kind.history_bytes(), kind));
        }
        // The kind with the largest history pays for an excess, so that a busy kind does not end
        // the watches of a quiet one.
        let total: usize = histories.iter().map(|(bytes, _)| bytes).sum();
        let excess = total.saturating_sub(self.history_limit());
        if excess > 0
            && let Some((bytes, kind)) = histories.iter().max_by_key(|(bytes, _)| *bytes)
        {
            kind.shorten_history(bytes.saturating_sub(excess));
        }
    }

    /// The present limit on the history of changes, in bytes. It grows with the stored objects, because a watcher that
    /// falls behind the history has to list them again, which is cheap only if they are few.
    fn history_limit(&self) -> usize {
        let quarter = self.stored_bytes.lock().total() / 4;
        quarter.max(MIN_HISTORY_LIMIT).min(self.limits.bytes)
    }

    /// Updates the size of a namespace after an object has changed from `previous` to `current`.
    fn update_stored_bytes(&self, previous: Option<&Entry>, current: Option<&Entry>) {
        let mut stored = self.stored_bytes.lock();
        if let Some(previous) = previous {
            stored.remove(&previous.namespace, previous.body.len());
        }
        if let Some(current) = current {
            stored.add(&current.namespace, current.body.len());
        }
    }

    /// Returns the size of a namespace in bytes if it may not store more, and `None` otherwise.
    ///
    /// Objects may take half of the store's capacity, and the other half is for the history and the store itself. Of the
    /// first half, a namespace may use as much as it leaves free for all other namespaces.
    pub(crate) fn namespace_over_limit(&self, namespace: &str) -> Option<usize> {
        let bytes_for_objects =
            usize::try_from(self.store.capacity_bytes() / 2).unwrap_or(usize::MAX);
        let stored = self.stored_bytes.lock();
        let additional_bytes = 0;
        if stored.allows(namespace, additional_bytes, bytes_for_objects) {
            return None;
        }
        Some(stored.held_by(namespace))
    }

    /// Waits until the cache has every write that any replica acknowledged before this call.
    ///
    /// # Errors
    /// 503 when the store does not respond, 504 when the cache does not catch up in time.
    pub async fn wait_until_fresh(&self) -> Result<(), ApiError> {
        self.wait_for_revision(self.store.current_revision().await?)
            .await
    }

    /// Waits until the cache has reached `revision`.
    ///
    /// # Errors
    /// 504 when that takes too long.
    pub(crate) async fn wait_for_revision(&self, revision: Revision) -> Result<(), ApiError> {
        if *self.revision.borrow() >= revision {
            return Ok(());
        }
        let mut reached = self.revision.subscribe();
        let wait = reached.wait_for(|current| *current >= revision);
        let in_time = tokio::time::timeout(CATCH_UP_TIMEOUT, wait).await;
        if matches!(in_time, Ok(Ok(_))) {
            return Ok(());
        }
        let current = *self.revision.borrow();
        Err(ApiError::resource_version_too_large(revision, current))
    }
}

/// Applies the changes of the store to the cache, until the cache is dropped or the store fails.
async fn follow_store(
    weak: Weak<StoreCache>,
    mut batches: BoxStream<'static, Result<Batch, store::Error>>,
) {
    while let Some(batch) = batches.next().await {
        let Some(cache) = weak.upgrade() else {
            return;
        };
        let result = match batch {
            Ok(batch) => cache.apply(&batch).map_err(|e| chain(&e).to_string()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(message) = result {
            tracing::error!(%message, "the watch cache no longer gets the changes of the store");
            cache.failure.send_replace(Some(message));
            return;
        }
    }
    if let Some(cache) = weak.upgrade() {
        let message = "the store was closed".to_owned();
        cache.failure.send_replace(Some(message));
    }
}

/// The part of a key that all objects of its kind share: `/registry/<group>/<resource>/`.
fn kind_prefix(key: &str) -> &str {
    let mut slashes = key.match_indices('/').map(|(at, _)| at);
    // The prefix ends with the fourth slash.
    slashes.nth(3).map_or(key, |at| &key[..=at])
}

#[cfg(test)]
mod tests {
    use super::start::FIRST_KEY;
    use super::*;
    use crate::store::Op;
    use crate::store::pages::RECORDS_PER_PAGE;
    use crate::store::redb::{Options, RedbStore};

    #[tokio::test]
    async fn more_objects_than_one_read_returns_are_loaded() {
        let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let count = 2 * RECORDS_PER_PAGE + 1;
        let puts = (0..count).map(|number| {
            let value = format!(r#"{{"metadata":{{"name":"{number}"}}}}"#);
            let put = Op::Put(format!("/registry/g/ks/{number}").into(), value.into());
            store.txn(Vec::new(), vec![put])
        });
        futures::future::try_join_all(puts).await.unwrap();
        let cache = StoreCache::start(store).await.unwrap();
        let found = cache.kind("/registry/g/ks/").snapshot();
        assert_eq!(found.objects.len(), count);
    }

    #[tokio::test]
    async fn a_change_wakes_only_watchers_of_its_kind() {
        let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let cache = StoreCache::start(Arc::clone(&store)).await.unwrap();
        let kind = cache.kind("/registry/g/ks/");
        let mut changes = kind.subscribe();
        for (key, wakes) in [
            ("/registry/g/ks/n", true),
            ("/registry/g/others/n", false),
            ("/internal/n", false),
        ] {
            let put = Op::Put(key.into(), r#"{"metadata":{"name":"n"}}"#.into());
            store.txn(Vec::new(), vec![put]).await.unwrap();
            cache.wait_until_fresh().await.unwrap();
            assert_eq!(changes.has_changed().unwrap(), wakes, "{key}");
            changes.mark_unchanged();
            assert_eq!(kind.snapshot().revision, store.revision());
        }
    }

    #[tokio::test]
    async fn all_kinds_share_the_memory_of_the_history_and_a_quiet_one_keeps_its_changes() {
        let limits = HistoryLimits {
            changes: 1000,
            bytes: 100_000,
        };
        let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let cache = StoreCache::start_with(Arc::clone(&store), limits)
            .await
            .unwrap();
        let start = store.revision();
        let value = format!(r#"{{"metadata":{{}},"filler":"{}"}}"#, "x".repeat(2000));
        let mut kinds = Vec::new();
        for (kind, changes) in [("quiet", 3), ("busy", 50), ("busier", 60)] {
            let prefix = format!("/registry/g/{kind}/");
            kinds.push(cache.kind(&prefix));
            for _ in 0..changes {
                let put = Op::Put(format!("{prefix}n").into(), value.clone().into());
                store.txn(Vec::new(), vec![put]).await.unwrap();
                cache.wait_until_fresh().await.unwrap();
            }
        }
        let total: usize = kinds.iter().map(|kind| kind.history_bytes()).sum();
        assert!(total <= limits.bytes, "{total}");
        assert!(kinds[0].has_history_after(start));
    }

    #[tokio::test]
    async fn the_history_grows_with_the_stored_objects() {
        let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let cache = StoreCache::start(Arc::clone(&store)).await.unwrap();
        let kind = cache.kind("/registry/g/ks/");
        let value = format!(r#"{{"metadata":{{}},"filler":"{}"}}"#, "x".repeat(500_000));
        // With 8 objects, the minimum of 4 MiB applies. With 64, the limit is a quarter of their 32 MB, or 7.6 MiB.
        // The history has whole changes, so it stays a little below each limit.
        for (objects, history_mib) in [(0..8, 3), (8..64, 7)] {
            for name in objects {
                let key = format!("/registry/g/ks/{name}");
                let put = Op::Put(key.into(), value.clone().into());
                store.txn(Vec::new(), vec![put]).await.unwrap();
            }
            cache.wait_until_fresh().await.unwrap();
            assert_eq!(kind.history_bytes() >> 20, history_mib);
        }
    }

    #[tokio::test]
    async fn the_start_names_an_object_that_is_not_json() {
        let store: Arc<dyn Store> = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        for key in [FIRST_KEY, "/registry/g/ks/broken"] {
            let put = Op::Put(key.into(), r#"{"metadata":{"#.into());
            store.txn(Vec::new(), vec![put]).await.unwrap();
        }
        let error = StoreCache::start(store).await.err().unwrap().to_string();
        assert!(error.contains("/registry/g/ks/broken"), "{error}");
    }

    #[test]
    fn a_key_belongs_to_its_group_and_resource() {
        assert_eq!(kind_prefix("/registry/g.x/ks/ns/n"), "/registry/g.x/ks/");
        assert_eq!(kind_prefix("/registry/g.x/ks/n"), "/registry/g.x/ks/");
    }
}
