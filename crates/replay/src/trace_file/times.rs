//! Reads a column of times: seconds, Unix times in any unit, or dates.

use std::ops::Range;
use std::sync::LazyLock;

use anyhow::{Context as _, anyhow, bail};
use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::Offset;
use regex::{Captures, Regex};

use super::{Cell, numbers, quoted};

/// The highest time that is read as seconds: about 3000 years. A higher one is a mistake, or has a smaller unit.
const MAX_SECONDS: f64 = 1e11;

/// The years 2000 to 2099. A large number outside of them is something else, such as 20260921141400.
const OUR_CENTURY: Range<f64> = 946_684_800.0..4_102_444_800.0;

/// The lowest number of seconds that is shown as a date. It is in 1973.
const LOWEST_UNIX_TIME: f64 = 1e8;
const DAY_SECONDS: f64 = 86_400.0;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// Abbreviations that mean one offset only, in hours. CST and BST have several.
const ZONES: [(&str, i32); 16] = [
    ("", 0),
    ("Z", 0),
    ("UTC", 0),
    ("GMT", 0),
    ("CET", 1),
    ("CEST", 2),
    ("EET", 2),
    ("EEST", 3),
    ("JST", 9),
    ("KST", 9),
    ("EST", -5),
    ("EDT", -4),
    ("MST", -7),
    ("MDT", -6),
    ("PST", -8),
    ("PDT", -7),
];

/// Matches a date with an optional weekday, time of day and zone. `a`, `b` and `c` are the three
/// parts of the date, in the order in which they are written.
#[allow(clippy::expect_used, reason = "the pattern is constant, and tested")]
static DATE: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?xi-u)^
        (?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,?\s+)?
        (?<a>\d{1,4}|[a-z]{3,9}) (?<mark>[-/.\s])\s* (?<b>\d{1,2}|[a-z]{3,9}) [-/.,\s]+ (?<c>\d{1,4})
        (?:
            (?:T|,?\s+(?:@\s+|at\s+)?)
            (?<hour>\d{1,2}) : (?<minute>\d\d) (?: : (?<second>\d\d) (?:[.,](?<fraction>\d+))? )?
            \s* (?<half>[ap]m)?
            \s* (?<zone>[a-z]{1,5})?
            (?: \s* (?<sign>[-+]) (?<hours>\d\d?) (?: :? (?<minutes>\d\d) )? (?:\s+[a-z]+|\s*\[[-+/\w]+\]|\s+\([\w\s]+\))? )?
        )?$";
    Regex::new(pattern).expect("a valid pattern")
});

/// The named groups of a match of [`DATE`].
struct Groups<'a>(Captures<'a>);

impl<'a> Groups<'a> {
    /// The text of a group. It is empty if the group is missing.
    fn text(&self, name: &str) -> &'a str {
        self.0.name(name).map_or("", |group| group.as_str())
    }

    fn number(&self, name: &str) -> Option<i8> {
        self.text(name).parse().ok()
    }

    /// The digits of the year, and the other two parts of the date.
    fn year_and_day(&self) -> Option<(&'a str, MonthAndDay)> {
        let known = |month, day| MonthAndDay::Known { month, day };
        if let Some(month) = month_named(self.text("a")) {
            // Sep 21, 2026
            Some((self.text("c"), known(month, self.number("b")?)))
        } else if self.text("a").len() == 4 {
            // 2026-09-21 or 2026-Sep-21
            let month = month_named(self.text("b")).or_else(|| self.number("b"))?;
            Some((self.text("a"), known(month, self.number("c")?)))
        } else if let Some(month) = month_named(self.text("b")) {
            // 21 Sep 2026
            Some((self.text("c"), known(month, self.number("a")?)))
        } else if self.text("mark") == "." {
            // 21.9.2026. With dots, nobody writes the month first.
            Some((self.text("c"), known(self.number("b")?, self.number("a")?)))
        } else {
            // 9/21/2026 or 21/9/2026
            let first = self.number("a")?;
            let second = self.number("b")?;
            Some((self.text("c"), MonthAndDay::Ambiguous { first, second }))
        }
    }

    /// Reads a year of four or two digits.
    fn year(&self, digits: &str) -> Option<i16> {
        let year: i16 = digits.parse().ok()?;
        // Two digits are not enough in 26-09-21, which may begin with the year.
        let may_have_two_digits = self.text("mark") != "-" || month_named(self.text("b")).is_some();
        match digits.len() {
            4 => Some(year),
            2 if may_have_two_digits => Some(2000 + year),
            _ => None,
        }
    }

    /// The time of day with this written hour. None if there is no such time.
    fn time(&self, written_hour: i8) -> Option<Time> {
        let am_or_pm = self.text("half").to_ascii_lowercase();
        let hour = match (written_hour, am_or_pm.as_str()) {
            (_, "") => written_hour,
            (1..=12, "pm") => written_hour % 12 + 12,
            (1..=12, _) => written_hour % 12,
            _ => return None,
        };
        let minute = self.number("minute").unwrap_or(0);
        let second = self.number("second").unwrap_or(0);
        // Pads or cuts the fraction of a second to nine digits.
        let nanoseconds = format!("{:0<9.9}", self.text("fraction")).parse().ok()?;
        Time::new(hour, minute, second, nanoseconds).ok()
    }

    /// The offset from UTC, or None if the zone is unknown. An offset such as +02:00 wins over the name of a zone.
    fn offset(&self) -> Option<Offset> {
        let hours = i32::from(self.number("hours").unwrap_or(0));
        let minutes = i32::from(self.number("minutes").unwrap_or(0));
        let written_seconds = hours * 3600 + minutes * 60;
        let seconds = match self.text("sign") {
            "" => {
                let zone = self.text("zone");
                let (_, zone_hours) = ZONES
                    .iter()
                    .find(|(name, _)| name.eq_ignore_ascii_case(zone))?;
                zone_hours * 3600
            },
            "-" => -written_seconds,
            _ => written_seconds,
        };
        Offset::from_seconds(seconds).ok()
    }
}

