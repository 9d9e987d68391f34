//! Reads a site's header `Retry-After`, as testing/response-cases.json says.

use http::{HeaderMap, header};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::rfc2822::DateTimeParser;
use jiff::tz::Offset;

/// A longer wait is cut to this number of seconds, which is one day.
const MAX_SECONDS: u32 = 86_400;
/// The two obsolete forms of a date in RFC 9110, after the day of the week. Both are in UTC.
const OLD_FORMS: [&str; 2] = ["%d-%b-%y %H:%M:%S GMT", "%b %e %H:%M:%S %Y"];

/// Returns the whole seconds that a response asks to wait. A date counts from the response's header
/// `Date`, because the site's clock may differ from ours.
pub(crate) fn read_retry_after(fields: &HeaderMap, now: Timestamp) -> Option<u32> {
    let text = |name| Some(fields.get(name)?.to_str().ok()?.trim());
    let value = text(header::RETRY_AFTER)?;
    let seconds = parse_seconds(value).or_else(|| {
        let sent_at = text(header::DATE).and_then(parse_date).unwrap_or(now);
        let seconds = parse_date(value)?.as_second() - sent_at.as_second();
        Some(seconds.max(0).try_into().unwrap_or(u32::MAX))
    })?;
    Some(seconds.min(MAX_SECONDS))
}

/// Rounds a fraction up, which some APIs send. Of several values that a proxy has joined, the first
/// counts.
fn parse_seconds(text: &str) -> Option<u32> {
    let number = text.split(',').next()?.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }
    let has_fraction = fraction.bytes().any(|digit| digit != b'0');
    let whole = whole.parse().unwrap_or(u32::MAX);
    Some(whole.saturating_add(has_fraction.into()))
}

fn parse_date(text: &str) -> Option<Timestamp> {
    let (_day_of_week, text) = text.split_once(' ')?;
    if let Ok(time) = DateTimeParser::new().parse_timestamp(text) {
        return Some(time);
    }
    let time = OLD_FORMS
        .iter()
        .find_map(|form| DateTime::strptime(form, text).ok())?;
    Offset::UTC.to_timestamp(time).ok()
}
