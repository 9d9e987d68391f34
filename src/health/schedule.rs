//! When a proxy is probed: at a fixed offset within each interval, derived from its UID.
//!
//! This spreads the probes of proxies that were created or changed together. Prometheus spreads its
//! scrapes in the same way.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// The first time after `after` at which this proxy is due, if it is probed once per `interval`. Both
/// times are monotonic.
pub(super) fn next_due(uid: &str, interval: Duration, after: Duration) -> Duration {
    let interval = interval.as_nanos().max(1);
    let mut hasher = DefaultHasher::new();
    uid.hash(&mut hasher);
    let offset = u128::from(hasher.finish()) % interval;
    let since_last = (after.as_nanos() + interval - offset) % interval;
    after + Duration::from_nanos_u128(interval - since_last)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(30);

    #[test]
    fn probes_are_spread_over_the_interval() {
        // On average, 10 of the 300 proxies are due in each of the 30 seconds.
        let mut due_in_second = [0; 30];
        for index in 0..300 {
            let due = next_due(&format!("uid-{index}"), INTERVAL, INTERVAL * 7);
            let second = usize::try_from(due.saturating_sub(INTERVAL * 7).as_secs()).unwrap();
            due_in_second[second % 30] += 1;
        }
        assert!(
            due_in_second.iter().all(|count| (1..=25).contains(count)),
            "{due_in_second:?}"
        );
    }

    #[test]
    fn a_late_probe_does_not_delay_the_next_one() {
        let first = next_due("uid", INTERVAL, Duration::ZERO);
        assert!(first > Duration::ZERO && first <= INTERVAL);
        assert_eq!(next_due("uid", INTERVAL, first), first + INTERVAL);
        let late = first + INTERVAL * 3 + Duration::from_secs(1);
        assert_eq!(next_due("uid", INTERVAL, late), first + INTERVAL * 4);
    }
}
