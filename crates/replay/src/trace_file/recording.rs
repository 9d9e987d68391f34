//! Builds one trace from the series of all files. Each series is assigned to a metric of the
//! AutoScaler. A metric may have several *parts*, such as one file for each day, which are joined
//! in the order of their times. The *step* of a series is the usual distance between its values, and
//! a *gap* is a distance so much longer that values must be missing.

use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::{Context as _, anyhow, bail};
use jiff::{SignedDuration, Timestamp};
use runtime_kit::shell;
use scaling::simulation::{Point, Trace};
use scaling::{Measurement, MetricFailure};

use super::{Export, Sample, Series, list, quoted, summary, times};
use crate::table::duration;

/// The longest load that is replayed.
const MAX_DAYS: f64 = 400.0;

/// The years 2000 to 2099 as spreadsheets write them: in days since 1900.
const SPREADSHEET_DAYS: Range<f64> = 36_526.0..73_051.0;

/// How many values a simulation may read: one for each metric and poll. It needs about 200 bytes for each.
const MAX_POLLS: f64 = 2_500_000.0;
/// The distance, in steps, above which values are missing in a series with a regular step.
const GAP_IN_REGULAR_STEPS: f64 = 1.5;
/// The distance, in steps, above which values are missing in any other series.
const GAP_IN_IRREGULAR_STEPS: f64 = 100.0;

/// A metric of the AutoScaler.
pub(crate) struct Metric {
    pub(crate) name: String,
    pub(crate) empty_is_zero: bool,
}

/// The load of all files.
pub(crate) struct Recording {
    metrics: Vec<(Metric, Vec<Part>)>,
    warnings: Vec<String>,
}

/// One series of a file, with its values sorted by time.
struct Part {
    file: String,
    series: Series,
}

/// A trace that starts at 0, and what is known about it.
pub(crate) struct Load {
    pub(crate) trace: Trace,
    pub(crate) summary: String,
    pub(crate) start: Option<Timestamp>,
    /// The typical distance of the values, of the metric that has the largest.
    pub(crate) step: SignedDuration,
}

/// The values of a metric from all of its parts. Times are in seconds.
pub(super) struct Joined<'a> {
    pub(super) metric: &'a Metric,
    pub(super) unit: &'a str,
    /// The values, each with the name of its file. There is at least one.
    pub(super) samples: Vec<(&'a str, Sample)>,
    /// From when to when values are missing.
    pub(super) gaps: Vec<(f64, f64)>,
    pub(super) step: f64,
    /// How many values were there twice.
    pub(super) repeated: usize,
}

impl Recording {
    pub(crate) fn new(metrics: Vec<Metric>) -> Self {
        Self {
            metrics: metrics
                .into_iter()
                .map(|metric| (metric, Vec::new()))
                .collect(),
            warnings: Vec::new(),
        }
    }

    /// Adds the series of a file. `named_metric` is the one that the user has named for it.
    pub(crate) fn add(
        &mut self,
        file: &str,
        named_metric: Option<&str>,
        export: Export,
    ) -> anyhow::Result<()> {
        let Export {
            series: mut all_series,
            mut warnings,
        } = export;
        all_series.retain(|series| !series.samples.is_empty());
        let names: BTreeSet<_> = all_series
            .iter()
            .map(|series| series.name.clone())
            .collect();
        let unassigned: Vec<&str> = names
            .iter()
            .map(String::as_str)
            .filter(|name| {
                self.find_metric_for(name, names.len(), named_metric)
                    .is_none()
            })
            .collect();
        if unassigned.len() == names.len() {
            return Err(self.no_series_fits(&unassigned, named_metric));
        }
        if !unassigned.is_empty() {
            let left_out = list(unassigned);
            warnings.push(format!(
                "these series are left out, because the AutoScaler has no such metric: {left_out}"
            ));
        }
        for warning in warnings {
            let warning = format!("{file}: {warning}");
            if !self.warnings.contains(&warning) {
                self.warnings.push(warning);
            }
        }
        for mut series in all_series {
            if let Some(index) = self.find_metric_for(&series.name, names.len(), named_metric) {
                series.samples.sort_by(|a, b| a.time.total_cmp(&b.time));
                let file = file.to_owned();
                let (_, parts) = &mut self.metrics[index];
                parts.push(Part { file, series });
            }
        }
        Ok(())
    }

    fn metric_names(&self) -> impl Iterator<Item = &str> {
        self.metrics.iter().map(|(metric, _)| metric.name.as_str())
    }

