//! Spaces out the new leases for a site that has banned most exits. Such a site is *paced*.
//!
//! If all its leases went to the few exits that are left, the site would soon ban these, too. So when more than half
//! of the proxies that a lease chooses from are in cooldown for a target, each of the others gets one lease for it in
//! each [`INTERVAL`], on average. A lease that joins its session on an exit is neither paced nor counted, because the
//! site sees no new client.
//!
//! When the cooldowns end, the site may still refuse the exits. So the pool is *half-open*, like a circuit breaker:
//! its leases stay paced until a request through one of these exits succeeds, or for one more [`INTERVAL`]. That time
//! limit is needed because reports of success are optional. Pacing does not end together with the cooldowns, because
//! exits with the same `Retry-After` return together, and all crawlers would reach the site in the same second.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::allocator::model::constraints::Candidates;

/// The average time between two paced leases on one exit.
const INTERVAL: Duration = Duration::from_mins(1);

/// The proxies that the leases choose from, and their target.
pub(crate) type PacingKey = (Candidates, Arc<str>);

/// The targets whose leases are paced, or have been.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    next_grant: HashMap<PacingKey, Duration>,
    half_open_until: HashMap<PacingKey, Duration>,
}

/// Numbers of the candidates that are in cooldown for a target, and of those that are not.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CooldownCounts {
    pub(crate) in_cooldown: usize,
    pub(crate) others: usize,
}

impl CooldownCounts {
    fn are_most_in_cooldown(self) -> bool {
        self.in_cooldown > self.others
    }
}

impl Pacing {
    /// When the next lease may be granted, if its target is paced.
    pub(crate) fn next_grant(
        &self,
        key: &PacingKey,
        exits: impl FnOnce() -> CooldownCounts,
    ) -> Option<Duration> {
        let next = *self.next_grant.get(key)?;
        Some(next.min(self.end(key, exits())?))
    }

    /// Records that a lease has got a proxy. If its target is paced, the next lease has to wait.
    pub(crate) fn count_grant(&mut self, key: PacingKey, exits: CooldownCounts, now: Duration) {
        if self.end(&key, exits).is_some_and(|end| end > now) {
            self.next_grant.retain(|_, next| *next > now);
            self.next_grant.insert(key, now + pace(exits.others));
        }
    }

    pub(crate) fn cancel_grant(&mut self, key: &PacingKey) {
        self.next_grant.remove(key);
    }

    /// Makes the pool half-open if most `exits` are in cooldown. `at` is the time at which one of these cooldowns
    /// ends.
    pub(crate) fn start_half_open(&mut self, key: PacingKey, exits: CooldownCounts, at: Duration) {
        if !exits.are_most_in_cooldown() {
            return;
        }
        let is_new = self.half_open_until.insert(key, at + INTERVAL).is_none();
        if is_new {
            self.half_open_until.retain(|_, until| *until > at);
        }
    }

    /// Ends the half-open state after a success. Returns whether the pool was half-open.
    pub(crate) fn end_half_open(&mut self, key: &PacingKey) -> bool {
        self.half_open_until.remove(key).is_some()
    }

    /// When the pacing ends. That is [`Duration::MAX`] while most exits are in cooldown.
    fn end(&self, key: &PacingKey, exits: CooldownCounts) -> Option<Duration> {
        if exits.are_most_in_cooldown() {
            return Some(Duration::MAX);
        }
        self.half_open_until.get(key).copied()
    }
}

/// The time between two paced leases. `exits` is the number of exits that are not in cooldown.
fn pace(exits: usize) -> Duration {
    INTERVAL / u32::try_from(exits).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_exit_that_does_not_rest_gets_one_lease_a_minute() {
        let seconds = Duration::from_secs;
        assert_eq!(pace(0), seconds(60));
        assert_eq!(pace(1), seconds(60));
        assert_eq!(pace(2), seconds(30));
        assert_eq!(pace(300), Duration::from_millis(200));
    }
}
