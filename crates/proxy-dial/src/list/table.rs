//! Reads proxy lists that are CSV files or similar tables: it recognises the header, and splits rows into cells.
//!
//! A row is always one line, so that a stray quote makes only one proxy invalid, and not all that follow.

use crawl_api::endpoint::Scheme;

use super::fields::{self, HostKind};
use super::record::{self, Record};
use super::{Parsed, Unused, line};

pub(super) const DELIMITERS: [char; 4] = ['\t', ',', ';', '|'];

/// The line with the names of the columns.
pub(super) struct Header {
    /// `None` if the header is only a heading, such as `Proxy`.
    delimiter: Option<char>,
    /// The normalised names of the columns.
    names: Vec<String>,
    /// The names as they are written in the file.
    titles: Vec<String>,
}

impl Header {
    /// Reads a line as a header. Returns `None` if the line is something else, such as a comment or a proxy.
    pub(super) fn parse(row: &str) -> Option<Self> {
        let content = fields::trim(row);
        // `#` may also be the name of a column with row numbers.
        let comment = content.strip_prefix(['#', '/']);
        let is_comment = comment.is_some_and(|rest| !rest.starts_with(DELIMITERS));
        if is_comment || content.contains('@') || line::mentions_proxy(content) {
            return None;
        }
        let mut delimiters = DELIMITERS.into_iter().chain([':', ' ']);
        let table = delimiters.find_map(|delimiter| {
            if !row.contains(delimiter) {
                return None;
            }
            let cells = split(row, delimiter).ok()?;
            let names: Vec<_> = cells.iter().map(|cell| record::normalize(cell)).collect();
            let has = |test: fn(&str) -> bool| names.iter().any(|name| test(name));
            // A name for the host is not enough. A row of data may have a user called "proxy", but it also has a port number. A
            // sentence may have the word "host", so a header with colons or spaces must name a port too.
            let has_no_number = !has(|name| name.parse::<u64>().is_ok());
            let is_no_sentence = has(record::is_port) || DELIMITERS.contains(&delimiter);
            let is_header = has(record::is_host) && has_no_number && is_no_sentence;
            is_header.then_some(Self {
                delimiter: Some(delimiter),
                names,
                titles: cells,
            })
        });
        table.or_else(|| {
            let heading = Self {
                delimiter: None,
                names: Vec::new(),
                titles: Vec::new(),
            };
            record::is_host(&record::normalize(content)).then_some(heading)
        })
    }

    pub(super) fn into_titles(self) -> Vec<String> {
        self.titles
    }

    /// Parses a row of this table. Returns `None` if the line does not belong to the table, and should be parsed by itself.
    pub(super) fn read(&self, row: &str, scheme: Scheme) -> Option<Parsed> {
        let delimiter = self
            .delimiter
            .filter(|delimiter| row.contains(*delimiter))?;
        let parsed = split(row, delimiter).and_then(|cells| {
            let found = cells.len();
            let expected = self.names.len();
            // A delimiter may end each row, or only the header.
            let mut unpaired = cells
                .iter()
                .skip(expected)
                .chain(self.names.iter().skip(found));
            if !unpaired.all(String::is_empty) {
                return Err(Unused::ColumnCount { found, expected });
            }
            read_cells(self.names.iter().map(String::as_str), &cells, scheme)
        });
        // A URL is valid anywhere in a list, and the colons of an IPv6 address are not delimiters.
        let is_whole_proxy = || {
            (row.contains("://") || row.starts_with('['))
                && line::parse_proxy(fields::trim(row), scheme).is_ok()
        };
        (parsed.is_ok() || !is_whole_proxy()).then_some(parsed)
    }
}

/// Reads a row of a table without a header. Its columns must be host and port, or host, port, user and password. Returns `None`
/// if no cell has a host, so that the line is probably not a row at all.
pub(super) fn read_without_header(row: &str, scheme: Scheme) -> Option<Parsed> {
    let is_host = |cell: &String| {
        let any_port = "1";
        match HostKind::of(cell) {
            HostKind::Address => true,
            HostKind::Domain => fields::endpoint(scheme, cell, any_port).is_ok(),
            HostKind::Word => false,
        }
    };
    let is_address = |cell: &String| {
        line::parse_proxy(cell, scheme).is_ok_and(|listed| listed.credentials.is_none())
    };
    let delimiters = DELIMITERS.into_iter().chain([' ']);
    let mut splits = delimiters.flat_map(|delimiter| split(row, delimiter));
    let cells = splits.find(|cells| {
        cells.len() > 1 && cells.iter().any(|cell| is_host(cell) || is_address(cell))
    })?;
    // A protocol or an IP address after the host shows that the columns mean something else.
    let has_other_columns = cells[1..]
        .iter()
        .any(|cell| fields::is_protocol(cell) || HostKind::of(cell) == HostKind::Address);
    let has_usual_columns =
        matches!(cells.len(), 2 | 4) && is_host(&cells[0]) && !has_other_columns;
    Some(if has_usual_columns {
        read_cells(["host", "port", "username", "password"], &cells, scheme)
    } else {
        Err(Unused::NoHeader)
    })
}

fn read_cells<'a>(
    names: impl IntoIterator<Item = &'a str>,
    cells: &'a [String],
    scheme: Scheme,
) -> Parsed {
    let values = cells.iter().map(String::as_str);
    Record(names.into_iter().zip(values).collect()).parse(scheme)
}

/// Splits a row into its cells, with the quotes of RFC 4180. Spaces around a cell are removed.
fn split(row: &str, delimiter: char) -> Result<Vec<String>, Unused> {
    let mut cells = Vec::new();
    let mut next = Some(row.trim_matches([' ', '\u{feff}']));
    while let Some(text) = next {
        // If the cell begins with a quote, `quoted` has the text inside the quotes and the rest of the row.
        let opened = text.trim_start_matches(' ').strip_prefix('"');
        let quoted = opened.map(split_at_closing_quote).transpose()?;
        let outside_quotes = match quoted {
            Some((_, rest)) => rest,
            None => text.trim_start_matches(' '),
        };
        let mut parts = outside_quotes.splitn(2, delimiter);
        let unquoted = fields::trim(parts.next().unwrap_or(""));
        let cell = match quoted {
            None => unquoted.to_owned(),
            Some((inner, _)) if unquoted.is_empty() => inner.replace("\"\"", "\""),
            Some(_) => return Err(Unused::Quotes),
        };
        cells.push(cell);
        next = parts.next();
    }
    Ok(cells)
}

/// Returns what comes before and after the closing quote. A doubled quote closes nothing.
fn split_at_closing_quote(text: &str) -> Result<(&str, &str), Unused> {
    let mut quotes = text.match_indices('"');
    while let Some((index, _)) = quotes.next() {
        let rest = &text[index + 1..];
        if !rest.starts_with('"') {
            return Ok((&text[..index], rest));
        }
        quotes.next();
    }
    Err(Unused::Quotes)
}
