//! Checks the *coverage* of a metric's value: whether all replicas have contributed to it. Replicas that Prometheus has missed
//! are a *gap*, which makes the load look lower than it is.
//!
//! After a large gap, no replica is removed. With a small one, each missing replica is assumed to have the average load of the
//! others. That estimate only limits how many replicas are removed and never adds any, because the missing replicas may just have
//! started. Some pod is always starting, leaving or failing, so a workload would hardly ever shrink if every gap prevented it.
//!
//! A MetricProfile can have two queries for this: `coverage` gives the fraction of the scrapes that work, and `replicaCoverage`
//! counts the pods in the value. For a profile without the second, `older_profiles` may *derive* one.
//!
//! This file judges the size of a gap, and the child module `correction` computes the estimate.

mod correction;

use std::collections::VecDeque;
use std::time::Duration;

use crawl_api::autoscale::metric_profile::MetricKind;

use self::correction::would_shrink_while_overloaded;
use super::metrics::{Metric, MetricValue};

/// The amount by which averages and quotients of floats may miss a limit such as 0.9.
const ROUNDING_ERROR: f64 = 1e-9;

/// The fewest replicas that confirm a derived query. With fewer, a count of other exporters could equal them by chance.
const FEWEST_TO_CONFIRM: f64 = 3.0;

/// The results of the coverage queries of a profile.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Coverage {
    pub(super) kind: MetricKind,
    /// The fraction of the scrapes that work, from `coverage`.
    pub(super) scrapes: Option<Covered>,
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
    /// It is 0 until then, so that a query that counts something else never shows a gap.
    confirmed_pods: f64,
}

#[derive(Clone, Copy, Debug)]
struct Poll {
    time: Duration,
    replicas: f64,
    ready: f64,
}

/// The result of one check of a value's coverage.
enum Gap {
    /// The profile does not ask for this check.
    Unchecked,
    /// Few replicas are missing, or none.
    Small {
        /// The factor by which the load may exceed the value.
        factor: f64,
        note: Option<String>,
    },
    /// So many are missing that no replica may be removed.
    Large { problem: String },
}

/// The lowest and the highest value that a number of replicas has had in the recent polls.
#[derive(Clone, Copy)]
struct Extremes {
    fewest: f64,
    most: f64,
}

impl Extremes {
    /// The share of the replicas that were there in all recent polls.
    fn stable_share(self) -> f64 {
        if self.most > 0.0 {
            self.fewest / self.most
        } else {
            1.0
        }
    }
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

/// Whether a count of pods shows a large gap. `expected` pods should be in the value, and up to `most_ready` have shared the load
/// while it was measured.
fn lacks_too_many_pods(pods: Covered, expected: f64, most_ready: f64) -> bool {
    let Covered { found, minimum } = pods;
    // One missing pod is a large share of a small workload. If it keeps failing, it must not stop every scale-down, unless the
    // profile asks for all pods.
    let lacks_at_most_one = found >= 2.0 && found + 1.0 >= expected;
    if minimum < 1.0 && lacks_at_most_one {
        return false;
    }
    // Removed pods stay in the count for a while, which makes a gap look smaller. So a gap of three or more pods is measured
    // against the most replicas that were ready.
    let lacks_three_or_more = found + 2.0 < expected;
    let reference = if lacks_three_or_more {
        most_ready
    } else {
        expected
    };
    found + ROUNDING_ERROR < minimum * reference
}

impl CoverageHistory {
    /// Records a poll. Marks its value as incomplete if the gap is large, and corrects the load if it is small.
    pub(super) fn observe(&mut self, value: &mut MetricValue, metric: Metric<'_>, now: Duration) {
        // The poll is recorded first, because the checks below count it among the recent ones. A value that has failed or
        // already has a problem needs no checks, because it removes no replicas anyway.
        let ready = self.record_poll(value, metric, now);
        let (Some(coverage), Ok(reading), None) = (value.coverage, value.sample, &value.problem)
        else {
            return;
        };
        self.confirm_pod_count(&coverage, ready);

        let gaps = [
            self.judge_scrapes(&coverage),
            self.judge_pods(&coverage, measured_period(value), now),
        ];
        let mut largest_factor = 1.0_f64;
        for gap in gaps {
            match gap {
                Gap::Unchecked => {},
                Gap::Small { factor, note } => {
                    largest_factor = largest_factor.max(factor);
                    if note.is_some() {
                        value.note = note;
                    }
                },
                Gap::Large { problem } => {
                    value.mark_incomplete(problem);
                    return;
                },
            }
        }

        let mut load = self.correct(reading.load, largest_factor, &coverage, metric);
        // Overloaded replicas do not count the traffic that they cannot serve, so a total may be too low, and no replica is
        // removed. That does not apply to a queue, in which unserved work stays visible.
        let is_total = coverage.kind == MetricKind::Total;
        if is_total && would_shrink_while_overloaded(reading.load, load, ready, metric) {
            let replicas = metric.subject.target.replicas;
            load = metric.policy.capacity(replicas);
            value.note = Some(format!(
                "only {ready} of {replicas} replicas are ready, and the load needs more than these, so none is removed"
            ));
        }
        if let Ok(reading) = &mut value.sample {
            reading.load = load;
        }
    }