    /// The index of the metric that a series belongs to. `names_in_file` is the number of different series in its file.
    fn find_metric_for(
        &self,
        series_name: &str,
        names_in_file: usize,
        named_metric: Option<&str>,
    ) -> Option<usize> {
        let is_only_series = names_in_file == 1;
        if is_only_series && self.metrics.len() == 1 {
            // With one series and one metric, the names do not matter.
            return Some(0);
        }
        let wanted = match named_metric {
            Some(named) if is_only_series => named,
            Some(_) | None => series_name,
        };
        let exact = self.metric_names().position(|name| name == wanted);
        exact.or_else(|| {
            self.metric_names()
                .position(|name| name.eq_ignore_ascii_case(wanted))
        })
    }

    /// The error for a file none of whose series belongs to a metric.
    fn no_series_fits(&self, series_names: &[&str], named_metric: Option<&str>) -> anyhow::Error {
        let found = list(series_names.iter().copied());
        let expected = self.metric_names().collect::<Vec<_>>().join(", ");
        if series_names.len() > 1 {
            return anyhow!(
                "it has {} series instead of one ({found}): add the series up, for example with sum(), or keep \
                 one, or name them as the metrics of the AutoScaler ({expected})",
                series_names.len()
            );
        }
        anyhow!(
            "it has values of {}, and the AutoScaler has the metrics {expected}: write --trace METRIC=FILE",
            named_metric.map_or(found, quoted)
        )
    }

    /// Joins the parts of each metric, checks the length of the load, and builds the trace.
    pub(crate) fn into_load(mut self, poll_interval: SignedDuration) -> anyhow::Result<Load> {
        for (_, parts) in &mut self.metrics {
            parts.sort_by(|a, b| {
                a.series.samples[0]
                    .time
                    .total_cmp(&b.series.samples[0].time)
            });
        }
        let metrics: Vec<_> = self
            .metrics
            .iter()
            .map(|(metric, parts)| join(metric, parts))
            .collect::<Result<_, _>>()?;
        let start = metrics
            .iter()
            .map(Joined::start)
            .fold(f64::INFINITY, f64::min);
        let end = metrics
            .iter()
            .map(Joined::end)
            .fold(f64::NEG_INFINITY, f64::max);
        let step = metrics.iter().map(|metric| metric.step).fold(0.0, f64::max);
        check_length(&metrics, (start, end), step, poll_interval.as_secs_f64())?;
        check_overlap(&metrics)?;
        Ok(Load {
            trace: Trace {
                metrics: metrics.iter().map(|metric| metric.points(start)).collect(),
            },
            summary: summary::describe(&metrics, (start, end), &self.warnings),
            start: times::to_date(start),
            step: SignedDuration::from_secs_f64(step),
        })
    }
}

