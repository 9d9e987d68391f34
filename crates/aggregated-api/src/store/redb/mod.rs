//! The store for servers with one replica: an embedded redb database, in a file or in memory.
//!
//! | module | what it does |
//! |---|---|
//! | `writer` | the thread that writes transactions and compacts |
//! | `journal` | transactions that are durable, but not in the database yet |
//! | `history` | reads, at any revision that is kept |
//! | `watch` | watches, which share the events of the latest commits |
//! | `tables` | the format of the database |
//! | `opening`, `overlay` | opening a file, and checking it |
//! | `recovery` | replaying the journal, and what happens if it is damaged |
//! | `read_only_disk` | opening the files without changing them |
//! | `restore` | making a database from a snapshot |
//! | `disk_reserve` | space for deletions on a full disk |

mod disk_reserve;
mod history;
mod journal;
mod opening;
mod overlay;
mod read_only_disk;
mod recovery;
mod restore;
mod tables;
mod watch;
mod writer;

#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use ::redb::Database;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::RwLock;
use tokio::sync::{mpsc, oneshot};

use self::disk_reserve::{Disk, DiskSpace, FileDisk, MemoryDisk};
pub use self::opening::OpenProgress;
use self::read_only_disk::ReadOnlyDisk;
use self::recovery::Recovery;
use self::tables::{unavailable, unavailable_without_cause};
use self::watch::Window;
use self::writer::{Command, Submission};
use super::{
    Batch, Compare, Error, Listing, Op, Outcome, Record, Revision, RevisionTime, Store, limits,
};

/// Sizes of a [`RedbStore`].
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Size of the page cache, in bytes.
    pub cache_bytes: usize,
    /// Bytes of recent events in memory, which all watches share. Watches that need older events read the database.
    pub window_bytes: usize,
    /// Bytes of transactions that can be queued. More of them fail with [`Error::Unavailable`].
    pub queue_bytes: usize,
    /// Bytes on disk that are reserved for deletions when the disk is full. They are in a second file with the suffix
    /// `.reserve`.
    pub reserve_bytes: u64,
    /// How long to wait until another process releases the lock on the file. After a process is killed, this takes a
    /// moment.
    pub lock_wait: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            window_bytes: 16 << 20,
            queue_bytes: 128 << 20,
            reserve_bytes: 8 << 20,
            lock_wait: Duration::from_secs(10),
        }
    }
}

/// A [`Store`] on redb. Dropping it commits what is queued and closes the file.
///
/// While it is open, a second file with the suffix `.journal` has the latest transactions. After a crash, opening the
/// store needs both files.
///
/// A transaction that changes nothing, for example because it only deletes absent keys, gets no revision of its own.
/// It returns the current one.
///
/// When the disk is almost full, the older half of the history is removed; when it is full, all of it. If that is not
/// enough, transactions with puts fail with [`Error::NoSpace`], unless they also delete a key. After any other disk
/// error the content of the file is unknown, and every call fails until the store is opened again.
pub struct RedbStore {
    shared: Arc<Shared>,
    commands: Option<mpsc::UnboundedSender<Command>>,
    writer: Option<JoinHandle<()>>,
    queue_bytes: usize,
}

impl fmt::Debug for RedbStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedbStore")
            .field("revision", &self.shared.revision())
            .field("oldest", &self.shared.oldest())
            .finish_non_exhaustive()
    }
}

/// State that the store shares with its writer and its watches.
struct Shared {
    /// `None` while the database is opened again, and after it is closed.
    database: RwLock<Option<Database>>,
    /// The last revision in the database. Later ones are only in the journal.
    database_revision: AtomicU64,
    /// The last revision that is *published*, which means that it is durable and watches can read its events. A change of
    /// it wakes the watches.
    published: tokio::sync::watch::Sender<Revision>,
    /// The queue of the writer. The sender is weak, so that the writer ends when the store is dropped.
    commands: mpsc::WeakUnboundedSender<Command>,
    /// The oldest revision that has not been compacted.
    oldest: AtomicU64,
    /// The events of the latest commits, for watches.
    window: Window,
    /// The size of the transactions that wait for the writer.
    queued_bytes: Arc<AtomicUsize>,
    space: Arc<DiskSpace>,
    /// The reason why the store was closed. Once it is set, every call fails.
    closed: OnceLock<String>,
}

impl Shared {
    fn revision(&self) -> Revision {
        *self.published.borrow()
    }