#[derive(Clone, Copy)]
enum MonthAndDay {
    Known {
        month: i8,
        day: i8,
    },
    /// The text does not show which number is the month, as in `3/4/2026`.
    Ambiguous {
        first: i8,
        second: i8,
    },
}

/// A way to read an ambiguous date.
#[derive(Clone, Copy)]
enum Order {
    MonthFirst,
    DayFirst,
}

/// A date whose order of day and month may be unknown.
struct WrittenDate {
    year: i16,
    month_and_day: MonthAndDay,
    time: Option<Time>,
    /// None if the zone is unknown.
    offset: Option<Offset>,
}

impl WrittenDate {
    /// Reads a text as a date, or returns `None` if it has no known form. Whether the day exists is checked later.
    fn split(text: &str) -> Option<Self> {
        // Browsers write a narrow space before AM and PM.
        let text = text.replace(['\u{a0}', '\u{202f}'], " ");
        let groups = Groups(DATE.captures(&text)?);
        let (year_digits, month_and_day) = groups.year_and_day()?;
        let time = match groups.number("hour") {
            Some(hour) => Some(groups.time(hour)?),
            None => None,
        };
        Some(Self {
            year: groups.year(year_digits)?,
            month_and_day,
            time,
            offset: groups.offset(),
        })
    }

    /// The Unix time, or `None` if there is no such date. `order` applies only to an ambiguous date.
    fn seconds(&self, order: Order) -> Option<f64> {
        let (month, day) = match (self.month_and_day, order) {
            (MonthAndDay::Known { month, day }, _) => (month, day),
            (MonthAndDay::Ambiguous { first, second }, Order::MonthFirst) => (first, second),
            (MonthAndDay::Ambiguous { first, second }, Order::DayFirst) => (second, first),
        };
        let date = Date::new(self.year, month, day).ok()?;
        let local_time = date.to_datetime(self.time.unwrap_or_default());
        let timestamp = self.offset?.to_timestamp(local_time).ok()?;
        Some(timestamp.as_duration().as_secs_f64())
    }
}

/// The number of the month whose English name begins with `name`.
fn month_named(name: &str) -> Option<i8> {
    let name = name.to_ascii_lowercase();
    (1..)
        .zip(MONTHS)
        .find_map(|(number, month)| month.starts_with(&name).then_some(number))
}

pub(super) fn is_time(text: &str) -> bool {
    numbers::is_plain_number(text) || is_date(text)
}

pub(super) fn is_unix_time(text: &str) -> bool {
    let seconds = text.parse().ok().and_then(to_seconds);
    seconds.is_some_and(|seconds| OUR_CENTURY.contains(&seconds))
}

pub(super) fn is_date(text: &str) -> bool {
    WrittenDate::split(text).is_some()
}

/// Whether it is a date without a time of day.
pub(super) fn is_day(text: &str) -> bool {
    WrittenDate::split(text).is_some_and(|written| written.time.is_none())
}

pub(super) fn is_time_of_day(text: &str) -> bool {
    is_date(&format!("2000-01-01 {text}"))
}

/// The date of a time, unless it is so low that it counts from the start of a recording.
pub(super) fn to_date(seconds: f64) -> Option<Timestamp> {
    if seconds < LOWEST_UNIX_TIME {
        return None;
    }
    let since_epoch = jiff::SignedDuration::try_from_secs_f64(seconds).ok()?;
    Timestamp::from_duration(since_epoch).ok()
}

