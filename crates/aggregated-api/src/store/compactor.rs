//! The task that compacts the store, which means that it removes the history of old revisions.
//!
//! The task notes from time to time which revision is the latest, and compacts up to that revision once the note is old
//! enough. Every replica runs it, but the store lets only one of them compact a revision.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use runtime_kit::clock::Clock;
use tokio::time::{Instant, MissedTickBehavior};

use super::{Error, Revision, RevisionTime, Store};

/// Shortest time for which history is kept. Clients need it to resume watches and to continue paged lists.
pub const MINIMUM_HISTORY: Duration = Duration::from_mins(5);

/// How often the compactor wakes up during the time `keep`. Each time it compacts, and notes the latest revision.
const TICKS_PER_KEEP: u32 = 5;

/// Compacts a store, so that between `keep` and 1.2 times `keep` of history remain.
///
/// The times of revisions are saved in the store, so that history is also compacted if the process restarts often. The
/// wall clock is used only for the times that earlier processes recorded.
#[derive(Debug)]
pub struct Compactor<S: ?Sized> {
    store: Arc<S>,
    keep: Duration,
    clock: Arc<dyn Clock>,
    times: RevisionTimes,
}

impl<S: Store + ?Sized> Compactor<S> {
    /// A compactor that keeps history for `keep`, or for [`MINIMUM_HISTORY`] if that is longer.
    pub fn new(store: Arc<S>, keep: Duration, clock: Arc<dyn Clock>) -> Self {
        Self {
            store,
            keep: keep.max(MINIMUM_HISTORY),
            clock,
            times: RevisionTimes::default(),
        }
    }

    /// Runs until the store is damaged, and returns that error. Other errors are logged, and compaction is tried
    /// again later.
    pub async fn run(mut self) -> Error {
        let begun = Instant::now();
        match self.store.revision_times().await {
            Ok(times) => self.times = RevisionTimes::from_stored(&times, self.clock.now()),
            Err(err @ Error::Corrupt(_)) => return err,
            Err(err) => {
                let error: &dyn std::error::Error = &err;
                tracing::warn!(
                    error,
                    "the age of the history is unknown, so it is kept as if it were new"
                );
            },
        }
        let mut ticks = tokio::time::interval(self.keep / TICKS_PER_KEEP);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let now = ticks.tick().await.duration_since(begun);
            if let Err(err) = self.compact_old(now).await {
                return err;
            }
        }
    }

    /// Compacts the history that is old enough, and records the time of the current revision. `now` is the time since the
    /// compactor started.
    ///
    /// # Errors
    /// The store is damaged.
    async fn compact_old(&mut self, now: Duration) -> Result<(), Error> {
        if let Some(revision) = self.times.newest_expired(now, self.keep) {
            let compacted = self.store.compact(revision).await;
            let succeeded =
                ignore_unless_damaged(compacted, revision, "the history was not compacted")?;
            if succeeded {
                tracing::debug!(revision, "history compacted");
                self.times.remove_until(revision);
            }
        }
        let revision = self.store.revision();
        let is_new = self.times.add(now, revision);
        if is_new {
            let at = self.clock.now();
            let recorded = self
                .store
                .record_revision_time(RevisionTime { at, revision })
                .await;
            ignore_unless_damaged(recorded, revision, "the age of the history was not stored")?;
        }
        Ok(())
    }
}

/// Returns whether `result` is a success. Damage to the store is returned as an error, and any other error is only
/// logged, with the text `warning`.
fn ignore_unless_damaged(
    result: Result<(), Error>,
    revision: Revision,
    warning: &str,
) -> Result<bool, Error> {
    match result {
        Ok(()) => Ok(true),
        Err(err @ Error::Corrupt(_)) => Err(err),
        Err(
            err @ (Error::Unavailable { .. }
            | Error::NoSpace
            | Error::Unreadable(_)
            | Error::Limit(_)
            | Error::Compacted { .. }
            | Error::Future { .. }),
        ) => {
            let error: &dyn std::error::Error = &err;
            tracing::warn!(error, revision, "{warning}");
            Ok(false)
        },
    }
}

