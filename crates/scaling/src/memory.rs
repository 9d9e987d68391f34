//! What the autoscaler remembers between evaluations: the recent recommendations of each metric,
//! and its own changes of the replicas, which are called *writes*. The memory can be serialised, so
//! that another process can continue from it.

use std::collections::VecDeque;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::metric_memory::MetricMemory;
use crate::policy::{Direction, Policy};

/// The longest window that a policy can have. Older writes are forgotten.
const LONGEST_WINDOW: SignedDuration = SignedDuration::from_hours(1);

/// The time of an evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Now {
    /// Measures all waits. It never jumps.
    pub monotonic: SignedDuration,
    /// Identifies the clock of `monotonic`. Another process has another one.
    pub clock_id: u64,
    /// Dates the memory, so that another process can continue from it.
    pub wall: Timestamp,
}

/// What the engine remembers between evaluations of one autoscaler.
///
/// Another process may continue from it within two poll intervals. If it is older, nothing shrinks before a full window
/// has been observed again.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct Memory {
    /// The time of the last evaluation.
    evaluated: Option<Now>,
    target_uid: String,
    policy_revision: u64,
    metrics: Vec<MetricMemory>,
    writes: VecDeque<Write>,
    /// When a metric that is not advisory began to fail. None while all of them have values.
    failing_since: Option<SignedDuration>,
}

/// An acknowledged change of the target's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Write {
    at: SignedDuration,
    from: u32,
    to: u32,
}

impl Memory {
    /// Records that the target's replicas were changed as a decision said. `now` is the time of the decision.
    pub fn record_write(&mut self, now: &Now, from: u32, to: u32) {
        let at = now.monotonic;
        while self
            .writes
            .front()
            .is_some_and(|oldest| at - oldest.at > LONGEST_WINDOW)
        {
            self.writes.pop_front();
        }
        self.writes.push_back(Write { at, from, to });
    }

    /// Begins an evaluation. Another target clears the whole memory, another policy clears the recommendations, and another
    /// process has the times converted to its clock.
    pub(crate) fn prepare(&mut self, policy: &Policy, target_uid: &str, now: &Now) {
        if self.target_uid != target_uid {
            *self = Self {
                target_uid: target_uid.to_owned(),
                ..Self::default()
            };
        }
        if let Some(evaluated) = self.evaluated
            && evaluated.clock_id != now.clock_id
        {
            self.continue_from(&evaluated, policy, now);
        }
        if self.policy_revision != policy.revision {
            self.metrics.clear();
            self.policy_revision = policy.revision;
        }
        self.metrics
            .resize_with(policy.metrics.len(), MetricMemory::default);
        self.evaluated = Some(*now);
    }

    /// Converts the monotonic times of another process to those of this one, by way of the wall
    /// clock. A wall clock that was set back makes records look new, and so prolongs waits.
    fn continue_from(&mut self, evaluated: &Now, policy: &Policy, now: &Now) {
        let age = now.wall.duration_since(evaluated.wall);
        if age.is_negative() || age > policy.poll_interval * 2 {
            self.forget_observations();
        }
        let offset = now.monotonic - age.max(SignedDuration::ZERO) - evaluated.monotonic;
        for write in &mut self.writes {
            write.at += offset;
        }
        if let Some(since) = &mut self.failing_since {
            *since += offset;
        }
        for metric in &mut self.metrics {
            metric.shift(offset);
        }
    }

    /// Records whether a metric that is not advisory fails now. Returns for how long it has failed.
    pub(crate) fn record_failure(&mut self, failed: bool, now: &Now) -> Option<SignedDuration> {
        if !failed {
            self.failing_since = None;
            return None;
        }
        let since = *self.failing_since.get_or_insert(now.monotonic);
        Some(now.monotonic - since)
    }

    /// Whether it has records of the metrics, from which another process could continue the stabilization windows.
    pub fn has_observations(&self) -> bool {
        !self.metrics.is_empty()
    }

    /// Forgets all recommendations, and for how long metrics have failed. The changes of the replicas remain.
    pub fn forget_observations(&mut self) {
        self.metrics.clear();
        self.failing_since = None;
    }

    /// The fewest replicas that this target had before any of the changes that were recorded after `since`.
    pub fn fewest_replicas_since(&self, target_uid: &str, since: Timestamp) -> Option<u32> {
        if self.target_uid != target_uid {
            return None;
        }
        // The last evaluation has a time on both clocks, by which `since` is converted.
        let evaluated = self.evaluated?;
        let monotonic_since = evaluated.monotonic - evaluated.wall.duration_since(since);
        self.writes
            .iter()
            .filter(|write| write.at > monotonic_since)
            .map(|write| write.from)
            .min()
    }

