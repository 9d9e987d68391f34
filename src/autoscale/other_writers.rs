//! Notices when somebody else keeps changing the replicas back.
//!
//! Only HorizontalPodAutoscalers, through which KEDA scales too, are recognised by their kind. Every further kind would
//! need its own permissions and fields to read.

use std::collections::VecDeque;
use std::time::Duration;

/// This many changes within [`WINDOW`] are a conflict.
const CHANGES: usize = 3;
const WINDOW: Duration = Duration::from_mins(10);

/// How long the operator only enforces the bounds after a conflict.
const PAUSE: Duration = Duration::from_hours(1);

/// The changes of the replicas of one workload by others.
#[derive(Debug, Default)]
pub(super) struct OtherWriters {
    /// The replicas that the operator has written, until somebody changes them.
    written: Option<u32>,
    changes: VecDeque<Duration>,
    paused_until: Option<Duration>,
}

impl OtherWriters {
    /// Records the replicas that the operator has written.
    pub(super) fn record_write(&mut self, replicas: u32) {
        self.written = Some(replicas);
    }

    /// Records a write whose result is unknown, so that it is not blamed on others.
    pub(super) fn record_unknown_write(&mut self) {
        self.written = None;
    }

    /// Compares the present replicas with those that the operator has written last. Returns whether they differ.
    pub(super) fn observe(&mut self, replicas: u32, now: Duration) -> bool {
        if self.written.is_none_or(|written| written == replicas) {
            return false;
        }
        self.written = None;
        self.changes.push_back(now);
        self.changes
            .retain(|change| now.saturating_sub(*change) < WINDOW);
        if self.changes.len() >= CHANGES {
            self.paused_until = Some(now + PAUSE);
            self.changes.clear();
        }
        true
    }

    /// Whether the operator leaves the replicas to the others.
    pub(super) fn is_contested(&self, now: Duration) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(minutes: u64) -> Duration {
        Duration::from_mins(minutes)
    }

    #[test]
    fn three_changes_by_others_within_ten_minutes_stop_the_writes_for_an_hour() {
        let mut writers = OtherWriters::default();
        for minute in 0..3 {
            assert!(!writers.is_contested(minutes(minute)));
            writers.record_write(9);
            writers.observe(9, minutes(minute));
            writers.observe(4, minutes(minute));
            writers.observe(5, minutes(minute)); // Changes that the operator did not answer count once.
        }
        assert!(writers.is_contested(minutes(2)));
        assert!(writers.is_contested(minutes(61)));
        assert!(!writers.is_contested(minutes(62)));
    }

    #[test]
    fn rare_changes_by_others_are_no_conflict() {
        let mut writers = OtherWriters::default();
        for change in 0..20 {
            writers.record_write(9);
            writers.observe(4, minutes(change * 5));
            assert!(!writers.is_contested(minutes(change * 5)));
        }
    }
}