/// Converts a Unix time in seconds, milliseconds, microseconds or nanoseconds.
fn to_seconds(number: f64) -> Option<f64> {
    if number.abs() < MAX_SECONDS {
        return Some(number);
    }
    [1e3, 1e6, 1e9]
        .into_iter()
        .map(|unit| number / unit)
        .find(|seconds| OUR_CENTURY.contains(seconds))
}

/// The length in seconds of the unit that a column's name mentions, such as 0.001 for `time (ms)`. Without a unit it is 1.
fn named_unit(name: &str) -> f64 {
    let name = name.to_lowercase();
    let unit = name
        .split(|c: char| !c.is_alphabetic())
        .find_map(|word| match word {
            "ms" | "millis" | "milliseconds" => Some(1e-3),
            "min" | "minute" | "minutes" => Some(60.0),
            "h" | "hour" | "hours" => Some(3600.0),
            "day" | "days" => Some(DAY_SECONDS),
            _ => None,
        });
    unit.unwrap_or(1.0)
}

/// Reads the times of the column `name` as seconds. A date without a zone is in UTC.
/// `uses_points` says that the decimal mark is a point unless a number shows otherwise.
pub(super) fn parse(cells: &[Cell<'_>], name: &str, uses_points: bool) -> anyhow::Result<Vec<f64>> {
    if cells.first().is_some_and(|(_, text)| is_date(text)) {
        return parse_dates(cells);
    }
    let mark = numbers::find_decimal_mark(cells, uses_points)?;
    let unit = named_unit(name);
    let parse = |cell: &Cell<'_>| {
        let (position, text) = cell;
        let number = numbers::parse_plain(text, mark).ok_or_else(|| not_a_time(cell))?;
        // A Unix time shows its unit by its size.
        let number = if number < OUR_CENTURY.start {
            number * unit
        } else {
            number
        };
        to_seconds(number).with_context(|| {
            format!(
                "{position}: the time {} is out of range: write seconds, a Unix time, or a date such as \
                 2026-09-21 14:14:00",
                quoted(text)
            )
        })
    };
    cells.iter().map(parse).collect()
}

fn not_a_time((position, text): &Cell<'_>) -> anyhow::Error {
    anyhow!(
        "{position}: {} is not a time: write all times as seconds, or all as dates such as 2026-09-21 14:14:00",
        quoted(text)
    )
}

/// Reads a column of dates. If day and month could be swapped, it takes the order in which all
/// dates exist, or else the one without jumps.
fn parse_dates(cells: &[Cell<'_>]) -> anyhow::Result<Vec<f64>> {
    let mut dates = Vec::with_capacity(cells.len());
    for cell @ (position, text) in cells {
        let date = WrittenDate::split(text).ok_or_else(|| not_a_time(cell))?;
        if date.offset.is_none() {
            bail!(
                "{position}: the time zone of {} is unknown, or has several meanings: write an offset such as +02:00, \
                 or export in UTC",
                quoted(text)
            );
        }
        dates.push(date);
    }
    // The error is the index of the first date that does not exist.
    let read = |order: Order| -> Result<Vec<f64>, usize> {
        dates
            .iter()
            .enumerate()
            .map(|(index, date)| date.seconds(order).ok_or(index))
            .collect()
    };
    let (month_first, day_first) = match (read(Order::MonthFirst), read(Order::DayFirst)) {
        (Ok(month_first), Ok(day_first)) => (month_first, day_first),
        (Ok(times), Err(_)) | (Err(_), Ok(times)) => return Ok(times),
        // The order that has worked for longer is probably the right one, so its error is reported.
        (Err(one), Err(other)) => return Err(not_a_time(&cells[one.max(other)])),
    };
    // All dates exist in both orders. This finds the first one for which the order matters.
    let Some(index) = month_first
        .iter()
        .zip(&day_first)
        .position(|(a, b)| a.total_cmp(b).is_ne())
    else {
        return Ok(month_first);
    };
    // In the wrong order, a month passes at each midnight.
    let is_continuous = |times: &[f64]| {
        let mut times = times.to_vec();
        times.sort_by(f64::total_cmp);
        times
            .windows(2)
            .all(|pair| pair[1] - pair[0] < 2.0 * DAY_SECONDS)
    };
    let (position, text) = cells[index];
    match (is_continuous(&month_first), is_continuous(&day_first)) {
        (true, false) => Ok(month_first),
        (false, true) => Ok(day_first),
        _ => bail!(
            "{position}: {} may begin with the day or with the month: write the year first, as in 2026-09-21 14:14:00",
            quoted(text)
        ),
    }
}
