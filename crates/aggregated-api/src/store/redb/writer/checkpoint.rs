//! The *checkpoint*, which commits to the database the transactions that are durable only in the journal.
//!
//! These transactions wait in one write transaction of redb, which stays open from batch to batch. redb allows only one
//! at a time, so whoever needs a write transaction of their own must make a checkpoint first.

use std::sync::atomic::Ordering;

use ::redb::WriteTransaction;

use super::Writer;
use crate::store::redb::tables::{META, META_REVISION, failure};
use crate::store::{Error, Event, Revision};

/// An estimate of the bytes that redb writes for one operation, not counting its values.
const PAGE_BYTES_PER_OPERATION: usize = 16 << 10;

/// The open write transaction of redb. It has the store's transactions that are durable only in the journal so far.
pub(super) struct Uncommitted {
    pub(super) write: WriteTransaction,
    /// The number of puts and deletions in it.
    pub(super) operations: usize,
    /// Estimated bytes that the commit writes.
    pub(super) bytes: usize,
}

impl Uncommitted {
    /// Adds the events of a batch to the number of operations and to the estimated size.
    pub(super) fn count_events(&mut self, events: &[Event]) {
        self.operations += events.len();
        let records = events
            .iter()
            .flat_map(|event| [&event.current, &event.previous]);
        let values = records.flatten().map(|record| record.value.len());
        // redb rounds the pages of a value up to a power of two.
        self.bytes += values.sum::<usize>() * 2 + events.len() * PAGE_BYTES_PER_OPERATION;
    }
}

impl Writer {
    /// Begins a write transaction of redb.
    pub(super) fn begin(&self) -> Result<Uncommitted, Error> {
        let guard = self.shared.database.read();
        let database = guard.as_ref().ok_or_else(|| self.shared.closed_error())?;
        Ok(Uncommitted {
            write: database.begin_write().map_err(failure)?,
            operations: 0,
            bytes: 0,
        })
    }

    /// Makes a checkpoint, and closes the store if that fails.
    pub(super) fn checkpoint_or_fail(&mut self) {
        if self.shared.is_closed() {
            return;
        }
        if let Err(err) = self.checkpoint() {
            self.fail(&err);
        }
    }

    /// Commits everything up to `revision` to the database, after which the journal's entries are no longer needed.
    pub(super) fn commit_and_reset_journal(
        &mut self,
        write: WriteTransaction,
        revision: Revision,
    ) -> Result<(), Error> {
        commit_at_revision(write, revision)?;
        if let Some(journal) = &mut self.journal {
            journal.reset();
        }
        self.shared
            .database_revision
            .store(revision, Ordering::Release);
        Ok(())
    }

    /// Commits to the database what is only in the journal, and ends the open write transaction.
    ///
    /// If the commit has no space, the writer enters the full state, which commits the same transactions from the
    /// journal. So the disk may be full after a successful checkpoint.
    pub(super) fn checkpoint(&mut self) -> Result<(), Error> {
        let Some(Uncommitted { write, .. }) = self.uncommitted.take() else {
            return Ok(());
        };
        if self.shared.is_database_current() {
            // The batches since the last commit have changed nothing.
            return write.abort().map_err(failure);
        }
        match self.commit_and_reset_journal(write, self.revision) {
            Err(Error::NoSpace) => self.enter_full_state(),
            other => other,
        }
    }
}

/// Stores `revision` as the last one of the database, and syncs all changes to the disk.
pub(super) fn commit_at_revision(write: WriteTransaction, revision: Revision) -> Result<(), Error> {
    write
        .open_table(META)
        .map_err(failure)?
        .insert(META_REVISION, revision)
        .map_err(failure)?;
    write.commit().map_err(failure)
}