    pub(crate) fn metrics_mut(&mut self) -> &mut [MetricMemory] {
        &mut self.metrics
    }

    pub(crate) fn metrics(&self) -> &[MetricMemory] {
        &self.metrics
    }

    /// How many replicas were added or removed within the window that ends now.
    pub(crate) fn changed_within(
        &self,
        direction: Direction,
        window: SignedDuration,
        now: &Now,
    ) -> u32 {
        let recent = self
            .writes
            .iter()
            .rev()
            .take_while(|write| now.monotonic - write.at < window);
        recent.fold(0, |sum, write| {
            sum.saturating_add(match direction {
                Direction::Up => write.to.saturating_sub(write.from),
                Direction::Down => write.from.saturating_sub(write.to),
            })
        })
    }

    /// Whether the last change was to 0 replicas. Otherwise somebody else has removed them.
    pub(crate) fn ended_at_zero(&self) -> bool {
        self.writes.back().is_some_and(|write| write.to == 0)
    }

    /// How long ago the replicas were last reduced.
    pub(crate) fn since_last_decrease(&self, now: &Now) -> Option<SignedDuration> {
        let last = self.writes.iter().rev().find(|write| write.to < write.from);
        last.map(|write| now.monotonic - write.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stages::tests::{at, observed, policy};

    /// The moment `seconds` after second 300, as another process sees it: the wall clock is the same, the monotonic one is not.
    fn elsewhere(seconds: i64) -> Now {
        Now {
            monotonic: SignedDuration::from_secs(7 + seconds),
            clock_id: 2,
            wall: at(300 + seconds).wall,
        }
    }

    fn observed_for(memory: &Memory, now: &Now) -> i64 {
        memory.metrics()[0].observed_for(now.monotonic).as_secs()
    }

    #[test]
    fn another_process_continues_from_a_recent_record_only() {
        let policy = policy();
        let mut before = observed(&policy, (0..=300).step_by(15), |_| 4);
        before.record_write(&at(280), 9, 8);
        // The first process observed for 300 s, and decreased at 280 s. `observed` and `since_decrease` are the expected seconds.
        for (case, now, observed, since_decrease) in [
            ("stopped cleanly", elsewhere(15), 315, 35),
            ("two polls later", elsewhere(30), 330, 50),
            ("the record is old", elsewhere(31), 0, 51),
            ("the clock was set back", elsewhere(-100), 0, 20),
        ] {
            let mut memory = before.clone();
            memory.prepare(&policy, "uid", &now);
            assert_eq!(observed_for(&memory, &now), observed, "{case}");
            let since = memory.since_last_decrease(&now).unwrap();
            assert_eq!(since.as_secs(), since_decrease, "{case}");
        }
    }

    #[test]
    fn another_policy_forgets_recommendations_and_another_target_forgets_everything() {
        let mut policy = policy();
        let mut before = observed(&policy, (0..=300).step_by(15), |_| 4);
        before.record_write(&at(280), 9, 8);

        let mut memory = before.clone();
        memory.prepare(&policy, "another", &at(315));
        assert_eq!(observed_for(&memory, &at(315)), 0);
        assert_eq!(memory.since_last_decrease(&at(315)), None);

        policy.revision += 1;
        before.prepare(&policy, "uid", &at(315));
        assert_eq!(observed_for(&before, &at(315)), 0);
        assert!(before.since_last_decrease(&at(315)).is_some());
    }

    #[test]
    fn the_replicas_before_recent_changes_are_found_by_the_wall_clock() {
        let mut memory = observed(&policy(), (0..=300).step_by(15), |_| 4);
        memory.record_write(&at(100), 2, 4);
        memory.record_write(&at(280), 4, 6);
        for (uid, since, fewest) in [
            ("uid", 99, Some(2)),
            ("uid", 100, Some(4)),
            ("uid", 400, None),
            ("another", 0, None),
        ] {
            let found = memory.fewest_replicas_since(uid, at(since).wall);
            assert_eq!(found, fewest, "{uid} since {since} s");
        }
    }

    #[test]
    fn a_step_of_the_wall_clock_changes_nothing_within_a_process() {
        let policy = policy();
        let mut memory = observed(&policy, (0..=300).step_by(15), |_| 4);
        let mut now = at(315);
        now.wall += SignedDuration::from_hours(5);
        memory.prepare(&policy, "uid", &now);
        assert_eq!(observed_for(&memory, &now), 315);
    }
}
