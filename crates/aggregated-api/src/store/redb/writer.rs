//! The one thread that writes to the embedded store.
//!
//! It takes all queued transactions as a batch, applies them in order, and syncs them to the journal, which is a
//! write-ahead log. Then it publishes their events to the watches and responds to the callers. The slower commit to the
//! database, called a checkpoint, happens when the journal is full and before others read the database. Between batches,
//! the thread compacts the history.
//!
//! The writer is in one of three states:
//!
//! - *Normal*, as described above.
//! - *Full*, after a write has failed for lack of space. The disk's reserve is freed, batches are committed directly to
//!   the database, and transactions that have only puts are refused. This ends when the reserve fits on the disk again.
//! - *Closed*, after any other error. Every later call fails.

mod compaction;
mod transaction;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use ::redb::{Database, WriteTransaction};
use tokio::sync::{mpsc, oneshot};

use self::compaction::Compaction;
use self::transaction::{Buffers, Tables};
use super::Shared;
use super::history::revision_range;
use super::journal::{Entry, Journal};
use super::opening::open_database;
use super::tables::{
    CLOSED_FORMAT, META, META_FORMAT, META_JOURNAL, META_REVISION, failure, io_failure,
};
use super::watch::Commit;
use crate::store::{Compare, Error, Event, Op, Outcome, Revision, RevisionTime};

/// Most transactions in one batch, so that the first callers of a long queue do not wait for all of it.
const MAX_BATCH_TRANSACTIONS: usize = 1024;

/// The largest number of operations that may be only in the journal. With more, the checkpoint would delay the next
/// transactions for too long.
const MAX_UNCOMMITTED_OPERATIONS: usize = 1024;

/// An estimate of the bytes that redb writes for one operation, not counting its values.
const PAGE_BYTES_PER_OPERATION: usize = 16 << 10;

/// An entry of the queue.
pub(super) enum Command {
    Txn(Submission),
    /// Commits to the database what is only in the journal. After an error the store is closed.
    Checkpoint(oneshot::Sender<()>),
    /// Removes the history up to and including a revision.
    Compact(Revision, oneshot::Sender<Result<(), Error>>),
    RecordRevisionTime(RevisionTime, oneshot::Sender<Result<(), Error>>),
}

/// A transaction and its waiting caller.
pub(super) struct Submission {
    pub(super) compares: Vec<Compare>,
    pub(super) ops: Vec<Op>,
    pub(super) response: oneshot::Sender<Result<Outcome, Error>>,
    /// Counts the transaction's size as queued for as long as the submission exists.
    pub(super) _size: QueuedBytes,
}

/// Whether a transaction has puts but no deletions. A full disk refuses such transactions.
fn only_puts(ops: &[Op]) -> bool {
    !ops.is_empty() && ops.iter().all(|op| matches!(op, Op::Put(..)))
}

/// Counts the bytes of a queued transaction until it is dropped.
pub(super) struct QueuedBytes {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl QueuedBytes {
    /// `bytes` must be part of `total` already.
    pub(super) fn new(bytes: usize, total: &Arc<AtomicUsize>) -> Self {
        Self {
            bytes,
            total: Arc::clone(total),
        }
    }
}

impl Drop for QueuedBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Starts the writer. It ends when the store is dropped and the queue is empty.
pub(super) fn spawn(
    shared: Arc<Shared>,
    queue: mpsc::UnboundedReceiver<Command>,
    cache_bytes: usize,
    journal: Option<Journal>,
) -> std::io::Result<JoinHandle<()>> {
    let writer = Writer {
        revision: shared.revision(),
        shared,
        cache_bytes,
        journal,
        uncommitted: None,
        journal_entry: Entry::default(),
        compaction: None,
        deleted_bytes: usize::MAX,
        buffers: Buffers::default(),
    };
    // In a thread of its own, because it mostly waits for the disk.
    std::thread::Builder::new()
        .name("store-writer".to_owned())
        .spawn(move || {
            let _close = CloseOnDrop(Arc::clone(&writer.shared));
            writer.run(queue);
        })
}

struct Writer {
    shared: Arc<Shared>,
    /// The revision of the last durable transaction.
    revision: Revision,
    cache_bytes: usize,
    /// `None` in memory, or if the disk was full at the start.
    journal: Option<Journal>,
    /// What the next checkpoint commits. `None` until a batch follows the last checkpoint.
    uncommitted: Option<Uncommitted>,
    /// The journal entry of the batch that is being applied.
    journal_entry: Entry,
    compaction: Option<Compaction>,
    /// The bytes of the values that were deleted since the last compaction on a full disk. It starts at `usize::MAX`, so
    /// that the first such compaction is not delayed.
    deleted_bytes: usize,
    buffers: Buffers,
}

/// The open write transaction of redb. It has the store's transactions that are durable only in the journal so far.
struct Uncommitted {
    write: WriteTransaction,
    operations: usize,
    /// Estimated bytes that the commit writes.
    bytes: usize,
}

impl Uncommitted {
    /// Adds the events of a batch to the number of operations and to the estimated size.
    fn count_events(&mut self, events: &[Event]) {
        self.operations += events.len();
        let records = events
            .iter()
            .flat_map(|event| [&event.current, &event.previous]);
        let values = records.flatten().map(|record| record.value.len());
        // redb rounds the pages of a value up to a power of two.
        self.bytes += values.sum::<usize>() * 2 + events.len() * PAGE_BYTES_PER_OPERATION;
    }
}

/// A batch that is durable, but that neither its callers nor the watches know of yet.
struct WrittenBatch {
    /// The response to each transaction, in the order of the batch.
    responses: Vec<Result<Outcome, Error>>,
    /// The events for the watches. `None` if the batch has changed nothing.
    changes: Option<Commit>,
}

/// Closes the store when the writer ends, also by a panic.
struct CloseOnDrop(Arc<Shared>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close("it has been closed".to_owned());
        *self.0.database.write() = None;
    }
}

