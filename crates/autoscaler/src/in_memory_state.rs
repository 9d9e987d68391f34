//! What the controller remembers about each AutoScaler from one reconcile, or *pass*, to the next.
//!
//! A pass locks the state and uses it in this order: it records the spec with `observe_spec`, records the workload with
//! `observe_target`, may *evaluate* the metrics, and writes the status. In an evaluation, the *engine* in `crates/scaling` decides
//! about the replicas. Times are those of the monotonic clock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use controller_kit::FIELD_MANAGER;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use jiff::Timestamp;
use kube::ResourceExt;
use parking_lot::Mutex;
use scaling::forecast::Forecast;
use scaling::{Decision, Memory};

use super::error::Obstacle;
use super::evaluation_schedule::EvaluationSchedule;
use super::forecasts::Forecasters;
use super::instrumentation::{ALL_READY, FIRST_READY, Metrics};
use super::metrics::MetricValue;
use super::other_writers::OtherWriters;
use super::readiness::{Readiness, ReplicaHistory, assumed_start_up};
use super::recovery::MetricHistories;
use super::target::{CachedTarget, Target};

/// The state of one AutoScaler.
#[derive(Debug, Default)]
pub(super) struct InMemoryState {
    // From the spec.
    /// The generation of the spec in the last pass.
    generation: Option<i64>,
    /// How long a new replica is assumed to need until it is ready.
    start_up: Duration,

    // About the workload.
    /// Spares a read of the whole workload while that stays the same.
    pub(super) cached_target: Option<CachedTarget>,
    replica_history: ReplicaHistory,
    pub(super) other_writers: OtherWriters,

    // For evaluations.
    pub(super) schedule: EvaluationSchedule,
    pub(super) histories: MetricHistories,
    pub(super) forecasters: Forecasters,
    /// What the engine remembers.
    pub(super) engine: Memory,
    /// The last evaluation. None before the first, and while the AutoScaler may not evaluate, as when it is paused.
    pub(super) evaluation: Option<Evaluation>,

    // The results of changing the replicas, which `act` records.
    pub(super) failed_write: Option<FailedWrite>,
    /// How many writes in a row were given up because the workload had changed.
    pub(super) conflicts: u32,
    /// The last increase, until all replicas are ready. It is only timed for the operator's own metrics.
    pub(super) increase: Option<Increase>,

    // For `status_writer`.
    /// When the status was written last.
    pub(super) status_written: Option<Duration>,
    /// Whether `status.memory` still has the observations that the operator's previous leader has stored. They are removed
    /// after the first evaluation of this process, which makes them outdated.
    pub(super) has_predecessor: bool,
}

/// The last change of the replicas, if it has failed.
#[derive(Debug)]
pub(super) struct FailedWrite {
    /// The replicas that the operator tried to write.
    pub(super) replicas: u32,
    pub(super) cause: Obstacle,
}

/// An increase of the replicas whose new replicas are not all ready.
#[derive(Debug)]
pub(super) struct Increase {
    /// When the evaluation began.
    pub(super) started: Duration,
    pub(super) ready_before: u32,
    /// Whether at least one of the new replicas has become ready.
    pub(super) is_first_ready: bool,
}

/// The last decision, and what it was made from.
#[derive(Clone, Debug)]
pub(super) struct Evaluation {
    pub(super) values: Vec<MetricValue>,
    /// One for each metric. Empty if no forecast was made.
    pub(super) forecasts: Vec<Forecast>,
    pub(super) decision: Decision,
}

impl InMemoryState {
    /// Continues from the status, which another process may have written.
    fn restore(scaler: &AutoScaler) -> Self {
        let stored = scaler
            .status
            .as_ref()
            .and_then(|status| status.memory.as_deref());
        let parsed = stored
            .map(serde_json::from_str)
            .transpose()
            .unwrap_or_else(|error| {
                let namespace = scaler.namespace();
                let name = scaler.name_any();
                tracing::warn!(namespace, name, %error, "status.memory is invalid and is not used");
                None
            });
        let engine: Memory = parsed.unwrap_or_default();
        Self {
            has_predecessor: engine.has_observations(),
            engine,
            forecasters: Forecasters::restore(scaler),
            ..Self::default()
        }
    }

