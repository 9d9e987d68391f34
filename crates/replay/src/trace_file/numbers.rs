//! Reads a column of numbers as they are displayed: `1200`, `1,200.5`, `1 200,5`, `1.20 K` or `1.2 kB/s`.
//!
//! A *mark* is a point or a comma. Either can stand before the decimals or between thousands, so the decimal mark is found for
//! the whole column before any number is read.

use anyhow::bail;
use scaling::MetricFailure;

use super::{Cell, Position, check_encoding, quoted};

/// The characters that may stand between thousands, and never before decimals.
const SPACES: [char; 6] = [' ', '\u{a0}', '\u{202f}', '\u{2009}', '\'', '’'];

/// The prefixes of SI, of IEC and of Kubernetes, the words of Grafana's unit "short", and their German forms.
const FACTORS: [(&str, f64); 16] = [
    ("Ki", 1024.0),
    ("Mil", 1e6),
    ("Mi", 1_048_576.0),
    ("Gi", 1_073_741_824.0),
    ("Ti", 1_099_511_627_776.0),
    ("Tsd", 1e3),
    ("Mio", 1e6),
    ("Mrd", 1e9),
    ("Bil", 1e9),
    ("Tri", 1e12),
    ("k", 1e3),
    ("K", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("m", 1e-3),
];

/// Units that follow their prefix without a space. In others, such as `msg/s`, the first letter is no prefix.
const PREFIXED_UNITS: [&str; 8] = ["B", "b", "bit", "Bps", "bps", "p", "req", "ops"];

/// The text of a number, split into its parts. `-1,200.5e3 kB/s` has the digits `1,200.5`, the exponent `3` and the suffix `kB/s`.
struct WrittenNumber<'a> {
    is_negative: bool,
    /// With the marks for decimals and thousands.
    digits: &'a str,
    exponent: &'a str,
    suffix: &'a str,
}

impl<'a> WrittenNumber<'a> {
    fn split(text: &'a str) -> Option<Self> {
        let unsigned = text.strip_prefix(['-', '+', '−']).unwrap_or(text);
        let is_part = |c: char| c.is_ascii_digit() || matches!(c, '.' | ',') || SPACES.contains(&c);
        let rest = unsigned.trim_start_matches(is_part);
        let digits = unsigned.strip_suffix(rest)?.trim_end_matches(SPACES);
        let (exponent, suffix) = split_exponent(rest).unwrap_or(("0", rest));
        let suffix = suffix.trim();
        let is_unit = suffix
            .chars()
            .all(|c| c.is_alphabetic() || matches!(c, '%' | '/' | ' '));
        let has_digit = digits.contains(|c: char| c.is_ascii_digit());
        if !is_unit || !has_digit {
            return None;
        }
        Some(Self {
            is_negative: text.starts_with(['-', '−']),
            digits,
            exponent,
            suffix,
        })
    }

    fn has_mark(&self) -> bool {
        self.digits.contains(['.', ','])
    }

    /// The decimal mark, if this number alone shows which it is. `1,234` does not.
    fn decimal_mark(&self) -> Option<char> {
        let (before, after) = self.digits.rsplit_once(['.', ','])?;
        let mark = self.digits[before.len()..].chars().next()?;
        // A mark that occurs twice separates thousands.
        if before.contains(mark) {
            return Some(other_mark(mark));
        }
        let may_be_thousands =
            after.len() == 3 && (1..=3).contains(&before.len()) && !before.starts_with('0');
        (!may_be_thousands).then_some(mark)
    }

    /// The value without its suffix, or `None` if the marks are not where they belong.
    fn number(&self, decimal_mark: char) -> Option<f64> {
        let (whole, fraction) = self
            .digits
            .split_once(decimal_mark)
            .unwrap_or((self.digits, ""));
        let groups: Vec<_> = whole.split(|c: char| !c.is_ascii_digit()).collect();
        if let [first, rest @ ..] = &groups[..]
            && !rest.is_empty()
        {
            let are_thousands =
                (1..=3).contains(&first.len()) && rest.iter().all(|group| group.len() == 3);
            if !are_thousands {
                return None;
            }
        }
        // The added zeros keep the text valid if the digits before or after the mark are missing.
        let sign = if self.is_negative { "-" } else { "" };
        format!("{sign}0{}.{fraction}0e{}", groups.concat(), self.exponent)
            .parse()
            .ok()
    }

