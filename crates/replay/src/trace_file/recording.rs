//! Builds one trace from the series of all files.
//!
//! [`Recording::add`] is called for each file, and assigns its series to the metrics of the AutoScaler. A metric may get several
//! *parts*, such as one for each day. At the end, [`Recording::into_load`] has them joined by `joined`, checked by
//! `load_checks`, and described by `summary`.

use std::collections::BTreeSet;

use anyhow::anyhow;
use jiff::{SignedDuration, Timestamp};

use super::joined::{Joined, Part, join};
use super::load_checks::{check_length, check_overlap};
use super::{Export, list, quoted, summary, times};
use crate::simulation::Trace;

/// A metric of the AutoScaler.
pub(crate) struct Metric {
    pub(crate) name: String,
    /// Whether a missing value means that there was no load. Otherwise it is a failure of the metric.
    pub(crate) empty_is_zero: bool,
}

/// The load of all files.
pub(crate) struct Recording {
    metrics: Vec<(Metric, Vec<Part>)>,
    warnings: Vec<String>,
}

/// A trace that starts at 0, and what is known about it.
pub(crate) struct Load {
    pub(crate) trace: Trace,
    pub(crate) summary: String,
    pub(crate) start: Option<Timestamp>,
    /// The typical distance of the values, of the metric that has the largest.
    pub(crate) step: SignedDuration,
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
        // A part needs at least one value.
        all_series.retain(|series| !series.samples.is_empty());
        // Several series may have the same name, such as the pages of one query. They are parts of the same metric.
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
        // The name from the command line counts only if it is clear which series it means.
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
            parts.sort_by(|a, b| a.start().total_cmp(&b.start()));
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
        // This comes before the times are converted to durations, which an absurd length would overflow.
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
