//! Writes the summary that a replay prints about the recorded load, so that the user notices a wrong unit, column or time range
//! before reading the results.
//!
//! A [`Joined`] has the values of one metric from all files, and its *step* is their usual distance in seconds.

use super::joined::Joined;
use super::times;
use crate::table::duration;
use runtime_kit::plural::count;

/// A load with at least this many values that never falls is probably a counter, and gets a warning.
const COUNTER_VALUES: usize = 30;

/// A line for each metric, and one for each warning. `range` has the first and the last time of all metrics.
pub(super) fn describe(metrics: &[Joined<'_>], range: (f64, f64), warnings: &[String]) -> String {
    let own = metrics.iter().flat_map(|metric| warn(metric, range));
    let warnings = warnings
        .iter()
        .cloned()
        .chain(own)
        .map(|warning| format!("Warning: {warning}.\n"));
    metrics
        .iter()
        .map(describe_metric)
        .chain(warnings)
        .collect()
}

fn describe_metric(joined: &Joined<'_>) -> String {
    let is_failure = |load: &Result<f64, scaling::MetricFailure>| match load {
        Err(scaling::MetricFailure::Empty) => !joined.metric.empty_is_zero,
        load => load.is_err(),
    };
    let failures = joined.loads().filter(is_failure).count();
    let peak = joined.loads().flatten().fold(0.0, f64::max);
    let from = times::to_date(joined.start()).map(|_| format!(" from {}", moment(joined.start())));
    format!(
        "Read {} of {} over {}{}: step {} s, peak {}, {}.\n",
        count(joined.samples.len(), "value"),
        joined.metric.name,
        duration(joined.end() - joined.start()),
        from.unwrap_or_default(),
        rounded(joined.step),
        format!("{} {}", rounded(peak), joined.unit).trim_end(),
        count(failures, "failure"),
    )
}

/// The warnings about one metric: gaps, repeated values, a different time range, and values that
/// look like a counter or a percentage.
fn warn(joined: &Joined<'_>, (start, end): (f64, f64)) -> Vec<String> {
    let name = &joined.metric.name;
    let mut warnings = Vec::new();
    let length = |(from, to): &(f64, f64)| to - from;
    if let Some((longest_start, _)) = joined
        .gaps
        .iter()
        .max_by(|a, b| length(a).total_cmp(&length(b)))
    {
        warnings.push(format!(
            "{name} has {} without values, {} in all; the longest begins at {}. A gap counts as {}",
            count(joined.gaps.len(), "gap"),
            duration(joined.gaps.iter().map(length).sum()),
            moment(*longest_start),
            if joined.metric.empty_is_zero {
                "no load"
            } else {
                "a failure of the metric"
            },
        ));
    }
    if joined.repeated > 0 {
        let repeated = count(joined.repeated, "repeated value");
        warnings.push(format!(
            "{name} has {repeated}. Equal values at the same time count once"
        ));
    }
    if joined.start() - start > 2.0 * joined.step {
        let late = duration(joined.start() - start);
        warnings.push(format!(
            "{name} begins {late} after another metric, and fails until then"
        ));
    }
    if end - joined.end() > 2.0 * joined.step {
        let early = duration(end - joined.end());
        warnings.push(format!(
            "{name} ends {early} before another metric, and keeps its last value"
        ));
    }
    let loads: Vec<_> = joined.loads().flatten().collect();
    let rises = loads.windows(2).filter(|pair| pair[0] < pair[1]).count();
    let never_falls = loads.is_sorted();
    let mostly_rises = rises * 2 > loads.len();
    if loads.len() >= COUNTER_VALUES && never_falls && mostly_rises {
        warnings.push(format!(
            "{name} never falls. If it is a counter, export its rate()"
        ));
    }
    if joined.unit == "%" {
        warnings.push(format!(
            "{name} is in percent. A replay needs the load of all replicas together"
        ));
    }
    warnings
}

/// Writes a time as a date, or as seconds if it counts from the start of a recording.
fn moment(seconds: f64) -> String {
    match times::to_date(seconds) {
        Some(date) => date.strftime("%Y-%m-%d %H:%M:%S UTC").to_string(),
        None => format!("{} s", rounded(seconds)),
    }
}

/// Rounds to six significant digits.
fn rounded(number: f64) -> f64 {
    format!("{number:.5e}").parse().unwrap_or(number)
}
