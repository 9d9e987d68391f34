//! How often slots become free. From this, denied clients learn when another attempt is likely to succeed.
//!
//! They are told to come back one after the other, at this rate. If all were told when the next lease expires, they
//! would wait for a minute while slots become free every second.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Longest time until the next attempt.
const MAX_DELAY: Duration = Duration::from_mins(1);
/// The most targets that have a rate. Beyond it, all rates are measured anew.
const MAX_TARGETS: usize = 1024;
/// The moving average covers about this number of releases.
const AVERAGED_RELEASES: u32 = 8;

/// Releases of leases on some proxies: of all leases (`None`), and of those for each target.
#[derive(Debug, Default)]
pub(crate) struct ReleaseRates(HashMap<Option<Arc<str>>, ReleaseRate>);

#[derive(Debug)]
struct ReleaseRate {
    last_release: Duration,
    /// Moving average of the time between two releases; `None` before the second.
    interval: Option<Duration>,
    /// When the last denied client of each namespace tries again. The next one comes later, so that a slot is free for each.
    /// Clients that repeat creates all the time delay only those of their own namespace.
    last_retry: HashMap<Arc<str>, Duration>,
}

impl ReleaseRates {
    /// The number of rates.
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn count_release(&mut self, target: Option<Arc<str>>, now: Duration) {
        if self.0.len() > MAX_TARGETS {
            self.0.clear();
        }
        let rate = self.0.entry(target).or_insert_with(|| ReleaseRate {
            last_release: now,
            interval: None,
            last_retry: HashMap::new(),
        });
        let since_last = now.saturating_sub(rate.last_release);
        rate.interval = match rate.interval {
            Some(average) => {
                Some((average * (AVERAGED_RELEASES - 1) + since_last) / AVERAGED_RELEASES)
            },
            None => Some(since_last).filter(|time| !time.is_zero()),
        };
        rate.last_release = now;
    }

    /// Plans when a denied client should try again. `earlier` is the number of slots that go to others first. Returns
    /// `None` if the rate is unknown.
    pub(crate) fn plan_retry(
        &mut self,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
        earlier: usize,
        now: Duration,
    ) -> Option<Duration> {
        let rate = self.0.get_mut(&target.cloned())?;
        let since_last = now.saturating_sub(rate.last_release);
        let interval = rate.interval?.max(since_last);
        // The time between releases varies. Within twice the average there is usually one.
        let earlier = u32::try_from(earlier).unwrap_or(u32::MAX);
        let releases = earlier.saturating_add(2);
        let earliest = now + interval.saturating_mul(releases);
        rate.last_retry.retain(|_, retry| *retry > now);
        let retry_at = rate.last_retry.entry(Arc::clone(namespace)).or_default();
        *retry_at = earliest.max(*retry_at + interval).min(now + MAX_DELAY);
        Some(*retry_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn denied_clients_come_back_one_after_the_other_at_the_rate_of_releases() {
        let mut rates = ReleaseRates::default();
        let namespace = Arc::from("crawlers");
        assert_eq!(rates.plan_retry(None, &namespace, 0, seconds(9)), None);
        for second in 10..=20 {
            rates.count_release(None, seconds(second));
        }
        let mut plan = |namespace, earlier| {
            let retry = rates.plan_retry(None, &Arc::from(namespace), earlier, seconds(20));
            retry.unwrap().as_secs()
        };
        // A slot becomes free every second. The first client waits two intervals from second 20, and each further one
        // a second longer.
        assert_eq!(plan("crawlers", 0), 22);
        assert_eq!(plan("crawlers", 0), 23);
        assert_eq!(plan("crawlers", 0), 24);
        assert_eq!(plan("crawlers", 9), 31, "behind those that wait");
        for _ in 0..100 {
            plan("crawlers", 0);
        }
        // Nobody waits longer than `MAX_DELAY`.
        assert_eq!(plan("crawlers", 0), 80);
        assert_eq!(plan("others", 0), 22, "a namespace delays only itself");
    }

    #[test]
    fn the_rate_falls_while_nothing_is_released() {
        let mut rates = ReleaseRates::default();
        for second in 1..=9 {
            rates.count_release(None, seconds(second));
        }
        let retry = rates.plan_retry(None, &Arc::from("crawlers"), 0, seconds(19));
        // Nothing was released for 10 seconds, so that counts as the interval, and the client waits twice as long.
        assert_eq!(retry, Some(seconds(39)));
    }
}