    /// Whether the database has all published transactions.
    fn is_database_current(&self) -> bool {
        self.database_revision.load(Ordering::Acquire) >= self.revision()
    }

    fn oldest(&self) -> Revision {
        self.oldest.load(Ordering::Acquire)
    }

    fn is_closed(&self) -> bool {
        self.closed.get().is_some()
    }

    fn closed_error(&self) -> Error {
        unavailable_without_cause(
            self.closed
                .get()
                .map_or("it has been closed", String::as_str),
        )
    }

    /// Makes all later calls fail. Watches end after the published events.
    fn close(&self, why: String) {
        if self.closed.set(why).is_ok() {
            self.published.send_modify(|_| ());
        }
    }

    /// Asks the writer to commit what is only in the journal, and waits for that. Blocks the thread.
    fn wait_for_checkpoint(&self) -> Result<(), Error> {
        let (response, receiver) = oneshot::channel();
        self.commands
            .upgrade()
            .ok_or_else(|| self.closed_error())?
            .send(Command::Checkpoint(response))
            .map_err(|_| self.closed_error())?;
        receiver.blocking_recv().map_err(|_| self.closed_error())
    }

    /// Waits until the database has all published transactions, then reads it. Blocks the thread.
    fn read<T>(&self, work: impl FnOnce(&Database) -> Result<T, Error>) -> Result<T, Error> {
        if !self.is_database_current() {
            self.wait_for_checkpoint()?;
        }
        if self.is_closed() {
            return Err(self.closed_error());
        }
        work(
            self.database
                .read()
                .as_ref()
                .ok_or_else(|| self.closed_error())?,
        )
    }
}

impl RedbStore {
    /// Opens the database in a file, or creates it. The folder must exist. Blocks the thread.
    ///
    /// The whole file is read and checked. If the last writes may be lost, for example because the journal is missing
    /// after a crash, the store logs a warning and [skips revisions](super::REVISION_SKIP).
    ///
    /// # Errors
    /// [`Error::Corrupt`] when the file or its journal is damaged, or not of this store; neither is changed then.
    /// [`Error::Unavailable`] when another process has it open, or a newer version has written it.
    pub fn open(path: impl Into<PathBuf>, options: Options) -> Result<Self, Error> {
        Self::open_reporting(path, options, |_| ())
    }

    /// Opens the database like [`Self::open`], and calls `report` before each step that can take long.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_reporting(
        path: impl Into<PathBuf>,
        options: Options,
        report: impl Fn(OpenProgress) + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let path = path.into();
        let disk = Arc::new(FileDisk::new(path.clone()));
        let space = Arc::new(DiskSpace::new(disk, options.reserve_bytes));
        let report: opening::Report = Arc::new(report);
        let (database, recovery) =
            opening::wait_for_lock(&path, options.lock_wait, &report, || {
                opening::open(&space, options.cache_bytes, &report)
            })?;
        Self::start(space, database, recovery, options)
    }

    /// Opens the database in a file like [`Self::open`], but changes and creates no file, so the volume may be read-only.
    /// Repairs and writes stay in memory, and are lost when the store is dropped. Blocks the thread.
    ///
    /// # Errors
    /// As [`Self::open`], and if the file does not exist.
    pub fn open_copy(path: &Path, options: Options) -> Result<Self, Error> {
        let silent: opening::Report = Arc::new(|_| ());
        let open = || ReadOnlyDisk::open(path.to_owned());
        let disk = opening::wait_for_lock(path, options.lock_wait, &silent, open)?;
        Self::on_disk(Arc::new(disk), options)
    }

    /// A store in memory.
    ///
    /// # Errors
    /// It is not expected to fail.
    pub fn in_memory(options: Options) -> Result<Self, Error> {
        Self::on_disk(Arc::new(MemoryDisk::default()), options)
    }

    /// A store on a disk that no other process uses.
    fn on_disk(disk: Arc<dyn Disk>, options: Options) -> Result<Self, Error> {
        let silent: opening::Report = Arc::new(|_| ());
        let space = Arc::new(DiskSpace::new(disk, options.reserve_bytes));
        let (database, recovery) = opening::open(&space, options.cache_bytes, &silent)?;
        Self::start(space, database, recovery, options)
    }

    /// Recovers an opened database from its journal, and starts the writer thread.
    fn start(
        space: Arc<DiskSpace>,
        database: Database,
        recovery: Recovery,
        options: Options,
    ) -> Result<Self, Error> {
        let Options {
            cache_bytes,
            window_bytes,
            queue_bytes,
            reserve_bytes: _,
            lock_wait: _,
        } = options;
        let reopen = || opening::open_database(&space, cache_bytes);
        let (database, journal) = recovery.run(&space, database, reopen)?;
        let revisions = history::revision_range(&database)?;
        let (commands, queue) = mpsc::unbounded_channel();
        let shared = Arc::new(Shared {
            database: RwLock::new(Some(database)),
            database_revision: AtomicU64::new(revisions.revision),
            published: tokio::sync::watch::Sender::new(revisions.revision),
            commands: commands.downgrade(),
            oldest: AtomicU64::new(revisions.oldest),
            window: Window::new(revisions.revision, window_bytes),
            queued_bytes: Arc::default(),
            space,
            closed: OnceLock::new(),
        });
        let writer = writer::spawn(Arc::clone(&shared), queue, cache_bytes, journal)
            .map_err(|err| unavailable("its writer thread cannot be started", err))?;
        Ok(Self {
            shared,
            commands: Some(commands),
            writer: Some(writer),
            queue_bytes,
        })
    }

    fn send(&self, command: Command) -> Result<(), Error> {
        let closed = || self.shared.closed_error();
        let commands = self.commands.as_ref().ok_or_else(closed)?;
        commands.send(command).map_err(|_| closed())
    }
}