    /// Adds a poll, and returns the replicas that should be in its value.
    fn record_poll(&mut self, value: &MetricValue, metric: Metric<'_>, now: Duration) -> u32 {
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

    /// Remembers a count of pods that equals the ready replicas, which shows that its query counts the workload's own pods.
    fn confirm_pod_count(&mut self, coverage: &Coverage, ready: u32) {
        let Some(pods) = coverage.pods else {
            return;
        };
        let equals_ready = (pods.found - f64::from(ready)).abs() < ROUNDING_ERROR;
        if equals_ready && pods.found >= FEWEST_TO_CONFIRM {
            self.confirmed_pods = ready.into();
        }
    }

    fn extremes(&self, number: fn(&Poll) -> f64) -> Extremes {
        Extremes {
            fewest: self.polls.iter().map(number).fold(f64::INFINITY, f64::min),
            most: self.polls.iter().map(number).fold(0.0, f64::max),
        }
    }

    /// The most replicas that were ready in a poll of the last `period`.
    fn most_ready_within(&self, period: Duration, now: Duration) -> f64 {
        self.polls
            .iter()
            .filter(|poll| now <= poll.time + period)
            .map(|poll| poll.ready)
            .fold(0.0, f64::max)
    }

    /// Checks the fraction of the scrapes that work.
    fn judge_scrapes(&self, coverage: &Coverage) -> Gap {
        let Covered { found, minimum } = match coverage.scrapes {
            Some(scrapes) if scrapes.minimum > 0.0 => scrapes,
            Some(_) | None => return Gap::Unchecked,
        };
        // Scrapes of pods that are starting or leaving fail, so only the share of pods that were there in all recent polls is
        // expected to work. A queue's metric comes from an exporter, whose scrapes must work whatever the replicas do.
        let expected = match coverage.kind {
            MetricKind::Backlog => 1.0,
            MetricKind::Total | MetricKind::PerReplicaAverage => {
                let of_replicas = self.extremes(|poll| poll.replicas).stable_share();
                let of_ready = self.extremes(|poll| poll.ready).stable_share();
                of_replicas.min(of_ready)
            },
        };
        if found <= 0.0 || found + ROUNDING_ERROR < minimum * expected {
            let problem = format!("the coverage is below {minimum}: scrapes fail");
            return Gap::Large { problem };
        }
        Gap::Small {
            factor: 1.0 / found,
            note: None,
        }
    }

    /// Compares the pods in the value with the ready replicas.
    fn judge_pods(&self, coverage: &Coverage, measured_period: Duration, now: Duration) -> Gap {
        let Some(Covered { found, minimum }) = coverage.pods else {
            return Gap::Unchecked;
        };
        let most_expected = if coverage.is_derived {
            self.confirmed_pods
        } else {
            f64::INFINITY
        };
        // A new replica is not in the value at once, so only as many are expected as were ready in all recent polls.
        let fewest_ready = self.extremes(|poll| poll.ready).fewest;
        let expected = fewest_ready.min(most_expected);
        let counts = format!("only {found} of {expected} replicas are in the value");
        // While the value was measured, the load may have been spread over more replicas than now.
        let most_ready = self
            .most_ready_within(measured_period, now)
            .min(most_expected);

        if lacks_too_many_pods(Covered { found, minimum }, expected, most_ready) {
            let problem =
                format!("{counts}: Prometheus does not scrape the others, or they lack the metric");
            return Gap::Large { problem };
        }

        let factor = if most_ready > found {
            most_ready / found
        } else {
            1.0
        };
        let note = if found < expected {
            Some(format!("{counts}, so the load of the others is estimated"))
        } else {
            None
        };
        Gap::Small { factor, note }
    }
}

#[cfg(test)]
#[path = "coverage_tests.rs"]
mod tests;
