//! Typed reads and writes of the stored objects of one kind, for the server's own code.
//!
//! Its users are controllers, and strategies, which are the hooks with which a kind customises its requests. Writes
//! through a [`Collection`] skip validation and admission.
//!
//! A write can have [`TxnExtras`]: further conditions and changes that are committed in the same transaction, and a hook
//! that is called after the commit.

use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use runtime_kit::clock::Clock;

use super::cache::StoreCache;
use super::entry::{Entry, encode};
use super::kind_cache::{KindCache, ObjectCounts};
use super::managed_fields::is_tracked;
use super::strategy::{Object, TxnExtras};
use super::version::Versions;
use crate::error::{ApiError, GroupResource};
use crate::schema::resource_info::{InvalidResource, ResourceInfo};
use crate::store::{self, Compare, Op, Outcome, Revision, Store};

/// Result of a write by the server itself.
#[derive(Clone, Debug)]
pub enum Written<T> {
    /// The write is durable. The object has its new resourceVersion.
    Committed(T),
    /// The stored object has changed, or another condition of the transaction does not hold. Read the object again.
    Conflict,
}

/// The objects of one kind, for strategies and controllers of the server.
pub struct Collection<T> {
    pub(crate) info: Arc<ResourceInfo>,
    pub(crate) cache: Arc<StoreCache>,
    pub(crate) kind: Arc<KindCache>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) versions: Arc<Versions<T>>,
}

impl<T> Clone for Collection<T> {
    fn clone(&self) -> Self {
        Self {
            info: Arc::clone(&self.info),
            cache: Arc::clone(&self.cache),
            kind: Arc::clone(&self.kind),
            clock: Arc::clone(&self.clock),
            versions: Arc::clone(&self.versions),
        }
    }
}

impl<T: Object> Collection<T> {
    /// The kind `T` in this store.
    ///
    /// # Errors
    /// When `T`'s declaration cannot be served.
    pub fn new(cache: &Arc<StoreCache>, clock: Arc<dyn Clock>) -> Result<Self, InvalidResource> {
        Self::with_versions(cache, clock, |_| Ok(()))
    }

    /// The kind `T` with further versions. Objects are stored as `T` and served in all versions. Objects that
    /// were stored in another version can still be read.
    ///
    /// ```text
    /// Collection::<v1::Lease>::with_versions(&cache, clock, |versions| versions.add::<v1beta1::Lease>())?
    /// ```
    ///
    /// # Errors
    /// When a declaration cannot be served, or is not another version of `T`.
    pub fn with_versions(
        cache: &Arc<StoreCache>,
        clock: Arc<dyn Clock>,
        add: impl FnOnce(&mut Versions<T>) -> Result<(), InvalidResource>,
    ) -> Result<Self, InvalidResource> {
        let info = Arc::new(ResourceInfo::of::<T>()?);
        let mut versions = Versions::new(Arc::clone(&info));
        add(&mut versions)?;
        Ok(Self {
            kind: cache.kind(&info.prefix()),
            cache: Arc::clone(cache),
            info,
            clock,
            versions: Arc::new(versions),
        })
    }

    /// Group and plural name.
    pub fn resource(&self) -> &GroupResource {
        &self.info.resource
    }

    /// An object from the cache, which may be slightly older than the store. One that cannot be decoded is logged
    /// and not returned; [`Self::get_latest`] returns the error.
    pub fn get(&self, namespace: &str, name: &str) -> Option<T> {
        self.kind
            .get(&self.info.key(namespace, name))
            .and_then(|entry| self.decode_or_log(&entry))
    }

    /// An object, with every write that was acknowledged before this call.
    ///
    /// # Errors
    /// The cache does not catch up, or the stored object cannot be read.
    pub async fn get_latest(&self, namespace: &str, name: &str) -> Result<Option<T>, ApiError> {
        self.cache.wait_until_fresh().await?;
        self.kind
            .get(&self.info.key(namespace, name))
            .map(|entry| self.versions.decode(&entry))
            .transpose()
    }

    /// Iterates over all objects, and decodes one at a time. A decoded object takes several times the memory of a
    /// cached one, so use this for large collections.
    pub fn try_iter(&self) -> impl Iterator<Item = Result<T, ApiError>> {
        let entries: Vec<_> = self.kind.snapshot().objects.values().cloned().collect();
        entries
            .into_iter()
            .map(|entry| self.versions.decode(&entry))
    }

