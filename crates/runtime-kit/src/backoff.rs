//! Exponential backoff with jitter.

use std::time::Duration;

/// An exponential backoff.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackoffPolicy {
    /// The upper bound of the first delay. It doubles for each further one.
    pub base: Duration,
    /// The maximum delay.
    pub max: Duration,
}

impl BackoffPolicy {
    /// The delay after this number of failures in a row. Half of it is random, so that objects that
    /// failed together are not retried together.
    pub fn delay(&self, failures: u32) -> Duration {
        // More than 31 doublings would overflow the `u32` of the factor.
        let doublings = failures.saturating_sub(1).min(31);
        let upper_bound = self.base.saturating_mul(1 << doublings).min(self.max);
        upper_bound.mul_f64(0.5 + 0.5 * crate::random::random::<f64>())
    }
}

impl Default for BackoffPolicy {
    /// From one second to five minutes.
    fn default() -> Self {
        Self {
            base: Duration::from_secs(1),
            max: Duration::from_mins(5),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const POLICY: BackoffPolicy = BackoffPolicy {
        base: Duration::from_secs(1),
        max: Duration::from_mins(1),
    };

    proptest! {
        #[test]
        fn a_delay_is_between_half_and_all_of_its_upper_bound(failures in 1_u32..100) {
            // `min(10)` keeps the shift from overflowing. 2^10 seconds are already more than `POLICY.max`.
            let upper_bound = Duration::from_secs(1 << (failures - 1).min(10)).min(POLICY.max);
            let delay = POLICY.delay(failures);
            prop_assert!((upper_bound / 2..=upper_bound).contains(&delay), "{delay:?} of {upper_bound:?}");
        }
    }
}
