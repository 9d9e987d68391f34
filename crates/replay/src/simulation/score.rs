//! The result of a replay: what the replicas have cost, and how much capacity was missing.

use std::iter::Sum;
use std::ops::AddAssign;

use jiff::SignedDuration;

/// The sums over a replay.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Score {
    /// The length of the replay, in hours.
    pub hours: f64,
    /// The cost: replicas times hours. Replicas that start count too.
    pub replica_hours: f64,
    /// The missing capacity: the replicas that the load needed and that were not ready, times hours.
    pub missing_replica_hours: f64,
    /// How long capacity was missing, in seconds.
    pub seconds_short: f64,
    /// The most replicas that were missing at a time.
    pub worst_shortage: f64,
    /// How often the replicas changed.
    pub changes: u32,
    /// How often an increase followed a decrease, or the other way round.
    pub reversals: u32,
}

/// Adds the replay of another part of the load.
impl AddAssign for Score {
    fn add_assign(&mut self, other: Self) {
        let Self {
            hours,
            replica_hours,
            missing_replica_hours,
            seconds_short,
            worst_shortage,
            changes,
            reversals,
        } = other;
        self.hours += hours;
        self.replica_hours += replica_hours;
        self.missing_replica_hours += missing_replica_hours;
        self.seconds_short += seconds_short;
        self.worst_shortage = self.worst_shortage.max(worst_shortage);
        self.changes += changes;
        self.reversals += reversals;
    }
}

impl Sum for Score {
    fn sum<I: Iterator<Item = Self>>(scores: I) -> Self {
        scores.fold(Self::default(), |mut sum, score| {
            sum += score;
            sum
        })
    }
}

impl Score {
    /// The total cost in replica hours. Each change of the replicas adds as much as one replica that runs for `change_cost`.
    pub fn cost(&self, change_cost: SignedDuration) -> f64 {
        self.replica_hours + f64::from(self.changes) * change_cost.as_secs_f64() / 3600.0
    }

    /// Adds a period of `seconds` in which neither the load nor the replicas change. `needed` is the exact need, such as 2.4 replicas.
    pub(super) fn add(&mut self, seconds: f64, needed: f64, replicas: u32, ready: u32) {
        let hours = seconds / 3600.0;
        self.hours += hours;
        self.replica_hours += hours * f64::from(replicas);
        let missing = needed - f64::from(ready);
        if missing > 0.0 {
            self.missing_replica_hours += hours * missing;
            self.seconds_short += seconds;
            self.worst_shortage = self.worst_shortage.max(missing);
        }
    }
}
