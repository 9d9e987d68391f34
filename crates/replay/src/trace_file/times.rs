//! Reads a column of times: seconds, Unix times in any unit, or dates.
//!
//! The column has to show its unit and the order of year, month and day. If it leaves two readings, it is refused.

use std::ops::Range;
use std::sync::LazyLock;

use anyhow::{Context as _, anyhow, bail};
use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::Offset;
use regex::{Captures, Regex};

use super::{Cell, check_encoding, numbers, quoted};

/// The highest time that is read as seconds: about 3000 years. A higher one is a mistake, or has a smaller unit.
const MAX_SECONDS: f64 = 1e11;

/// The years 2000 to 2099. A large number outside of them is something else, such as 20260921141400.
const OUR_CENTURY: Range<f64> = 946_684_800.0..4_102_444_800.0;

/// The lowest number of seconds that is shown as a date. It is in 1973.
const LOWEST_UNIX_TIME: f64 = 1e8;
const DAY_SECONDS: f64 = 86_400.0;

/// The longest distance between the values before and after a midnight at which the recording counts as running through it.
const LONGEST_NIGHT_SECONDS: f64 = DAY_SECONDS / 2.0;

/// The words that may stand beside a unit in the name of a column, as in `elapsed time in minutes`.
const WORDS_BESIDE_UNIT: [&str; 8] = [
    "t",
    "ts",
    "time",
    "timestamp",
    "zeit",
    "elapsed",
    "offset",
    "in",
];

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

    /// The day in each of the [`ORDERS`], if it exists in that order. Returns `None` if the parts are no date at all.
    fn days(&self) -> Option<[Option<Date>; 3]> {
        let [a, b, c] = ["a", "b", "c"].map(|name| self.text(name));
        let is_word = |part: &str| part.starts_with(char::is_alphabetic);
        let has_other_word = [a, b]
            .iter()
            .any(|part| is_word(part) && month_named(part).is_none());
        let has_year = a.len() == 4 && !is_word(a) || matches!(c.len(), 2 | 4);
        if has_other_word || !has_year {
            return None;
        }
        // With dots, nobody writes the month first.
        let has_dots = self.text("mark") == "." && !is_word(a);
        Some(ORDERS.map(|order| match order {
            // A date that shows its order is the same in all of them.
            _ if is_word(a) => to_day(c, a, b),
            _ if a.len() == 4 => to_day(a, b, c),
            Order::MonthFirst if !has_dots && !is_word(b) => to_day(c, a, b),
            Order::MonthFirst | Order::DayFirst => to_day(c, b, a),
            Order::YearFirst => to_day(a, b, c),
        }))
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

/// A way to read a date such as `03/02/26`.
#[derive(Clone, Copy)]
#[expect(
    clippy::enum_variant_names,
    reason = "`Order::Month` would not say what it means"
)]
enum Order {
    MonthFirst,
    DayFirst,
    YearFirst,
}

const ORDERS: [Order; 3] = [Order::MonthFirst, Order::DayFirst, Order::YearFirst];

/// A date whose order of year, month and day may be unknown.
struct WrittenDate {
    /// The day in each of the [`ORDERS`], if it exists in that order.
    days: [Option<Date>; 3],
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
        let time = match groups.number("hour") {
            Some(hour) => Some(groups.time(hour)?),
            None => None,
        };
        Some(Self {
            days: groups.days()?,
            time,
            offset: groups.offset(),
        })
    }

    /// The Unix time in the order with this index, or `None` if there is no such date.
    fn seconds(&self, order: usize) -> Option<f64> {
        let local_time = self.days[order]?.to_datetime(self.time.unwrap_or_default());
        let timestamp = self.offset?.to_timestamp(local_time).ok()?;
        Some(timestamp.as_duration().as_secs_f64())
    }
}