    /// All objects from the cache. Unlike [`Self::try_iter`], it logs and leaves out those that cannot be decoded.
    pub fn list(&self) -> Vec<T> {
        self.kind
            .snapshot()
            .objects
            .values()
            .filter_map(|entry| self.decode_or_log(entry))
            .collect()
    }

    fn decode_or_log(&self, entry: &Entry) -> Option<T> {
        self.versions
            .decode(entry)
            .inspect_err(|error| tracing::error!(%error, "a stored object is left out"))
            .ok()
    }

    /// Creates an object, without strategy and admission. Sets its uid, creation time and generation.
    ///
    /// # Errors
    /// The store fails. If an object of this name exists, the result is [`Written::Conflict`].
    pub async fn create(&self, mut object: T, extras: TxnExtras) -> Result<Written<T>, ApiError> {
        self.set_system_fields(object.meta_mut());
        let key = self.key_of(&object);
        let must_not_exist: Revision = 0;
        self.put(object, key, must_not_exist, extras).await
    }

    /// Replaces an object, if its resourceVersion is still the latest. If it has `managedFields`, the changed fields go to
    /// the manager `apiserver`.
    ///
    /// # Errors
    /// The store fails, or the object has no resourceVersion.
    pub async fn replace(&self, mut object: T, extras: TxnExtras) -> Result<Written<T>, ApiError> {
        let read_at = revision_of(&object)?;
        let key = self.key_of(&object);
        if is_tracked(&object) {
            // `managedFields` needs the old object. The cache may not have reached its revision yet.
            let cached_old = || self.kind.get(&key).filter(|old| old.revision == read_at);
            if cached_old().is_none() {
                self.cache.wait_until_fresh().await?;
            }
            let Some(old) = cached_old() else {
                return Ok(Written::Conflict);
            };
            self.track_own_change(&self.versions.decode(&old)?, &mut object)?;
        }
        self.put(object, key, read_at, extras).await
    }

    /// Deletes an object, if its resourceVersion is still the latest. Ignores finalizers.
    ///
    /// # Errors
    /// The store fails, or the object has no resourceVersion.
    pub async fn remove(&self, object: &T, extras: TxnExtras) -> Result<Written<T>, ApiError> {
        let read_at = revision_of(object)?;
        let key = self.key_of(object);
        match self.commit(&key, read_at, None, extras).await? {
            Outcome::Committed(_) => Ok(Written::Committed(object.clone())),
            Outcome::Conflict => Ok(Written::Conflict),
        }
    }

    /// Deletes an object, if its resourceVersion is still the latest. An object with finalizers is deleted when they are
    /// removed.
    ///
    /// # Errors
    /// The store fails, or the object has no resourceVersion.
    pub async fn delete(&self, mut object: T, extras: TxnExtras) -> Result<Written<T>, ApiError> {
        let meta = object.meta_mut();
        if meta.finalizers.as_ref().is_none_or(Vec::is_empty) {
            return self.remove(&object, extras).await;
        }
        if meta.deletion_timestamp.is_none() {
            set_deletion_timestamp(meta, self.clock.now());
        }
        self.replace(object, extras).await
    }

    /// Numbers of the objects in a namespace, from the cache.
    pub fn counts(&self, namespace: &str) -> ObjectCounts {
        self.kind.counts(namespace)
    }

    /// Stores the object if its key is still at the revision `read_at`.
    async fn put(
        &self,
        mut object: T,
        key: Arc<str>,
        read_at: Revision,
        extras: TxnExtras,
    ) -> Result<Written<T>, ApiError> {
        let value = encode(&mut object)
            .map_err(|e| ApiError::internal("the object has no JSON form", e))?;
        match self.commit(&key, read_at, Some(value), extras).await? {
            Outcome::Committed(revision) => {
                object.meta_mut().resource_version = Some(revision.to_string());
                Ok(Written::Committed(object))
            },
            Outcome::Conflict => Ok(Written::Conflict),
        }
    }

    /// Commits one transaction: the object and `extras`. `value` is the encoded object, or `None` to delete it;
    /// `read_at` is the revision at which it was read, or 0 if it must not exist.
    ///
    /// The transaction continues when the caller is cancelled, so that its hook gets the outcome.
    pub(crate) async fn commit(
        &self,
        key: &Arc<str>,
        read_at: Revision,
        value: Option<Bytes>,
        extras: TxnExtras,
    ) -> Result<Outcome, ApiError> {
        let store = Arc::clone(self.cache.store());
        let write = run_transaction(store, Arc::clone(key), read_at, value, extras);
        self.cache.run_write(write).await
    }

