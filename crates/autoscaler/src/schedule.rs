//! Tells whether a scheduled *floor* applies. A floor raises an AutoScaler's minimum of replicas for a duration, which begins
//! at each time that its cron expression names.

use crawl_api::autoscale::auto_scaler::ScheduledFloor;
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};

/// Why a floor cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("{0:?} is not a time zone: use a name such as \"Europe/Berlin\"")]
    TimeZone(String),
    #[error(
        "the schedule {0:?} is invalid: use minute, hour, day of month, month and day of week, such as \"0 8 * * 1-5\""
    )]
    Schedule(String),
}

pub(super) fn parse(floor: &ScheduledFloor) -> Result<(Schedule, TimeZone), Error> {
    let zone = match &floor.time_zone {
        Some(name) => TimeZone::get(name).map_err(|_| Error::TimeZone(name.clone()))?,
        None => TimeZone::UTC,
    };
    let schedule =
        Schedule::parse(&floor.schedule).ok_or_else(|| Error::Schedule(floor.schedule.clone()))?;
    Ok((schedule, zone))
}

/// Whether a floor applies at `now`. It searches backwards for a scheduled start within the floor's duration.
pub(super) fn is_active(floor: &ScheduledFloor, now: Timestamp) -> Result<bool, Error> {
    let (schedule, zone) = parse(floor)?;
    let oldest = now.as_second() - i64::from(floor.duration_seconds);
    let mut second = now.as_second().div_euclid(60) * 60;
    while second > oldest
        && let Ok(start) = Timestamp::from_second(second)
    {
        let start = start.to_zoned(zone.clone());
        if !schedule.matches_hour(&start) {
            // Skips to the last minute of the previous quarter of an hour. A whole hour could skip a change of the clocks.
            second -= 60 * (i64::from(start.minute()) % 15 + 1);
        } else if schedule.matches_minute(&start) {
            return Ok(true);
        } else {
            second -= 60;
        }
    }
    Ok(false)
}

/// A parsed cron expression. Each field is a bit set, in which bit `n` is set if the value `n` matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    /// Sunday is 0.
    weekdays: u64,
    /// Whether it is enough that `days` or `weekdays` matches. As in cron, that is so if the expression restricts both.
    either_day: bool,
}

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

impl Schedule {
    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<_> = text.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = *fields.as_slice() else {
            return None;
        };
        let weekday_bits = parse_field(weekdays, 0, 7, &WEEKDAYS)?;
        Some(Self {
            minutes: parse_field(minutes, 0, 59, &[])?,
            hours: parse_field(hours, 0, 23, &[])?,
            days: parse_field(days, 1, 31, &[])?,
            months: parse_field(months, 1, 12, &MONTHS)?,
            // 7 is Sunday, too.
            weekdays: weekday_bits | weekday_bits >> 7,
            either_day: !days.starts_with('*') && !weekdays.starts_with('*'),
        })
    }

    fn matches_minute(&self, time: &Zoned) -> bool {
        has_bit(self.minutes, time.minute())
    }

    /// Whether the hour, the day and the month match.
    fn matches_hour(&self, time: &Zoned) -> bool {
        let day = has_bit(self.days, time.day());
        let weekday = has_bit(self.weekdays, time.weekday().to_sunday_zero_offset());
        let is_day = if self.either_day {
            day || weekday
        } else {
            day && weekday
        };
        has_bit(self.hours, time.hour()) && has_bit(self.months, time.month()) && is_day
    }
}

fn has_bit(bits: u64, value: i8) -> bool {
    bits >> value & 1 == 1
}

