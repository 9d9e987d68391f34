//! Limits the rate at which `ProxyEndpoint` objects are written. Such an object shows the operator how a proxy is
//! used, so it changes with every lease. Urgent changes, such as those during a drain, are written at once.
//!
//! Reports cause few writes, although thousands of clients send them: the time of the last reported success in the
//! object changes only in steps of 15 seconds. A crash may lose the last few reports.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Shortest time between two writes of one `ProxyEndpoint`, unless the second is urgent.
const INTERVAL: Duration = Duration::from_secs(5);
/// Changes that are not urgent are written together. Otherwise each lease would cause a transaction of its own.
pub(super) const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// The most changes that are written together, without the urgent ones.
const MAX_BATCH: usize = 20;

/// Says when the `ProxyEndpoint` of each proxy is written. Proxies are identified by uid. The controller uses the schedule
/// after each change of a proxy, so no function looks at all of them.
///
/// In each round, the controller calls three functions in this order:
///
/// 1. [`Self::take_idle`] ends the [`INTERVAL`] after earlier writes. A proxy that has changed meanwhile joins the
///    queue. The others are *idle*, and are forgotten.
/// 2. [`Self::add`] notes new changes. The proxy joins the queue at once, unless its interval still runs.
/// 3. [`Self::take_due`] takes all urgent proxies and one batch from the queue, and starts their intervals.
#[derive(Default)]
pub(super) struct EndpointSchedule {
    /// Proxies whose `ProxyEndpoint` must be written at once.
    urgent: BTreeSet<Arc<str>>,
    /// Proxies with changes that are not urgent.
    changed: HashSet<Arc<str>>,
    /// The proxies of `changed` that were not written within the last [`INTERVAL`], in the order in which they will be
    /// written. It may also have proxies that an urgent change has written meanwhile.
    queue: VecDeque<Arc<str>>,
    /// Time of the last write, for proxies that were written within the last [`INTERVAL`].
    written_at: HashMap<Arc<str>, Duration>,
    /// All writes within the last [`INTERVAL`], oldest first.
    writes: VecDeque<(Duration, Arc<str>)>,
    /// Time of the next batch of changes that are not urgent.
    next_batch: Duration,
}

impl EndpointSchedule {
    /// Schedules writes. `changed` has the uids of proxies, and says for each whether its change is urgent.
    pub(super) fn add(&mut self, changed: Vec<(Arc<str>, bool)>) {
        for (uid, urgent) in changed {
            if urgent {
                self.urgent.insert(uid);
                continue;
            }
            let is_new = self.changed.insert(Arc::clone(&uid));
            if is_new && !self.written_at.contains_key(&uid) {
                self.queue.push_back(uid);
            }
        }
    }