    /// Records the present spec. If it has changed, a poll of the metrics is due at once, and the other writers and a failed
    /// write are forgotten.
    pub(super) fn observe_spec(&mut self, scaler: &AutoScaler) {
        self.start_up = assumed_start_up(scaler);
        if self.generation != scaler.metadata.generation {
            self.generation = scaler.metadata.generation;
            self.schedule.poll_at_once();
            self.other_writers = OtherWriters::default();
            self.failed_write = None;
        }
    }

    /// Compares the workload with what the operator has written. Returns whether somebody else has changed the replicas since.
    ///
    /// Call `observe_spec` first, because it sets `start_up`.
    pub(super) fn observe_target(
        &mut self,
        target: &Target,
        now: Duration,
        metrics: &Metrics,
    ) -> bool {
        let is_last_written_by_us = target.last_writer.as_deref() == Some(FIELD_MANAGER);
        let is_overwritten = if is_last_written_by_us {
            false
        } else {
            self.other_writers.observe(target.replicas, now)
        };
        // A write whose response was lost may have succeeded.
        self.failed_write
            .take_if(|write| write.replicas == target.replicas);
        self.replica_history.observe(target, self.start_up, now);
        self.time_increase(target, now, metrics);
        is_overwritten
    }

    /// Records how long the last increase took until its first replica was ready, and until all were. Then the increase ends.
    fn time_increase(&mut self, target: &Target, now: Duration, metrics: &Metrics) {
        let (Some(increase), Some(ready)) = (&mut self.increase, target.ready) else {
            return;
        };
        let took = now.saturating_sub(increase.started);
        if ready > increase.ready_before && !increase.is_first_ready {
            increase.is_first_ready = true;
            metrics.observe_scale_up(FIRST_READY, took);
        }
        if ready >= target.replicas {
            metrics.observe_scale_up(ALL_READY, took);
            self.increase = None;
        }
    }

    /// What is known about the ready replicas of `target`, which must be the workload that `observe_target` got last.
    pub(super) fn readiness(&self, target: &Target, now: Timestamp) -> Readiness {
        let since = now.checked_sub(self.start_up).unwrap_or(now);
        let before_changes = self.engine.fewest_replicas_since(&target.uid, since);
        self.replica_history
            .judge(target, self.start_up, before_changes)
    }
}

type Shared = Arc<tokio::sync::Mutex<InMemoryState>>;

/// The states of all AutoScalers, by UID.
#[derive(Debug, Default)]
pub(super) struct InMemoryStates(Mutex<HashMap<String, Shared>>);

impl InMemoryStates {
    /// The state of an AutoScaler. For a new one, it is restored from the status.
    pub(super) fn get(&self, scaler: &AutoScaler) -> Shared {
        let mut states = self.0.lock();
        let state = states.entry(scaler.uid().unwrap_or_default());
        let restore = || Arc::new(tokio::sync::Mutex::new(InMemoryState::restore(scaler)));
        Arc::clone(state.or_insert_with(restore))
    }

    pub(super) fn forget(&self, uid: &str) {
        self.0.lock().remove(uid);
    }
}

#[cfg(test)]
mod tests {
    use crawl_api::autoscale::auto_scaler::AutoScalerStatus;
    use prometheus::{Registry, TextEncoder};
    use serde_json::json;

    use super::*;
    use crate::testing::{scaler, target};

