//! Paces the leases for a site that has banned most exits.
//!
//! If all its leases went to the few exits that are left, the site would soon ban these, too. So when more than half of
//! the candidates rest for a target, each of the others gets one lease for it in each [`INTERVAL`], on average.
//!
//! When the exits of a pool return, the site may still refuse them. So the pool is half-open, like a circuit breaker: its
//! leases stay paced until a request through one of these exits succeeds, or for one more [`INTERVAL`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::constraints::{Candidates, LeaseConstraints};
use super::cooldowns::{ALL_TARGETS, Cooldown};
use super::proxy_index::ProxyIndex;

const INTERVAL: Duration = Duration::from_mins(1);

/// Candidates and target.
type PacingKey = (Candidates, Arc<str>);

/// Has only targets that were paced.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    next_grant: HashMap<PacingKey, Duration>,
    half_open_until: HashMap<PacingKey, Duration>,
}

impl ProxyIndex {
    /// When the next lease with these constraints may be granted, if its target is paced.
    pub(super) fn next_paced_grant(&self, constraints: &LeaseConstraints) -> Option<Duration> {
        let key = key(constraints)?;
        let next = *self.pacing.next_grant.get(&key)?;
        Some(next.min(self.pacing_end(&key)?))
    }

    /// A lease gets a slot.
    pub(super) fn count_paced_grant(&mut self, constraints: &LeaseConstraints, now: Duration) {
        let is_paced = |key: &PacingKey| self.pacing_end(key).is_some_and(|end| end > now);
        if let Some(key) = key(constraints).filter(is_paced) {
            let (_, others) = self.count_resting_and_others(&key);
            self.pacing.next_grant.retain(|_, next| *next > now);
            self.pacing.next_grant.insert(key, now + pace(others));
        }
    }

    /// A lease did not use the slot that it got, so the next one may be granted at once.
    pub(super) fn cancel_paced_grant(&mut self, constraints: &LeaseConstraints) {
        if let Some(key) = key(constraints) {
            self.pacing.next_grant.remove(&key);
        }
    }

    /// Makes the paced pools of an exit half-open. Must be called before the ended cooldown is removed.
    pub(super) fn start_half_open(&mut self, ended: &Cooldown) {
        if !ended.shared || &*ended.target == ALL_TARGETS {
            return;
        }
        for key in self.pool_keys(&ended.exit, &ended.target) {
            if self.most_exits_rest(&key) {
                let half_open = &mut self.pacing.half_open_until;
                if half_open.insert(key, ended.ends_at + INTERVAL).is_none() {
                    half_open.retain(|_, until| *until > ended.ends_at);
                }
            }
        }
    }

    /// The target accepts an exit again that it had refused.
    pub(super) fn end_half_open(&mut self, exit: &str, target: &Arc<str>) {
        for key in self.pool_keys(exit, target) {
            if self.pacing.half_open_until.remove(&key).is_some() {
                self.set_capacity_freed();
            }
        }
    }

    /// [`Duration::MAX`] while most exits rest.
    fn pacing_end(&self, key: &PacingKey) -> Option<Duration> {
        if self.most_exits_rest(key) {
            return Some(Duration::MAX);
        }
        self.pacing.half_open_until.get(key).copied()
    }

    fn most_exits_rest(&self, key: &PacingKey) -> bool {
        let (resting, others) = self.count_resting_and_others(key);
        resting > others
    }

    /// Numbers of the candidates that rest for the target, and of those that do not.
    fn count_resting_and_others(&self, (candidates, target): &PacingKey) -> (usize, usize) {
        self.group(candidates).map_or((0, 0), |group| {
            let resting = group.resting.get(Some(ALL_TARGETS)) + group.resting.get(Some(target));
            (resting, group.members.len().saturating_sub(resting))
        })
    }

    /// The keys of all pools that have a proxy with this exit.
    fn pool_keys(&self, exit: &str, target: &Arc<str>) -> Vec<PacingKey> {
        self.proxies_with_exit(exit)
            .filter_map(|id| self.get(id)?.info.as_ref()?.pool.clone())
            .map(|pool| (Candidates::Pool(pool), Arc::clone(target)))
            .collect()
    }
}

/// Time between two paced leases, if this many exits do not rest.
fn pace(exits: usize) -> Duration {
    INTERVAL / u32::try_from(exits).unwrap_or(u32::MAX).max(1)
}

fn key(constraints: &LeaseConstraints) -> Option<PacingKey> {
    let target = constraints.target.clone()?;
    Some((constraints.candidates.clone(), target))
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
