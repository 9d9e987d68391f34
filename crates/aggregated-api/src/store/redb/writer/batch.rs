//! Writes a *batch*, which is the transactions that were queued together, and responds to their callers.
//!
//! The steps always have this order, so that nobody learns of a write that a crash could still undo:
//!
//! 1. The transactions are applied to the tables, inside redb's open write transaction.
//! 2. They are made durable: in the journal if possible, and otherwise by a commit to the database.
//! 3. Their events are published to the watches.
//! 4. The callers get their responses.

use ::redb::WriteTransaction;

use super::checkpoint::Uncommitted;
use super::transaction::Tables;
use super::{LOG_TARGET, Submission, Writer, send};
use crate::store::redb::watch::Commit;
use crate::store::{Error, Op, Outcome, Revision};

/// The largest number of operations that may be only in the journal. With more, the checkpoint would delay the next
/// transactions for too long.
const MAX_UNCOMMITTED_OPERATIONS: usize = 1024;

/// A batch that is durable, but that neither its callers nor the watches know of yet.
pub(super) struct WrittenBatch {
    /// The response to each transaction, in the order of the batch.
    responses: Vec<Result<Outcome, Error>>,
    /// The events for the watches. `None` if the batch has changed nothing.
    changes: Option<Commit>,
}

impl Writer {
    /// Applies a batch and makes it durable, publishes its events and responds to the callers. Empties the batch.
    pub(super) fn handle_batch(&mut self, batch: &mut Vec<Submission>) {
        if batch.is_empty() {
            return;
        }
        if self.shared.is_closed() {
            refuse_all(batch, || self.shared.closed_error());
            return;
        }
        if self.shared.space.is_full() {
            let has_space_again = self.shared.space.try_create_reserve();
            if has_space_again {
                tracing::info!(target: LOG_TARGET, "the store's disk has space again");
            }
        }
        match self.write_batch(batch) {
            Err(Error::NoSpace) => self.retry_on_full_disk(batch),
            written => self.finish_batch(batch, written),
        }
    }

    /// Tells the watches and the callers how a batch has ended. Any error except a full disk closes the store. Empties the
    /// batch.
    pub(super) fn finish_batch(
        &mut self,
        batch: &mut Vec<Submission>,
        written: Result<WrittenBatch, Error>,
    ) {
        match written {
            Ok(WrittenBatch { responses, changes }) => {
                // This comes first, so that the store's revision includes a transaction when its caller gets the response.
                if let Some(changes) = changes {
                    self.publish(changes);
                }
                for (submission, response) in batch.drain(..).zip(responses) {
                    respond(submission, response);
                }
            },
            Err(Error::NoSpace) => refuse_all(batch, || Error::NoSpace),
            Err(err) => {
                self.fail(&err);
                refuse_all(batch, || self.shared.closed_error());
            },
        }
    }

    /// Advances the revision to the end of a durable batch, and gives its events to the watches.
    fn publish(&mut self, changes: Commit) {
        self.revision = changes.last;
        self.shrink_schedule.count_deleted(changes.deleted_bytes());
        // The events must be in the window before the new revision wakes the watches.
        self.shared.window.push(changes);
        self.shared.published.send_replace(self.revision);
    }

    /// Applies a batch and makes it durable. After an error nothing of the batch is stored.
    ///
    /// An error also drops the open write transaction, with the earlier batches that are only in the journal. So the
    /// caller must then either enter the full state, which replays the journal, or close the store.
    pub(super) fn write_batch(&mut self, batch: &[Submission]) -> Result<WrittenBatch, Error> {
        let is_full = self.shared.space.is_full();
        let uses_journal = !is_full && self.journal.is_some();
        let mut uncommitted = match self.uncommitted.take() {
            Some(uncommitted) => uncommitted,
            None => self.begin()?,
        };
        let mut responses = Vec::with_capacity(batch.len());
        let mut revision = self.revision;
        let mut events = Vec::with_capacity(batch.len());
        self.journal_entry.clear();
        let mut tables = Tables::open(&uncommitted.write, &mut self.buffers)?;
        for Submission { compares, ops, .. } in batch {
            if is_full && only_puts(ops) {
                responses.push(Err(Error::NoSpace));
                continue;
            }
            let revision_before = revision;
            let outcome = tables.apply(compares, ops, &mut revision, &mut events)?;
            responses.push(Ok(outcome));
            // A replay counts one revision for each transaction, so those without a change stay out of the journal.
            if uses_journal && revision > revision_before {
                self.journal_entry.push(ops);
            }
        }
        // The tables borrow the write transaction, which cannot be moved or committed while they are open.
        drop(tables);
        uncommitted.count_events(&events);
        // If nothing has changed, there is nothing to sync.
        if revision == self.revision {
            self.uncommitted = Some(uncommitted);
            return Ok(WrittenBatch {
                responses,
                changes: None,
            });
        }
        let is_in_journal = uses_journal && self.write_journal(&uncommitted);
        if is_in_journal {
            self.uncommitted = Some(uncommitted);
        } else {
            self.commit_bypassing_journal(uncommitted.write, revision)?;
        }
        let changes = Some(Commit {
            last: revision,
            events,
        });
        Ok(WrittenBatch { responses, changes })
    }

    /// Makes a batch that is not in the journal durable, by a commit to the database.
    fn commit_bypassing_journal(
        &mut self,
        mut write: WriteTransaction,
        revision: Revision,
    ) -> Result<(), Error> {
        // redb silently drops a damaged last commit unless it had two phases. A journal would reveal that loss, so the
        // slower second phase is only needed without one.
        write.set_two_phase_commit(self.journal.is_none());
        self.commit_and_reset_journal(write, revision)?;
        if let Some(journal) = &self.journal
            && let Err(error) = journal.record_commit(revision)
        {
            tracing::warn!(target: LOG_TARGET, error = %error, "the journal of the store cannot be written");
        }
        Ok(())
    }

    /// Syncs the entry to the journal. Returns `false` if the database has to be committed instead.
    fn write_journal(&mut self, uncommitted: &Uncommitted) -> bool {
        let Some(journal) = &mut self.journal else {
            return false;
        };
        // The callers are told of their success before the checkpoint, so the disk must have space for that checkpoint.
        let has_disk_space = self.shared.space.has_free(uncommitted.bytes);
        let is_checkpoint_due = uncommitted.operations > MAX_UNCOMMITTED_OPERATIONS;
        if is_checkpoint_due || !has_disk_space || !journal.has_space(&self.journal_entry) {
            return false;
        }
        let written = journal.append(self.revision, &self.journal_entry);
        if let Err(error) = &written {
            tracing::warn!(target: LOG_TARGET, error = %error, "the journal of the store cannot be written");
        }
        written.is_ok()
    }
}

/// Whether a transaction has puts but no deletions. A full disk refuses such transactions.
fn only_puts(ops: &[Op]) -> bool {
    !ops.is_empty() && ops.iter().all(|op| matches!(op, Op::Put(..)))
}

/// Responds to every caller of a batch with an error, and empties the batch.
fn refuse_all(batch: &mut Vec<Submission>, error: impl Fn() -> Error) {
    for submission in batch.drain(..) {
        respond(submission, Err(error()));
    }
}

/// Responds to a caller, if it still waits.
fn respond(submission: Submission, result: Result<Outcome, Error>) {
    send(submission.response, result);
}
