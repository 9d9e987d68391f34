//! Says until when a lease may be used without another renewal. The times are monotonic.
//!
//! The server keeps a lease through an outage, and afterwards leaves it at least the time that it
//! had left. So the time between two renewals in a row that have found the API unavailable does not
//! count. testing/outage-cases.json has the cases that this client and the one in Python must pass.

use std::time::Duration;

use crate::Error;

/// The time that one grant or renewal gives a lease.
#[derive(Debug)]
pub(crate) struct Term {
    end: Duration,
    /// The time that outages may still add.
    reserve: Duration,
    /// When the last renewal has failed, if the API was unavailable.
    unavailable_at: Option<Duration>,
}

fn reserve_of(outage_seconds: Option<u32>) -> Duration {
    Duration::from_secs(outage_seconds.unwrap_or(0).into())
}

impl Term {
    /// `outage_seconds` is the field of the grant or the renewal.
    pub(crate) fn new(end: Duration, outage_seconds: Option<u32>) -> Self {
        Self {
            end,
            reserve: reserve_of(outage_seconds),
            unavailable_at: None,
        }
    }

    pub(crate) fn end(&self) -> Duration {
        self.end
    }

    /// Whether the last renewal has found the API unavailable, and the lease can still get more time
    /// for that.
    pub(crate) fn outlasts_outage(&self) -> bool {
        self.unavailable_at.is_some() && !self.reserve.is_zero()
    }

    /// Takes over the `outageSeconds` of a new proxy.
    pub(crate) fn set_reserve(&mut self, outage_seconds: Option<u32>) {
        self.reserve = reserve_of(outage_seconds);
    }

    /// Takes over the `outageSeconds` of an event, unless they are higher. The event may be older
    /// than the last renewal.
    pub(crate) fn lower_reserve(&mut self, outage_seconds: Option<u32>) {
        self.reserve = self.reserve.min(reserve_of(outage_seconds));
    }

    pub(crate) fn extend_to(&mut self, end: Duration) {
        self.end = self.end.max(end);
        self.unavailable_at = None;
    }

    /// Records that a renewal has failed.
    pub(crate) fn note_failure(&mut self, error: &Error, now: Duration) {
        if error.is_suspension() {
            self.reserve = Duration::ZERO;
        }
        if !error.is_unavailable() || now >= self.end {
            self.unavailable_at = None;
            return;
        }
        if let Some(earlier) = self.unavailable_at.replace(now) {
            let added = now.saturating_sub(earlier).min(self.reserve);
            self.end += added;
            self.reserve = self.reserve.saturating_sub(added);
        }
    }
}
