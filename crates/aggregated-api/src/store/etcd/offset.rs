//! A store that adds a constant offset to the revisions of another one.
//!
//! It wraps etcd after a backup was restored into it. Clients know the revisions of the original store, which are usually
//! far above etcd's own, and must never see them go back. [`super::restore`] chooses the offset.

use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};

use crate::store::{
    Batch, Compare, Error, Listing, Op, Outcome, Record, Revision, RevisionTime, Store,
};

#[derive(Clone)]
pub(super) struct OffsetStore {
    inner: Arc<dyn Store>,
    offset: Revision,
    /// The revision of `inner` at the end of the restore. Earlier ones count as compacted.
    restored_at: Revision,
}

impl OffsetStore {
    pub(super) fn new(inner: Arc<dyn Store>, offset: Revision, restored_at: Revision) -> Self {
        Self {
            inner,
            offset,
            restored_at,
        }
    }

    /// Converts a revision to that of `inner`. Returns `None` if it is from before the end of the restore.
    fn inner_revision(&self, revision: Revision) -> Option<Revision> {
        revision
            .checked_sub(self.offset)
            .filter(|inner| *inner >= self.restored_at)
    }

    /// The error for a revision from before the end of the restore.
    async fn compacted(&self, asked: Revision) -> Error {
        // A list without records shows whether `inner` has been compacted further since the restore.
        let oldest = match self
            .inner
            .list("", Some(self.restored_at), None, Some(0))
            .await
        {
            Ok(_) => self.restored_at,
            Err(Error::Compacted { oldest, .. }) => oldest,
            Err(error) => return self.shift_error(error),
        };
        let oldest = oldest + self.offset;
        Error::Compacted { asked, oldest }
    }

    fn shift_record(&self, record: &mut Record) {
        record.create_revision += self.offset;
        record.mod_revision += self.offset;
    }

    fn shift_batch(&self, mut batch: Batch) -> Batch {
        batch.revision += self.offset;
        for event in &mut batch.events {
            event.revision += self.offset;
            for record in event.current.iter_mut().chain(&mut event.previous) {
                self.shift_record(record);
            }
        }
        batch
    }

    /// Adds the offset to the revisions that an error of `inner` names.
    fn shift_error(&self, mut error: Error) -> Error {
        if let Error::Compacted {
            asked,
            oldest: other,
        }
        | Error::Future {
            asked,
            current: other,
        } = &mut error
        {
            *asked += self.offset;
            *other += self.offset;
        }
        error
    }
}

#[async_trait::async_trait]
impl Store for OffsetStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, Error> {
        let mut record = self.inner.get(key).await?;
        if let Some(record) = &mut record {
            self.shift_record(record);
        }
        Ok(record)
    }

    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, Error> {
        let inner_at = at.and_then(|at| self.inner_revision(at));
        if let (Some(asked), None) = (at, inner_at) {
            return Err(self.compacted(asked).await);
        }
        let mut listing = self
            .inner
            .list(prefix, inner_at, from, limit)
            .await
            .map_err(|error| self.shift_error(error))?;
        listing.revision += self.offset;
        for record in &mut listing.records {
            self.shift_record(record);
        }
        Ok(listing)
    }

    async fn txn(&self, mut compares: Vec<Compare>, ops: Vec<Op>) -> Result<Outcome, Error> {
        for compare in &mut compares {
            if let Compare::ModRevision(_, revision @ 1..) = compare {
                // A revision of the original store must match no key, so it becomes `Revision::MAX`. It cannot
                // become 0, because that would match an absent key.
                let inner = revision.checked_sub(self.offset).filter(|inner| *inner > 0);
                *revision = inner.unwrap_or(Revision::MAX);
            }
        }
        // Nothing may be awaited before this: transactions are ordered by their first polls.
        Ok(match self.inner.txn(compares, ops).await? {
            Outcome::Committed(revision) => Outcome::Committed(revision + self.offset),
            Outcome::Conflict => Outcome::Conflict,
        })
    }

    fn watch(&self, prefix: &str, after: Revision) -> BoxStream<'static, Result<Batch, Error>> {
        let this = self.clone();
        let Some(inner_after) = self.inner_revision(after) else {
            return stream::once(async move { Err(this.compacted(after).await) }).boxed();
        };
        let shift = move |batch| match batch {
            Ok(batch) => Ok(this.shift_batch(batch)),
            Err(error) => Err(this.shift_error(error)),
        };
        self.inner.watch(prefix, inner_after).map(shift).boxed()
    }

    fn revision(&self) -> Revision {
        self.inner.revision() + self.offset
    }

    async fn current_revision(&self) -> Result<Revision, Error> {
        Ok(self.inner.current_revision().await? + self.offset)
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let Some(revision) = self.inner_revision(revision) else {
            return Ok(());
        };
        self.inner
            .compact(revision)
            .await
            .map_err(|error| self.shift_error(error))
    }

    async fn record_revision_time(&self, time: RevisionTime) -> Result<(), Error> {
        let Some(revision) = self.inner_revision(time.revision) else {
            return Ok(());
        };
        let time = RevisionTime { revision, ..time };
        self.inner.record_revision_time(time).await
    }

    async fn revision_times(&self) -> Result<Vec<RevisionTime>, Error> {
        let mut times = self.inner.revision_times().await?;
        for time in &mut times {
            time.revision += self.offset;
        }
        Ok(times)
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
        self.inner.max_transaction_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::contract;
    use crate::store::redb::{Options, RedbStore};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_with_an_offset_keeps_the_contract() {
        contract::run(async || {
            let inner = RedbStore::in_memory(Options::default()).unwrap();
            OffsetStore::new(Arc::new(inner), 1 << 50, 0)
        })
        .await;
    }
}
