//! The interface to the store: a durable, ordered key-value store with revisions and watches.
//!
//! Each committed transaction has a revision, which is the `resourceVersion` of the object that it changes. Revisions
//! survive restarts and never decrease, but may have gaps. A watch resumes after a revision. So a transaction may
//! change **at most one served object** (a key under [`SERVED_PREFIX`]), and any number of internal keys.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use http::StatusCode;
use jiff::Timestamp;

use crate::error::ApiError;

pub mod compactor;
#[doc(hidden)]
pub mod contract;
pub mod etcd;
mod limits;
pub mod pages;
pub mod redb;
pub mod snapshot;
pub mod testing;
pub mod transform;

pub use crate::schema::resource_info::SERVED_PREFIX;

/// Keys with this prefix need no history. Watches, and lists of earlier revisions, may leave them out.
pub const INTERNAL_PREFIX: &str = "/internal/";

/// Number of a committed transaction. 0 means that there is none.
pub type Revision = u64;

/// A store that may have lost writes continues at a revision above this one, and above all that it may have used. The
/// embedded store does so by itself. For etcd, it is the `--bump-revision` of a restore.
pub const REVISION_SKIP: Revision = 1_000_000_000;

/// One key with its value at some revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Arc<str>,
    /// The written value.
    pub value: Bytes,
    /// Revision at which the key was created, after its last deletion.
    pub create_revision: Revision,
    /// Revision of the last put.
    pub mod_revision: Revision,
    /// Number of puts since the creation; 1 for a new key. Unlike the revision, it is known before the put is
    /// committed, so that a caller can queue several puts of one key.
    pub version: u64,
}

/// A condition of a transaction. If one fails, nothing is changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compare {
    /// The key has this `mod_revision`. 0 means that the key does not exist.
    ModRevision(Arc<str>, Revision),
    /// The key has this `version`. 0 means that the key does not exist.
    Version(Arc<str>, u64),
}

/// A change in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Sets a key.
    Put(Arc<str>, Bytes),
    /// Deletes a key. Deleting an absent key changes nothing.
    Delete(Arc<str>),
}

/// Result of [`Store::txn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The transaction is durable and has this revision.
    Committed(Revision),
    /// A comparison failed; nothing changed.
    Conflict,
}

/// Result of [`Store::list`].
#[derive(Clone, Debug)]
pub struct Listing {
    /// Records in key order.
    pub records: Vec<Record>,
    /// The revision at which the records were read.
    pub revision: Revision,
    /// Whether more records follow the last one.
    pub more: bool,
}

/// A change of one key.
#[derive(Clone, Debug)]
pub struct Event {
    /// Revision of the change.
    pub revision: Revision,
    /// The key.
    pub key: Arc<str>,
    /// The new record, or `None` if the key was deleted.
    pub current: Option<Record>,
    /// The record before the change, or `None` if the key was created.
    pub previous: Option<Record>,
}

/// The next events of a watch. A batch without events only reports that the watch has reached `revision`.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The watch has delivered all events up to this revision.
    pub revision: Revision,
    /// In order of revision.
    pub events: Vec<Event>,
}

/// A time at which a revision was the latest one. The [`compactor`] uses it to find out how old the history is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionTime {
    /// Wall clock time, in milliseconds.
    pub at: Timestamp,
    /// The revision.
    pub revision: Revision,
}

