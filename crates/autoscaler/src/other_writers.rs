//! Notices when somebody else, such as a GitOps tool, keeps overwriting the replicas that the operator has set. That is a
//! *conflict*, after which the operator stops removing replicas for a while.
//!
//! `ownership` finds HorizontalPodAutoscalers, through which KEDA scales too, by watching them. Other writers are noticed only
//! here, by their effect, because watching each further kind would need its own permissions and code.

use std::collections::VecDeque;
use std::time::Duration;

/// The number of changes within [`WINDOW`] that make a conflict.
const CHANGES_FOR_CONFLICT: usize = 3;
/// The time for which a change by somebody else is remembered.
const WINDOW: Duration = Duration::from_mins(10);

/// How long the operator removes no replicas after a conflict.
const PAUSE: Duration = Duration::from_hours(1);

/// The changes of the replicas of one workload by others.
#[derive(Debug, Default)]
pub(super) struct OtherWriters {
    /// The replicas that the operator has written, until somebody changes them.
    written: Option<u32>,
    /// The times at which others have recently changed the replicas.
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
        if self.changes.len() >= CHANGES_FOR_CONFLICT {
            self.paused_until = Some(now + PAUSE);
            self.changes.clear();
        }
        true
    }

    /// Whether there was a conflict within the last [`PAUSE`].
    pub(super) fn is_contested(&self, now: Duration) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }
}

/// The replicas to write during a conflict. Only replicas above `max_replicas` are removed, because the other writer would start
/// the rest again. Increases are not limited, because the load needs its replicas.
pub(super) fn limit_removals(desired: u32, current: u32, max_replicas: u32) -> u32 {
    desired.max(current.min(max_replicas))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(minutes: u64) -> Duration {
        Duration::from_mins(minutes)
    }

    #[test]
    fn three_changes_by_others_within_ten_minutes_are_a_conflict_for_an_hour() {
        let mut writers = OtherWriters::default();
        for minute in 0..3 {
            assert!(!writers.is_contested(minutes(minute)));
            // The operator writes 9 and sees it stored. Then somebody changes it to 4.
            writers.record_write(9);
            writers.observe(9, minutes(minute));
            writers.observe(4, minutes(minute));
            // Changes without a write of the operator between them count once.
            writers.observe(5, minutes(minute));
        }
        assert!(writers.is_contested(minutes(2)));
        assert!(writers.is_contested(minutes(61)));
        assert!(!writers.is_contested(minutes(62)));
    }

    #[test]
    fn a_conflict_stops_only_removals_below_the_maximum() {
        for (current, desired, written) in [(2, 9, 9), (9, 2, 9), (30, 18, 20), (30, 30, 30)] {
            let max_replicas = 20;
            let limited = limit_removals(desired, current, max_replicas);
            assert_eq!(limited, written, "from {current} to {desired}");
        }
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
