//! Refuses recorded load whose times make a replay useless or impossible. A [`Joined`] has the values of one metric from all
//! files. All times are in seconds.

use std::ops::Range;

use anyhow::{Context as _, bail};

use super::Sample;
use super::joined::Joined;
use crate::table::duration;

/// The longest load that is replayed.
const MAX_DAYS: f64 = 400.0;

/// The years 2000 to 2099 as spreadsheets write them: in days since 1900.
const SPREADSHEET_DAYS: Range<f64> = 36_526.0..73_051.0;

/// How many values a simulation may read: one for each metric and poll. It needs about 200 bytes for each.
const MAX_POLLS: f64 = 2_500_000.0;

/// Refuses load that is too short to say anything, or too long for the memory of a simulation. `start` and `end` span all
/// metrics, `step` is the usual distance between values, and `poll` is the poll interval.
pub(super) fn check_length(
    metrics: &[Joined<'_>],
    (start, end): (f64, f64),
    step: f64,
    poll: f64,
) -> anyhow::Result<()> {
    let span = end - start;
    // Days that were read as seconds usually look too short as well, so this more helpful error comes first.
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
pub(super) fn check_overlap(metrics: &[Joined<'_>]) -> anyhow::Result<()> {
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
