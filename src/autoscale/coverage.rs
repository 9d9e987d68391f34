//! Checks the *coverage* of a metric's value: whether all replicas have contributed to it. Replicas that Prometheus has missed
//! are a *gap*, which makes the load look lower than it is.
//!
//! After a large gap, no replica is removed. With a small one, each missing replica is assumed to have the average load of the
//! others. That estimate only limits how many replicas are removed and never adds any, because the missing replicas may just have
//! started. Some pod is always starting, leaving or failing, so a workload would hardly ever shrink if every gap prevented it.
//!
//! A MetricProfile can have two queries for this: `coverage` gives the fraction of the scrapes that work, and `replicaCoverage`
//! counts the pods in the value. For a profile without the second, `older_profiles` may *derive* one.

use std::collections::VecDeque;
use std::time::Duration;

use crawl_api::autoscale::metric_profile::MetricKind;

use super::metrics::{Metric, MetricValue};

/// The amount by which averages and quotients of floats may miss a limit such as 0.9.
const ROUNDING_ERROR: f64 = 1e-9;

/// The fewest replicas that confirm a derived query. With fewer, a count of other exporters could equal them by chance.
const FEWEST_TO_CONFIRM: f64 = 3.0;

/// The results of the coverage queries of a profile.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Coverage {
    pub(super) kind: MetricKind,
    /// The fraction of the scrape targets that are in the value, from `coverage`.
    pub(super) targets: Option<Covered>,
    /// The number of pods that are in the value, from `replicaCoverage`.
    pub(super) pods: Option<Covered>,
    /// Whether the operator has derived the query of `pods`, so that it may count something other than the workload's pods.
    pub(super) is_derived: bool,
}

/// The result of a coverage query, and the least fraction that the profile accepts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Covered {
    pub(super) found: f64,
    pub(super) minimum: f64,
}

/// The recent polls of one metric. They tell replicas that are missing from those that have just started or left.
#[derive(Debug, Default)]
pub(super) struct CoverageHistory {
    polls: VecDeque<Poll>,
    /// The last result of a derived query that was equal to the ready replicas. No more pods than this are expected from it.
    confirmed: f64,
}

#[derive(Clone, Copy, Debug)]
struct Poll {
    time: Duration,
    replicas: f64,
    ready: f64,
}

/// What a small gap means for a value.
struct Gap {
    /// The factor by which the load may exceed the value.
    factor: f64,
    note: Option<String>,
}

/// How far into the past the data of a value reach: the range of its query plus the age of the last sample, which matters because
/// VictoriaMetrics delays its samples. For a query without a range, it is the maximum age.
fn measured_period(value: &MetricValue) -> Duration {
    if value.range.is_zero() {
        return value.max_age;
    }
    let age = Duration::try_from_secs_f64(value.age.unwrap_or_default()).unwrap_or_default();
    value.range.saturating_add(age.min(value.max_age))
}

impl CoverageHistory {
    /// Records a poll. Marks its value as incomplete if the gap is large, and corrects the load if it is small.
    pub(super) fn observe(&mut self, value: &mut MetricValue, metric: Metric<'_>, now: Duration) {
        let ready = self.record(value, metric, now);
        let (Some(coverage), Ok(reading), None) = (value.coverage, value.sample, &value.problem)
        else {
            return;
        };
        let has_counted_ready_pods = coverage
            .pods
            .filter(|pods| pods.found >= FEWEST_TO_CONFIRM)
            .is_some_and(|pods| (pods.found - f64::from(ready)).abs() < ROUNDING_ERROR);
        if has_counted_ready_pods {
            self.confirmed = ready.into();
        }
        let gaps = [
            self.judge_targets(&coverage),
            self.judge_pods(&coverage, measured_period(value), now),
        ];
        let mut factor = 1.0_f64;
        for gap in gaps.into_iter().flatten() {
            match gap {
                Ok(gap) => {
                    factor = factor.max(gap.factor);
                    value.note = gap.note.or_else(|| value.note.take());
                },
                Err(problem) => return value.mark_incomplete(problem),
            }
        }
        let mut load = self.correct(reading.load, factor, &coverage, metric);
        let replicas = metric.subject.target.replicas;
        let capacity = |replicas| metric.policy.capacity(replicas);
        // Overloaded replicas do not count the traffic that they cannot serve, so a total may be too low, and no replica is
        // removed. That does not apply to a queue, in which unserved work stays visible.
        let is_overloaded = coverage.kind == MetricKind::Total && reading.load > capacity(ready);
        let would_remove_replicas = || load <= capacity(replicas - 1);
        if is_overloaded && ready < replicas && would_remove_replicas() {
            load = capacity(replicas);
            value.note = Some(format!(
                "only {ready} of {replicas} replicas are ready, and the load needs more than these, so none is removed"
            ));
        }
        if let Ok(reading) = &mut value.sample {
            reading.load = load;
        }
    }

    /// Adds a poll, and returns the replicas that should be in its value.
    fn record(&mut self, value: &MetricValue, metric: Metric<'_>, now: Duration) -> u32 {
        // The time that a new replica needs to be scraped and to have a rate, and a removed one to leave the value.
        let settling = value.range + value.max_age;
        self.polls.retain(|poll| now <= poll.time + settling);
        let target = metric.subject.target;
        let ready = match target.ready.unwrap_or(target.existing) {
            // If no replica were expected in the value, no gap could be noticed.
            0 => target.replicas,
            ready => ready,
        };
        self.polls.push_back(Poll {
            time: now,
            replicas: target.replicas.into(),
            ready: ready.into(),
        });
        ready
    }