impl Drop for RedbStore {
    fn drop(&mut self) {
        self.commands = None;
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            tracing::error!("the store's writer thread had panicked");
        }
    }
}

#[async_trait::async_trait]
impl Store for RedbStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, Error> {
        // The read takes less time than a switch to a blocking thread. So it runs on this thread, unless it would have
        // to wait for the writer.
        if self.shared.is_closed() {
            return Err(self.shared.closed_error());
        }
        if self.shared.is_database_current()
            && let Some(database) = self.shared.database.try_read()
        {
            return history::get(
                database
                    .as_ref()
                    .ok_or_else(|| self.shared.closed_error())?,
                key,
            );
        }
        let shared = Arc::clone(&self.shared);
        let key = key.to_owned();
        watch::blocking(move || shared.read(|database| history::get(database, &key))).await
    }

    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, Error> {
        let shared = Arc::clone(&self.shared);
        let prefix = prefix.to_owned();
        let from = from.map(str::to_owned);
        // A list can take a second or more.
        watch::blocking(move || {
            shared.read(|database| history::list(database, &prefix, at, from.as_deref(), limit))
        })
        .await
    }

    async fn txn(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Outcome, Error> {
        let bytes = limits::check(self.max_transaction_bytes(), &compares, &ops)?;
        let queued = self.shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let (response, receiver) = oneshot::channel();
        let submission = Submission {
            compares,
            ops,
            response,
            _size: writer::QueuedBytes::new(bytes, &self.shared.queued_bytes),
        };
        if queued > self.queue_bytes {
            return Err(unavailable_without_cause(&format!(
                "{queued} bytes of transactions wait for the disk already; try again later"
            )));
        }
        // Nothing may be awaited before this: transactions are ordered by their first polls.
        self.send(Command::Txn(submission))?;
        receiver
            .await
            .unwrap_or_else(|_| Err(self.shared.closed_error()))
    }

    fn watch(&self, prefix: &str, after: Revision) -> BoxStream<'static, Result<Batch, Error>> {
        watch::stream(Arc::clone(&self.shared), prefix, after).boxed()
    }

    fn revision(&self) -> Revision {
        self.shared.revision()
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let (response, receiver) = oneshot::channel();
        self.send(Command::Compact(revision, response))?;
        receiver
            .await
            .unwrap_or_else(|_| Err(self.shared.closed_error()))
    }

    async fn record_revision_time(&self, time: RevisionTime) -> Result<(), Error> {
        let (response, receiver) = oneshot::channel();
        self.send(Command::RecordRevisionTime(time, response))?;
        receiver
            .await
            .unwrap_or_else(|_| Err(self.shared.closed_error()))
    }

    async fn revision_times(&self) -> Result<Vec<RevisionTime>, Error> {
        let shared = Arc::clone(&self.shared);
        watch::blocking(move || shared.read(history::revision_times)).await
    }

    fn size_bytes(&self) -> u64 {
        self.shared.space.used_bytes()
    }

    fn capacity_bytes(&self) -> u64 {
        self.shared.space.capacity_bytes()
    }

    fn is_full(&self) -> bool {
        self.shared.space.is_full()
    }
}