impl Writer {
    /// Handles commands until the store is dropped.
    fn run(mut self, mut queue: mpsc::UnboundedReceiver<Command>) {
        let mut commands = Vec::new();
        let mut batch = Vec::new();
        let mut checkpoint_waiters = Vec::new();
        self.resume_compaction();
        loop {
            // During a compaction there is work to do, so the thread does not wait for commands.
            if self.compaction.is_some() {
                while commands.len() < MAX_BATCH_TRANSACTIONS
                    && let Ok(command) = queue.try_recv()
                {
                    commands.push(command);
                }
            } else {
                let received = queue.blocking_recv_many(&mut commands, MAX_BATCH_TRANSACTIONS);
                if received == 0 {
                    self.close();
                    return;
                }
            }
            for command in commands.drain(..) {
                match command {
                    Command::Txn(submission) => batch.push(submission),
                    Command::Checkpoint(response) => checkpoint_waiters.push(response),
                    Command::Compact(upto, response) => {
                        // Earlier transactions go first, because `upto` may be the revision of one of them.
                        self.handle_batch(&mut batch);
                        self.start_compaction(upto, response);
                    },
                    Command::RecordRevisionTime(time, response) => {
                        self.record_revision_time(time, response);
                    },
                }
            }
            self.handle_batch(&mut batch);
            if !checkpoint_waiters.is_empty() {
                self.checkpoint_or_fail();
                for response in checkpoint_waiters.drain(..) {
                    send(response, ());
                }
            }
            self.compact_early();
            self.compact_piece();
        }
    }

    /// Commits everything to the database, and then deletes the journal.
    fn close(&mut self) {
        self.checkpoint_or_fail();
        if self.shared.is_closed() || !self.shared.is_database_current() {
            return;
        }
        if let Err(error) = self.remove_journal() {
            tracing::warn!(%error, "the journal of the store cannot be deleted");
        }
    }

    /// Marks the database as closed, and deletes the journal.
    fn remove_journal(&self) -> Result<(), Error> {
        let write = self.begin()?.write;
        let mut meta = write.open_table(META).map_err(failure)?;
        meta.remove(META_JOURNAL).map_err(failure)?;
        meta.insert(META_FORMAT, CLOSED_FORMAT).map_err(failure)?;
        drop(meta);
        write.commit().map_err(failure)?;
        self.shared.space.remove_journal().map_err(io_failure)
    }

    /// Makes a checkpoint, and closes the store if that fails.
    fn checkpoint_or_fail(&mut self) {
        if self.shared.is_closed() {
            return;
        }
        if let Err(err) = self.checkpoint() {
            self.fail(&err);
        }
    }