    /// The lowest and the highest value that `number` takes over the recent polls.
    fn extremes(&self, number: fn(&Poll) -> f64) -> (f64, f64) {
        self.polls
            .iter()
            .map(number)
            .fold((f64::INFINITY, 0.0), |(fewest, most), number| {
                (fewest.min(number), most.max(number))
            })
    }

    /// Checks the fraction of the scrapes that work. Returns an error for a large gap, and None if the profile asks for no check.
    fn judge_targets(&self, coverage: &Coverage) -> Option<Result<Gap, String>> {
        let Covered { found, minimum } =
            coverage.targets.filter(|targets| targets.minimum > 0.0)?;
        // Scrapes of pods that are starting or leaving fail, so only the share of pods that were there in all recent polls is
        // expected to work. A queue's metric comes from an exporter, whose scrapes must work whatever the replicas do.
        let stable_share =
            |(fewest, most): (f64, f64)| if most > 0.0 { fewest / most } else { 1.0 };
        let expected = match coverage.kind {
            MetricKind::Backlog => 1.0,
            MetricKind::Total | MetricKind::PerReplicaAverage => {
                let of_replicas = stable_share(self.extremes(|poll| poll.replicas));
                let of_ready = stable_share(self.extremes(|poll| poll.ready));
                of_replicas.min(of_ready)
            },
        };
        if found <= 0.0 || found + ROUNDING_ERROR < minimum * expected {
            return Some(Err(format!(
                "the coverage is below {minimum}: scrapes fail"
            )));
        }
        Some(Ok(Gap {
            factor: 1.0 / found,
            note: None,
        }))
    }

    /// Compares the pods in the value with the ready replicas. Returns an error for a large gap, and None without such a count.
    fn judge_pods(
        &self,
        coverage: &Coverage,
        measured_period: Duration,
        now: Duration,
    ) -> Option<Result<Gap, String>> {
        let Covered { found, minimum } = coverage.pods?;
        let most_expected = if coverage.is_derived {
            self.confirmed
        } else {
            f64::INFINITY
        };
        let (fewest_ready, _) = self.extremes(|poll| poll.ready);
        let expected = fewest_ready.min(most_expected);
        let counts = format!("only {found} of {expected} replicas are in the value");
        // While the value was measured, the load may have been spread over more replicas than now.
        let most_ready = self
            .polls
            .iter()
            .filter(|poll| now <= poll.time + measured_period)
            .map(|poll| poll.ready)
            .fold(0.0, f64::max)
            .min(most_expected);
        // Removed pods stay in the count for a while, which makes a gap look smaller. So a gap of three or more pods is measured
        // against the most replicas that were ready.
        let lacks_three_or_more = found + 2.0 < expected;
        let reference = if lacks_three_or_more {
            most_ready
        } else {
            expected
        };
        // One missing pod is a large share of a small workload. If it keeps failing, it must not stop every scale-down.
        let lacks_at_most_one = found >= 2.0 && found + 1.0 >= expected;
        let is_excused = minimum < 1.0 && lacks_at_most_one;
        if !is_excused && found + ROUNDING_ERROR < minimum * reference {
            return Some(Err(format!(
                "{counts}: Prometheus does not scrape the others, or they lack the metric"
            )));
        }
        Some(Ok(Gap {
            factor: if most_ready > found {
                most_ready / found
            } else {
                1.0
            },
            note: (found < expected)
                .then(|| format!("{counts}, so the load of the others is estimated")),
        }))
    }

    /// Returns the load to decide on. The true load may be higher than `load` by `factor`, or lower by the share of removed
    /// replicas. Within that range, this takes the load that is closest to what the present replicas can serve.
    fn correct(&self, load: f64, factor: f64, coverage: &Coverage, metric: Metric<'_>) -> f64 {
        let replicas = metric.subject.target.replicas;
        let capacity = metric.policy.capacity(replicas);
        let highest = match coverage.kind {
            MetricKind::PerReplicaAverage => return load,
            MetricKind::Total | MetricKind::Backlog if factor <= 1.0 + ROUNDING_ERROR => load,
            MetricKind::Total | MetricKind::Backlog if factor.is_infinite() => f64::INFINITY,
            // No factor raises a load of 0, which would remove the last replica although the missing ones may have work.
            MetricKind::Total | MetricKind::Backlog if metric.subject.policy.min_replicas == 0 => {
                (load * factor).max(metric.policy.capacity(1))
            },
            MetricKind::Total | MetricKind::Backlog => load * factor,
        };
        let lowest = load - capacity * self.share_of_removed(coverage, replicas.into());
        capacity.min(highest).max(lowest)
    }

    /// The share of the load that comes from replicas which were removed, but are still in the value. That load counts twice once
    /// the others have taken it over, and would bring the removed replicas back.
    fn share_of_removed(&self, coverage: &Coverage, replicas: f64) -> f64 {
        let (_, most) = self.extremes(|poll| poll.replicas);
        match (coverage.kind, coverage.pods) {
            (MetricKind::Total, Some(pods)) if most > replicas => {
                (pods.found.min(most) - replicas).max(0.0) / most
            },
            (MetricKind::Total | MetricKind::PerReplicaAverage | MetricKind::Backlog, _) => 0.0,
        }
    }
}

#[cfg(test)]
#[path = "coverage_tests.rs"]
mod tests;
