//! Tells how many replicas of a workload are ready, or can be assumed to be.
//!
//! A metric that is an average per replica is multiplied by this number to get the whole load. An average stays high until new
//! replicas are ready, so counting replicas that are still starting would make every evaluation add more.

use std::collections::VecDeque;
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;

use super::target::Target;

/// The start-up time of a replica if the AutoScaler has no preset. A HorizontalPodAutoscaler distrusts the CPU usage of a new pod
/// for the same time.
const DEFAULT_START_UP: Duration = Duration::from_mins(5);

/// How long a new replica is assumed to need until it is ready, if the workload does not report that.
pub(super) fn assumed_start_up(scaler: &AutoScaler) -> Duration {
    scaler.spec.preset.map_or(DEFAULT_START_UP, |preset| {
        Duration::from_secs(preset.ready_after_seconds.into())
    })
}

/// What is known about the ready replicas of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    /// The number of ready replicas that the workload reports.
    Reported(u32),
    /// The workload reports that none is ready. It had `replicas` when that began.
    NoneReady { replicas: u32 },
    /// The workload does not report its ready replicas, but `replicas` of them have existed for all of `start_up`.
    Assumed { replicas: u32, start_up: Duration },
}

/// The replicas that a workload has had recently.
#[derive(Debug, Default)]
pub(super) struct ReplicaHistory {
    target_uid: String,
    /// The fewest replicas that the workload has had since none of them is ready. None while some are ready, or if that is unknown.
    when_none_ready: Option<u32>,
    /// The replicas that existed when the workload was last observed.
    present: Option<u32>,
    /// Earlier numbers of replicas, each with the time at which another number was first seen.
    earlier: VecDeque<(u32, Duration)>,
}

impl ReplicaHistory {
    /// Records the workload as it is now, and forgets what is longer ago than `start_up`.
    pub(super) fn observe(&mut self, target: &Target, start_up: Duration, now: Duration) {
        if self.target_uid != target.uid {
            *self = Self {
                target_uid: target.uid.clone(),
                ..Self::default()
            };
        }
        let is_none_ready = target.ready == Some(0) && target.replicas > 0;
        let fewest = self.when_none_ready.unwrap_or(u32::MAX);
        self.when_none_ready = is_none_ready.then(|| fewest.min(target.replicas));

        let present = count_existing(target);
        let before = self.present.replace(present);
        if let Some(before) = before.filter(|before| *before != present) {
            self.earlier.push_back((before, now));
        }
        self.earlier.retain(|(_, until)| now < *until + start_up);
    }

    /// Says how many replicas of the last observed workload are ready.
    ///
    /// `before_changes` is the fewest replicas that the workload had before any of the operator's changes within `start_up`. It
    /// is needed because this history is lost when the operator's leader changes.
    pub(super) fn judge(
        &self,
        target: &Target,
        start_up: Duration,
        before_changes: Option<u32>,
    ) -> Readiness {
        if let Some(replicas) = self.when_none_ready {
            return Readiness::NoneReady { replicas };
        }
        if let Some(ready) = target.ready {
            return Readiness::Reported(ready);
        }
        let earlier = self.earlier.iter().map(|(replicas, _)| *replicas);
        let fewest = earlier
            .chain(before_changes)
            .fold(count_existing(target), u32::min);
        Readiness::Assumed {
            // An average has at least one replica in it.
            replicas: fewest.max(1),
            start_up,
        }
    }
}

/// The replicas that are wanted and exist. Some kinds never fill in the number of those that exist.
fn count_existing(target: &Target) -> u32 {
    match target.existing {
        0 => target.replicas,
        existing => existing.min(target.replicas),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::target;

    const START_UP: Duration = Duration::from_secs(100);

    fn observe(history: &mut ReplicaHistory, second: u64, target: &Target) -> Readiness {
        history.observe(target, START_UP, Duration::from_secs(second));
        history.judge(target, START_UP, None)
    }

    /// A workload that does not report its ready replicas.
    fn silent(replicas: u32, existing: u32) -> Target {
        Target {
            existing,
            ready: None,
            ..target(replicas, 0)
        }
    }

    const fn assumed(replicas: u32) -> Readiness {
        Readiness::Assumed {
            replicas,
            start_up: START_UP,
        }
    }

    #[test]
    fn replicas_are_assumed_to_be_ready_once_they_have_existed_for_the_start_up_time() {
        let mut history = ReplicaHistory::default();
        for (second, replicas, existing, expected) in [
            (0, 4, 4, 4),
            (10, 6, 4, 4),
            // A quota has kept the new replicas from being created.
            (500, 6, 4, 4),
            (510, 6, 6, 4),
            (609, 6, 6, 4),
            (610, 6, 6, 6),
            (620, 3, 6, 3),
            (630, 6, 6, 3),
        ] {
            let readiness = observe(&mut history, second, &silent(replicas, existing));
            assert_eq!(readiness, assumed(expected), "after {second} s");
        }
    }

    #[test]
    fn without_any_status_the_wanted_replicas_count_after_the_start_up_time() {
        let mut history = ReplicaHistory::default();
        for (second, replicas, expected) in [(0, 0, 1), (10, 6, 1), (110, 6, 6)] {
            let readiness = observe(&mut history, second, &silent(replicas, 0));
            assert_eq!(readiness, assumed(expected), "after {second} s");
        }
    }

    #[test]
    fn the_increase_of_an_earlier_leader_counts_but_the_replicas_of_another_object_do_not() {
        let mut history = ReplicaHistory::default();
        observe(&mut history, 0, &silent(2, 2));
        let another = Target {
            uid: "another".into(),
            ..silent(6, 6)
        };
        assert_eq!(observe(&mut history, 10, &another), assumed(6));
        assert_eq!(history.judge(&another, START_UP, Some(4)), assumed(4));
    }

    #[test]
    fn replicas_that_are_added_while_none_is_ready_do_not_count() {
        let mut history = ReplicaHistory::default();
        for (replicas, ready, expected) in [
            (3, 3, Readiness::Reported(3)),
            (3, 0, Readiness::NoneReady { replicas: 3 }),
            (6, 0, Readiness::NoneReady { replicas: 3 }),
            (6, 1, Readiness::Reported(1)),
        ] {
            assert_eq!(observe(&mut history, 0, &target(replicas, ready)), expected);
        }
    }
}