    /// Sets the uid, creation time and generation of a new object.
    pub(super) fn set_system_fields(&self, meta: &mut ObjectMeta) {
        meta.uid = Some(uuid::Uuid::new_v4().to_string());
        meta.creation_timestamp = Some(Time(whole_seconds(self.clock.now())));
        meta.generation = Some(1);
    }

    pub(crate) fn key_of(&self, object: &T) -> Arc<str> {
        let meta = object.meta();
        self.info
            .key(
                meta.namespace.as_deref().unwrap_or_default(),
                meta.name.as_deref().unwrap_or_default(),
            )
            .into()
    }
}

/// The transaction of [`Collection::commit`].
async fn run_transaction(
    store: Arc<dyn Store>,
    key: Arc<str>,
    read_at: Revision,
    value: Option<Bytes>,
    extras: TxnExtras,
) -> Result<Outcome, ApiError> {
    let TxnExtras {
        mut compares,
        mut ops,
        on_commit,
    } = extras;
    compares.push(Compare::ModRevision(Arc::clone(&key), read_at));
    let is_deletion = value.is_none();
    ops.push(match value {
        Some(value) => Op::Put(Arc::clone(&key), value),
        None => Op::Delete(Arc::clone(&key)),
    });
    // A full etcd rejects every put, but deletions free space. So if the extras of a deletion have puts, it is tried again
    // without the extras, whose hook is dropped.
    let has_puts = ops.iter().any(|op| matches!(op, Op::Put(..)));
    let compares_for_retry = if is_deletion && has_puts {
        Some(compares.clone())
    } else {
        None
    };
    let result = store.txn(compares, ops).await;
    if matches!(result, Err(store::Error::NoSpace))
        && let Some(same_compares) = compares_for_retry
    {
        return Ok(store.txn(same_compares, vec![Op::Delete(key)]).await?);
    }
    let outcome = result?;
    if let (Outcome::Committed(revision), Some(hook)) = (outcome, on_commit) {
        hook.committed(revision);
    }
    Ok(outcome)
}

/// Marks an object as being deleted. It stays in the store until its finalizers are removed.
pub(super) fn set_deletion_timestamp(meta: &mut ObjectMeta, now: jiff::Timestamp) {
    meta.deletion_timestamp = Some(Time(whole_seconds(now)));
    meta.deletion_grace_period_seconds = Some(0);
    meta.generation = meta.generation.map(|generation| generation + 1);
}

/// Truncates a time to whole seconds, as timestamps in objects have them.
pub(crate) fn whole_seconds(time: jiff::Timestamp) -> jiff::Timestamp {
    jiff::Timestamp::from_second(time.as_second()).unwrap_or(time)
}

pub(super) fn revision_of<T: Object>(object: &T) -> Result<Revision, ApiError> {
    object
        .meta()
        .resource_version
        .as_deref()
        .and_then(|text| text.parse().ok())
        .ok_or_else(|| {
            ApiError::internal(
                "the object has no resourceVersion",
                "it was not read from the store",
            )
        })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use kube::CustomResource;
    use runtime_kit::clock::SystemClock;
    use schemars::JsonSchema;
    use serde::{Deserialize, Serialize};
    use tokio::sync::oneshot;

    use super::*;
    use crate::registry::strategy::CommitHook;
    use crate::store::testing::FaultyStore;

    #[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
    #[kube(group = "example.com", version = "v1", kind = "Note", namespaced)]
    struct NoteSpec {}

    struct ReportsCommit(oneshot::Sender<Revision>);

    impl CommitHook for ReportsCommit {
        fn committed(self: Box<Self>, revision: Revision) {
            self.0.send(revision).unwrap();
        }
    }

    #[tokio::test]
    async fn a_cancelled_write_completes_and_its_hook_learns_the_outcome() {
        let store = FaultyStore::in_memory().unwrap();
        let cache = StoreCache::start(Arc::<FaultyStore>::clone(&store))
            .await
            .unwrap();
        let notes = Collection::<Note>::new(&cache, SystemClock::shared()).unwrap();
        let (sender, mut committed) = oneshot::channel();
        let extras = TxnExtras::with_hook(ReportsCommit(sender));

        let stall = store.stall().await;
        let create = notes.create(Note::new("a", NoteSpec {}), extras);
        assert!(create.now_or_never().is_none(), "it waits for the disk");
        let mut ended = Box::pin(cache.wait_for_writes());
        assert!(futures::poll!(&mut ended).is_pending());
        drop(stall);
        ended.await;
        assert_eq!(committed.try_recv(), Ok(store.revision()));
    }
}
