//! Remembers for one metric the highest and the lowest number of replicas that it has recommended
//! within its stabilization windows. It also tracks for how long the metric has had complete
//! values, because nothing shrinks before a full window has been observed.

use jiff::SignedDuration;
use serde::{Deserialize, Serialize};

use crate::policy::{MetricPolicy, Policy};
use crate::window::Window;

/// A gap between two complete values up to this length never restarts the observation of a window, however often the metrics
/// are polled. If an eighth of the window is less, that applies instead.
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
            self.lowest.record(now, up.stabilization, current, u32::min);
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
        // The tolerated gap is 2.5 poll intervals, because a poll may be a little late. After one
        // failed poll it is 3.5, because that may delay the next until its query times out.
        let half_polls = if self.missed == 1 { 7 } else { 5 };
        let always_tolerated = TOLERATED_GAP.min(metric.behavior.down.stabilization / 8);
        let tolerated = always_tolerated.max(policy.poll_interval * half_polls / 2);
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

    /// Records the recommendation of a value that may be too low. It says only that the load needs `at_least` replicas.
    pub(crate) fn record_incomplete(
        &mut self,
        at_least: u32,
        current: u32,
        metric: &MetricPolicy,
        now: SignedDuration,
    ) {
        self.record_missing(metric, now);
        self.last = Some(at_least);
        self.record_highest(at_least, metric, now);
        if at_least > current {
            self.record_lowest(at_least, metric, now);
        }
    }

    /// Records an evaluation without a value. The load may have stayed as it was, so the first such evaluation
    /// repeats the last recommendation.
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
