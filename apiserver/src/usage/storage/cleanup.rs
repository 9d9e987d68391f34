//! Removes outdated usage from memory and from the store: the sums of old days, the ledgers of namespaces that have no
//! usage any more, and the [end records](super::end_records) that the saved sums include.

use std::sync::Arc;

use aggregated_api::store::{Error, Op};
use crawl_api::usage::{KEPT_DAYS, first_day};

use super::{snapshot_key, store_key};
use crate::usage::{DayKey, State, Usage, first_key};

/// The most deletes in one transaction. By default, etcd allows 128 operations in a transaction.
const DELETES_IN_ONE_WRITE: usize = 100;

impl Usage {
    /// Forgets old totals and the ledgers of namespaces without usage. Returns the keys in the store that are no longer
    /// needed: the snapshots of those ledgers, and the end records that a stored snapshot includes.
    fn forget_old_totals(&self) -> Vec<Arc<str>> {
        let has_proxy = |uid: &str| self.allocator.lease(uid).is_some();
        let mut outdated = Vec::new();
        let mut state = self.state.lock();
        let State { ledgers, days, .. } = &mut *state;
        ledgers.retain(|namespace, ledger| {
            ledger.forget_old(has_proxy, self.clock.elapsed());
            let is_unused = ledger.is_empty() && days.keys().all(|(_, other)| other != namespace);
            if is_unused {
                outdated.push(snapshot_key(namespace));
                return false;
            }
            let last_saved = ledger.last_saved;
            let included = ledger
                .end_records
                .extract_if(.., |record| record.snapshot <= last_saved);
            outdated.extend(included.map(|record| record.key));
            true
        });
        outdated
    }

    /// Removes what the ledgers no longer need, from memory and from the store.
    pub(super) async fn prune_ledgers(&self) -> Result<(), Error> {
        let mut outdated = self.forget_old_totals();
        // An end record that was written twice is listed twice.
        outdated.sort_unstable();
        outdated.dedup();
        // What is left after a failure does no harm, and is deleted after the next start.
        for keys in outdated.chunks(DELETES_IN_ONE_WRITE) {
            let deletes = keys.iter().cloned().map(Op::Delete).collect();
            self.store.txn(Vec::new(), deletes).await?;
        }
        Ok(())
    }

    /// Deletes the days beyond [`KEPT_DAYS`]. Each leaves the store before it leaves memory, so that a failed delete is
    /// tried again.
    pub(super) async fn delete_old_days(&self) -> Result<(), Error> {
        let first_kept = first_key(first_day(KEPT_DAYS, self.clock.now()));
        let oldest = || self.state.lock().days.keys().next().cloned();
        while let Some(key) = oldest().filter(|key| *key < first_kept) {
            self.store
                .txn(Vec::new(), vec![Op::Delete(store_key(&key))])
                .await?;
            self.forget_day(&key);
        }
        Ok(())
    }

    /// Removes the sums of a day from memory, and the metrics of the pools that its namespace has not used since.
    fn forget_day(&self, key: &DayKey) {
        let mut state = self.state.lock();
        state.unsaved.remove(key);
        let deleted = state.days.remove(key).unwrap_or_default();
        let (_, namespace) = key;
        for pool in deleted.pools() {
            let is_used_later = state
                .days
                .iter()
                .filter(|((_, other), _)| other == namespace)
                .any(|(_, sums)| sums.pools().any(|used| used == pool));
            if !is_used_later {
                self.counters.remove(namespace, pool);
            }
        }
    }
}