    /// Takes the proxies whose `ProxyEndpoint` must be written now, each with whether its change is urgent.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<(Arc<str>, bool)> {
        let mut due = Vec::new();
        for uid in std::mem::take(&mut self.urgent) {
            self.changed.remove(&uid);
            due.push((uid, true));
        }
        let room = if self.next_batch <= now { MAX_BATCH } else { 0 };
        let max_due = due.len() + room;
        while due.len() < max_due
            && let Some(uid) = self.queue.pop_front()
        {
            if self.written_at.contains_key(&uid) {
                // An urgent write has overtaken this entry. If need be, `take_idle` queues the proxy again.
                continue;
            }
            let has_changed = self.changed.remove(&uid);
            if has_changed {
                due.push((uid, false));
                self.next_batch = now + BATCH_INTERVAL;
            }
        }
        for (uid, _) in &due {
            self.written_at.insert(Arc::clone(uid), now);
            self.writes.push_back((now, Arc::clone(uid)));
        }
        due
    }

    /// Ends the intervals that are over. It queues the proxies that have changed since their last write, and returns
    /// the others.
    pub(super) fn take_idle(&mut self, now: Duration) -> Vec<Arc<str>> {
        let mut idle = Vec::new();
        while let Some((at, uid)) = self.writes.pop_front_if(|(at, _)| *at + INTERVAL <= now) {
            if self.written_at.get(&uid) != Some(&at) {
                continue; // It was written again.
            }
            self.written_at.remove(&uid);
            if self.changed.contains(&uid) {
                self.queue.push_back(uid);
            } else {
                idle.push(uid);
            }
        }
        idle
    }

    /// When to call [`Self::take_due`] and [`Self::take_idle`] again; `None` if nothing is scheduled.
    pub(super) fn next(&self) -> Option<Duration> {
        let interval_end = self.writes.front().map(|(at, _)| *at + INTERVAL);
        let next_batch = (!self.queue.is_empty()).then_some(self.next_batch);
        interval_end.into_iter().chain(next_batch).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normal_changes(count: usize) -> Vec<(Arc<str>, bool)> {
        changes(count, false)
    }

    fn urgent_changes(count: usize) -> Vec<(Arc<str>, bool)> {
        changes(count, true)
    }

    /// One change for each of the first `count` proxies.
    fn changes(count: usize, urgent: bool) -> Vec<(Arc<str>, bool)> {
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
                schedule.add(normal_changes(1000));
                writes += schedule.take_due(now).len();
            }
            assert_eq!(writes, 200, "in second {second}");
        }
    }

    #[test]
    fn each_busy_proxy_gets_its_turn_although_there_are_more_than_can_be_written() {
        let mut schedule = EndpointSchedule::default();
        let mut written = HashSet::new();
        for batch in 0..100 {
            let now = BATCH_INTERVAL * batch;
            schedule.take_idle(now);
            schedule.add(normal_changes(100 * MAX_BATCH));
            written.extend(schedule.take_due(now));
        }
        assert_eq!(written.len(), 100 * MAX_BATCH);
    }

    #[test]
    fn a_change_after_an_urgent_write_waits_for_the_interval_and_is_not_lost() {
        let mut schedule = EndpointSchedule::default();
        let at = Duration::from_secs;
        for second in [10, 12] {
            schedule.add(normal_changes(1));
            schedule.add(urgent_changes(1));
            assert_eq!(schedule.take_due(at(second)), urgent_changes(1));
        }
        schedule.add(normal_changes(1));
        // The last write was in second 12, so the interval of 5 s ends in second 17.
        assert!(schedule.take_idle(at(16)).is_empty());
        assert_eq!(schedule.take_due(at(16)), []);
        assert_eq!(schedule.next(), Some(at(17)));
        assert!(schedule.take_idle(at(17)).is_empty());
        assert_eq!(schedule.take_due(at(17)), normal_changes(1));
    }

    #[test]
    fn urgent_changes_are_written_at_once() {
        let mut schedule = EndpointSchedule::default();
        let now = Duration::from_secs(1);
        schedule.add(normal_changes(1000));
        assert_eq!(schedule.take_due(now).len(), 20);
        assert_eq!(schedule.next(), Some(Duration::from_millis(1100)));
        schedule.add(urgent_changes(1000));
        assert_eq!(schedule.take_due(now).len(), 1000);
    }

    #[test]
    fn changes_shortly_after_each_other_are_written_together() {
        let mut schedule = EndpointSchedule::default();
        let mut batches = Vec::new();
        for (milliseconds, proxy) in (1000..1300).step_by(10).zip(normal_changes(30)) {
            schedule.add(vec![proxy]);
            let due = schedule.take_due(Duration::from_millis(milliseconds));
            if !due.is_empty() {
                batches.push(due.len());
            }
        }
        // A proxy changes every 10 ms. The first is written at once, and then ten have gathered after each 100 ms.
        assert_eq!(batches, [1, 10, 10]);
    }

    #[test]
    fn the_first_change_is_written_at_once_and_the_next_after_the_interval() {
        let mut schedule = EndpointSchedule::default();
        let at = Duration::from_secs;
        assert_eq!(schedule.next(), None);
        schedule.add(normal_changes(1));
        assert_eq!(schedule.take_due(at(10)), normal_changes(1));
        schedule.add(normal_changes(1));
        assert_eq!(schedule.take_due(at(14)), []);
        assert_eq!(schedule.next(), Some(at(15)));
        assert!(schedule.take_idle(at(15)).is_empty());
        assert_eq!(schedule.take_due(at(15)), normal_changes(1));
        assert_eq!(schedule.take_idle(at(20)), [Arc::from("0000")]);
        assert_eq!(schedule.next(), None);
    }
}
