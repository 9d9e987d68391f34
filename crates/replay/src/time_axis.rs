//! Chooses the labels of a plot's time axis.

use jiff::{SignedDuration, Timestamp};

const MINUTE: i32 = 60;
const HOUR: i32 = 60 * MINUTE;
const DAY: i32 = 24 * HOUR;

/// The distances between labels, in seconds. The first one that gives few enough labels is used.
const STEPS: [i32; 16] = [
    1,
    5,
    15,
    MINUTE,
    5 * MINUTE,
    15 * MINUTE,
    30 * MINUTE,
    HOUR,
    3 * HOUR,
    6 * HOUR,
    12 * HOUR,
    DAY,
    2 * DAY,
    7 * DAY,
    28 * DAY,
    364 * DAY,
];
const MOST_LABELS: i32 = 12;

/// Returns the labels of an axis that is `seconds` long, each with its seconds since the start, and the title of the axis.
///
/// If the load has a `start` date, the labels are round times in UTC. Otherwise they show the time since its first value.
pub(super) fn ticks(start: Option<Timestamp>, seconds: f64) -> (Vec<(f64, String)>, String) {
    let gives_few_enough_labels = |step: &i32| f64::from(*step) * f64::from(MOST_LABELS) >= seconds;
    let step = STEPS
        .into_iter()
        .find(gives_few_enough_labels)
        .unwrap_or(i32::MAX);
    // The seconds from the start to the first multiple of the step.
    let first = start.map_or(0, |start| (-start.as_second()).rem_euclid(step.into()));
    let ticks = (0..=MOST_LABELS)
        .map(|tick| SignedDuration::from_secs(first + i64::from(step) * i64::from(tick)))
        .take_while(|time| time.as_secs_f64() <= seconds);
    let mut labels = Vec::new();
    for time in ticks {
        let label = match start {
            Some(start) => date_label(start, time, step),
            None => Some(elapsed_label(time, step)),
        };
        if let Some(label) = label {
            labels.push((time.as_secs_f64(), label));
        }
    }
    let title = match start {
        Some(start) => format!("time in UTC, from {}", start.strftime("%Y-%m-%d %H:%M")),
        None => "time since the start".to_owned(),
    };
    (labels, title)
}

/// A label such as `15 min`, in the largest unit that fits into the step.
fn elapsed_label(since_start: SignedDuration, step: i32) -> String {
    let units = [(DAY, "d"), (HOUR, "h"), (MINUTE, "min")];
    let (unit, name) = units
        .into_iter()
        .find(|(unit, _)| step >= *unit)
        .unwrap_or((1, "s"));
    let count = since_start.as_secs() / i64::from(unit);
    format!("{count} {name}")
}

/// A label with the day at midnight, and otherwise with the time of day. None if the date is out of range.
fn date_label(start: Timestamp, since_start: SignedDuration, step: i32) -> Option<String> {
    let date = start.checked_add(since_start).ok()?;
    let is_midnight = date.as_second() % i64::from(DAY) == 0;
    let format = if is_midnight {
        "%a %-d %b"
    } else if step >= MINUTE {
        "%H:%M"
    } else {
        "%H:%M:%S"
    };
    Some(date.strftime(format).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_round_dates_or_the_time_since_the_start() {
        let start = Some("2026-03-01T22:30:00Z".parse().unwrap());
        for (start, hours, first_hour, expected) in [
            (start, 168.0, 1.5, ["Mon 2 Mar", "Tue 3 Mar", "Wed 4 Mar"]),
            (start, 10.0, 0.5, ["23:00", "Mon 2 Mar", "01:00"]),
            (None, 168.0, 0.0, ["0 d", "1 d", "2 d"]),
            (None, 1.0, 0.0, ["0 min", "5 min", "10 min"]),
        ] {
            let (ticks, _) = ticks(start, hours * 3600.0);
            let labels: Vec<_> = ticks.iter().map(|(_, label)| label.as_str()).collect();
            assert_eq!(labels[..3], expected);
            let (first_second, _) = ticks[0];
            assert!(
                (first_second - first_hour * 3600.0).abs() < 1e-6,
                "{ticks:?}"
            );
        }
    }
}