    /// The factor that the suffix begins with, and the unit after it.
    fn scale(&self) -> (f64, &'a str) {
        let scaled = FACTORS.iter().find_map(|(prefix, factor)| {
            let unit = self.suffix.strip_prefix(prefix)?;
            let base = unit.split('/').next()?;
            let is_prefix =
                base.is_empty() || base.starts_with(' ') || PREFIXED_UNITS.contains(&base);
            is_prefix.then(|| (*factor, unit.trim()))
        });
        scaled.unwrap_or((1.0, self.suffix))
    }
}

/// Splits a text such as `e-3 req/s` into the exponent and what follows it.
fn split_exponent(text: &str) -> Option<(&str, &str)> {
    let signed = text.strip_prefix(['e', 'E'])?;
    let unsigned = signed.strip_prefix(['-', '+']).unwrap_or(signed);
    let suffix = unsigned.trim_start_matches(|c: char| c.is_ascii_digit());
    let exponent = signed.strip_suffix(suffix)?;
    let has_digits = suffix != unsigned;
    has_digits.then_some((exponent, suffix))
}

fn other_mark(mark: char) -> char {
    if mark == '.' { ',' } else { '.' }
}

/// Recognises the words that stand for a missing value.
fn parse_failure(text: &str) -> Option<MetricFailure> {
    Some(match text.to_lowercase().as_str() {
        "" | "empty" | "null" | "none" | "undefined" | "n/a" | "na" | "#n/a" | "no data" | "-"
        | "–" => MetricFailure::Empty,
        "nan" | "+nan" | "-nan" | "#div/0!" | "#value!" | "#num!" | "#ref!" | "#name?" => {
            MetricFailure::NotANumber
        },
        "inf" | "+inf" | "-inf" | "infinity" | "+infinity" | "-infinity" | "∞" => {
            MetricFailure::Infinite
        },
        "error:timeout" => MetricFailure::TimedOut,
        text if text.starts_with("error:") => MetricFailure::Unavailable,
        _ => return None,
    })
}

/// Whether a text is a number, with or without a unit, or says that one is missing.
pub(super) fn is_value(text: &str) -> bool {
    let is_number = |written: WrittenNumber<'_>| {
        ['.', ',']
            .iter()
            .any(|mark| written.number(*mark).is_some())
    };
    WrittenNumber::split(text).is_some_and(is_number) || parse_failure(text).is_some()
}

pub(super) fn is_plain_number(text: &str) -> bool {
    WrittenNumber::split(text).is_some_and(|written| written.suffix.is_empty()) && is_value(text)
}

/// Reads a number without a unit.
pub(super) fn parse_plain(text: &str, decimal_mark: char) -> Option<f64> {
    WrittenNumber::split(text)
        .filter(|written| written.suffix.is_empty())?
        .number(decimal_mark)
}

/// A cell of a column that holds a number.
struct NumberCell<'a> {
    position: Position,
    text: &'a str,
    written: WrittenNumber<'a>,
}

/// The cells that hold numbers.
fn number_cells<'a>(cells: &[Cell<'a>]) -> impl Iterator<Item = NumberCell<'a>> {
    cells.iter().filter_map(|&(position, text)| {
        let written = WrittenNumber::split(text)?;
        Some(NumberCell {
            position,
            text,
            written,
        })
    })
}

