//! The *followers* of the present leader: the other replicas, which forward writes to it. Each stores the fingerprint
//! of its certificate, so that the leader accepts their requests. The *epoch* is a number that grows with each new
//! leader.
//!
//! The replicas do not use a shared secret in the store, because anyone who reads a backup could then act as any user.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use aggregated_api::replicas;
use aggregated_api::store::{Compare, Error, Op, Store};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use super::{EPOCH, Epoch};

/// The prefix of the followers' keys. The epoch comes next, so a new leader does not accept the followers of an
/// earlier one, of which some may have ended long ago.
const PREFIX: &str = "/internal/allocator/followers/";
/// How many old keys are deleted in one transaction.
const DELETES_PER_TRANSACTION: usize = 100;

fn key(epoch: u64, fingerprint: &str) -> String {
    format!("{PREFIX}{epoch}/{fingerprint}")
}

/// Makes the leader of `epoch` accept requests of the replica with this fingerprint.
pub(super) async fn register(
    store: &dyn Store,
    epoch: u64,
    fingerprint: &str,
) -> Result<(), Error> {
    let put = Op::Put(key(epoch, fingerprint).into(), Bytes::new());
    store.txn(Vec::new(), vec![put]).await.map(drop)
}

/// Deletes the followers of earlier leaders. `epoch` is the version of [`EPOCH`] that this leader wrote.
pub(super) async fn delete_earlier(store: &dyn Store, epoch: u64) -> Result<(), Error> {
    let present = key(epoch, "");
    let mut from = PREFIX.to_owned();
    loop {
        let listing = store
            .list(PREFIX, None, Some(&from), Some(DELETES_PER_TRANSACTION))
            .await?;
        let deletes: Vec<_> = listing
            .records
            .iter()
            .filter(|record| !record.key.starts_with(&present))
            .map(|record| Op::Delete(Arc::clone(&record.key)))
            .collect();
        if !deletes.is_empty() {
            let is_leader = Compare::Version(EPOCH.into(), epoch);
            store.txn(vec![is_leader], deletes).await?;
        }
        // The next page begins with the first possible key after this one.
        match listing.records.last() {
            Some(last) if listing.more => from = format!("{}\0", last.key),
            Some(_) | None => return Ok(()),
        }
    }
}

/// The followers of this process, while it is the leader.
pub struct Followers {
    store: Arc<dyn Store>,
    epoch: Epoch,
    /// Fingerprints that were found in the store.
    known: Mutex<HashSet<String>>,
}

impl Followers {
    pub(super) fn new(store: Arc<dyn Store>, epoch: Epoch) -> Self {
        Self {
            store,
            epoch,
            known: Mutex::default(),
        }
    }
}

#[async_trait]
impl replicas::Followers for Followers {
    async fn contains(&self, fingerprint: &str) -> Result<bool, Error> {
        let epoch = self.epoch.load(Ordering::Acquire);
        if epoch == 0 {
            return Ok(false); // This process is not the leader.
        }
        if self.known.lock().contains(fingerprint) {
            return Ok(true);
        }
        let is_stored = self.store.get(&key(epoch, fingerprint)).await?.is_some();
        if is_stored {
            self.known.lock().insert(fingerprint.to_owned());
        }
        Ok(is_stored)
    }
}
