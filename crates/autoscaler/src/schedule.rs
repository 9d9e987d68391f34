//! Tells whether a scheduled *floor* applies. A floor raises an AutoScaler's minimum of replicas for a duration, which begins
//! at each time that its cron expression names.

use crawl_api::autoscale::auto_scaler::ScheduledFloor;
use cronexpr::Crontab;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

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

pub(super) fn parse(floor: &ScheduledFloor) -> Result<Crontab, Error> {
    let zone = floor.time_zone.as_deref().unwrap_or("UTC");
    TimeZone::get(zone).map_err(|_| Error::TimeZone(zone.to_owned()))?;
    let invalid = || Error::Schedule(floor.schedule.clone());
    let fields: Vec<_> = floor.schedule.split_whitespace().collect();
    let [minutes, hours, days, months, weekdays] = *fields.as_slice() else {
        return Err(invalid());
    };
    let minutes = without_long_steps(minutes, 60);
    let hours = without_long_steps(hours, 24);
    cronexpr::parse_crontab(&format!(
        "{minutes} {hours} {days} {months} {weekdays} {zone}"
    ))
    .map_err(|_| invalid())
}

/// cron reads a step as long as its field, such as `*/24` hours, as the first value alone.
/// cronexpr refuses such a step.
fn without_long_steps(field: &str, length: u32) -> String {
    let items = field.split(',').map(|item| match item.split_once('/') {
        Some((range, step)) if step.parse().is_ok_and(|step: u32| step >= length) => {
            let first = range.split_once('-').map_or(range, |(first, _)| first);
            first.replace('*', "0")
        },
        _ => item.to_owned(),
    });
    items.collect::<Vec<_>>().join(",")
}

/// Whether a floor applies at `now`, which it does if a scheduled start lies within its duration.
pub(super) fn is_active(floor: &ScheduledFloor, now: Timestamp) -> Result<bool, Error> {
    let duration = SignedDuration::from_secs(floor.duration_seconds.into());
    // There is no next start if the schedule names a day that never comes.
    let start = parse(floor)?.find_next(now - duration);
    Ok(start.is_ok_and(|start| start.timestamp() <= now))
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
            ("*/60 */24 * * *", 1, None, "2026-12-24T00:59:00Z", true),
            ("*/60 */24 * * *", 1, None, "2026-12-24T01:00:00Z", false),
            ("0 1-5,10/24 * * *", 1, None, "2026-12-24T10:30:00Z", true),
            ("0 0 30 2 *", 168, None, "2027-03-02T12:00:00Z", false),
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
