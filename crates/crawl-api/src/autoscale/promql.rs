//! Finds out from the text of a PromQL query how far back in time it reads, and whether it is a single function call. The
//! operator needs that, and so does the replay of an AutoScaler on past metrics.
//!
//! This is no parser: it looks only at parentheses, ranges and offsets, so it also works with the dialects of other servers.

use std::time::Duration;

use super::metric_profile::MetricProfileSpec;

/// The longest stabilization window that an AutoScaler can have, in seconds.
const LONGEST_WINDOW_SECONDS: f64 = 3600.0;

/// The shortest stabilization window for scaling down that outlasts a gap in the data. That is the longest range in
/// the queries of the load, because `rate()` is too low for as long as the gap is in its range.
pub fn shortest_safe_window(spec: &MetricProfileSpec) -> Duration {
    let ranges = load_queries(spec).filter_map(|query| seconds_covered(query, Offsets::Ignored));
    let longest_range = ranges.fold(0.0, f64::max);
    Duration::from_secs_f64(longest_range.ceil().min(LONGEST_WINDOW_SECONDS))
}

/// The queries that the load is computed from.
pub fn load_queries(spec: &MetricProfileSpec) -> impl Iterator<Item = &String> {
    std::iter::once(&spec.query)
        .chain(&spec.arrival_query)
        .chain(&spec.in_flight_query)
}

/// Returns what stands between the parentheses if the whole query is one call of this function.
pub fn argument_of<'a>(function: &str, query: &'a str) -> Option<&'a str> {
    let call = query.trim().strip_prefix(function)?.trim_start();
    let argument = call.strip_prefix('(')?.strip_suffix(')')?;
    let mut rest = argument;
    let mut depth = 0_u32;
    while let Some(first) = rest.chars().next() {
        rest = &rest[first.len_utf8()..];
        match first {
            '(' => depth += 1,
            // A parenthesis that closes the call too early means that more follows the call.
            ')' => depth = depth.checked_sub(1)?,
            '"' | '\'' | '`' => rest = skip_string(rest, first),
            // A comment could hide the last parenthesis.
            '#' => return None,
            _ => {},
        }
    }
    (depth == 0).then(|| argument.trim())
}

/// How many seconds a query reads into the past, or `None` if its text does not tell.
pub fn seconds_read(query: &str) -> Option<f64> {
    seconds_covered(query, Offsets::Counted)
}

/// Whether an `offset` adds to the time that a query covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Offsets {
    Counted,
    Ignored,
}

/// How many seconds the ranges of a query cover, and optionally its offsets.
///
/// The query is read from left to right. Of several ranges, the longest counts. A subquery or an offset adds to all that stands
/// before it within the same parentheses, so the result may be too high. For example, `max_over_time(rate(a[5m])[30m:1m])`
/// covers 35 minutes.
///
/// Returns `None` if the query has `@`, an unclosed `[`, or a range or a counted offset that is not a plain duration.
fn seconds_covered(query: &str, offsets: Offsets) -> Option<f64> {
    // `seconds` is the result so far within the innermost open parentheses. `outer` has that of each enclosing level.
    let mut outer = Vec::new();
    let mut seconds = 0.0_f64;
    let mut rest = query;
    while let Some(first) = rest.chars().next() {
        // Each round consumes at least `first`. The arms for strings, comments, ranges and words consume more.
        let (word, after_word) = split_word(rest);
        rest = &rest[first.len_utf8()..];
        match first {
            '(' => {
                outer.push(seconds);
                seconds = 0.0;
            },
            ')' => {
                let before_parentheses = outer.pop().unwrap_or_default();
                seconds = seconds.max(before_parentheses);
            },
            '"' | '\'' | '`' => rest = skip_string(rest, first),
            '#' => rest = rest.split_once('\n').map_or("", |(_, next)| next),
            // `@` fixes the time of a selector, which may then be any time.
            '@' => return None,
            '[' => {
                let (range, after_range) = rest.split_once(']')?;
                rest = after_range;
                seconds = match range.split_once(':') {
                    Some((subquery, _step)) => seconds + parse_duration(subquery)?,
                    None => seconds.max(parse_duration(range)?),
                };
            },
            // Operators, white space and other signs do not matter.
            _ if word.is_empty() => {},
            _ => {
                rest = after_word;
                if offsets == Offsets::Counted && is_offset_into_past(word, rest) {
                    let (offset, after_offset) = split_word(rest.trim_start());
                    rest = after_offset;
                    seconds += parse_duration(offset)?;
                }
            },
        }
    }
    Some(seconds)
}