    /// A new status leaves the next poll where it is, in 15 s. Only a new generation of the spec makes it due at once.
    #[test]
    fn a_change_of_the_status_starts_no_evaluation() {
        let mut scaler = scaler(&json!({}));
        let now = Duration::from_secs(100);
        let mut memory = InMemoryState::default();
        memory.observe_spec(&scaler);
        assert!(memory.schedule.is_poll_due(now));

        memory.schedule.next_poll = Some(now + Duration::from_secs(15));
        scaler.status = Some(AutoScalerStatus::default());
        memory.observe_spec(&scaler);
        assert!(!memory.schedule.is_poll_due(now));
        assert!(memory.schedule.is_poll_due(now + Duration::from_secs(15)));

        scaler.metadata.generation = Some(2);
        memory.observe_spec(&scaler);
        assert!(memory.schedule.is_poll_due(now));
    }

    /// The operator has written 9 replicas, and finds 4. It blames somebody else, unless the workload names the operator as
    /// the last writer.
    #[test]
    fn changed_replicas_count_as_overwritten_although_the_kind_names_no_writer() {
        let metrics = Metrics::register(&Registry::new()).unwrap();
        for (last_writer, is_overwritten) in [(None, true), (Some(FIELD_MANAGER), false)] {
            let mut memory = InMemoryState::default();
            memory.other_writers.record_write(9);
            let mut found = target(4, 4);
            found.last_writer = last_writer.map(str::to_owned);
            let observed = memory.observe_target(&found, Duration::ZERO, &metrics);
            assert_eq!(observed, is_overwritten, "{last_writer:?}");
        }
    }

    #[test]
    fn the_preset_says_when_new_replicas_of_a_silent_workload_count_as_ready() {
        let metrics = Metrics::register(&Registry::new()).unwrap();
        for (spec, seconds) in [
            (json!({}), 300),
            (json!({"preset": {"readyAfterSeconds": 40}}), 40),
        ] {
            let mut memory = InMemoryState::default();
            memory.observe_spec(&scaler(&spec));
            // The workload grows from 4 to 6 at second 1. `replicas` are assumed to be ready, which is 6 only `seconds` later.
            for (second, wanted, replicas) in
                [(0, 4, 4), (1, 6, 4), (seconds, 6, 4), (seconds + 1, 6, 6)]
            {
                let mut found = target(wanted, 0);
                found.ready = None;
                memory.observe_target(&found, Duration::from_secs(second), &metrics);
                let start_up = Duration::from_secs(seconds);
                let readiness = memory.readiness(&found, Timestamp::UNIX_EPOCH);
                assert_eq!(readiness, Readiness::Assumed { replicas, start_up });
            }
        }
    }

    #[test]
    fn an_increase_ends_when_all_replicas_are_ready() {
        let registry = Registry::new();
        let metrics = Metrics::register(&registry).unwrap();
        let mut memory = InMemoryState {
            increase: Some(Increase {
                started: Duration::from_secs(10),
                ready_before: 2,
                is_first_ready: false,
            }),
            ..InMemoryState::default()
        };
        // Returns the recorded seconds until the first new replica was ready, and until all were.
        let mut observe = |ready, seconds| {
            memory.observe_target(&target(4, ready), Duration::from_secs(seconds), &metrics);
            let text = TextEncoder::new()
                .encode_to_string(&registry.gather())
                .unwrap();
            [FIRST_READY, ALL_READY].map(|stage| {
                let sum = format!("scale_up_seconds_sum{{stage=\"{stage}\"}} ");
                let (_, rest) = text.split_once(&sum).unwrap();
                rest.lines().next().unwrap().parse::<u32>().unwrap()
            })
        };
        // The increase from 2 to 4 replicas began at second 10. Each time is recorded only once.
        assert_eq!(observe(2, 20), [0, 0]);
        assert_eq!(observe(3, 30), [20, 0]);
        assert_eq!(observe(3, 40), [20, 0]);
        assert_eq!(observe(4, 50), [20, 40]);
        assert_eq!(observe(4, 60), [20, 40]);
    }
}
