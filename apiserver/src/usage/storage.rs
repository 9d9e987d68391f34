//! Writes the daily sums and their [ledgers](super::ledger) to the store, reads them at the start, and deletes old ones.
//!
//! A ledger has the running totals that holders have reported. A *snapshot* is its stored form, and an *end record* has the
//! last totals of a lease that gave up its proxy between two snapshots.
//!
//! A write has the whole sums and not their growth, so it can be repeated if its outcome is unknown.
//!
//! A namespace's day is one record, so more leases or sites cause no more writes, and no request waits for them.
//!
//! This file has the keys, the start and the periodic save. [`end_records`] writes and replays the end records, and
//! [`cleanup`] deletes what is outdated.

mod cleanup;
mod end_records;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::pages::read_each;
use aggregated_api::store::{Error, Op, Record};
use futures::StreamExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::day::DaySums;
use super::ledger::Ledger;
use super::{DayKey, Usage, until_midnight};

/// The key of a day's sums is this prefix and `DAY/NAMESPACE`.
const KEY_PREFIX: &str = "/internal/usage/";
/// The key of a ledger's snapshot is this prefix and `NAMESPACE`.
const SNAPSHOT_PREFIX: &str = "/internal/usage-totals/";
/// The key of an end record is this prefix and `NAMESPACE/BINDING-SNAPSHOT`.
const END_PREFIX: &str = "/internal/usage-ends/";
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

impl Usage {
    /// Reads the sums and the snapshots, and adds what the end records have beyond them. The end records must come
    /// last, because they are compared with the snapshots and added to the sums.
    pub(crate) async fn restore(&self) -> Result<(), Error> {
        let store = &*self.store;
        let now = self.clock.elapsed();
        self.state.lock().restored_at = now;
        read_each(store, KEY_PREFIX, None, |stored| {
            let key =
                parse_key(&stored.key).ok_or_else(|| corrupt(&stored, "the key has no day"))?;
            self.state.lock().days.insert(key, decode(&stored)?);
            Ok(())
        })
        .await?;
        read_each(store, SNAPSHOT_PREFIX, None, |stored| {
            let namespace = stored.key.trim_start_matches(SNAPSHOT_PREFIX).into();
            let ledgers = &mut self.state.lock().ledgers;
            ledgers
                .entry(namespace)
                .or_default()
                .restore(decode(&stored)?);
            Ok(())
        })
        .await?;
        read_each(store, END_PREFIX, None, |stored| {
            self.replay_end_record(stored, now)
        })
        .await
    }

    /// Keeps the store up to date. While it fails, the sums stay in memory and budgets still hold.
    pub(crate) async fn keep_saving(self: Arc<Self>) {
        // Only the first failure in a row is logged.
        let mut has_warned = false;
        loop {
            // The timer starts before the work, so that a slow store does not stretch the interval.
            let next_round = self
                .clock
                .sleep(WRITE_INTERVAL.min(until_midnight(self.clock.now())));
            // A new day may have begun.
            self.enforce_budgets();
            // Each step runs even if an earlier one has failed. Pruning follows the save, because a stored snapshot
            // is what makes end records outdated.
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
            next_round.await;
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
        self.save_while_locked().await
    }

    /// Deletes a day from the store, and writes other sums in the same transaction.
    pub(super) async fn replace_stored_day(
        &self,
        key: &DayKey,
        replacement: Option<(&DayKey, &DaySums)>,
    ) -> Result<(), Error> {
        let mut ops = vec![Op::Delete(store_key(key))];
        if let Some((key, sums)) = replacement {
            ops.push(put(store_key(key), sums)?);
        }
        self.store.txn(Vec::new(), ops).await.map(drop)
    }

    /// Does the work of [`Self::save`] for a caller that holds the lock `saving`.
    pub(super) async fn save_while_locked(&self) -> Result<(), Error> {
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
}