/// Whether `word` is the keyword `offset` before a duration or an expression. Otherwise, that word is the name of a label or of a
/// metric, or it begins a negative offset, which reads into the future.
fn is_offset_into_past(word: &str, after_word: &str) -> bool {
    let begins_amount = |next: char| next.is_ascii_digit() || next == '(';
    word.eq_ignore_ascii_case("offset") && after_word.trim_start().starts_with(begins_amount)
}

/// Splits a text after its leading name or duration. The first part is empty if the text begins with something else.
fn split_word(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !"_:.".contains(c));
    text.split_at(end.unwrap_or(text.len()))
}

/// Returns what follows the closing quote of a string. `text` begins just after the opening quote.
fn skip_string(text: &str, quote: char) -> &str {
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character == quote {
            break;
        } else if character == '\\' && quote != '`' {
            characters.next();
        }
    }
    characters.as_str()
}

/// The seconds of a duration such as `1h30m`, or of a number. `None` for any other text, also for an empty one.
fn parse_duration(text: &str) -> Option<f64> {
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.trim();
    let mut seconds = None;
    while !rest.is_empty() {
        let number_length = rest.find(|c| !is_number(c)).unwrap_or(rest.len());
        let (number, after_number) = rest.split_at(number_length);
        let unit_length = after_number.find(is_number).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit_length);
        rest = after_unit;
        let seconds_per_unit = match unit {
            "ms" => 0.001,
            "s" | "" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            "d" => 86_400.0,
            "w" => 7.0 * 86_400.0,
            "y" => 365.0 * 86_400.0,
            _ => return None,
        };
        *seconds.get_or_insert(0.0) += number.parse::<f64>().ok()? * seconds_per_unit;
    }
    seconds
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::autoscale::metric_profile::MetricKind;

    #[test]
    fn the_window_must_outlast_the_longest_range_but_no_offset() {
        // Each row has the query, the arrival query, and the window in seconds: rounded up, and at most an hour.
        for (query, arrival, seconds) in [
            ("sum(depth)", None, 0),
            ("sum(depth)", Some("rate(a[90s])"), 90),
            ("rate(a[5m] offset 1w)", Some("rate(a[90s])"), 300),
            ("rate(a[1500ms])", None, 2),
            ("rate(a[1d])", None, 3600),
        ] {
            let mut spec = MetricProfileSpec::new("main", query, MetricKind::Backlog);
            spec.arrival_query = arrival.map(str::to_owned);
            assert_eq!(shortest_safe_window(&spec).as_secs(), seconds, "{query}");
        }
    }

    #[test]
    fn only_a_single_call_has_an_argument() {
        for (query, argument) in [
            (" sum ( rate(a[1m]) )\n", Some("rate(a[1m])")),
            (r#"sum(a{b=")"})"#, Some(r#"a{b=")"}"#)),
            ("sum(a) + sum(b)", None),
            ("sum(a) by (b)", None),
            ("sum_over_time(a[1m])", None),
            ("sum(a # why\n)", None),
        ] {
            assert_eq!(argument_of("sum", query), argument, "{query}");
        }
    }

    /// The meanings are those of <https://prometheus.io/docs/prometheus/latest/querying/basics/>.
    #[test]
    fn ranges_subqueries_and_offsets_add_up() {
        for (query, seconds) in [
            ("sum(queue_depth)", Some(0.0)),
            ("rate(a[5m]) / rate(b[1h30m])", Some(5400.0)),
            ("rate(a[ 90 ])", Some(90.0)),
            ("rate(a[1500ms])", Some(1.5)),
            ("rate(a[5m] offset 1w)", Some(605_100.0)),
            ("rate(a[5m] OFFSET 1m) + rate(b[2m] offset 1m)", Some(360.0)),
            ("a offset -5m", Some(0.0)),
            ("max_over_time(rate(a[5m])[30m:1m])", Some(2100.0)),
            (
                "max_over_time(deriv(sum(rate(a[5s])) by (b)[30s:5s])[10m:])",
                Some(635.0),
            ),
            (
                r#"a{b=~"[a-z]\"[9d]@", offset='[1y]', c=`\`} # [1y]"#,
                Some(0.0),
            ),
            ("sum by (offset) (kafka:offset{ä=\"ö\"})", Some(0.0)),
            ("a @ 1609746000", None),
            ("rate(a[5m * 1000])", None),
            ("a offset (1h * 1000)", None),
            ("rate(a[$__rate_interval])", None),
            ("rate(a[5m", None),
        ] {
            assert_eq!(seconds_read(query), seconds, "{query}");
        }
    }
}