/// Finds the decimal mark of a column. `uses_points` says that it is a point unless a number shows otherwise.
pub(super) fn find_decimal_mark(cells: &[Cell<'_>], uses_points: bool) -> anyhow::Result<char> {
    match find_shown_mark(cells)? {
        Some(mark) => Ok(mark),
        None => infer_mark(cells, uses_points),
    }
}

/// The decimal mark that some numbers show by themselves, as `1,5` does. Fails if they show different ones.
fn find_shown_mark(cells: &[Cell<'_>]) -> anyhow::Result<Option<char>> {
    let mut first_shown: Option<(char, NumberCell<'_>)> = None;
    for cell in number_cells(cells) {
        let Some(mark) = cell.written.decimal_mark() else {
            continue;
        };
        let Some((first_mark, first)) = &first_shown else {
            first_shown = Some((mark, cell));
            continue;
        };
        if mark != *first_mark {
            bail!(
                "{}: {} has another decimal mark than {} in {}: write all numbers in the same way",
                cell.position,
                quoted(cell.text),
                quoted(first.text),
                first.position
            );
        }
    }
    Ok(first_shown.map(|(mark, _)| mark))
}

/// Finds the decimal mark of a column in which all numbers with a mark look like `1,234`. Those without a mark may decide it.
fn infer_mark(cells: &[Cell<'_>], uses_points: bool) -> anyhow::Result<char> {
    let marked = || number_cells(cells).filter(|cell| cell.written.has_mark());
    let unmarked = || number_cells(cells).filter(|cell| !cell.written.has_mark());
    let Some(NumberCell {
        position,
        text,
        written: doubtful,
    }) = marked().next()
    else {
        return Ok('.');
    };
    let mark = if doubtful.digits.contains('.') {
        '.'
    } else {
        ','
    };
    // If the column also has a number like 1200, it writes thousands without a mark.
    let has_unmarked_thousands = unmarked().any(|cell| cell.written.digits.len() > 3);
    let suggests_decimals = (uses_points && mark == '.') || has_unmarked_thousands;
    // A format that writes 900 without decimals drops trailing zeros. So in 1,200 the comma must separate thousands.
    let ends_with_zero = marked().any(|cell| cell.written.digits.ends_with('0'));
    let omits_zero_decimals =
        unmarked().any(|cell| cell.written.digits != "0" && cell.written.suffix == doubtful.suffix);
    let suggests_thousands = ends_with_zero && omits_zero_decimals;
    match (suggests_decimals, suggests_thousands) {
        (true, false) => Ok(mark),
        (false, true) => Ok(other_mark(mark)),
        (true, true) | (false, false) => bail!(
            "{position}: in {}, the {mark:?} may stand before decimals or between thousands: save the numbers without \
         thousands separators, and with more or fewer than three decimals",
            quoted(text)
        ),
    }
}

/// Refuses the suffix `m` where it may stand for millions: after decimals, or beside a larger prefix. Kubernetes writes it
/// for thousandths, and only after whole numbers.
fn check_thousandths(cells: &[Cell<'_>]) -> anyhow::Result<()> {
    let with_m =
        || number_cells(cells).filter(|cell| cell.written.suffix.split(' ').next() == Some("m"));
    let Some(NumberCell { position, text, .. }) = with_m().next() else {
        return Ok(());
    };
    let has_decimals = with_m().any(|cell| cell.written.has_mark());
    if has_decimals || number_cells(cells).any(|cell| cell.written.scale().0 > 1.0) {
        bail!(
            "{position}: in {}, the m may mean thousandths or millions: write plain numbers, or M for millions",
            quoted(text)
        );
    }
    Ok(())
}

/// Reads the values of a column, and the unit that they all have.
pub(super) fn parse_values(
    cells: &[Cell<'_>],
    uses_points: bool,
) -> anyhow::Result<(Vec<Result<f64, MetricFailure>>, String)> {
    let mark = find_decimal_mark(cells, uses_points)?;
    // The unit of the first number that is not 0, with its position and text for the error.
    let mut first_unit = None;
    let mut values = Vec::with_capacity(cells.len());
    let mut has_thousandths = false;
    for cell @ (position, text) in cells {
        if let Some(failure) = parse_failure(text) {
            values.push(Err(failure));
            continue;
        }
        let parsed = WrittenNumber::split(text)
            .and_then(|written| Some((written.number(mark)?, written.scale())));
        let Some((number, (factor, unit))) = parsed else {
            check_encoding(cell)?;
            bail!(
                "{position}: {} is neither a number nor one of empty, nan, error:timeout and error:REASON",
                quoted(text)
            );
        };
        has_thousandths |= factor < 1.0;
        // 0 is the same in all units.
        if number.is_normal() {
            let (expected, first, first_text) = *first_unit.get_or_insert((unit, position, text));
            if unit != expected {
                bail!(
                    "{position}: {} has another unit than {} in {first}: export plain numbers. In Grafana, turn off \
                     \"Formatted data\"",
                    quoted(text),
                    quoted(first_text)
                );
            }
        }
        values.push(Ok(number * factor));
    }
    if has_thousandths {
        check_thousandths(cells)?;
    }
    let unit = first_unit.map_or("", |(unit, ..)| unit);
    Ok((values, unit.to_owned()))
}