/// The day with these parts, or `None` if there is none. A year of two digits is in our century.
fn to_day(year: &str, month: &str, day: &str) -> Option<Date> {
    let century = match year.len() {
        4 => 0,
        2 => 2000,
        _ => return None,
    };
    let year = century + year.parse::<i16>().ok()?;
    let month = month.parse().ok().or_else(|| month_named(month))?;
    Date::new(year, month, day.parse().ok()?).ok()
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

/// Whether ten digits, as a Unix time has them, are also a date from 2020 on, such as `2026092114` or `2609211414`.
fn is_compact_date(text: &str) -> bool {
    let is_in_format =
        |format: &&str| DateTime::strptime(format, text).is_ok_and(|date| date.year() >= 2020);
    text.len() == 10 && text.starts_with('2') && ["%Y%m%d%H", "%y%m%d%H%M"].iter().any(is_in_format)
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

/// The length in seconds of the unit that a word names.
fn unit_named(word: &str) -> Option<f64> {
    Some(match word {
        "ns" | "nanos" | "nanoseconds" => 1e-9,
        "us" | "µs" | "μs" | "micros" | "microseconds" => 1e-6,
        "ms" | "msec" | "millis" | "milliseconds" => 1e-3,
        "m" | "min" | "mins" | "minute" | "minutes" | "minuten" => 60.0,
        "h" | "hr" | "hrs" | "hour" | "hours" | "std" | "stunde" | "stunden" => 3600.0,
        "d" | "day" | "days" | "tage" => DAY_SECONDS,
        "week" | "weeks" => 7.0 * DAY_SECONDS,
        _ => return None,
    })
}

/// The length in seconds of the unit of the column `name`, such as 0.001 for `time (ms)`, or 1 if it mentions none. Returns
/// `None` if the unit stands among other words or numbers, as in `time (last 24 h)`, where it may mean something else.
fn unit_of_column(name: &str) -> Option<f64> {
    let name = name.to_lowercase();
    let Some(unit) = name
        .split(|c: char| !c.is_alphabetic())
        .find_map(unit_named)
    else {
        return Some(1.0);
    };
    let is_plain = |word: &str| {
        word.is_empty() || WORDS_BESIDE_UNIT.contains(&word) || unit_named(word) == Some(unit)
    };
    name.split(|c: char| !c.is_alphanumeric())
        .all(is_plain)
        .then_some(unit)
}

/// The zone in the name of a column, such as `time (UTC+2)`.
fn zone_of_column(name: &str) -> Option<&str> {
    let zone = name.split(['(', ')']).nth(1)?;
    let offset = WrittenDate::split(&format!("2000-01-01 00:00 {zone}"))?.offset?;
    (offset != Offset::UTC).then_some(zone)
}

/// Appends a zone to a date that has a time of day and no zone of its own.
fn in_zone(date: &str, zone: &str) -> String {
    let has_own_zone = DATE.captures(date).is_some_and(|groups| {
        groups
            .name("zone")
            .or_else(|| groups.name("sign"))
            .is_some()
    });
    if has_own_zone || is_day(date) {
        date.to_owned()
    } else {
        format!("{date} {zone}")
    }
}

/// Reads the times of the column `name` as seconds. A date without a zone is in that of the name, or else in UTC.
/// `uses_points` says that the decimal mark is a point unless a number shows otherwise.
pub(super) fn parse(cells: &[Cell<'_>], name: &str, uses_points: bool) -> anyhow::Result<Vec<f64>> {
    let Some(first @ (first_position, first_text)) = cells.first() else {
        return Ok(Vec::new());
    };
    if is_date(first_text) {
        let Some(zone) = zone_of_column(name) else {
            return parse_dates(cells);
        };
        let texts: Vec<_> = cells.iter().map(|(_, text)| in_zone(text, zone)).collect();
        let positions = cells.iter().map(|(position, _)| *position);
        return parse_dates(
            &positions
                .zip(texts.iter().map(String::as_str))
                .collect::<Vec<_>>(),
        );
    }
    if cells.iter().all(|(_, text)| is_compact_date(text)) {
        bail!(
            "{first_position}: {} may be a Unix time or a date without separators: write dates such as 2026-09-21 14:14:00",
            quoted(first_text)
        );
    }
    let mark = numbers::find_decimal_mark(cells, uses_points)?;
    let read_number =
        |cell: &Cell<'_>| numbers::parse_plain(cell.1, mark).ok_or_else(|| not_a_time(cell));
    // Unix times show their unit by their size, whatever the column is called.
    let is_unix =
        to_seconds(read_number(first)?).is_some_and(|seconds| OUR_CENTURY.contains(&seconds));
    let unit = if is_unix {
        Some(1.0)
    } else {
        unit_of_column(name)
    };
    let unit = unit.with_context(|| {
        format!(
            "{first_position}: the unit of the time {} is unclear, because its column is called {}: call it \
             \"t (s)\", \"t (min)\" or \"t (h)\"",
            quoted(first_text),
            quoted(name)
        )
    })?;
    let parse = |cell: &Cell<'_>| {
        let (position, text) = cell;
        let number = read_number(cell)? * unit;
        let seconds = if is_unix {
            to_seconds(number)
        } else {
            (number.abs() < MAX_SECONDS).then_some(number)
        };
        seconds.with_context(|| {
            format!(
                "{position}: the time {} is out of range: write seconds, a Unix time, or a date such as \
                 2026-09-21 14:14:00",
                quoted(text)
            )
        })
    };
    cells.iter().map(parse).collect()
}

fn not_a_time(cell @ (position, text): &Cell<'_>) -> anyhow::Error {
    if let Err(error) = check_encoding(cell) {
        return error;
    }
    anyhow!(
        "{position}: {} is not a time: write all times as seconds, or all as dates with a year, such as \
         2026-09-21 14:14:00",
        quoted(text)
    )
}

/// Reads a column of dates in the only order in which they all exist, or else in the only one that runs through a midnight.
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
    let mut readings: Vec<Reading> = Vec::new();
    // The order that has worked for longest is probably the right one, so its error is reported.
    let mut latest_mistake = 0;
    for order in 0..ORDERS.len() {
        let is_repeated = |other: &Reading| {
            dates
                .iter()
                .all(|date| date.days[order] == date.days[other.order])
        };
        if readings.iter().any(is_repeated) {
            continue;
        }
        let times: Vec<_> = dates.iter().map_while(|date| date.seconds(order)).collect();
        if times.len() == dates.len() {
            readings.push(Reading { order, times });
        } else {
            latest_mistake = latest_mistake.max(times.len());
        }
    }
    if readings.len() > 1
        && readings
            .iter()
            .any(|reading| reading.runs_through_midnight(&dates))
    {
        readings.retain(|reading| reading.runs_through_midnight(&dates));
    }
    if let [one, other, ..] = &readings[..] {
        for (date, (position, text)) in dates.iter().zip(cells) {
            if let (Some(one), Some(other)) = (date.days[one.order], date.days[other.order])
                && one != other
            {
                bail!(
                    "{position}: {} may be {one} or {other}: write the year first and with four digits, as in \
                     2026-09-21 14:14:00",
                    quoted(text)
                );
            }
        }
    }
    let reading = readings
        .pop()
        .ok_or_else(|| not_a_time(&cells[latest_mistake]))?;
    Ok(reading.times)
}

/// The Unix times of a column of dates in one order.
struct Reading {
    /// An index of [`ORDERS`].
    order: usize,
    times: Vec<f64>,
}

impl Reading {
    /// Whether one day follows closely on another. In a wrong order, a month or a year passes at each midnight.
    fn runs_through_midnight(&self, dates: &[WrittenDate]) -> bool {
        let days = dates.iter().map(|date| date.days[self.order]);
        let mut moments: Vec<_> = self.times.iter().copied().zip(days).collect();
        moments.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        moments
            .array_windows()
            .any(|[(before, day_before), (after, day_after)]| {
                day_before != day_after && after - before <= LONGEST_NIGHT_SECONDS
            })
    }
}
