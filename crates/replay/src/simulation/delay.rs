//! What an autoscaler sees of the load: Prometheus scrapes in intervals, and `rate()` averages over a window.

use jiff::SignedDuration;

use super::trace::{Cursor, Point, Trace};

/// How late the metrics are. The default is no delay.
///
/// The replicas are scraped at different moments, so the newest scrape is half an interval old on average. `rate()` uses
/// the first and the last scrape of its window, which are one interval less than the window apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MetricDelay {
    /// The time between two scrapes.
    pub scrape_interval: SignedDuration,
    /// The window of `rate()`. Zero for a gauge.
    pub rate_window: SignedDuration,
}

impl MetricDelay {
    /// The usual settings of Prometheus in Kubernetes: a scrape every 15 s, and `rate(…[1m])`.
    pub const USUAL: Self = Self {
        scrape_interval: SignedDuration::from_secs(15),
        rate_window: SignedDuration::from_secs(60),
    };

    /// The answers to a query every `poll_interval`. A failure of the metric is not delayed.
    pub(super) fn observe(self, trace: &Trace, poll_interval: SignedDuration) -> Trace {
        // An answer is the average load over `span`, which ended `age` ago.
        let age = self.scrape_interval / 2;
        let span = (self.rate_window - self.scrape_interval).max(SignedDuration::ZERO);
        let observe_metric = |points: &Vec<Point>| {
            let mut present = Cursor::new(points);
            let mut oldest = Cursor::new(points);
            let polls = std::iter::successors(Some(SignedDuration::ZERO), |at| {
                at.checked_add(poll_interval)
            });
            polls
                .take_while(|at| *at <= trace.end())
                .map(|at| {
                    present.advance(at);
                    oldest.advance(at - age - span);
                    let average = average(oldest.clone(), at - age - span, at - age);
                    let value = present.sample.map(|_| average);
                    Point { at, value }
                })
                .collect()
        };
        Trace {
            metrics: trace.metrics.iter().map(observe_metric).collect(),
        }
    }
}

/// The average load between two times. The cursor must have been advanced to `from`.
fn average(mut cursor: Cursor<'_>, from: SignedDuration, to: SignedDuration) -> f64 {
    // Each change counts for the share of the time that is left after it. In this form, a constant
    // load comes out exactly.
    let mut average = cursor.load;
    while let Some(change) = cursor.next_change().filter(|change| *change < to) {
        let before = cursor.load;
        cursor.advance(change);
        average += (cursor.load - before) * (to - change).div_duration_f64(to - from);
    }
    average.max(0.0)
}

#[cfg(test)]
mod tests {
    use scaling::MetricFailure;

    use super::*;

    /// The answers at every 10 s from 90 s on, for load that jumps from 0 to 400 at 100 s, and fails from 170 s on.
    fn answers(scrape_interval: i64, rate_window: i64) -> Vec<Option<f64>> {
        let failed = Err(MetricFailure::TimedOut);
        let points = [(0, Ok(0.0)), (100, Ok(400.0)), (170, failed)].map(|(second, value)| Point {
            at: SignedDuration::from_secs(second),
            value,
        });
        let delay = MetricDelay {
            scrape_interval: SignedDuration::from_secs(scrape_interval),
            rate_window: SignedDuration::from_secs(rate_window),
        };
        let trace = Trace {
            metrics: vec![points.into()],
        };
        let seen = delay.observe(&trace, SignedDuration::from_secs(10));
        seen.metrics[0][9..]
            .iter()
            .map(|point| point.value.ok())
            .collect()
    }

    #[test]
    fn a_jump_of_the_load_arrives_late_and_a_failure_at_once() {
        for (scrape_interval, rate_window, expected) in [
            (0, 0, [0, 400, 400, 400, 400, 400, 400, 400]),
            (40, 0, [0, 0, 0, 400, 400, 400, 400, 400]),
            (20, 60, [0, 0, 0, 100, 200, 300, 400, 400]),
        ] {
            let mut expected = expected.map(|load| Some(f64::from(load))).to_vec();
            expected.push(None);
            assert_eq!(answers(scrape_interval, rate_window), expected);
        }
    }
}