/// An error of the store.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The requested revision has been compacted.
    #[error("revision {asked} has been compacted; the oldest kept one is {oldest}")]
    Compacted {
        /// The requested revision.
        asked: Revision,
        /// Oldest revision that can be read or watched.
        oldest: Revision,
    },
    /// The requested revision does not exist yet.
    #[error("revision {asked} has not been reached; the current one is {current}")]
    Future {
        /// The requested revision.
        asked: Revision,
        /// Current revision.
        current: Revision,
    },
    /// A transaction exceeds the limits that hold on every backend.
    #[error("transaction refused: {0}")]
    Limit(String),
    /// The disk or etcd's quota is full. Transactions without puts still work. On etcd, the transaction that
    /// reaches the quota may be committed although it fails with this error, because etcd checks the quota before
    /// and after it applies a transaction (`quotaApplierV3.Txn` in `server/etcdserver/apply`).
    #[error("the store is out of space; delete objects or enlarge its volume")]
    NoSpace,
    /// The data are damaged.
    #[error("the store's data is damaged: {0}")]
    Corrupt(String),
    /// A value cannot be read with the present configuration, for example because its encryption key is missing.
    #[error("a stored value cannot be read: {0}")]
    Unreadable(String),
    /// The backend cannot be reached, or is closed. The outcome of a transaction is unknown.
    #[error("the store is unavailable: {message}")]
    Unavailable {
        /// What failed.
        message: String,
        /// The backend's own error.
        #[source]
        source: Option<Box<dyn std::error::Error + Send + Sync>>,
    },
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        match error {
            Error::Compacted { .. } => {
                Self::expired("The resourceVersion for the provided list is too old.")
            },
            Error::Future { asked, current } => Self::resource_version_too_large(asked, current),
            Error::Limit(_) => Self::bad_request(text),
            Error::NoSpace => Self::new(
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                text,
            ),
            Error::Corrupt(_) => Self::internal("the store's data is damaged", text),
            Error::Unreadable(_) => Self::internal("a stored value cannot be read", text),
            Error::Unavailable { .. } => Self::store_unavailable(text),
        }
    }
}

/// Most operations in one transaction, comparisons included.
pub const MAX_OPERATIONS: usize = 128;
/// Most bytes of keys and values in one transaction: etcd's default limit of 1.5 MiB, less 32 KiB for its encoding.
pub const MAX_TRANSACTION_BYTES: usize = 1_540_096;

/// A durable, revisioned, ordered key-value store.
#[async_trait::async_trait]
pub trait Store: Send + Sync + 'static {
    /// The current record of a key.
    async fn get(&self, key: &str) -> Result<Option<Record>, Error>;

    /// At most `limit` records with keys that start with `prefix`, in key order, beginning with the key `from`. They
    /// are as they were at revision `at`, or as they are now if it is `None`.
    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, Error>;

    /// Applies `ops` as one revision if every comparison holds. They are durable when this returns.
    ///
    /// Transactions of this process that have a key in common are applied in the order in which their futures were
    /// first polled. A transaction without operations is decided after all earlier ones. After
    /// [`Error::Unavailable`] the transaction may have been committed, or may still be.
    async fn txn(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Outcome, Error>;

    /// All changes of keys with this prefix after the revision `after`, in order and without gaps. Ends with an
    /// error when the store fails, or when the history that the watch needs is compacted.
    fn watch(&self, prefix: &str, after: Revision) -> BoxStream<'static, Result<Batch, Error>>;

    /// The last revision that this process knows. It includes every transaction and read that has returned.
    fn revision(&self) -> Revision;

    /// A revision that includes every transaction that was acknowledged before this call, also to other processes.
    /// Watches reach it soon, even if nothing changes.
    async fn current_revision(&self) -> Result<Revision, Error> {
        Ok(self.revision())
    }

    /// Removes the history up to and including `revision`. The latest value of every key stays.
    async fn compact(&self, revision: Revision) -> Result<(), Error>;

    /// Stores the time of a revision until the revision is compacted. This is not a transaction: it has no revision,
    /// and watches do not see it. The default stores nothing.
    async fn record_revision_time(&self, _time: RevisionTime) -> Result<(), Error> {
        Ok(())
    }

    /// The stored times, in order of revision.
    async fn revision_times(&self) -> Result<Vec<RevisionTime>, Error> {
        Ok(Vec::new())
    }

    /// Size on disk, in bytes.
    fn size_bytes(&self) -> u64;

    /// Bytes that the store can use on disk, including those in use.
    fn capacity_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Whether the store refuses puts because the disk is full.
    fn is_full(&self) -> bool {
        false
    }

    /// Most bytes of keys and values in one transaction. Less if encryption makes values longer.
    fn max_transaction_bytes(&self) -> usize {
        MAX_TRANSACTION_BYTES
    }
}
