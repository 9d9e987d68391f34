//! Joins the *parts* of one metric, such as one series for each day, and turns them into the points of a trace.
//!
//! The *step* of a series is the usual distance between its values, and a *gap* is a distance so much longer that values must
//! be missing. `spacing` finds both. Parts may overlap if they have the same values there.

use anyhow::{Context as _, bail};
use jiff::SignedDuration;
use runtime_kit::shell;
use scaling::{Measurement, MetricFailure};

use super::spacing::Spacing;
use super::{Metric, Sample, Series};
use crate::simulation::Point;

/// One series of a file. It has at least one value, and its values are sorted by time.
pub(super) struct Part {
    pub(super) file: String,
    pub(super) series: Series,
}

impl Part {
    /// The time of the first value.
    pub(super) fn start(&self) -> f64 {
        self.series.samples[0].time
    }
}

/// The values of a metric from all of its parts. Times are in seconds.
pub(super) struct Joined<'a> {
    pub(super) metric: &'a Metric,
    pub(super) unit: &'a str,
    /// The values, each with the name of its file. There is at least one, and their times strictly rise.
    pub(super) samples: Vec<(&'a str, Sample)>,
    /// From when to when values are missing.
    pub(super) gaps: Vec<(f64, f64)>,
    /// The largest step of the parts.
    pub(super) step: f64,
    /// How many values were there twice.
    pub(super) repeated: usize,
}

/// Joins the parts of a metric, which must be sorted by their start. Where they overlap, they must agree.
pub(super) fn join<'a>(metric: &'a Metric, parts: &'a [Part]) -> anyhow::Result<Joined<'a>> {
    let name = &metric.name;
    let first = parts.first().with_context(|| {
        format!(
            "there are no values of the metric {name}: add --trace {}=FILE",
            shell::word(name)
        )
    })?;
    check_units(parts)?;
    let mut joined = Joined {
        metric,
        unit: &first.series.unit,
        samples: Vec::new(),
        gaps: Vec::new(),
        step: 0.0,
        repeated: 0,
    };
    let mut previous_spacing = Spacing::default();
    for Part { file, series } in parts {
        let spacing = Spacing::of(series);
        joined.append(file, series, spacing, previous_spacing)?;
        previous_spacing = spacing;
    }
    if joined.loads().all(|load| load.is_err()) {
        bail!(
            "{} has no usable value of the metric {name}: all are empty, negative or failures. Check the query and its \
             time range",
            first.file
        );
    }
    Ok(joined)
}

/// Fails if two parts name different units. A part without a unit fits any other.
fn check_units(parts: &[Part]) -> anyhow::Result<()> {
    let mut with_unit = parts.iter().filter(|part| !part.series.unit.is_empty());
    if let Some(first) = with_unit.next()
        && let Some(other) = with_unit.find(|part| part.series.unit != first.series.unit)
    {
        bail!(
            "{} has values in {}, and {} in {}: export both in the same unit",
            other.file,
            other.series.unit,
            first.file,
            first.series.unit
        );
    }
    Ok(())
}

impl<'a> Joined<'a> {
    /// Adds the values of the next part, and notes gaps and repeated values.
    fn append(
        &mut self,
        file: &'a str,
        series: &Series,
        own_spacing: Spacing,
        previous_spacing: Spacing,
    ) -> anyhow::Result<()> {
        // The distance from the previous part to this one is judged by the coarser spacing of the two.
        let between_parts =
            if previous_spacing.longest_without_gap > own_spacing.longest_without_gap {
                previous_spacing
            } else {
                own_spacing
            };
        let earlier_values = self.samples.len();
        for sample in &series.samples {
            let is_first_new_value = self.samples.len() == earlier_values;
            let spacing = if is_first_new_value {
                between_parts
            } else {
                own_spacing
            };
            if let Some(&(_, last)) = self.samples.last() {
                if sample.time <= last.time {
                    self.check_repeated(file, sample)?;
                    self.repeated += 1;
                    continue;
                }
                // No gap is recorded after a failure, because a failure lasts until the next value anyway.
                if last.value.is_ok() && spacing.is_gap(sample.time - last.time) {
                    self.gaps.push((last.time + spacing.step, sample.time));
                }
            }
            self.samples.push((file, *sample));
        }
        self.step = self.step.max(own_spacing.step);
        Ok(())
    }

    pub(super) fn start(&self) -> f64 {
        let (_, first) = self.samples[0];
        first.time
    }

    pub(super) fn end(&self) -> f64 {
        let (_, last) = self.samples[self.samples.len() - 1];
        last.time
    }

    /// The values as an AutoScaler judges them: one that is negative or not finite is a failure.
    pub(super) fn loads(&self) -> impl Iterator<Item = Result<f64, MetricFailure>> {
        self.samples
            .iter()
            .map(|(_, sample)| Ok(Measurement::Total(sample.value?).reading()?.load))
    }

    /// Fails unless the same value is already there, with the same time. `sample` must not be later than the last value.
    fn check_repeated(&self, file: &str, sample: &Sample) -> anyhow::Result<()> {
        let index = self
            .samples
            .partition_point(|(_, other)| other.time < sample.time);
        let (other_file, other) = self.samples[index];
        if other.time > sample.time || other.value != sample.value {
            bail!(
                "{file}, {} and {other_file}, {} are two values of the metric {} for the same time: add the series up, \
                 for example with sum(), or export parts that do not overlap",
                sample.position,
                other.position,
                self.metric.name
            );
        }
        Ok(())
    }

    /// The points of the trace, with times that count from `start`. A gap begins with an empty
    /// value.
    pub(super) fn points(&self, start: f64) -> Vec<Point> {
        let values = self
            .samples
            .iter()
            .zip(self.loads())
            .map(|((_, sample), load)| (sample.time, load));
        let gaps = self
            .gaps
            .iter()
            .map(|(from, _)| (*from, Err(MetricFailure::Empty)));
        let mut points: Vec<_> = values
            .chain(gaps)
            .map(|(time, value)| Point {
                at: SignedDuration::from_secs_f64(time - start),
                value: match value {
                    Err(MetricFailure::Empty) if self.metric.empty_is_zero => Ok(0.0),
                    value => value,
                },
            })
            .collect();
        if self.metric.empty_is_zero {
            // Adds another 0 one step before the end of each gap. Otherwise interpolation would make the load rise throughout the gap.
            let ends = self.gaps.iter().filter(|(from, to)| to - self.step > *from);
            points.extend(ends.map(|(_, to)| Point {
                at: SignedDuration::from_secs_f64(to - self.step - start),
                value: Ok(0.0),
            }));
        }
        points.sort_by_key(|point| point.at);
        points
    }
}
