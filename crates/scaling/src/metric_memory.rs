//! Remembers for one metric the highest and the lowest number of replicas that it has recommended
//! within its stabilization windows. It also tracks for how long the metric has had complete
//! values, because nothing shrinks before a full window has been observed.
//!
//! Each evaluation records one of three things, and calls `begin` before either of the first two:
//!
//! - `record` for a *complete* value, which covers the whole load. Only these count as observing the metric.
//! - `record_incomplete` for a value that may be too low.
//! - `record_missing` if the metric has failed.
//!
//! All times are monotonic. `current` is the number of replicas that the workload has.

use jiff::SignedDuration;
use serde::{Deserialize, Serialize};

use crate::policy::{MetricPolicy, Policy};
use crate::window::Window;

/// A gap between two complete values that is tolerated even if the metrics are polled very often. See `tolerated_gap`.
const TOLERATED_GAP: SignedDuration = SignedDuration::from_secs(35);

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub(crate) struct MetricMemory {
    /// When the metric began to have complete values without a longer gap.
    observed_since: Option<SignedDuration>,
    /// When the metric last had a complete value.
    observed_last: SignedDuration,
    /// The highest recommendations within the window for scaling down.
    highest: Window,
    /// The lowest recommendations within the window for scaling up.
    lowest: Window,
    /// The last recommendation. None before the first value.
    #[serde(default)]
    last: Option<u32>,
    /// Evaluations without a complete value since `observed_last`.
    #[serde(default)]
    missed: u32,
}

impl MetricMemory {
    /// Prepares the windows before the metric's first value, and does nothing afterwards. They get
    /// the present replicas, because what the load needed earlier is unknown.
    pub(crate) fn begin(&mut self, current: u32, metric: &MetricPolicy, now: SignedDuration) {
        if self.last.is_some() {
            return;
        }
        let up = metric.behavior.up;
        let down = metric.behavior.down;
        if up.stabilization.is_positive() {
            self.record_lowest(current, metric, now);
        }
        // A decrease waits until a normal metric has been observed for a full window. It does not wait
        // for an advisory metric, which can only add replicas, so that window must begin filled.
        if metric.advisory && down.stabilization.is_positive() {
            self.record_highest(current, metric, now);
        }
    }

    /// Records the recommendation of a complete value.
    pub(crate) fn record(
        &mut self,
        recommended: u32,
        metric: &MetricPolicy,
        policy: &Policy,
        now: SignedDuration,
    ) {
        let tolerated = self.tolerated_gap(metric, policy);
        let is_interrupted = now - self.observed_last > tolerated;
        if self.observed_since.is_none() || is_interrupted {
            self.observed_since = Some(now);
        }
        self.observed_last = now;
        self.missed = 0;
        self.last = Some(recommended);
        self.record_lowest(recommended, metric, now);
        self.record_highest(recommended, metric, now);
    }

    /// The longest time since the last complete value after which the observation goes on, instead of beginning again. It
    /// depends on `missed`, so call it before that is reset.
    fn tolerated_gap(&self, metric: &MetricPolicy, policy: &Policy) -> SignedDuration {
        // 2.5 poll intervals are tolerated, because a poll may be a little late. After exactly one failed poll it is 3.5,
        // because that may delay the next until its query times out.
        let half_polls = if self.missed == 1 { 7 } else { 5 };
        // With frequent polls that is very short, so this is tolerated too. It is at most an eighth of the window.
        let always_tolerated = TOLERATED_GAP.min(metric.behavior.down.stabilization / 8);
        always_tolerated.max(policy.poll_interval * half_polls / 2)
    }

    /// Records the recommendation of a value that may be too low. It says only that the load needs `at_least` replicas.
    pub(crate) fn record_incomplete(
        &mut self,
        at_least: u32,
        current: u32,
        metric: &MetricPolicy,
        now: SignedDuration,
    ) {
        // This comes first, because it may repeat `last`, which must still be the previous recommendation.
        self.record_missing(metric, now);
        self.last = Some(at_least);
        self.record_highest(at_least, metric, now);
        // A low value may be wrong, so it must not delay an increase. One that asks for an increase counts.
        if at_least > current {
            self.record_lowest(at_least, metric, now);
        }
    }

    /// Records an evaluation without a complete value. The load may have stayed as it was, so the first such evaluation
    /// repeats the last recommendation. Further ones only let old recommendations leave the window for scaling down.
    pub(crate) fn record_missing(&mut self, metric: &MetricPolicy, now: SignedDuration) {
        match self.last {
            Some(last) if self.missed == 0 => self.record_highest(last, metric, now),
            Some(_) | None => self.highest.expire(now, metric.behavior.down.stabilization),
        }
        self.missed = self.missed.saturating_add(1);
    }

    fn record_highest(&mut self, replicas: u32, metric: &MetricPolicy, now: SignedDuration) {
        let window = metric.behavior.down.stabilization;
        self.highest.record(now, window, replicas, u32::max);
    }

    fn record_lowest(&mut self, replicas: u32, metric: &MetricPolicy, now: SignedDuration) {
        let window = metric.behavior.up.stabilization;
        self.lowest.record(now, window, replicas, u32::min);
    }

    /// Lets the observation begin again with the next complete value. The windows keep their recommendations.
    pub(crate) fn restart_observation(&mut self) {
        self.observed_since = None;
    }

    /// How long the metric has had values without a longer gap.
    pub(crate) fn observed_for(&self, now: SignedDuration) -> SignedDuration {
        self.observed_since
            .map_or(SignedDuration::ZERO, |since| now - since)
    }

    pub(crate) fn highest(&self) -> Option<u32> {
        self.highest.values().max()
    }

    pub(crate) fn lowest(&self) -> Option<u32> {
        self.lowest.values().min()
    }

    /// Adds `offset` to all times.
    pub(crate) fn shift(&mut self, offset: SignedDuration) {
        self.observed_last += offset;
        if let Some(since) = &mut self.observed_since {
            *since += offset;
        }
        self.highest.shift(offset);
        self.lowest.shift(offset);
    }
}
