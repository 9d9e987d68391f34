//! Restores a snapshot of another store into etcd, under a key prefix that is still empty.
//!
//! The restored store must continue above the revisions that clients know from the original one, but etcd's own revision
//! cannot be raised by much. So the key `m/offset` has a number that is added to each of etcd's revisions. The key
//! `m/restored` has etcd's revision at the end of the restore. It is written last, and marks the restore as complete.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use jiff::Timestamp;

use super::EtcdStore;
use super::offset::OffsetStore;
use crate::store::pages::read_each;
use crate::store::snapshot::{RestoreError, Snapshot, unused_revision};
use crate::store::{Compare, Error, Op, Outcome, Revision, Store};

const OFFSET: &str = "offset";
const RESTORED: &str = "restored";
const CONCURRENT_WRITES: usize = 64;

impl EtcdStore {
    /// Writes a snapshot into an empty prefix, or into one in which a restore was interrupted.
    ///
    /// Afterwards the store must be used through [`Self::with_offset`]. Its revisions are then above all that the
    /// original store may have reached until `now`.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub async fn restore(&self, snapshot: &Snapshot, now: Timestamp) -> Result<(), RestoreError> {
        let old_offset = self.shared.meta(OFFSET).await?;
        let restored_at = self.shared.meta(RESTORED).await?.number;
        let was_interrupted = old_offset.number > 0 && restored_at == 0;
        let existing = Snapshot::of(self).await?.values;
        if !existing.is_empty() && !was_interrupted {
            return Err(RestoreError::NotEmpty);
        }
        // These two writes mark the restore as incomplete, so that no server starts on this prefix.
        let offset = unused_revision(snapshot.revision.max(old_offset.number), now);
        self.shared.put_meta(RESTORED, 0).await?;
        let is_offset_written = self
            .shared
            .put_meta_if_unchanged(OFFSET, offset, old_offset.version)
            .await?;
        if !is_offset_written {
            return Err(RestoreError::InUse);
        }

        // Remove what an interrupted restore has left, write the snapshot, and read it back.
        let deletes = existing
            .into_iter()
            .map(|(key, _)| (Vec::new(), Op::Delete(key)));
        self.write_each(deletes).await?;
        let puts = snapshot.values.iter().map(|(key, value)| {
            let absent = Compare::Version(Arc::clone(key), 0);
            (vec![absent], Op::Put(Arc::clone(key), value.clone()))
        });
        self.write_each(puts).await?;
        let revision = self.current_revision().await?;
        self.check_content(snapshot, revision).await?;
        self.shared.put_meta(RESTORED, revision).await?;
        Ok(())
    }

    /// Fails unless the store has exactly the content of the snapshot at this revision.
    async fn check_content(&self, snapshot: &Snapshot, revision: Revision) -> Result<(), Error> {
        let mut expected = snapshot.values.iter();
        read_each(self, "", Some(revision), |record| {
            if expected.next() == Some(&(record.key, record.value)) {
                Ok(())
            } else {
                Err(written_by_others())
            }
        })
        .await?;
        match expected.next() {
            Some(_missing) => Err(written_by_others()),
            None => Ok(()),
        }
    }

    /// Commits each operation with its comparisons as a transaction of its own. Fails if a comparison does not hold.
    async fn write_each(&self, ops: impl Iterator<Item = (Vec<Compare>, Op)>) -> Result<(), Error> {
        let write = async |(compares, op)| match self.txn(compares, vec![op]).await? {
            Outcome::Committed(_) => Ok(()),
            Outcome::Conflict => Err(written_by_others()),
        };
        stream::iter(ops)
            .map(write)
            .buffer_unordered(CONCURRENT_WRITES)
            .try_collect()
            .await
    }

    /// This store, with revisions that continue those of the store from which it was [restored](Self::restore).
    ///
    /// # Errors
    /// [`Error::Corrupt`] if a restore is not complete.
    pub async fn with_offset(self) -> Result<Arc<dyn Store>, Error> {
        let offset = self.shared.meta(OFFSET).await?.number;
        if offset == 0 {
            return Ok(Arc::new(self));
        }
        let restored_at = self.shared.meta(RESTORED).await?.number;
        if restored_at == 0 {
            let message =
                "a restore into this prefix is not complete: wait for it, or run it again";
            return Err(Error::Corrupt(message.to_owned()));
        }
        Ok(Arc::new(OffsetStore::new(
            Arc::new(self),
            offset,
            restored_at,
        )))
    }
}

fn written_by_others() -> Error {
    let message = "another process wrote to the prefix during the restore: stop it, and run the restore again";
    Error::Corrupt(message.to_owned())
}
