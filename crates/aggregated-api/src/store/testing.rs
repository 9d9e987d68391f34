//! An in-memory store with faults that tests can switch on.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;

use async_trait::async_trait;
use futures::stream::BoxStream;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::redb::{Options, RedbStore};
use super::{Batch, Compare, Error, Listing, Op, Outcome, Record, Revision, Store};

/// An in-memory [`RedbStore`] that can be unavailable, stall, or lose responses.
pub struct FaultyStore {
    store: Arc<RedbStore>,
    down: AtomicBool,
    loses_responses: AtomicBool,
    /// Locked while the disk stalls. Transactions wait for it in their order.
    disk: Arc<Mutex<()>>,
    capacity_bytes: AtomicU64,
    records_listed: AtomicUsize,
    longest_listing: AtomicUsize,
}

/// Stalls the disk until it is dropped.
pub struct Stall(#[expect(dead_code, reason = "held until it is dropped")] OwnedMutexGuard<()>);

impl FaultyStore {
    /// An empty store without faults.
    ///
    /// # Errors
    /// The store cannot be made.
    pub fn in_memory() -> Result<Arc<Self>, Error> {
        Ok(Arc::new(Self {
            store: Arc::new(RedbStore::in_memory(Options::default())?),
            down: AtomicBool::new(false),
            loses_responses: AtomicBool::new(false),
            disk: Arc::default(),
            capacity_bytes: AtomicU64::new(u64::MAX),
            records_listed: AtomicUsize::new(0),
            longest_listing: AtomicUsize::new(0),
        }))
    }

    /// While the store is down, every call except `watch` fails.
    pub fn set_down(&self, down: bool) {
        self.down.store(down, Ordering::SeqCst);
    }

    /// While the store loses responses, it commits transactions but reports [`Error::Unavailable`].
    pub fn set_loses_responses(&self, loses_responses: bool) {
        self.loses_responses
            .store(loses_responses, Ordering::SeqCst);
    }

    /// Delays transactions until the result is dropped. Then they are committed, even if their callers were cancelled.
    pub async fn stall(&self) -> Stall {
        Stall(Arc::clone(&self.disk).lock_owned().await)
    }

    /// Sets the result of [`Store::capacity_bytes`].
    pub fn set_capacity_bytes(&self, bytes: u64) {
        self.capacity_bytes.store(bytes, Ordering::SeqCst);
    }

    /// Number of records that all lists have returned.
    pub fn records_listed(&self) -> usize {
        self.records_listed.load(Ordering::SeqCst)
    }

    /// The most records that a single list has returned.
    pub fn longest_listing(&self) -> usize {
        self.longest_listing.load(Ordering::SeqCst)
    }

    fn check(&self) -> Result<(), Error> {
        if self.down.load(Ordering::SeqCst) {
            return Err(unavailable("it is down"));
        }
        Ok(())
    }
}

fn unavailable(message: &str) -> Error {
    Error::Unavailable {
        message: message.to_owned(),
        source: None,
    }
}

/// Waits until the disk does not stall, then submits a transaction.
async fn submit(
    store: Arc<RedbStore>,
    disk: Arc<Mutex<()>>,
    compares: Vec<Compare>,
    ops: Vec<Op>,
) -> Result<Outcome, Error> {
    let guard = disk.lock_owned().await;
    let mut txn = store.txn(compares, ops);
    // The first poll queues the transaction. It happens under the lock, so that transactions keep their order.
    let polled = futures::poll!(&mut txn);
    drop(guard);
    match polled {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => txn.await,
    }
}

#[async_trait]
impl Store for FaultyStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, Error> {
        self.check()?;
        self.store.get(key).await
    }

    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, Error> {
        self.check()?;
        let listing = self.store.list(prefix, at, from, limit).await?;
        self.records_listed
            .fetch_add(listing.records.len(), Ordering::SeqCst);
        self.longest_listing
            .fetch_max(listing.records.len(), Ordering::SeqCst);
        Ok(listing)
    }

    async fn txn(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Outcome, Error> {
        self.check()?;
        let store = Arc::clone(&self.store);
        let disk = Arc::clone(&self.disk);
        let mut submission = Box::pin(submit(store, disk, compares, ops));
        // The first poll takes a place in the queue of the lock. A task does the rest, even if the caller is cancelled.
        let outcome = match futures::poll!(&mut submission) {
            Poll::Ready(outcome) => outcome,
            Poll::Pending => match tokio::spawn(submission).await {
                Ok(outcome) => outcome,
                Err(error) => Err(unavailable(&error.to_string())),
            },
        };
        if self.loses_responses.load(Ordering::SeqCst) {
            return Err(unavailable("the answer was lost"));
        }
        outcome
    }

    fn watch(&self, prefix: &str, after: Revision) -> BoxStream<'static, Result<Batch, Error>> {
        self.store.watch(prefix, after)
    }

    fn revision(&self) -> Revision {
        self.store.revision()
    }

    async fn current_revision(&self) -> Result<Revision, Error> {
        self.check()?;
        self.store.current_revision().await
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.check()?;
        self.store.compact(revision).await
    }

    fn size_bytes(&self) -> u64 {
        self.store.size_bytes()
    }

    fn capacity_bytes(&self) -> u64 {
        self.capacity_bytes.load(Ordering::SeqCst)
    }
}
