//! Watches of the embedded store. They read recent events from a [`Window`], which keeps the latest commits in memory, and
//! older events from the database. The writer never waits for them.
//!
//! The function [`blocking`], which runs a read of the database on another thread, also serves the store's other reads.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::Stream;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::Shared;
use super::tables::unavailable_without_cause;
use crate::store::{Batch, Error, Event, Record, Revision};

/// The number of events after which a batch ends.
const BATCH_EVENTS: usize = 1024;
/// Estimated memory of an event without its key and values, in bytes.
const EVENT_BYTES: usize = 256;

/// The events of the transactions that were synced to disk together.
#[derive(Debug)]
pub(super) struct Commit {
    /// Revision of its last transaction.
    pub(super) last: Revision,
    /// In order of revision.
    pub(super) events: Vec<Event>,
}

impl Commit {
    /// Bytes of the deleted values.
    pub(super) fn deleted_bytes(&self) -> usize {
        self.events
            .iter()
            .filter(|event| event.current.is_none())
            .filter_map(|event| event.previous.as_ref())
            .map(|record| record.value.len())
            .sum()
    }

    /// The estimated memory that the commit takes, in bytes.
    fn bytes(&self) -> usize {
        let value_bytes = |record: Option<&Record>| record.map_or(0, |record| record.value.len());
        self.events
            .iter()
            .map(|event| {
                let values =
                    value_bytes(event.current.as_ref()) + value_bytes(event.previous.as_ref());
                EVENT_BYTES + event.key.len() + values
            })
            .sum()
    }
}

/// The latest commits, in memory. They may take at most `capacity` bytes.
#[derive(Debug)]
pub(super) struct Window {
    commits: RwLock<Commits>,
    capacity: usize,
}

#[derive(Debug)]
struct Commits {
    /// Every change after this revision is in `queue`.
    complete_after: Revision,
    /// The commits with their sizes, oldest first.
    queue: VecDeque<(usize, Arc<Commit>)>,
    /// The sum of these sizes.
    bytes: usize,
}

impl Window {
    pub(super) fn new(revision: Revision, capacity: usize) -> Self {
        let commits = Commits {
            complete_after: revision,
            queue: VecDeque::new(),
            bytes: 0,
        };
        Self {
            commits: RwLock::new(commits),
            capacity,
        }
    }

    /// Adds a commit, and removes the oldest ones if they are too large together.
    pub(super) fn push(&self, commit: Commit) {
        let bytes = commit.bytes();
        let mut dropped = Vec::new();
        let mut commits = self.commits.write();
        commits.queue.push_back((bytes, Arc::new(commit)));
        commits.bytes += bytes;
        while commits.bytes > self.capacity {
            let Some((bytes, commit)) = commits.queue.pop_front() else {
                break;
            };
            commits.bytes -= bytes;
            commits.complete_after = commit.last;
            dropped.push(commit);
        }
        drop(commits);
        // Outside of the lock, because freeing many values takes long.
        drop(dropped);
    }

    /// Events after a revision and up to `upto`. The batch has whole commits, and ends early after [`BATCH_EVENTS`].
    ///
    /// Returns `None` if the window has already dropped some of these events, or has no commit in this range. The caller
    /// then reads the database.
    fn read(&self, prefix: &str, after: Revision, upto: Revision) -> Option<Batch> {
        let mut taken: Vec<Arc<Commit>> = Vec::new();
        {
            let commits = self.commits.read();
            if after < commits.complete_after {
                return None;
            }
            let first = commits
                .queue
                .partition_point(|(_, commit)| commit.last <= after);
            let mut events = 0;
            for (_, commit) in commits.queue.range(first..) {
                if commit.last > upto || events >= BATCH_EVENTS {
                    break;
                }
                events += commit.events.len();
                taken.push(Arc::clone(commit));
            }
        }
        let revision = taken.last()?.last;
        // `after` may lie inside the first commit, which can have several revisions.
        let events = taken
            .iter()
            .flat_map(|commit| &commit.events)
            .filter(|event| event.revision > after && event.key.starts_with(prefix))
            .cloned()
            .collect();
        Some(Batch { revision, events })
    }
}

