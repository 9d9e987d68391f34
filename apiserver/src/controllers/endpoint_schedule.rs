//! Limits the rate at which `ProxyEndpoint` objects are written. Urgent changes are written at once.
//!
//! Thousands of clients send reports, so these are stored in steps of 15 seconds, and a crash may lose the last few.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

/// Shortest time between two writes of one `ProxyEndpoint`, unless the second is urgent.
const INTERVAL: Duration = Duration::from_secs(5);
/// Changes that are not urgent are written together. Otherwise each lease would cause a transaction of its own.
pub(super) const BATCH_INTERVAL: Duration = Duration::from_millis(100);
const MAX_BATCH: usize = 20;

/// Proxies are identified by uid.
#[derive(Default)]
pub(super) struct EndpointSchedule {
    /// Proxies whose `ProxyEndpoint` must be written; `true` if that is urgent.
    changed: BTreeMap<Arc<str>, bool>,
    /// Time of the last write, for proxies that were written within the last [`INTERVAL`].
    written_at: HashMap<Arc<str>, Duration>,
    /// Time of the next batch of changes that are not urgent.
    next_batch: Duration,
}

impl EndpointSchedule {
    pub(super) fn add(&mut self, changed: Vec<(Arc<str>, bool)>) {
        for (uid, urgent) in changed {
            *self.changed.entry(uid).or_default() |= urgent;
        }
    }

    /// Takes the proxies whose `ProxyEndpoint` must be written now.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<(Arc<str>, bool)> {
        let mut room = if self.next_batch <= now { MAX_BATCH } else { 0 };
        let due = self.changed.extract_if(.., |uid, urgent| {
            let is_in_batch = !*urgent && room > 0 && !self.written_at.contains_key(uid);
            room -= usize::from(is_in_batch);
            *urgent || is_in_batch
        });
        let due: Vec<_> = due.collect();
        if due.iter().any(|(_, urgent)| !urgent) {
            self.next_batch = now + BATCH_INTERVAL;
        }
        let written = due.iter().map(|(uid, _)| (Arc::clone(uid), now));
        self.written_at.extend(written);
        due
    }

    /// Takes the proxies that have not changed since their last write an [`INTERVAL`] ago.
    pub(super) fn take_idle(&mut self, now: Duration) -> Vec<Arc<str>> {
        let mut idle = Vec::new();
        self.written_at.retain(|uid, at| {
            let is_recent = *at + INTERVAL > now;
            if !is_recent && !self.changed.contains_key(uid) {
                idle.push(Arc::clone(uid));
            }
            is_recent
        });
        idle
    }

    /// When to call [`Self::take_due`] and [`Self::take_idle`] again; `None` if nothing is scheduled.
    pub(super) fn next(&self) -> Option<Duration> {
        let interval_end = self.written_at.values().min().map(|at| *at + INTERVAL);
        let mut changed = self.changed.keys();
        let is_waiting = changed.any(|uid| !self.written_at.contains_key(uid));
        let next_batch = is_waiting.then_some(self.next_batch);
        interval_end.into_iter().chain(next_batch).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(count: usize, urgent: bool) -> Vec<(Arc<str>, bool)> {
        (0..count)
            .map(|number| (Arc::from(format!("{number:04}")), urgent))
            .collect()
    }

    #[test]
    fn a_thousand_busy_proxies_cause_at_most_two_hundred_writes_a_second() {
        let mut schedule = EndpointSchedule::default();
        for second in 1..60 {
            let mut writes = 0;
            for tenth in 0..10 {
                let now = Duration::from_millis(second * 1000 + tenth * 100);
                assert_eq!(schedule.take_idle(now), [], "all are busy");
                schedule.add(proxies(1000, false));
                writes += schedule.take_due(now).len();
            }
            assert_eq!(writes, 200, "in second {second}");
        }
    }

    #[test]
    fn urgent_changes_are_written_at_once() {
        let mut schedule = EndpointSchedule::default();
        let now = Duration::from_secs(1);
        schedule.add(proxies(1000, false));
        assert_eq!(schedule.take_due(now).len(), 20);
        assert_eq!(schedule.next(), Some(Duration::from_millis(1100)));
        schedule.add(proxies(1000, true));
        assert_eq!(schedule.take_due(now).len(), 1000);
    }

    #[test]
    fn changes_shortly_after_each_other_are_written_together() {
        let mut schedule = EndpointSchedule::default();
        let mut batches = Vec::new();
        for (milliseconds, proxy) in (1000..1300).step_by(10).zip(proxies(30, false)) {
            schedule.add(vec![proxy]);
            let due = schedule.take_due(Duration::from_millis(milliseconds));
            batches.extend((!due.is_empty()).then_some(due.len()));
        }
        assert_eq!(batches, [1, 10, 10]);
    }

    #[test]
    fn the_first_change_is_written_at_once_and_the_next_after_the_interval() {
        let mut schedule = EndpointSchedule::default();
        let at = Duration::from_secs;
        assert_eq!(schedule.next(), None);
        schedule.add(proxies(1, false));
        assert_eq!(schedule.take_due(at(10)), proxies(1, false));
        schedule.add(proxies(1, false));
        assert_eq!(schedule.take_due(at(14)), []);
        assert_eq!(schedule.next(), Some(at(15)));
        assert!(schedule.take_idle(at(15)).is_empty());
        assert_eq!(schedule.take_due(at(15)), proxies(1, false));
        assert_eq!(schedule.take_idle(at(20)), [Arc::from("0000")]);
        assert_eq!(schedule.next(), None);
    }
}
