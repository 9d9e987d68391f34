//! Writes the daily sums and their [ledgers](super::ledger) to the store, reads them at the start, and deletes old ones.
//!
//! A ledger has the running totals that holders have reported. A *snapshot* is its stored form, and an *end record* has the
//! last totals of a lease that gave up its proxy between two snapshots.
//!
//! A write has the whole sums and not their growth, so it can be repeated if its outcome is unknown.
//!
//! A namespace's day is one record, so more leases or sites cause no more writes, and no request waits for them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::{CommitHook, TxnExtras};
use aggregated_api::store::{Error, Op, Record, Revision};
use crawl_api::usage::{KEPT_DAYS, first_day};
use futures::StreamExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ledger::{EndRecord, Ledger, StoredEnd};
use super::{DayKey, State, Usage, first_key, until_midnight};
use crate::allocator::lease::LeaseKey;
use crate::proxy_traffic::totals_of_traffic;

/// The key of a day's sums is this prefix and `DAY/NAMESPACE`. Versions up to 0.3.0 do not read these keys.
const KEY_PREFIX: &str = "/internal/usage/";
/// The key of a ledger's snapshot is this prefix and `NAMESPACE`. Versions up to 0.4.0 do not read these keys.
const SNAPSHOT_PREFIX: &str = "/internal/usage-totals/";
/// The key of an end record is this prefix and `NAMESPACE/BINDING-SNAPSHOT`. Versions up to 0.4.0 do not read these keys.
const END_PREFIX: &str = "/internal/usage-ends/";
/// The most deletes in one transaction. By default, etcd allows 128 operations in a transaction.
const DELETES_IN_ONE_WRITE: usize = 100;
/// The time between two saves. It is less than a third of the shortest ttl, which is the time between two renewals. So if
/// the process is killed, a client that sends no totals loses at most the counts of one renewal.
const WRITE_INTERVAL: Duration = Duration::from_secs(3);
const CONCURRENT_WRITES: usize = 16;
/// How long a process that stops waits for the store.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(3);

fn store_key((day, namespace): &DayKey) -> Arc<str> {
    format!("{KEY_PREFIX}{day}/{namespace}").into()
}

fn parse_key(key: &str) -> Option<DayKey> {
    let (day, namespace) = key.strip_prefix(KEY_PREFIX)?.split_once('/')?;
    Some((day.parse().ok()?, namespace.into()))
}

fn snapshot_key(namespace: &str) -> Arc<str> {
    format!("{SNAPSHOT_PREFIX}{namespace}").into()
}

fn put(key: Arc<str>, value: &impl Serialize) -> Result<Op, Error> {
    let value = serde_json::to_vec(value).map_err(|error| Error::Corrupt(error.to_string()))?;
    Ok(Op::Put(key, value.into()))
}

fn corrupt(stored: &Record, cause: impl std::fmt::Display) -> Error {
    Error::Corrupt(format!("{}: {cause}", stored.key))
}

fn decode<T: DeserializeOwned>(stored: &Record) -> Result<T, Error> {
    serde_json::from_slice(&stored.value).map_err(|error| corrupt(stored, error))
}

/// A write with an [`EndRecord`]. Whatever its outcome is, the record may exist afterwards, and must be deleted in time.
struct PendingEndRecord {
    usage: Arc<Usage>,
    namespace: Arc<str>,
    record: StoredEnd,
}

impl CommitHook for PendingEndRecord {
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
    /// Reads the sums and the snapshots, and adds what the end records have beyond them.
    pub(crate) async fn restore(&self) -> Result<(), Error> {
        let list = |prefix: &'static str| self.store.list(prefix, None, None, None);
        let now = self.clock.elapsed();
        self.state.lock().restored_at = now;
        for stored in list(KEY_PREFIX).await?.records {
            let key =
                parse_key(&stored.key).ok_or_else(|| corrupt(&stored, "the key has no day"))?;
            self.state.lock().days.insert(key, decode(&stored)?);
        }
        for stored in list(SNAPSHOT_PREFIX).await?.records {
            let namespace = stored.key.trim_start_matches(SNAPSHOT_PREFIX).into();
            let ledgers = &mut self.state.lock().ledgers;
            ledgers
                .entry(namespace)
                .or_default()
                .restore(decode(&stored)?);
        }
        for stored in list(END_PREFIX).await?.records {
            self.replay_end_record(stored, now)?;
        }
        Ok(())
    }