/// Joins parts that follow each other. Where they overlap, they must agree.
fn join<'a>(metric: &'a Metric, parts: &'a [Part]) -> anyhow::Result<Joined<'a>> {
    let name = &metric.name;
    let first = parts.first().with_context(|| {
        format!(
            "there are no values of the metric {name}: add --trace {}=FILE",
            shell::word(name)
        )
    })?;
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
        if !series.unit.is_empty() && !joined.unit.is_empty() && series.unit != joined.unit {
            bail!(
                "{file} has values in {}, and {} in {}: export both in the same unit",
                series.unit,
                first.file,
                joined.unit
            );
        }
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
        let mut spacing = if previous_spacing.longest > own_spacing.longest {
            previous_spacing
        } else {
            own_spacing
        };
        for sample in &series.samples {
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
            spacing = own_spacing;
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

    /// The values as an AutoScaler judges them.
    pub(super) fn loads(&self) -> impl Iterator<Item = Result<f64, MetricFailure>> {
        self.samples
            .iter()
            .map(|(_, sample)| Ok(Measurement::Total(sample.value?).reading()?.load))
    }

    /// Fails unless a value that overlaps with earlier parts is already there, with the same time.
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
    fn points(&self, start: f64) -> Vec<Point> {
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

/// How far apart the values of a series are, in seconds. All 0 for a single value.
#[derive(Clone, Copy, Default)]
struct Spacing {
    step: f64,
    /// The longest distance that is no gap.
    longest: f64,
}

impl Spacing {
    fn of(series: &Series) -> Self {
        let mut distances: Vec<_> = series
            .samples
            .windows(2)
            .map(|pair| pair[1].time - pair[0].time)
            .filter(|distance| *distance > 0.0)
            .collect();
        distances.sort_by(f64::total_cmp);
        let Some(&median) = distances.get(distances.len().saturating_sub(1) / 2) else {
            return Self::default();
        };
        let step = if series.has_fixed_step {
            // Most values may be missing, so the most frequent distance says more than the median.
            most_frequent(&distances).unwrap_or(median)
        } else {
            median
        };
        let regular = distances
            .iter()
            .filter(|distance| (**distance - step).abs() < step * 0.1);
        // An irregular series is probably written by hand, with values only where the load changes, so long distances are normal.
        let is_regular = series.has_fixed_step || regular.count() * 2 > distances.len();
        let gap_in_steps = if is_regular {
            GAP_IN_REGULAR_STEPS
        } else {
            GAP_IN_IRREGULAR_STEPS
        };
        Self {
            step,
            longest: step * gap_in_steps,
        }
    }

    fn is_gap(self, distance: f64) -> bool {
        self.step > 0.0 && distance > self.longest
    }
}

/// The most frequent of some sorted distances. Those within 1 % of each other count as equal.
fn most_frequent(sorted_distances: &[f64]) -> Option<f64> {
    let groups = sorted_distances.chunk_by(|a, b| b - a < a * 0.01);
    // Of equally large groups, `max_by_key` takes the last. After `rev`, that has the shortest distances.
    let largest = groups.rev().max_by_key(|group| group.len())?;
    Some(largest[largest.len() / 2])
}

/// Refuses load that is too short to say anything, or too long for the memory of a simulation.
fn check_length(
    metrics: &[Joined<'_>],
    (start, end): (f64, f64),
    step: f64,
    poll: f64,
) -> anyhow::Result<()> {
    let span = end - start;
    let has_fractional_step = step > 0.0 && step < 1.0;
    if SPREADSHEET_DAYS.contains(&start) && has_fractional_step {
        let (file, first) = metrics[0].samples[0];
        bail!(
            "{file}, {}: the time {} seems to count days, as spreadsheets do. As seconds, the load or its step is \
             shorter than a poll interval: format the column as yyyy-mm-dd hh:mm:ss, and save it again",
            first.position,
            first.time
        );
    }
    if span < poll {
        bail!(
            "the load lasts {}, which is shorter than a poll interval ({poll} s), and too short to tune or to replay: \
             record a longer time, and check that the times are seconds or dates",
            duration(span)
        );
    }
    let days = span / 86_400.0;
    if days > MAX_DAYS {
        // A single wrong time may be the cause, so the error names the longest distance between neighbouring values.
        let longest = describe_longest_distance(metrics).context("the load has one value")?;
        bail!(
            "the load spans {days:.0} days ({:.1} years), and the limit is {MAX_DAYS} days: export a shorter time, or \
             correct a wrong one. The longest distance is {longest}",
            days / 365.25
        );
    }
    let polls: f64 = metrics.iter().map(|_| span / poll).sum();
    if polls > MAX_POLLS {
        bail!(
            "the load spans {days:.0} days, in which the metrics are read {polls:.0} times, and the limit is \
             {MAX_POLLS}: export a shorter time, or raise pollIntervalSeconds"
        );
    }
    Ok(())
}

/// Says how long the longest distance between neighbouring values is, and where they stand. None if there is only one value.
fn describe_longest_distance(metrics: &[Joined<'_>]) -> Option<String> {
    let mut samples: Vec<_> = metrics.iter().flat_map(|metric| &metric.samples).collect();
    samples.sort_by(|(_, a), (_, b)| a.time.total_cmp(&b.time));
    let distance = |pair: &[&(&str, Sample)]| {
        let (_, earlier) = pair[0];
        let (_, later) = pair[1];
        later.time - earlier.time
    };
    let widest = samples
        .windows(2)
        .max_by(|a, b| distance(a).total_cmp(&distance(b)))?;
    let (earlier_file, earlier) = widest[0];
    let (later_file, later) = widest[1];
    Some(format!(
        "{}, from {earlier_file}, {} to {later_file}, {}",
        duration(distance(widest)),
        earlier.position,
        later.position
    ))
}

/// Refuses metrics of which one ends before another begins. A metric with a single value is not checked.
fn check_overlap(metrics: &[Joined<'_>]) -> anyhow::Result<()> {
    let recorded = || metrics.iter().filter(|metric| metric.samples.len() > 1);
    for early in recorded() {
        if let Some(late) = recorded().find(|late| late.start() > early.end()) {
            bail!(
                "the values of {} end before those of {} begin: export the same time for all metrics, in the same \
                 time zone",
                early.metric.name,
                late.metric.name
            );
        }
    }
    Ok(())
}
