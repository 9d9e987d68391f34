//! A [`Trace`] is the recorded load that a simulation replays: for each metric, its values over
//! time.

use jiff::SignedDuration;
use scaling::{Measurement, MetricFailure, Sample};

/// The recorded values of all metrics, in the order of the policy. Each has at least one value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Trace {
    /// The values of each metric, in the order of their times.
    pub metrics: Vec<Vec<Point>>,
}

/// A value of a metric. It holds until the next one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    /// The time since the start of the trace.
    pub at: SignedDuration,
    /// The load of all replicas together, or why the metric had none.
    pub value: Result<f64, MetricFailure>,
}

impl Trace {
    /// When the last value begins.
    pub fn end(&self) -> SignedDuration {
        self.metrics
            .iter()
            .filter_map(|points| points.last())
            .map(|point| point.at)
            .max()
            .unwrap_or_default()
    }

    /// Adds values between those that are further apart than `step`, so that the load changes evenly. Without this, a
    /// load that was recorded every five minutes would jump every five minutes.
    pub fn interpolate(&mut self, step: SignedDuration) {
        for points in &mut self.metrics {
            let next = points.iter().skip(1).copied().map(Some).chain([None]);
            let with_next = points.iter().copied().zip(next);
            *points = with_next
                .flat_map(|(point, next)| interpolate_between(point, next, step))
                .collect();
        }
    }

    /// The part between two times. It starts at 0 again.
    pub fn part(&self, from: SignedDuration, to: SignedDuration) -> Self {
        let cut = |points: &Vec<Point>| {
            let first = points.partition_point(|point| point.at <= from);
            let last = points.partition_point(|point| point.at <= to);
            points[first.saturating_sub(1)..last]
                .iter()
                .map(|point| Point {
                    at: (point.at - from).max(SignedDuration::ZERO),
                    ..*point
                })
                .collect()
        };
        Self {
            metrics: self.metrics.iter().map(cut).collect(),
        }
    }
}

/// Yields `point`, followed by a point every `step` on the straight line to `next`. If `next` is None or either of the two is a
/// failure, it yields only `point`.
fn interpolate_between(
    point: Point,
    next: Option<Point>,
    step: SignedDuration,
) -> impl Iterator<Item = Point> {
    let end = next.and_then(|next| Some((next.at, point.value.ok()?, next.value.ok()?)));
    std::iter::successors(Some(point), move |last| {
        let (end, from, to) = end?;
        let at = last.at + step;
        let part = (at - point.at).as_secs_f64() / (end - point.at).as_secs_f64();
        (at < end).then_some(Point {
            at,
            value: Ok(from + (to - from) * part),
        })
    })
}

/// Reads the values of a metric in the order of their times.
#[derive(Clone, Debug)]
pub(super) struct Cursor<'a> {
    points: &'a [Point],
    /// The value that holds now.
    pub(super) sample: Sample,
    /// The true load. While the metric fails, it stays at the last valid value.
    pub(super) load: f64,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(points: &'a [Point]) -> Self {
        let first_valid = points.iter().find_map(|point| point.value.ok());
        Self {
            points,
            sample: Err(MetricFailure::Empty),
            load: first_valid.unwrap_or_default(),
        }
    }

    /// Moves on to the value that holds at the time `to`.
    pub(super) fn advance(&mut self, to: SignedDuration) {
        while let Some((point, rest)) = self.points.split_first()
            && point.at <= to
        {
            self.points = rest;
            self.sample = point
                .value
                .and_then(|value| Measurement::Total(value).reading());
            if let Ok(reading) = self.sample {
                self.load = reading.load;
            }
        }
    }

    pub(super) fn next_change(&self) -> Option<SignedDuration> {
        self.points.first().map(|point| point.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(second: i64, value: Result<f64, MetricFailure>) -> Point {
        Point {
            at: SignedDuration::from_secs(second),
            value,
        }
    }

    #[test]
    fn load_between_two_values_changes_evenly_and_failures_last() {
        let failed = Err(MetricFailure::TimedOut);
        let mut trace = Trace {
            metrics: vec![vec![
                point(0, Ok(10.0)),
                point(60, Ok(40.0)),
                point(90, failed),
                point(150, Ok(7.0)),
            ]],
        };
        trace.interpolate(SignedDuration::from_secs(20));
        let expected = [
            point(0, Ok(10.0)),
            point(20, Ok(20.0)),
            point(40, Ok(30.0)),
            point(60, Ok(40.0)),
            point(90, failed),
            point(150, Ok(7.0)),
        ];
        assert_eq!(trace.metrics[0], expected);
    }

    #[test]
    fn a_part_begins_with_the_value_that_holds_at_its_start() {
        let points = [(0, 1.0), (60, 2.0), (120, 3.0), (180, 4.0)];
        let trace = Trace {
            metrics: vec![
                points
                    .map(|(second, value)| point(second, Ok(value)))
                    .into(),
            ],
        };
        let part = trace.part(
            SignedDuration::from_secs(90),
            SignedDuration::from_secs(120),
        );
        assert_eq!(part.metrics[0], [point(0, Ok(2.0)), point(30, Ok(3.0))]);
    }
}
