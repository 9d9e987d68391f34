//! Remembers when one proxy became healthy or unhealthy, to space such changes and to notice that it is flapping. All times are
//! monotonic.

use std::collections::VecDeque;
use std::time::Duration;

/// The shortest time between two changes between healthy and unhealthy, however small the thresholds are.
const MIN_TIME_BETWEEN_CHANGES: Duration = Duration::from_secs(5);
/// A proxy is *flapping* if it changes between healthy and unhealthy more often than this within [`FLAPPING_WINDOW`].
const MAX_STEADY_CHANGES: usize = 5;
const FLAPPING_WINDOW: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, Default)]
pub(super) struct HealthChanges {
    /// When the proxy last became healthy or unhealthy.
    last: Option<Duration>,
    /// When it changed between healthy and unhealthy, within [`FLAPPING_WINDOW`].
    recent: VecDeque<Duration>,
}

impl HealthChanges {
    /// Whether the last change is long enough ago for another one.
    pub(super) fn allow_another(&self, now: Duration) -> bool {
        self.last
            .is_none_or(|last| now.saturating_sub(last) >= MIN_TIME_BETWEEN_CHANGES)
    }

    /// Records that a new proxy has become healthy or unhealthy for the first time. That does not count towards flapping.
    pub(super) fn record_first_decision(&mut self, now: Duration) {
        self.last = Some(now);
    }

    /// Records a change from healthy to unhealthy, or back.
    pub(super) fn record_change(&mut self, now: Duration) {
        self.recent.push_back(now);
        self.last = Some(now);
    }

    /// Forgets the changes that no longer count towards flapping.
    pub(super) fn forget_old(&mut self, now: Duration) {
        self.recent
            .retain(|change| now.saturating_sub(*change) < FLAPPING_WINDOW);
    }

    /// Whether there were too many recent changes. Call [`Self::forget_old`] first.
    pub(super) fn is_flapping(&self) -> bool {
        self.recent.len() > MAX_STEADY_CHANGES
    }
}