/// Revisions with the times at which they were the latest, oldest first. Times count from the start of the
/// process, so those of earlier processes are negative.
#[derive(Debug, Default)]
struct RevisionTimes {
    times: VecDeque<(SignedDuration, Revision)>,
    /// The history is compacted up to this revision.
    compacted: Revision,
}

impl RevisionTimes {
    /// The times that earlier processes recorded. A time in the future, after the clock was set back, counts as now.
    fn from_stored(times: &[RevisionTime], now: jiff::Timestamp) -> Self {
        let times = times.iter().map(|time| {
            let age = now.duration_since(time.at).max(SignedDuration::ZERO);
            (-age, time.revision)
        });
        Self {
            times: times.collect(),
            compacted: 0,
        }
    }

    /// The newest revision that is old enough to be compacted.
    fn newest_expired(&self, now: Duration, keep: Duration) -> Option<Revision> {
        let now = signed(now);
        let keep = signed(keep);
        self.times
            .iter()
            .filter(|(at, _)| now - *at >= keep)
            .map(|(_, revision)| *revision)
            .max()
    }

    fn remove_until(&mut self, revision: Revision) {
        self.compacted = self.compacted.max(revision);
        self.times.retain(|(_, recorded)| *recorded > revision);
    }

    /// Adds the time of a revision, if it is newer than all others. Returns whether it is.
    fn add(&mut self, now: Duration, revision: Revision) -> bool {
        let newest = self
            .times
            .back()
            .map_or(self.compacted, |(_, revision)| *revision);
        if revision <= newest {
            return false;
        }
        self.times.push_back((signed(now), revision));
        true
    }
}

