//! The exponential backoff of retries, and of leases whose proxy fails. A *streak* is a run of failures without a success
//! in between, and times are seconds.

/// The longest wait.
pub(super) const MAX_BACKOFF: f64 = 16.0;

/// Returns the seconds to wait after a streak of `failures`: none after the first two, and then 1, 2, 4, 8 and 16.
pub(crate) fn backoff(failures: u32) -> f64 {
    let Some(doublings) = failures.checked_sub(3) else {
        return 0.0;
    };
    // The limit of 10 only keeps the shift from overflowing.
    f64::from(1 << doublings.min(10)).min(MAX_BACKOFF)
}

/// Counts a lease's streak of proxy failures. A new exit does not reset it, because a vendor may refuse them all.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseBackoff {
    pub(crate) failures: u32,
    failed_at: f64,
}

impl Default for LeaseBackoff {
    fn default() -> Self {
        Self {
            failures: 0,
            failed_at: f64::INFINITY,
        }
    }
}

impl LeaseBackoff {
    /// Returns the time before which the lease takes no request.
    pub(crate) fn until(self) -> f64 {
        if self.failures == 0 {
            return f64::NEG_INFINITY;
        }
        self.failed_at + backoff(self.failures)
    }

    pub(crate) fn fail(&mut self, now: f64) {
        self.failures += 1;
        self.failed_at = now;
    }

    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}
