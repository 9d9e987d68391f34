//! A store that accepts writes only from the leader. This is called *fencing*.
//!
//! The version of the key [`EPOCH`] grows with each new leader. Every write compares it with the version that this
//! process wrote when it was elected, so a leader that was replaced cannot write.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use aggregated_api::store::{
    Batch, Compare, Error, Listing, Op, Outcome, Record, Revision, RevisionTime, Store,
};
use async_trait::async_trait;
use futures::stream::BoxStream;

use super::{EPOCH, Epoch, LostLeadership, NOT_LEADER};

/// Adds a comparison of [`EPOCH`] to every write.
pub struct FencedStore {
    inner: Arc<dyn Store>,
    epoch_key: Arc<str>,
    epoch: Epoch,
}

impl FencedStore {
    pub(super) fn new(inner: Arc<dyn Store>, epoch: Epoch) -> Self {
        Self {
            inner,
            epoch_key: EPOCH.into(),
            epoch,
        }
    }
}

fn unavailable(message: impl Into<String>) -> Error {
    Error::Unavailable {
        message: message.into(),
        source: None,
    }
}

#[async_trait]
impl Store for FencedStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, Error> {
        self.inner.get(key).await
    }

    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, Error> {
        self.inner.list(prefix, at, from, limit).await
    }

    async fn txn(&self, mut compares: Vec<Compare>, ops: Vec<Op>) -> Result<Outcome, Error> {
        if ops.is_empty() {
            return self.inner.txn(compares, ops).await;
        }
        let epoch = self.epoch.load(Ordering::Acquire);
        if epoch == 0 {
            return Err(unavailable(NOT_LEADER));
        }
        compares.push(Compare::Version(Arc::clone(&self.epoch_key), epoch));
        let outcome = self.inner.txn(compares, ops).await?;
        if outcome == Outcome::Conflict {
            let current = self.inner.get(EPOCH).await?;
            if current.is_none_or(|current| current.version != epoch) {
                return Err(unavailable(LostLeadership.to_string()));
            }
        }
        Ok(outcome)
    }

    fn watch(&self, prefix: &str, after: Revision) -> BoxStream<'static, Result<Batch, Error>> {
        self.inner.watch(prefix, after)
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

    /// The limit of the inner store, less the space that the comparison takes in each transaction.
    fn max_transaction_bytes(&self) -> usize {
        self.inner.max_transaction_bytes() - EPOCH.len()
    }
}
