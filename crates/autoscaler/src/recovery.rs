//! Keeps replicas from being removed just after a metric has recovered from a failure.
//!
//! After an outage of the scrapes, Prometheus' `rate()` is too low until the missing data have left the query's range. By then the
//! MetricProfile's own checks pass again, so only the history of the earlier polls can tell.

use std::collections::HashMap;
use std::time::Duration;

use super::coverage::CoverageHistory;
use super::metrics::{Metric, MetricValue, Subject};

/// How long a metric must keep failing before that counts as an outage. It is less than the default poll interval, so that the
/// second failed poll counts even if the first one was late.
const SHORTEST_OUTAGE: Duration = Duration::from_secs(10);

/// What is remembered of the earlier polls of each metric, by its name.
#[derive(Debug, Default)]
pub(super) struct MetricHistories(HashMap<String, (CoverageHistory, Recovery)>);

/// The recent failures of one metric.
///
/// - A poll with a problem begins a failure. It becomes an outage if it lasts, or if an answer is empty.
/// - The next good poll ends the failure. For one range of the query, the load from before it is a lower limit.
/// - If the failure was an outage, the values of that range remove no replicas at all.
#[derive(Debug, Default)]
struct Recovery {
    /// When the present problems began.
    failing_since: Option<Duration>,
    /// Whether the present problems have lasted for [`SHORTEST_OUTAGE`], or have included an empty answer.
    is_outage: bool,
    /// Values are incomplete until this time, because their range includes an outage.
    incomplete_until: Duration,
    /// The load of the last poll without a problem.
    last_load: f64,
    /// One for each recent failure.
    kept_loads: Vec<KeptLoad>,
}

/// The load before a failure, which is a lower limit for later loads. Even a short failure may have been a restart that lost all
/// data. Treating it as an outage would let a flaky source prevent scaling down for ever.
#[derive(Debug)]
struct KeptLoad {
    load: f64,
    until: Duration,
}

impl MetricHistories {
    /// Corrects the values of a poll, or marks them as incomplete, if replicas are missing in them or their range includes a gap.
    pub(super) fn observe(
        &mut self,
        subject: &Subject<'_>,
        values: &mut [MetricValue],
        now: Duration,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for (metric, value) in subject.metrics().zip(values) {
            let name = &metric.spec.name;
            let (mut coverage, mut recovery) = before.remove(name).unwrap_or_default();
            // The coverage comes first, because a large gap is a problem that `recovery` must count as a failure.
            coverage.observe(value, metric, now);
            recovery.observe(value, capacity(metric), now);
            self.0.insert(name.clone(), (coverage, recovery));
        }
    }
}

/// The load that the workload's present replicas can serve.
fn capacity(metric: Metric<'_>) -> f64 {
    metric.policy.capacity(metric.subject.target.replicas)
}

impl Recovery {
    /// Records a poll. After an outage, it marks the value as incomplete. After a short failure, it raises the load to the one
    /// before that failure, but not above `capacity`, which is what the present replicas can serve.
    fn observe(&mut self, value: &mut MetricValue, capacity: f64, now: Duration) {
        let (Ok(reading), None) = (&mut value.sample, &value.problem) else {
            self.record_failure(value, now);
            return;
        };
        if self.failing_since.is_some() {
            self.end_failure(now + value.range);
        }
        self.kept_loads.retain(|kept| now < kept.until);
        self.last_load = reading.load;
        if now < self.incomplete_until {
            value.mark_incomplete("data were missing within the range of the query".to_owned());
            return;
        }
        for kept in &self.kept_loads {
            reading.load = reading.load.max(kept.load.min(capacity));
        }
    }

    /// Begins or continues a failure.
    fn record_failure(&mut self, value: &MetricValue, now: Duration) {
        let since = *self.failing_since.get_or_insert(now);
        if value.has_empty_answer || now >= since + SHORTEST_OUTAGE {
            self.is_outage = true;
        }
    }

    /// Ends the present failure, which stays in the range of the query until `in_range_until`.
    fn end_failure(&mut self, in_range_until: Duration) {
        self.failing_since = None;
        self.kept_loads.push(KeptLoad {
            load: self.last_load,
            until: in_range_until,
        });
        if self.is_outage {
            self.is_outage = false;
            self.incomplete_until = in_range_until;
        }
    }
}

#[cfg(test)]
mod tests {
    use scaling::{Measurement, MetricFailure};

    use super::*;

    /// Runs one poll for each character of `polls`, `interval` seconds apart: a digit is a load, `x` a failed poll and `e` an empty
    /// answer. The query's range is a minute, and the replicas can serve a load of 8.
    ///
    /// The result has a character for each poll: the corrected load, or `-` if the value may remove no replicas.
    fn observe(polls: &str, interval: usize) -> String {
        let mut recovery = Recovery::default();
        let mut results = String::new();
        let times = (0_u64..).step_by(interval);
        for (poll, second) in polls.chars().zip(times) {
            let mut value = match poll.to_digit(10) {
                Some(load) => MetricValue::new(Measurement::Total(load.into()).reading(), None),
                None => MetricValue::new(Err(MetricFailure::Stale), Some("old".to_owned())),
            };
            value.has_empty_answer = poll == 'e';
            value.range = Duration::from_mins(1);
            recovery.observe(&mut value, 8.0, Duration::from_secs(second));
            let reading = value.sample.ok().filter(|reading| reading.may_decrease);
            match reading {
                Some(reading) => results.push_str(&reading.load.to_string()),
                None => results.push('-'),
            }
        }
        results
    }

    /// Failures that span 10 s are an outage, after which a minute of good polls removes nothing. In the third row they span
    /// only 5 s.
    #[test]
    fn values_remove_nothing_until_an_outage_has_left_their_range() {
        for (interval, polls, expected) in [
            (15, "1xx111111", "1------11"),
            (15, "xx1x1111", "------11"),
            (5, "1xx11", "1--11"),
            (5, "1xxx1111111111111", "1---------------1"),
        ] {
            assert_eq!(observe(polls, interval), expected, "{polls}");
        }
    }

    #[test]
    fn a_single_empty_answer_is_an_outage_whatever_the_poll_interval() {
        for (interval, polls, expected) in [
            (15, "8e12488", "8-----8"),
            (30, "8e248", "8---8"),
            (60, "8e48", "8--8"),
        ] {
            assert_eq!(observe(polls, interval), expected, "{interval}");
        }
    }

    /// The load before the failure stays for a minute, which is four polls. In the second row, 9 is cut to the capacity of 8.
    /// In the third, each failure keeps the load that was measured before it, so the 7 does not last.
    #[test]
    fn a_short_failure_keeps_the_last_load_for_the_range_and_no_longer() {
        for (polls, expected) in [
            ("7x12345", "7-77775"),
            ("9x1", "9-8"),
            ("7x2x2x2x2", "7-7-7-2-2"),
        ] {
            assert_eq!(observe(polls, 15), expected, "{polls}");
        }
    }
}