    /// Adds the counts of a stored end record that the restored sums lack.
    fn replay_end_record(&self, stored: Record, now: Duration) -> Result<(), Error> {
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

    /// What a write that takes the proxy from a lease must contain, so that a kill cannot lose its last counts.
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

    /// Stores the last counts of a lease that its holder is about to delete. If that fails, they are still in memory.
    pub(crate) async fn store_last_counts(self: &Arc<Self>, lease: &LeaseKey) {
        let TxnExtras { ops, on_commit, .. } = self.keep_last_counts(lease);
        // The hook acts when it is dropped, so it must live until the write has ended.
        let has_unsaved_counts = on_commit.is_some();
        if has_unsaved_counts {
            drop(self.store.txn(Vec::new(), ops).await);
        }
    }

    /// Keeps the store up to date. While it fails, the sums stay in memory and budgets still hold.
    pub(crate) async fn keep_saving(self: Arc<Self>) {
        let mut has_warned = false;
        loop {
            let next = self
                .clock
                .sleep(WRITE_INTERVAL.min(until_midnight(self.clock.now())));
            // A new day may have begun.
            self.enforce_budgets();
            // Each step runs even if an earlier one has failed.
            let deleted = self.delete_old_days().await;
            let saved = self.save().await;
            let pruned = self.prune_ledgers().await;
            let result = deleted.and(saved).and(pruned);
            if let Err(error) = &result
                && !has_warned
            {
                tracing::warn!(%error, "the daily usage cannot be stored, trying again");
            }
            has_warned = result.is_err();
            next.await;
        }
    }

    /// Writes what is left. Call it after the last request, while this replica is still the leader.
    pub async fn save_at_stop(&self) {
        let error = tokio::select! {
            saved = self.save() => saved.err().map(|error| error.to_string()),
            () = self.clock.sleep(LAST_WRITE_TIMEOUT) => Some("the store does not answer".to_owned()),
        };
        if let Some(error) = error {
            tracing::warn!(error, "the latest usage is lost");
        }
    }

    /// Writes all changed sums, even if some fail.
    async fn save(&self) -> Result<(), Error> {
        let _saving = self.saving.lock().await;
        let unsaved = self.state.lock().unsaved.clone();
        let namespaces: BTreeSet<_> = unsaved
            .into_iter()
            .map(|(_, namespace)| namespace)
            .collect();
        let writes: Vec<_> = namespaces
            .into_iter()
            .map(|it| self.save_namespace(it))
            .collect();
        let results = futures::stream::iter(writes).buffer_unordered(CONCURRENT_WRITES);
        let finished: Vec<_> = results.collect().await;
        finished.into_iter().collect()
    }

    /// Writes the changed sums of a namespace and a snapshot of its ledger in one transaction.
    async fn save_namespace(&self, namespace: Arc<str>) -> Result<(), Error> {
        // Both are taken under one lock, so that the snapshot has exactly the totals that the sums contain.
        let (days, snapshot) = {
            let mut state = self.state.lock();
            let days: Vec<_> = state
                .unsaved
                .iter()
                .filter(|(_, of_namespace)| *of_namespace == namespace)
                .filter_map(|key| Some((key.clone(), Arc::clone(state.days.get(key)?))))
                .collect();
            let snapshot = state.ledgers.get_mut(&namespace).map(Ledger::take_snapshot);
            (days, snapshot)
        };
        let sums = days.iter().map(|(key, sums)| put(store_key(key), sums));
        let totals = snapshot.iter().map(|it| put(snapshot_key(&namespace), it));
        let ops = sums.chain(totals).collect::<Result<_, _>>()?;
        self.store.txn(Vec::new(), ops).await?;
        let mut state = self.state.lock();
        if let Some((ledger, snapshot)) = state.ledgers.get_mut(&namespace).zip(snapshot) {
            ledger.last_saved = snapshot.number;
        }
        for (key, sums) in days {
            // If requests were added during the write, the state has a changed copy of the sums, which remains unsaved.
            let is_unchanged = state
                .days
                .get(&key)
                .is_some_and(|present| Arc::ptr_eq(present, &sums));
            if is_unchanged {
                state.unsaved.remove(&key);
            }
        }
        Ok(())
    }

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
    async fn prune_ledgers(&self) -> Result<(), Error> {
        let mut outdated = self.forget_old_totals();
        // What is left after a failure does no harm, and is deleted after the next start.
        outdated.sort_unstable();
        outdated.dedup();
        for keys in outdated.chunks(DELETES_IN_ONE_WRITE) {
            let deletes = keys.iter().cloned().map(Op::Delete).collect();
            self.store.txn(Vec::new(), deletes).await?;
        }
        Ok(())
    }

    async fn delete_old_days(&self) -> Result<(), Error> {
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
