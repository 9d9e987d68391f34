//! Reads recorded load as people export it. docs/scale/replay.md#input lists the formats.
//!
//! `csv_file` and `json_file` find the series of a file, with the help of `columns`, `times` and `numbers`. `recording`
//! joins the files into a trace, with `joined`, `spacing` and `load_checks`, and `summary` says what was read.
//!
//! Ambiguous input is an error, because
//! a wrong guess about `1,234` or `3/4/2026` would give a plausible result that nobody doubts. There are no flags for
//! formats, because most files need none, and no reader for `.xlsx`, because that is a large dependency.

mod columns;
mod csv_file;
mod joined;
mod json_file;
mod load_checks;
mod numbers;
mod recording;
mod spacing;
mod summary;
mod times;

use std::fmt;

use anyhow::{anyhow, bail};
use runtime_kit::text_file;
use scaling::MetricFailure;

pub(crate) use self::recording::{Metric, Recording};

/// The most lines that a file may have. Each needs about 400 bytes while the file is read.
const MAX_LINES: usize = 2_000_000;

/// The series that one file has.
#[derive(Debug, Default)]
pub(crate) struct Export {
    series: Vec<Series>,
    /// What the user should know about the way it was read.
    warnings: Vec<String>,
}

/// The values of one query, column or label set.
#[derive(Debug)]
struct Series {
    name: String,
    /// What the file writes after the numbers, without a prefix such as `k`.
    unit: String,
    /// Whether an API has made one value for each step, so that a time that is left out had no value.
    has_fixed_step: bool,
    samples: Vec<Sample>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// In seconds: since the Unix epoch, or since any start.
    time: f64,
    value: Result<f64, MetricFailure>,
    position: Position,
}

/// The place of a value in its file, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    Line(usize),
    /// In JSON, which often has only one line.
    Entry(usize),
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(number) => write!(f, "line {number}"),
            Self::Entry(number) => write!(f, "entry {number}"),
        }
    }
}

/// The text of a time or of a value, and where it is.
type Cell<'a> = (Position, &'a str);

/// Reads the series of a file. Its content decides whether it is JSON or CSV.
pub(crate) fn parse(file: &[u8]) -> anyhow::Result<Export> {
    let text =
        text_file::decode(file).map_err(|error| anyhow!("{error}, in the format CSV or JSON"))?;
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    if text.lines().count() > MAX_LINES {
        bail!("it has more than {MAX_LINES} lines: export a shorter time, or with a larger step");
    }
    // Text that was copied from a page or a chat has code fences and comments. They become empty
    // lines, so that the other lines keep their numbers.
    let is_decoration = |line: &str| line.starts_with("```") || line.starts_with("//");
    let text: String = text
        .lines()
        // Each of several files that were concatenated may have a byte order mark.
        .map(|line| line.trim_start_matches('\u{feff}'))
        .map(|line| if is_decoration(line) { "" } else { line })
        .flat_map(|line| [line, "\n"])
        .collect();
    let export = match text.trim_start().chars().next() {
        None => bail!("it is empty: export the load again"),
        Some('{' | '[') => json_file::parse(&text)?,
        Some('<') if text.contains("</") => {
            bail!("it is HTML or XML, not CSV or JSON: save the values as CSV")
        },
        Some(_) => csv_file::parse(&text)?,
    };
    if export.series.iter().all(|series| series.samples.is_empty()) {
        bail!(
            "the query has no result: check its time range, and the names of the metric and of its labels"
        );
    }
    Ok(export)
}

/// Refuses a time or a value with bytes that were not UTF-8. In other cells they do no harm.
fn check_encoding((position, text): &Cell<'_>) -> anyhow::Result<()> {
    if text.contains(char::REPLACEMENT_CHARACTER) {
        bail!(
            "{position}: {} has bytes that are not UTF-8: save the file as UTF-8, in Excel as \"CSV UTF-8\"",
            quoted(text)
        );
    }
    Ok(())
}

/// Quotes a text of the file for a message.
fn quoted(text: &str) -> String {
    format!("{:?}", runtime_kit::shortened(text, 60))
}

/// The first few names, for a message.
fn list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter();
    let mut shown: Vec<_> = names.by_ref().take(4).map(quoted).collect();
    match names.count() {
        0 => {},
        more => shown.push(format!("and {more} more")),
    }
    shown.join(", ")
}