/// The state that a watch keeps from one batch to the next.
struct Watcher {
    shared: Arc<Shared>,
    prefix: Arc<str>,
    /// All events up to this revision are delivered.
    after: Revision,
    /// The last revision whose events the writer has made available.
    published: watch::Receiver<Revision>,
    /// The first batch is special: the start is checked before it, and it is sent even if there are no events.
    first_batch_sent: bool,
    /// Whether an error was delivered, which is the last item of the stream.
    ended: bool,
}

/// See [`Store::watch`](crate::store::Store::watch). The first batch comes at once. It is empty if there are no newer
/// events.
pub(super) fn stream(
    shared: Arc<Shared>,
    prefix: &str,
    after: Revision,
) -> impl Stream<Item = Result<Batch, Error>> + Send + 'static {
    let watcher = Watcher {
        published: shared.published.subscribe(),
        shared,
        prefix: Arc::from(prefix),
        after,
        first_batch_sent: false,
        ended: false,
    };
    futures::stream::unfold(watcher, |mut watcher| async move {
        if watcher.ended {
            return None;
        }
        let next = watcher.next().await;
        watcher.ended = next.is_err();
        Some((next, watcher))
    })
}

impl Watcher {
    /// Waits for the next batch. After the store was closed, it delivers the remaining events, and then an error.
    async fn next(&mut self) -> Result<Batch, Error> {
        // Without this, a watch that always has events would never yield to other tasks.
        tokio::task::consume_budget().await;
        if !self.first_batch_sent {
            self.check_start().await?;
        }
        loop {
            // This marks the revision as seen, so `changed` below returns for anything later, and also for a close.
            let upto = *self.published.borrow_and_update();
            if upto > self.after {
                let batch = match self.shared.window.read(&self.prefix, self.after, upto) {
                    Some(batch) => batch,
                    None => self.read_database(upto).await?,
                };
                self.after = batch.revision;
                self.first_batch_sent = true;
                return Ok(batch);
            }
            if !self.first_batch_sent {
                self.first_batch_sent = true;
                return Ok(Batch {
                    revision: self.after,
                    events: Vec::new(),
                });
            }
            if !self.shared.is_closed() {
                let changed = self.published.changed().await;
                if changed.is_ok() {
                    continue;
                }
            }
            // The store has ended. First deliver what was published before that.
            if *self.published.borrow() <= self.after {
                return Err(self.shared.closed_error());
            }
        }
    }

    /// Fails if the watch starts at a revision that is compacted or does not exist yet.
    async fn check_start(&self) -> Result<(), Error> {
        let revision = self.shared.revision();
        let oldest = self.shared.oldest();
        if self.after < oldest {
            return Err(Error::Compacted {
                asked: self.after,
                oldest,
            });
        }
        // The revision may still exist, because a commit is in the database shortly before the writer announces it. So
        // the database decides.
        if self.after > revision {
            let after = self.after;
            let shared = Arc::clone(&self.shared);
            blocking(move || shared.read(super::history::revision_range)?.check(after)).await?;
        }
        Ok(())
    }

    async fn read_database(&self, upto: Revision) -> Result<Batch, Error> {
        let shared = Arc::clone(&self.shared);
        let prefix = Arc::clone(&self.prefix);
        let after = self.after;
        blocking(move || {
            shared.read(|database| {
                super::history::events(database, &prefix, after, upto, BATCH_EVENTS)
            })
        })
        .await
    }
}

/// Runs a read on a thread that may block.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(err) if err.is_panic() => std::panic::resume_unwind(err.into_panic()),
        Err(_) => Err(unavailable_without_cause("the process is shutting down")),
    }
}
