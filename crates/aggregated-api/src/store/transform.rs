//! A [`Store`] that transforms the values of another store, for example to encrypt them.

pub mod encryption;

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};

use super::pages::read_pages;
use super::{
    Batch, Compare, Error, Event, Listing, MAX_OPERATIONS, Op, Outcome, Record, Revision,
    RevisionTime, Store, limits,
};

/// How many values [`TransformedStore::rewrite_stale`] writes concurrently.
const CONCURRENT_WRITES: usize = 64;

/// Transforms values, as `value.Transformer` of `k8s.io/apiserver`. It gets the key of each value to authenticate it.
pub trait ValueTransformer: Send + Sync + 'static {
    /// Transforms a value before it is stored.
    ///
    /// # Errors
    /// [`Error::Unreadable`] when the value cannot be transformed.
    fn transform_to_storage(&self, key: &str, value: Bytes) -> Result<Bytes, Error>;

    /// Restores a stored value.
    ///
    /// # Errors
    /// [`Error::Unreadable`], with a message that says what to do.
    fn transform_from_storage(&self, key: &str, stored: Bytes) -> Result<RestoredValue, Error>;

    /// Most bytes that [`Self::transform_to_storage`] adds to a value.
    fn overhead(&self) -> usize;
}

/// Result of [`ValueTransformer::transform_from_storage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredValue {
    /// The restored value.
    pub value: Bytes,
    /// Whether the value should be written again, for example because there is a newer encryption key.
    pub stale: bool,
}

/// A store with transformed values.
#[derive(Clone)]
pub struct TransformedStore {
    inner: Arc<dyn Store>,
    transformer: Arc<dyn ValueTransformer>,
}

impl TransformedStore {
    /// Stores values in `inner`, transformed by `transformer`.
    pub fn new(inner: Arc<dyn Store>, transformer: Arc<dyn ValueTransformer>) -> Self {
        Self { inner, transformer }
    }

    /// The store with the transformed values.
    pub fn inner(&self) -> &Arc<dyn Store> {
        &self.inner
    }

    /// Writes every value again that the transformer reports as [stale](RestoredValue::stale), and returns their number.
    /// Call it after a change of the encryption keys. Watches see each write as a change.
    ///
    /// # Errors
    /// The store fails.
    pub async fn rewrite_stale(&self) -> Result<usize, Error> {
        let mut rewritten = 0;
        let mut pages = pin!(read_pages(&*self.inner, "", None));
        while let Some(records) = pages.try_next().await? {
            let mut stale = Vec::new();
            for record in records {
                let restored = self
                    .transformer
                    .transform_from_storage(&record.key, record.value)?;
                if restored.stale {
                    let unchanged =
                        Compare::ModRevision(Arc::clone(&record.key), record.mod_revision);
                    stale.push((unchanged, Op::Put(record.key, restored.value)));
                }
            }
            rewritten += stale.len();
            // A conflict needs no retry: another write has stored the value in its new form.
            futures::stream::iter(stale.into_iter().map(Ok))
                .try_for_each_concurrent(CONCURRENT_WRITES, |(unchanged, put)| async move {
                    self.txn(vec![unchanged], vec![put]).await.map(drop)
                })
                .await?;
        }
        Ok(rewritten)
    }
}

fn restore(transformer: &dyn ValueTransformer, record: Record) -> Result<Record, Error> {
    let value = transformer
        .transform_from_storage(&record.key, record.value)?
        .value;
    Ok(Record { value, ..record })
}

fn restore_batch(transformer: &dyn ValueTransformer, batch: Batch) -> Result<Batch, Error> {
    let restore_record = |record| restore(transformer, record);
    let events = batch.events.into_iter().map(|event| {
        Ok(Event {
            current: event.current.map(restore_record).transpose()?,
            previous: event.previous.map(restore_record).transpose()?,
            ..event
        })
    });
    Ok(Batch {
        events: events.collect::<Result<_, Error>>()?,
        ..batch
    })
}

#[async_trait::async_trait]
impl Store for TransformedStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, Error> {
        let record = self.inner.get(key).await?;
        record
            .map(|record| restore(&*self.transformer, record))
            .transpose()
    }

    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, Error> {
        let listing = self.inner.list(prefix, at, from, limit).await?;
        let records = listing
            .records
            .into_iter()
            .map(|record| restore(&*self.transformer, record));
        Ok(Listing {
            records: records.collect::<Result<_, _>>()?,
            ..listing
        })
    }

    async fn txn(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Outcome, Error> {
        let _: usize = limits::check(self.max_transaction_bytes(), &compares, &ops)?;
        // Nothing may be awaited before `inner.txn`: transactions are ordered by their first polls.
        let transformed = ops
            .into_iter()
            .map(|op| match op {
                Op::Put(key, value) => {
                    let value = self.transformer.transform_to_storage(&key, value)?;
                    Ok(Op::Put(key, value))
                },
                Op::Delete(_) => Ok(op),
            })
            .collect::<Result<_, Error>>()?;
        self.inner.txn(compares, transformed).await
    }

    fn watch(&self, prefix: &str, after: Revision) -> BoxStream<'static, Result<Batch, Error>> {
        let transformer = Arc::clone(&self.transformer);
        let batches = self.inner.watch(prefix, after);
        // The stream ends after an error.
        let restored = futures::stream::unfold(Some(batches), move |batches| {
            let transformer = Arc::clone(&transformer);
            async move {
                let mut batches = batches?;
                let batch = batches.next().await?;
                let restored = batch.and_then(|batch| restore_batch(&*transformer, batch));
                let rest = restored.is_ok().then_some(batches);
                Some((restored, rest))
            }
        });
        restored.boxed()
    }

    fn revision(&self) -> Revision {
        self.inner.revision()
    }

    async fn current_revision(&self) -> Result<Revision, Error> {
        self.inner.current_revision().await
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.inner.compact(revision).await
    }

    async fn record_revision_time(&self, time: RevisionTime) -> Result<(), Error> {
        self.inner.record_revision_time(time).await
    }

    async fn revision_times(&self) -> Result<Vec<RevisionTime>, Error> {
        self.inner.revision_times().await
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }

    fn capacity_bytes(&self) -> u64 {
        self.inner.capacity_bytes()
    }

    fn is_full(&self) -> bool {
        self.inner.is_full()
    }

    fn max_transaction_bytes(&self) -> usize {
        let overhead = MAX_OPERATIONS * self.transformer.overhead();
        self.inner.max_transaction_bytes().saturating_sub(overhead)
    }
}
