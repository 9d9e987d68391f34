//! The one thread that writes to the embedded store. This file has its commands, its state and its loop.
//!
//! The thread takes all queued transactions as a *batch*, applies them in order, and syncs them to the *journal*, which is
//! a write-ahead log. Then it publishes their events to the watches and responds to the callers. The slower commit to the
//! database, called a *checkpoint*, happens when the journal is full and before others read the database. Between
//! batches, the thread *compacts*: it removes the history of old revisions.
//!
//! The writer is in one of three states:
//!
//! - *Normal*, as described above.
//! - *Full*, while `shared.space.is_full()`. A write has failed for lack of space, and [`full_disk`] says what follows.
//! - *Closed*, while `shared.is_closed()`. Any other error leads here, through [`Writer::fail`]. Every later call fails.
//!
//! | module | what it does |
//! |---|---|
//! | `batch` | makes a batch durable, and responds to its callers |
//! | `transaction` | applies one transaction to the tables |
//! | `checkpoint` | commits to the database what is only in the journal |
//! | `catch_up` | applies the journal to a database that has just been opened |
//! | `compaction` | removes history |
//! | `full_disk` | keeps deletions working when the disk is full |
//! | `revision_times` | stores the times of revisions |

mod batch;
mod catch_up;
mod checkpoint;
mod compaction;
mod full_disk;
mod revision_times;
mod transaction;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;

use tokio::sync::{mpsc, oneshot};

pub(super) use self::catch_up::replay;
use self::checkpoint::Uncommitted;
use self::compaction::Compaction;
use self::full_disk::ShrinkSchedule;
use self::transaction::Buffers;
use super::Shared;
use super::journal::{Entry, Journal};
use super::tables::{META, META_JOURNAL, failure, io_failure};
use crate::store::{Compare, Error, Op, Outcome, Revision, RevisionTime};

/// The target of the log lines of this module, which its children use too, so that log filters need only one name.
const LOG_TARGET: &str = module_path!();

/// Most transactions in one batch, so that the first callers of a long queue do not wait for all of it.
const MAX_BATCH_TRANSACTIONS: usize = 1024;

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
        shrink_schedule: ShrinkSchedule::AtOnce,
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

/// The state of the thread. Its methods are spread over the child modules.
struct Writer {
    shared: Arc<Shared>,
    /// The revision of the last durable transaction.
    revision: Revision,
    /// The size of redb's page cache, which is needed to open the database again.
    cache_bytes: usize,
    /// `None` in memory, or if the disk was full at the start.
    journal: Option<Journal>,
    /// What the next checkpoint commits. `None` until a batch follows the last checkpoint.
    uncommitted: Option<Uncommitted>,
    /// The journal entry of the batch that is being applied.
    journal_entry: Entry,
    /// The compaction that is under way, if any.
    compaction: Option<Compaction>,
    /// When a full disk is next worth a compaction that shrinks the file.
    shrink_schedule: ShrinkSchedule,
    buffers: Buffers,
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
    ///
    /// Each round writes the queued transactions, then makes one checkpoint for all who have asked for it, and then
    /// removes at most one piece of history. So a long compaction delays a transaction only by one piece.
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
                    // The store has been dropped, and the queue is empty.
                    self.close();
                    return;
                }
            }
            for command in commands.drain(..) {
                match command {
                    Command::Txn(submission) => batch.push(submission),
                    Command::Checkpoint(response) => checkpoint_waiters.push(response),
                    Command::Compact(boundary, response) => {
                        // Earlier transactions go first, because `boundary` may be the revision of one of them.
                        self.handle_batch(&mut batch);
                        self.start_compaction(boundary, response);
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
            self.start_compaction_if_space_is_short();
            self.compact_piece();
        }
    }

    /// Commits everything to the database, and then deletes the journal. If that commit fails, the journal stays, so that
    /// the next start can replay it.
    fn close(&mut self) {
        self.checkpoint_or_fail();
        if self.shared.is_closed() || !self.shared.is_database_current() {
            return;
        }
        if let Err(error) = self.remove_journal() {
            tracing::warn!(%error, "the journal of the store cannot be deleted");
        }
    }

    /// Marks the database as closed, and then deletes the journal. In the other order, a crash could leave a database that
    /// names a missing journal, which looks like lost writes.
    fn remove_journal(&self) -> Result<(), Error> {
        let write = self.begin()?.write;
        let mut meta = write.open_table(META).map_err(failure)?;
        meta.remove(META_JOURNAL).map_err(failure)?;
        drop(meta);
        write.commit().map_err(failure)?;
        self.shared.space.remove_journal().map_err(io_failure)
    }

    /// Logs the error and closes the store, so that all later calls fail.
    fn fail(&self, err: &Error) {
        let error: &dyn std::error::Error = err;
        tracing::error!(error, "the store has failed");
        self.shared.close(format!("it failed before: {err}"));
    }
}

/// Responds to a caller. It is no error if the caller has stopped waiting.
fn send<T>(to: oneshot::Sender<T>, value: T) {
    drop(to.send(value));
}
