//! Checks the times of a series that was read from a table, while its values are still in the order of the rows.

use anyhow::bail;

use crate::trace_file::{Series, quoted, times};

/// Refuses a series whose times suggest that it mixes several recordings.
pub(super) fn check(series: &Series) -> anyhow::Result<()> {
    check_no_time_repeats(series)?;
    check_seconds_do_not_go_back(series)
}

/// Refuses a series that has a time twice, even with equal values, because the rows may be of several pods and have to be
/// added up.
fn check_no_time_repeats(series: &Series) -> anyhow::Result<()> {
    let mut samples: Vec<_> = series.samples.iter().collect();
    samples.sort_by(|a, b| a.time.total_cmp(&b.time));
    if let Some(pair) = samples.windows(2).find(|pair| pair[0].time >= pair[1].time) {
        bail!(
            "{} repeats the time of {} for {}. If the rows are of several pods or series, add the series up, for \
             example with sum(). If the times have lost their seconds, or the clocks were set back, export them with \
             seconds and in UTC",
            pair[1].position,
            pair[0].position,
            quoted(&series.name)
        );
    }
    Ok(())
}

/// Refuses plain seconds that go back, which suggest a second recording or the wrong column, unless the whole series is newest
/// first. Dates may have any order.
fn check_seconds_do_not_go_back(series: &Series) -> anyhow::Result<()> {
    let mut pairs = series.samples.windows(2);
    let is_newest_first = pairs.clone().all(|pair| pair[0].time > pair[1].time);
    if let Some(pair) = pairs.find(|pair| pair[0].time > pair[1].time)
        && !is_newest_first
        && times::to_date(pair[0].time).is_none()
    {
        bail!(
            "{}: the time {} is lower than the one before: sort the rows by time, and name its column t",
            pair[1].position,
            pair[1].time
        );
    }
    Ok(())
}