fn signed(duration: Duration) -> SignedDuration {
    SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX)
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use jiff::Timestamp;
    use runtime_kit::clock::SteppedClock;

    use super::*;
    use crate::store::redb::{Options, RedbStore};
    use crate::store::{Op, Outcome};

    fn compactor(store: &Arc<RedbStore>, keep: Duration) -> Compactor<RedbStore> {
        let clock = Arc::new(SteppedClock::new(Timestamp::UNIX_EPOCH));
        Compactor::new(Arc::clone(store), keep, clock)
    }

    /// The oldest revision that a watch can start from.
    async fn oldest(store: &RedbStore) -> Revision {
        match store.watch("", 0).next().await {
            Some(Err(Error::Compacted { oldest, .. })) => oldest,
            _ => 0,
        }
    }

    /// Waits until the compactor has saved the time of this revision.
    async fn until_recorded(store: &RedbStore, revision: Revision) {
        let recorded = tokio::time::timeout(Duration::from_secs(30), async {
            while store
                .revision_times()
                .await
                .unwrap()
                .iter()
                .all(|time| time.revision != revision)
            {
                tokio::task::yield_now().await;
            }
        });
        recorded.await.expect("the compactor records the revision");
    }

    async fn put(store: &RedbStore, value: &'static str) -> Revision {
        let op = Op::Put(Arc::from("key"), value.into());
        match store.txn(Vec::new(), vec![op]).await.unwrap() {
            Outcome::Committed(revision) => revision,
            Outcome::Conflict => panic!("there was nothing to conflict with"),
        }
    }

    #[tokio::test]
    async fn history_younger_than_five_minutes_is_kept_whatever_is_configured() {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let mut compactor = compactor(&store, Duration::from_secs(1));
        let first = put(&store, "one").await;
        compactor.compact_old(Duration::ZERO).await.unwrap();
        let second = put(&store, "two").await;
        // `first` was noted at second 0, and `second` is noted at second 299. Each is compacted 300 seconds later.
        compactor
            .compact_old(Duration::from_secs(299))
            .await
            .unwrap();
        assert_eq!(oldest(&store).await, 0);
        compactor.compact_old(Duration::from_mins(5)).await.unwrap();
        assert_eq!(oldest(&store).await, first);
        compactor
            .compact_old(Duration::from_secs(598))
            .await
            .unwrap();
        assert_eq!(oldest(&store).await, first);
        compactor
            .compact_old(Duration::from_secs(599))
            .await
            .unwrap();
        assert_eq!(oldest(&store).await, second);
    }

    /// Each process lives for one tick, and stores the time of its own revision. From minute 5 on, a process finds a stored
    /// time that is five minutes old, compacts that revision and removes its time. So at most five times are stored.
    #[tokio::test]
    async fn a_process_that_restarts_every_minute_compacts_after_five() {
        let folder = tempfile::tempdir().unwrap();
        let clock = Arc::new(SteppedClock::new(Timestamp::UNIX_EPOCH));
        let mut revision_of_minute = Vec::new();
        for minute in 0..8 {
            let store = RedbStore::open(folder.path().join("db"), Options::default()).unwrap();
            let store = Arc::new(store);
            revision_of_minute.push(put(&store, "value").await);
            let shared: Arc<dyn Clock> = Arc::<SteppedClock>::clone(&clock);
            let compactor = Compactor::new(Arc::clone(&store), Duration::ZERO, shared);
            let task = tokio::spawn(compactor.run());
            until_recorded(&store, revision_of_minute[minute]).await;
            task.abort();
            assert!(task.await.unwrap_err().is_cancelled());
            let expected = if minute < 5 {
                0
            } else {
                revision_of_minute[minute - 5]
            };
            assert_eq!(oldest(&store).await, expected, "in minute {minute}");
            assert_eq!(
                store.revision_times().await.unwrap().len(),
                (minute + 1).min(5)
            );
            clock.advance(Duration::from_mins(1));
        }
    }

    /// The only revision is noted at minute 0, and not again at minute 1. The compaction at minute 5 removes that note, and
    /// minute 6 does not add a new one for a revision that is already compacted.
    #[tokio::test]
    async fn an_idle_store_is_compacted_once() {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let mut compactor = compactor(&store, Duration::ZERO);
        let revision = put(&store, "one").await;
        compactor.compact_old(Duration::ZERO).await.unwrap();
        let times = store.revision_times().await.unwrap();
        compactor.compact_old(Duration::from_mins(1)).await.unwrap();
        assert_eq!(store.revision_times().await.unwrap(), times);
        compactor.compact_old(Duration::from_mins(5)).await.unwrap();
        compactor.compact_old(Duration::from_mins(6)).await.unwrap();
        assert_eq!(oldest(&store).await, revision);
        assert_eq!(store.revision_times().await.unwrap(), []);
    }

    #[test]
    fn a_time_in_the_future_counts_as_now() {
        let time = RevisionTime {
            at: Timestamp::UNIX_EPOCH + SignedDuration::from_hours(1),
            revision: 7,
        };
        let times = RevisionTimes::from_stored(&[time], Timestamp::UNIX_EPOCH);
        let keep = Duration::from_mins(5);
        assert_eq!(times.newest_expired(Duration::from_secs(299), keep), None);
        assert_eq!(times.newest_expired(keep, keep), Some(7));
    }

    #[tokio::test]
    async fn a_running_compactor_removes_old_history() {
        let store = Arc::new(RedbStore::in_memory(Options::default()).unwrap());
        let first = put(&store, "one").await;
        let task = tokio::spawn(compactor(&store, Duration::ZERO).run());
        until_recorded(&store, first).await;
        let second = put(&store, "two").await;
        tokio::time::pause();
        let mut compacted = false;
        for _ in 0..1000 {
            tokio::time::advance(Duration::from_mins(1)).await;
            let list = store.list("", Some(first), None, None).await;
            compacted = matches!(list, Err(Error::Compacted { .. }));
            if compacted {
                break;
            }
        }
        // A compacted revision itself can still be listed, so the error shows that `second` was compacted too.
        assert!(compacted, "the first revision is compacted");
        tokio::time::resume();
        assert_eq!(
            store
                .list("", Some(second), None, None)
                .await
                .unwrap()
                .records
                .len(),
            1
        );
        task.abort();
    }
}