    /// Applies a batch and makes it durable, publishes its events and responds to the callers. Empties the batch.
    fn handle_batch(&mut self, batch: &mut Vec<Submission>) {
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
                tracing::info!("the store's disk has space again");
            }
        }
        match self.write_batch(batch) {
            Err(Error::NoSpace) => self.retry_on_full_disk(batch),
            written => self.finish_batch(batch, written),
        }
    }

    /// Handles a batch for which the disk had no space: removes the history, and tries again. Empties the batch.
    fn retry_on_full_disk(&mut self, batch: &mut Vec<Submission>) {
        let made_room = self.make_room();
        if made_room.is_ok() && batch.len() > 1 {
            // Smaller commits need less space, so that at least deletions succeed.
            let mut second_half = batch.split_off(batch.len() / 2);
            self.handle_batch(batch);
            self.handle_batch(&mut second_half);
            return;
        }
        let written = made_room.and_then(|()| self.write_batch(batch));
        // After another failed write, the database has to be opened again.
        if matches!(written, Err(Error::NoSpace))
            && let Err(err) = self.reopen_full()
        {
            self.fail(&err);
        }
        self.finish_batch(batch, written);
    }

    /// Tells the watches and the callers how a batch has ended. Any error except a full disk closes the store. Empties the
    /// batch.
    fn finish_batch(&mut self, batch: &mut Vec<Submission>, written: Result<WrittenBatch, Error>) {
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
        self.deleted_bytes = self.deleted_bytes.saturating_add(changes.deleted_bytes());
        self.shared.window.push(changes);
        self.shared.published.send_replace(self.revision);
    }

    /// Applies a batch and makes it durable. After an error nothing of the batch is stored.
    fn write_batch(&mut self, batch: &[Submission]) -> Result<WrittenBatch, Error> {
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
            tracing::warn!(%error, "the journal of the store cannot be written");
        }
        Ok(())
    }

    /// Begins a write transaction of redb.
    fn begin(&self) -> Result<Uncommitted, Error> {
        let guard = self.shared.database.read();
        let database = guard.as_ref().ok_or_else(|| self.shared.closed_error())?;
        Ok(Uncommitted {
            write: database.begin_write().map_err(failure)?,
            operations: 0,
            bytes: 0,
        })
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
            tracing::warn!(%error, "the journal of the store cannot be written");
        }
        written.is_ok()
    }

    /// Commits everything up to `revision` to the database, after which the journal's entries are no longer needed.
    fn commit_and_reset_journal(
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

    /// Commits to the database what is only in the journal.
    fn checkpoint(&mut self) -> Result<(), Error> {
        let Some(Uncommitted { write, .. }) = self.uncommitted.take() else {
            return Ok(());
        };
        if self.shared.is_database_current() {
            return write.abort().map_err(failure);
        }
        match self.commit_and_reset_journal(write, self.revision) {
            Err(Error::NoSpace) => self.reopen_full(),
            other => other,
        }
    }

    /// Handles a write that failed on a full disk: frees the reserved space, and opens the database again. If that fails,
    /// the store is closed.
    fn reopen_full(&mut self) -> Result<(), Error> {
        self.uncommitted = None;
        self.try_reopen_full().map_err(|err| {
            self.fail(&err);
            self.shared.closed_error()
        })
    }

    /// Does the work of [`Self::reopen_full`], and leaves its errors to the caller.
    fn try_reopen_full(&mut self) -> Result<(), Error> {
        if self.shared.space.sync_failed() {
            return Err(super::unavailable_without_cause(
                "the disk became full while data was being synced to it",
            ));
        }
        if !self.shared.space.is_full() {
            tracing::warn!("the store's disk is full");
        }
        self.shared.space.set_full().map_err(io_failure)?;
        // Readers wait for this lock until the database is open again. The old handle must be closed first, because it
        // has the file locked.
        let mut database = self.shared.database.write();
        *database = None;
        let opened = open_database(&self.shared.space, self.cache_bytes)?;
        if let Some(journal) = &mut self.journal {
            catch_up_with_journal(&opened, journal)?;
        }
        let revision = revision_range(&opened)?.revision;
        if revision != self.revision {
            return Err(Error::Corrupt(format!(
                "revision {revision} was found where {} had been written",
                self.revision
            )));
        }
        self.shared
            .database_revision
            .store(revision, Ordering::Release);
        *database = Some(opened);
        Ok(())
    }

    /// Logs the error and closes the store, so that all later calls fail.
    fn fail(&self, err: &Error) {
        let error: &dyn std::error::Error = err;
        tracing::error!(error, "the store has failed");
        self.shared.close(format!("it failed before: {err}"));
    }
}

/// Commits to a database what it lacks from the journal.
fn catch_up_with_journal(database: &Database, journal: &mut Journal) -> Result<(), Error> {
    let mut revision = revision_range(database)?.revision;
    let transactions = journal.read(revision)?.transactions;
    if !transactions.is_empty() {
        let write = database.begin_write().map_err(failure)?;
        replay(&write, &transactions, &mut revision)?;
        commit_at_revision(write, revision)?;
    }
    journal.reset();
    Ok(())
}

/// Applies transactions of the journal, and counts them in `revision`.
pub(super) fn replay(
    write: &WriteTransaction,
    transactions: &[Vec<Op>],
    revision: &mut Revision,
) -> Result<(), Error> {
    let mut buffers = Buffers::default();
    let mut tables = Tables::open(write, &mut buffers)?;
    for ops in transactions {
        tables.apply(&[], ops, revision, &mut Vec::new())?;
    }
    Ok(())
}

/// Stores `revision` as the last one of the database, and syncs all changes to the disk.
fn commit_at_revision(write: WriteTransaction, revision: Revision) -> Result<(), Error> {
    write
        .open_table(META)
        .map_err(failure)?
        .insert(META_REVISION, revision)
        .map_err(failure)?;
    write.commit().map_err(failure)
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

fn send<T>(to: oneshot::Sender<T>, value: T) {
    drop(to.send(value));
}