/// Parses one field of a cron expression, such as `0,30` or `1-5` or `*/15`, into a bit set. Values must lie between `first`
/// and `last`. `names` are words for the values, beginning with `first`, such as `jan` for 1.
fn parse_field(text: &str, first: u32, last: u32, names: &[&str]) -> Option<u64> {
    let value = |text: &str| {
        let name = names
            .iter()
            .position(|name| name.eq_ignore_ascii_case(text));
        let value = match name {
            Some(index) => first + u32::try_from(index).ok()?,
            None => text.parse().ok()?,
        };
        (first..=last).contains(&value).then_some(value)
    };
    let mut bits = 0;
    for part in text.split(',') {
        let (range, step) = match part.split_once('/') {
            Some((range, step)) => (range, Some(step.parse::<usize>().ok()?)),
            None => (part, None),
        };
        let (from, to) = match range.split_once('-') {
            _ if range == "*" => (first, last),
            Some((from, to)) => (value(from)?, value(to)?),
            // `5/15` begins at 5.
            None if step.is_some() => (value(range)?, last),
            None => (value(range)?, value(range)?),
        };
        if from > to || step == Some(0) {
            return None;
        }
        for value in (from..=to).step_by(step.unwrap_or(1)) {
            bits |= 1 << value;
        }
    }
    Some(bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn floor(schedule: &str, hours: u32, time_zone: Option<&str>) -> ScheduledFloor {
        ScheduledFloor {
            min_replicas: 5,
            schedule: schedule.into(),
            duration_seconds: hours * 3600,
            time_zone: time_zone.map(Into::into),
        }
    }

    #[test]
    fn a_floor_applies_from_its_start_for_its_duration() {
        // 2026-12-24 is a Thursday. Berlin is one hour ahead of UTC in winter, and two in summer.
        for (schedule, hours, zone, time, active) in [
            ("0 8 * * 1-5", 10, None, "2026-12-24T07:59:59Z", false),
            ("0 8 * * 1-5", 10, None, "2026-12-24T08:00:00Z", true),
            ("0 8 * * 1-5", 10, None, "2026-12-24T17:59:59Z", true),
            ("0 8 * * 1-5", 10, None, "2026-12-24T18:00:00Z", false),
            ("0 8 * * 1-5", 10, None, "2026-12-26T09:00:00Z", false),
            ("0 8 * * mon-fri", 10, None, "2026-12-24T08:00:00Z", true),
            ("0 22 * * *", 10, None, "2026-12-25T05:00:00Z", true),
            (
                "0 8 * * *",
                1,
                Some("Europe/Berlin"),
                "2026-12-24T07:30:00Z",
                true,
            ),
            (
                "0 8 * * *",
                1,
                Some("Europe/Berlin"),
                "2026-07-24T06:30:00Z",
                true,
            ),
            (
                "0 8 * * *",
                1,
                Some("Europe/Berlin"),
                "2026-07-24T07:30:00Z",
                false,
            ),
            // One of the two kinds of days is enough.
            ("0 0 1 * fri", 24, None, "2026-12-25T12:00:00Z", true),
            ("0 0 1 * fri", 24, None, "2026-12-01T12:00:00Z", true),
            ("0 0 1 * fri", 24, None, "2026-12-24T12:00:00Z", false),
            ("0 0 * * 7", 24, None, "2026-12-27T12:00:00Z", true),
            ("15/30 * * * *", 1, None, "2026-12-24T12:50:00Z", true),
            ("59 23 17 * *", 168, None, "2026-12-24T23:58:00Z", true),
            ("59 23 17 * *", 168, None, "2026-12-24T23:59:00Z", false),
            // At 2:45, the clocks of this zone are set to 3:45.
            (
                "30 2 27 9 *",
                1,
                Some("Pacific/Chatham"),
                "2026-09-26T14:40:00Z",
                true,
            ),
        ] {
            let floor = floor(schedule, hours, zone);
            let now: Timestamp = time.parse().unwrap();
            assert_eq!(
                is_active(&floor, now),
                Ok(active),
                "{schedule} {zone:?} at {time}"
            );
        }
    }

    #[test]
    fn invalid_schedules_and_time_zones_are_refused() {
        for schedule in [
            "",
            "0 8 * *",
            "60 8 * * *",
            "0 8 0 * *",
            "5-1 * * * *",
            "*/0 * * * *",
        ] {
            let refused = is_active(&floor(schedule, 1, None), Timestamp::UNIX_EPOCH);
            assert_eq!(refused, Err(Error::Schedule(schedule.into())));
        }
        let floor = floor("0 8 * * *", 1, Some("Berlin"));
        let refused = is_active(&floor, Timestamp::UNIX_EPOCH);
        assert_eq!(refused, Err(Error::TimeZone("Berlin".into())));
    }
}
