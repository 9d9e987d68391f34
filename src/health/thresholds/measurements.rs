//! Averages the latency and the bytes of a proxy's probes, and decides when its verdict gets the new averages.
//!
//! Each change of the verdict writes the Proxy's status, so small changes are left out. The *shown* value is the one that the
//! verdict has at present. All times are monotonic.

use std::time::Duration;

/// The shortest time between two updates of the latency in the verdict.
const LATENCY_UPDATE_INTERVAL: Duration = Duration::from_mins(1);
/// The latency in the verdict is updated when it differs by more than max(`MIN_LATENCY_CHANGE`, half of its value).
const MIN_LATENCY_CHANGE: Duration = Duration::from_millis(20);
/// The latest probe has the weight 1 / `LATENCY_WEIGHT` in the average latency.
const LATENCY_WEIGHT: u32 = 4;

/// The bytes in the verdict are updated when they differ by more than max(`MIN_BYTES_CHANGE`, a quarter of their value).
const MIN_BYTES_CHANGE: u32 = 200;

/// The moving average of one proxy's latency.
#[derive(Clone, Debug)]
pub(super) struct AverageLatency {
    /// `None` until a probe has succeeded.
    average: Option<Duration>,
    /// When the verdict last got a new latency.
    shown_since: Option<Duration>,
}

impl AverageLatency {
    /// Continues from the latency that a verdict shows, if it has one.
    pub(super) fn starting_from(shown: Option<Duration>) -> Self {
        Self {
            average: shown,
            shown_since: None,
        }
    }

    /// Begins a new average with this latency, which the caller puts into the verdict.
    pub(super) fn restart(&mut self, latency: Duration, now: Duration) {
        self.average = Some(latency);
        self.shown_since = Some(now);
    }

    /// Adds a latency to the average. Copies the average into `shown` if that is missing, or is old and differs much from it,
    /// and returns whether it has done so. `has_room` says whether [`LatencyUpdates`] allows replacing a latency now.
    pub(super) fn add(
        &mut self,
        latency: Duration,
        shown: &mut Option<Duration>,
        has_room: bool,
        now: Duration,
    ) -> bool {
        let average = self.average.map_or(latency, |average| {
            (average * (LATENCY_WEIGHT - 1) + latency) / LATENCY_WEIGHT
        });
        self.average = Some(average);
        if let Some(shown) = *shown {
            // After a restart of the operator the last update is unknown. It counts as now: a new leader would
            // otherwise write the status of all proxies at once.
            let shown_since = *self.shown_since.get_or_insert(now);
            let is_recent = now.saturating_sub(shown_since) < LATENCY_UPDATE_INTERVAL;
            let is_similar = average.abs_diff(shown) <= MIN_LATENCY_CHANGE.max(shown / 2);
            if !has_room || is_recent || is_similar {
                return false;
            }
        }
        *shown = Some(average);
        self.shown_since = Some(now);
        true
    }
}

/// Limits how often all healthy proxies together get a new latency. Load makes the latencies of a large fleet vary, and
/// writing them all would add to that load.
#[derive(Debug, Default)]
pub(crate) struct LatencyUpdates {
    /// The limit is a token bucket, and this is the monotonic time at which the bucket is full again.
    full_at: Duration,
}

impl LatencyUpdates {
    /// The average time between two updates. It does not divide the usual probe intervals, or the same proxies would always
    /// be the first to ask.
    const SPACING: Duration = Duration::from_millis(491);
    /// The most updates that are allowed at once after a quiet time.
    const BURST: u32 = 100;

    /// Whether another update is allowed now.
    pub(crate) fn has_room(&self, now: Duration) -> bool {
        self.full_at < now + Self::SPACING * Self::BURST
    }

    pub(crate) fn count(&mut self, now: Duration) {
        self.full_at = self.full_at.max(now) + Self::SPACING;
    }
}

/// The number of some probes, and the bytes that they have sent and received.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TrafficSum {
    probes: u64,
    bytes: u64,
}

impl TrafficSum {
    /// Adds the bytes of a probe, and copies the mean into `shown` if that is missing or differs much from it. The mean of all
    /// probes settles even if their URLs take turns.
    pub(super) fn add(&mut self, bytes: u64, shown: &mut Option<u32>) {
        self.probes += 1;
        self.bytes += bytes;
        let mean = u32::try_from(self.bytes / self.probes).unwrap_or(u32::MAX);
        let is_outdated = |shown: u32| mean.abs_diff(shown) > MIN_BYTES_CHANGE.max(shown / 4);
        if shown.is_none_or(is_outdated) {
            *shown = Some(mean);
        }
    }
}
