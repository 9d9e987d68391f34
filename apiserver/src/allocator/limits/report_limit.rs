//! Limits how many exits of a pool one namespace can put in cooldown for everybody, if the pool is not its own.
//!
//! Otherwise one crawler with a wrong rule for bans could take all exits from the others. An exit *counts* against
//! the limit of the namespace that reported its ban, for at least [`WINDOW`].

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::allocator::model::constraints::Candidates;

/// Shortest time for which an exit counts. It counts longer if its cooldown lasts longer.
const WINDOW: Duration = Duration::from_hours(1);
/// The most exits that count for one namespace, in percent of the proxies of a pool. One exit is always allowed.
const MAX_PERCENT: usize = 20;

/// Until when each exit counts.
type CountedExits = HashMap<Arc<str>, Duration>;

/// An exit of a pool that counts for the namespace that reported it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ReportedExit {
    pub(crate) reporter: Arc<str>,
    pub(crate) pool: Candidates,
    pub(crate) exit: Arc<str>,
}

#[derive(Debug, Default)]
pub(crate) struct ReportLimit {
    /// By the namespace of the lease and by pool.
    exits: HashMap<(Arc<str>, Candidates), CountedExits>,
    by_end: BTreeSet<(Duration, ReportedExit)>,
    /// The exits whose stored record is outdated.
    changed: BTreeSet<ReportedExit>,
}

impl ReportedExit {
    fn group(&self) -> (Arc<str>, Candidates) {
        (Arc::clone(&self.reporter), self.pool.clone())
    }
}

impl ReportLimit {
    /// Counts an exit in all its pools, and returns `true`. If that would exceed the limit in one of them, it counts
    /// nothing and returns `false`. `pools` has the exit in each pool, with the number of proxies of that pool.
    pub(crate) fn try_add(&mut self, pools: &[(ReportedExit, usize)], now: Duration) -> bool {
        self.forget_old(now);
        let uncounted: Vec<_> = pools
            .iter()
            .filter(|(exit, _)| self.until(exit).is_none())
            .collect();
        let fits = uncounted.iter().all(|(exit, proxies)| {
            let counted = self.exits.get(&exit.group()).map_or(0, HashMap::len);
            counted < (proxies * MAX_PERCENT / 100).max(1)
        });
        if fits {
            for (exit, _) in uncounted {
                self.extend(exit, now + WINDOW);
            }
        }
        fits
    }

    /// Makes an exit count at least until `end`.
    pub(crate) fn extend(&mut self, exit: &ReportedExit, end: Duration) {
        if self.until(exit) < Some(end) {
            self.changed.insert(exit.clone());
            self.restore(exit.clone(), end);
        }
    }

    /// Adds what a stored record says.
    pub(crate) fn restore(&mut self, exit: ReportedExit, until: Duration) {
        let exits = self.exits.entry(exit.group()).or_default();
        if let Some(earlier) = exits.insert(Arc::clone(&exit.exit), until) {
            self.by_end.remove(&(earlier, exit.clone()));
        }
        self.by_end.insert((until, exit));
    }

    pub(crate) fn until(&self, exit: &ReportedExit) -> Option<Duration> {
        self.exits.get(&exit.group())?.get(&exit.exit).copied()
    }

    pub(crate) fn take_changed(&mut self, now: Duration) -> BTreeSet<ReportedExit> {
        self.forget_old(now);
        std::mem::take(&mut self.changed)
    }

    /// Forgets and returns the exits that a namespace has reported, or that were in its pools.
    pub(crate) fn forget_namespace(&mut self, namespace: &str) -> Vec<ReportedExit> {
        let concerns = |reporter: &str, pool: &Candidates| {
            reporter == namespace || pool.namespace() == namespace
        };
        self.exits
            .retain(|(reporter, pool), _| !concerns(reporter, pool));
        let forgotten: Vec<_> = self
            .by_end
            .extract_if(.., |(_, exit)| concerns(&exit.reporter, &exit.pool))
            .map(|(_, exit)| exit)
            .collect();
        self.changed.extend(forgotten.iter().cloned());
        forgotten
    }

    fn forget_old(&mut self, now: Duration) {
        while self.by_end.first().is_some_and(|(until, _)| *until <= now) {
            let Some((_, old)) = self.by_end.pop_first() else {
                return;
            };
            if let Some(exits) = self.exits.get_mut(&old.group()) {
                exits.remove(&old.exit);
                if exits.is_empty() {
                    self.exits.remove(&old.group());
                }
            }
            self.changed.insert(old);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(reporter: &str, exit: &str) -> ReportedExit {
        ReportedExit {
            reporter: reporter.into(),
            pool: Candidates::Namespace("fleet".into()),
            exit: exit.into(),
        }
    }

    #[test]
    fn one_namespace_can_rest_a_fifth_of_a_pool_within_an_hour() {
        let mut limit = ReportLimit::default();
        let mut add = |namespace: &str, exit: usize, proxies, minute| {
            let exit = reported(namespace, &format!("203.0.113.{exit}"));
            limit.try_add(&[(exit, proxies)], Duration::from_mins(minute))
        };
        // The arguments are the reporter, the exit, the size of the pool and the minute. A pool of ten allows two
        // exits.
        assert!(add("a", 1, 10, 0));
        assert!(add("a", 2, 10, 30));
        assert!(!add("a", 3, 10, 31));
        assert!(add("a", 2, 10, 31), "it counts once");
        assert!(add("b", 3, 10, 31), "others have a limit of their own");
        // Exit 1 stops counting at minute 60, and exit 2 at minute 90.
        assert!(add("a", 3, 10, 60));
        assert!(!add("a", 4, 10, 89));
        assert!(add("c", 1, 2, 0), "at least one");
        assert!(!add("c", 2, 2, 0));
    }

    #[test]
    fn an_exit_counts_as_long_as_it_rests() {
        let mut limit = ReportLimit::default();
        let mut add = |exit: &str, hour, cooldown_end| {
            let exit = reported("a", exit);
            let is_counted = limit.try_add(&[(exit.clone(), 5)], Duration::from_hours(hour));
            if is_counted {
                limit.extend(&exit, Duration::from_hours(cooldown_end));
            }
            is_counted
        };
        // The numbers are the hour of the report and the hour at which its cooldown ends. A pool of five allows one
        // exit.
        assert!(add("first", 0, 24));
        assert!(!add("second", 23, 48));
        assert!(add("second", 24, 24));
        assert!(
            add("first", 25, 26),
            "the cooldown of the second one lasted less than an hour"
        );
    }
}
