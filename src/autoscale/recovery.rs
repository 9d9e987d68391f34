//! After an outage of the scrapes, `rate()` is too low until the gap has left its range. By then all checks of the profile pass
//! again, so only memory can tell.

use std::collections::HashMap;
use std::time::Duration;

use crawl_api::autoscale::auto_scaler::AutoScaler;

use super::metrics::MetricValue;

/// A gap is a small part of a longer range, and an offset of days must not keep replicas for days.
const LONGEST_RECOVERY: Duration = Duration::from_mins(10);

/// By the name of the metric.
#[derive(Debug, Default)]
pub(super) struct Recoveries(HashMap<String, Recovery>);

#[derive(Debug, Default)]
struct Recovery {
    /// Polls in a row that had a problem. A single one leaves no gap that matters.
    problems: u32,
    until: Duration,
}

impl Recoveries {
    /// Marks the values of a poll as incomplete if their range includes an outage.
    pub(super) fn observe(
        &mut self,
        scaler: &AutoScaler,
        values: &mut [MetricValue],
        now: Duration,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for (metric, value) in scaler.spec.metrics.iter().zip(values) {
            let mut recovery = before.remove(&metric.name).unwrap_or_default();
            recovery.observe(value, now);
            self.0.insert(metric.name.clone(), recovery);
        }
    }
}

impl Recovery {
    fn observe(&mut self, value: &mut MetricValue, now: Duration) {
        if value.problem.is_some() {
            self.problems = self.problems.saturating_add(1);
            return;
        }
        if std::mem::take(&mut self.problems) >= 2 {
            self.until = now + value.range.min(LONGEST_RECOVERY);
        }
        if let Ok(reading) = &mut value.sample
            && now < self.until
        {
            reading.may_decrease = false;
            value.problem = Some("data were missing within the range of the query".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use scaling::{Measurement, MetricFailure};

    use super::*;

    /// Polls are 15 s apart, and the query reads a minute. `x` is a failed poll. In the result, `-` may remove no replicas.
    #[test]
    fn values_remove_nothing_until_an_outage_has_left_their_range() {
        for (polls, expected) in [
            (".x..x.", ".-..-."),
            (".xx......", ".------.."),
            ("xx.x....", "------.."),
        ] {
            let mut recovery = Recovery::default();
            let observe = |(poll, second)| {
                let mut value = match poll {
                    'x' => MetricValue::new(Err(MetricFailure::Stale), Some("old".to_owned())),
                    _ => MetricValue::new(Measurement::Total(1.0).reading(), None),
                };
                value.range = Duration::from_mins(1);
                recovery.observe(&mut value, Duration::from_secs(second));
                if value.sample.is_ok_and(|reading| reading.may_decrease) {
                    '.'
                } else {
                    '-'
                }
            };
            let found: String = polls.chars().zip((0..).step_by(15)).map(observe).collect();
            assert_eq!(found, expected, "{polls}");
        }
    }
}
