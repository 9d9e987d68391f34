//! Writes *end records*, and replays them at the start.
//!
//! The daily sums are saved only every few seconds. If the server is killed in between, the next report of a lease makes
//! up for the loss. A lease that has given up its proxy sends no such report, so its last totals are stored at once, in
//! an end record. [`cleanup`](super::cleanup) deletes the record when the saved sums include it.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::{CommitHook, TxnExtras};
use aggregated_api::store::{Error, Record, Revision};

use super::{END_PREFIX, decode, put};
use crate::allocator::lease::LeaseKey;
use crate::proxy_traffic::totals_of_traffic;
use crate::usage::Usage;
use crate::usage::ledger::{EndRecord, StoredEnd};

/// A guard that lives as long as a write with an [`EndRecord`]. Even after a failed write the record may exist, so
/// dropping the guard always tells the ledger of it, for a later delete. That takes the lock of the usage, so the guard
/// must not be dropped while that is held.
struct PendingEndRecord {
    usage: Arc<Usage>,
    namespace: Arc<str>,
    record: StoredEnd,
}

impl CommitHook for PendingEndRecord {
    /// A commit needs nothing beyond the drop.
    fn committed(self: Box<Self>, _: Revision) {}
}

impl Drop for PendingEndRecord {
    fn drop(&mut self) {
        if let Some(ledger) = self.usage.state.lock().ledgers.get_mut(&self.namespace) {
            ledger.end_records.push(self.record.clone());
        }
    }
}

impl Usage {
    /// Adds the counts of a stored end record that the restored sums lack.
    pub(super) fn replay_end_record(&self, stored: Record, now: Duration) -> Result<(), Error> {
        let record: EndRecord = decode(&stored)?;
        let after_prefix = stored.key.trim_start_matches(END_PREFIX);
        let namespace: Arc<str> = after_prefix.split('/').next().unwrap_or_default().into();
        let mut state = self.state.lock();
        let ledger = state.ledgers.entry(Arc::clone(&namespace)).or_default();
        ledger.end_records.push(StoredEnd {
            key: stored.key,
            snapshot: record.snapshot,
        });
        let unsaved = totals_of_traffic(ledger.replay(&record, now));
        self.add_to(state, &namespace, record.account, unsaved);
        Ok(())
    }

    /// What a write that takes the proxy from a lease must contain, so that a kill cannot lose its last counts. The
    /// caller adds it to that write. It is empty if the lease has no unsaved counts.
    pub(crate) fn keep_last_counts(self: &Arc<Self>, lease: &LeaseKey) -> TxnExtras {
        self.end_record_write(lease).unwrap_or_default()
    }

    /// The write of a lease's end record. Returns `None` if the lease has no unsaved counts.
    fn end_record_write(self: &Arc<Self>, lease: &LeaseKey) -> Option<TxnExtras> {
        let namespace = &lease.namespace;
        let record = self
            .state
            .lock()
            .ledgers
            .get(namespace)?
            .end_record(&lease.uid)?;
        let key: Arc<str> = format!(
            "{END_PREFIX}{namespace}/{:x}-{}",
            record.binding, record.snapshot
        )
        .into();
        Some(TxnExtras {
            ops: vec![put(Arc::clone(&key), &record).ok()?],
            ..TxnExtras::with_hook(PendingEndRecord {
                usage: Arc::clone(self),
                namespace: Arc::clone(namespace),
                record: StoredEnd {
                    key,
                    snapshot: record.snapshot,
                },
            })
        })
    }

    /// Stores the last counts of a lease that its holder is about to delete, in a write of their own. If that
    /// fails, they are still in memory.
    pub(crate) async fn store_last_counts(self: &Arc<Self>, lease: &LeaseKey) {
        let TxnExtras { ops, on_commit, .. } = self.keep_last_counts(lease);
        // `on_commit` is the `PendingEndRecord`. It acts when it is dropped, so it must live until the write has ended.
        let has_unsaved_counts = on_commit.is_some();
        if has_unsaved_counts {
            drop(self.store.txn(Vec::new(), ops).await);
        }
    }
}
