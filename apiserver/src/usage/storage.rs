//! Writes the daily sums to the store, reads them at the start, and deletes old ones.
//!
//! A write has the whole sums and not their growth, so it can be repeated if its outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::{Error, Op};
use crawl_api::usage::{KEPT_DAYS, first_day};
use futures::StreamExt;

use super::{DayKey, Usage, first_key, until_midnight};

/// It is followed by `DAY/NAMESPACE`. Versions up to 0.3.0 do not read these keys.
const KEY_PREFIX: &str = "/internal/usage/";
/// This is less than a third of the shortest ttl, so a kill loses at most one renewal of each lease.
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

impl Usage {
    pub(crate) async fn restore(&self) -> Result<(), Error> {
        for stored in self.store.list(KEY_PREFIX, None, None, None).await?.records {
            let corrupt = |cause: &str| Error::Corrupt(format!("{}: {cause}", stored.key));
            let key = parse_key(&stored.key).ok_or_else(|| corrupt("the key has no day"))?;
            let sums = serde_json::from_slice(&stored.value)
                .map_err(|error| corrupt(&error.to_string()))?;
            self.state.lock().days.insert(key, Arc::new(sums));
        }
        Ok(())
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
            let result = self.delete_old_days().await.and(self.save().await);
            if let (Err(error), false) = (&result, has_warned) {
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
        let writes: Vec<_> = unsaved.into_iter().map(|key| self.save_day(key)).collect();
        let results = futures::stream::iter(writes).buffer_unordered(CONCURRENT_WRITES);
        results.collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn save_day(&self, key: DayKey) -> Result<(), Error> {
        let Some(sums) = self.state.lock().days.get(&key).cloned() else {
            return Ok(());
        };
        let value =
            serde_json::to_vec(&*sums).map_err(|error| Error::Corrupt(error.to_string()))?;
        let put = Op::Put(store_key(&key), value.into());
        self.store.txn(Vec::new(), vec![put]).await?;
        let mut state = self.state.lock();
        // A count during the write has made a copy, which remains unsaved.
        if state
            .days
            .get(&key)
            .is_some_and(|now| Arc::ptr_eq(now, &sums))
        {
            state.unsaved.remove(&key);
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
            let mut state = self.state.lock();
            state.unsaved.remove(&key);
            let deleted = state.days.remove(&key).unwrap_or_default();
            for pool in deleted.pools() {
                let mut later = state.days.iter().filter(|(other, _)| other.1 == key.1);
                if !later.any(|(_, sums)| sums.pools().any(|used| used == pool)) {
                    self.counters.remove(&key.1, pool);
                }
            }
        }
        Ok(())
    }
}
