//! Reads proxy lists that are CSV files or similar tables: it recognises the header, and splits rows into cells.
//!
//! A row is always one line, so that a stray quote makes only one proxy invalid, and not all that follow.

use crawl_api::endpoint::Scheme;

use super::fields::{self, HostKind};
use super::record::{self, Record};
use super::{ListedEndpoint, Mention, Parsed, Unused, line};

pub(super) const DELIMITERS: [char; 4] = ['\t', ',', ';', '|'];

/// The line with the names of the columns.
pub(super) struct Header {
    /// `None` if the header is only a heading, such as `Proxy`.
    delimiter: Option<char>,
    /// The normalised names of the columns.
    names: Vec<String>,
    /// The names as they are written in the file.
    titles: Vec<String>,
    /// Whether the header shows that the last cell of a row is a single value. One with colons or
    /// spaces does not, because it may describe only the first cell of a table.
    shows_last_cell: bool,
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
        for delimiter in DELIMITERS.into_iter().chain([':', ' ']) {
            if let Some(header) = Self::parse_columns(row, delimiter) {
                return Some(header);
            }
        }
        let is_heading = record::is_host(&record::normalize(content));
        if !is_heading {
            return None;
        }
        Some(Self {
            delimiter: None,
            names: Vec::new(),
            titles: Vec::new(),
            shows_last_cell: false,
        })
    }

    /// Reads a line as the names of columns with this delimiter. Returns `None` if they do not look like a header.
    fn parse_columns(row: &str, delimiter: char) -> Option<Self> {
        if !row.contains(delimiter) {
            return None;
        }
        let titles = split(row, delimiter).ok()?;
        let names: Vec<_> = titles
            .iter()
            .map(|title| {
                if record::is_notation(title) {
                    "proxy"
                } else {
                    title
                }
            })
            .map(record::normalize)
            .collect();
        if !names.iter().any(|name| record::is_host(name)) {
            return None;
        }
        // A row of data may have a user called "proxy", but it also has a port number.
        if names.iter().any(|name| name.parse::<u64>().is_ok()) {
            return None;
        }
        // A sentence may have the word "host", so a header with colons or spaces must name a port too.
        let may_be_sentence = !DELIMITERS.contains(&delimiter);
        if may_be_sentence && !names.iter().any(|name| record::is_port(name)) {
            return None;
        }
        let has_other_delimiter = titles.last()?.contains(DELIMITERS);
        Some(Self {
            delimiter: Some(delimiter),
            names,
            titles,
            shows_last_cell: DELIMITERS.contains(&delimiter) && !has_other_delimiter,
        })
    }

    /// The titles, without those that stand for a whole proxy.
    pub(super) fn into_titles(mut self) -> Vec<String> {
        self.titles.retain(|title| !record::is_notation(title));
        self.titles
    }

    /// Parses a row of this table. Returns `None` if the line does not belong to the table, and should be parsed by itself.
    pub(super) fn read(&self, row: &str, scheme: Scheme) -> Option<Parsed> {
        let delimiter = self.delimiter?;
        if !row.contains(delimiter) {
            return None;
        }
        let parsed = self.read_columns(row, delimiter, scheme);
        if parsed.is_err() && is_proxy_by_itself(row, scheme) {
            return None;
        }
        Some(parsed)
    }

    /// Splits a row, checks that it has the columns of the header, and builds the proxy.
    fn read_columns(&self, row: &str, delimiter: char, scheme: Scheme) -> Parsed {
        let cells = split(row, delimiter)?;
        let found = cells.len();
        let expected = self.names.len();
        // A delimiter may end each row, or only the header, so empty extra columns do not count.
        let has_extra_cell = cells.iter().skip(expected).any(|cell| !cell.is_empty());
        let has_extra_name = self.names.iter().skip(found).any(|name| !name.is_empty());
        if has_extra_cell || has_extra_name {
            return Err(Unused::ColumnCount { found, expected });
        }
        let listed = self.record(&cells).parse(scheme)?;
        if self.shows_last_cell {
            return Ok(listed);
        }
        line::check_password_end(row, listed)
    }

    /// The proxies that a refused row seems to be about, or `None` if its columns show none.
    pub(super) fn mentions(&self, row: &str, scheme: Scheme) -> Option<Vec<Mention>> {
        let cells = split(row, self.delimiter?).ok()?;
        let mentions = self.record(&cells).mentions(scheme);
        (!mentions.is_empty()).then_some(mentions)
    }

    fn record<'a>(&'a self, cells: &'a [String]) -> Record<'a> {
        record_of(self.names.iter().map(String::as_str), cells)
    }
}

/// Whether a line is a proxy that needs no header. A URL is valid anywhere in a list, and the colons of an IPv6 address are
/// not delimiters.
fn is_proxy_by_itself(row: &str, scheme: Scheme) -> bool {
    let is_url_or_ipv6 = row.contains("://") || row.starts_with('[');
    is_url_or_ipv6 && line::parse_proxy(fields::trim(row), scheme).is_ok()
}

/// Reads a row of a table without a header. Returns `None` if the line is probably not a row at all.
pub(super) fn read_without_header(row: &str, scheme: Scheme) -> Option<Parsed> {
    read_whole_proxy(row, scheme).or_else(|| read_usual_columns(row, scheme))
}

/// Reads a row whose columns must be host and port, or host, port, user and password. Returns `None`
/// if no cell has a host.
fn read_usual_columns(row: &str, scheme: Scheme) -> Option<Parsed> {
    let mut cells = split_without_header(row, scheme)?;
    // Empty cells at the end do not count, unless their delimiters may belong to the password.
    let filled = cells.iter().rposition(|cell| !cell.is_empty())? + 1;
    let ends_with_quote = row.trim_end_matches(line::is_separator).ends_with('"');
    if filled == 2 || (filled == 4 && ends_with_quote) {
        cells.truncate(filled);
    }
    // A protocol or an IP address after the host shows that the columns mean something else.
    let has_other_columns = cells[1..]
        .iter()
        .any(|cell| fields::is_protocol(cell) || HostKind::of(cell) == HostKind::Address);
    let has_usual_columns = matches!(cells.len(), 2 | 4) && is_host(&cells[0], scheme);
    if has_other_columns || !has_usual_columns {
        return Some(Err(Unused::NoHeader));
    }
    let parsed = record_of(["host", "port", "username", "password"], &cells).parse(scheme);
    Some(parsed.and_then(|listed| line::check_password_end(row, listed)))
}

/// Reads a row in which one cell has a whole proxy with its login, and ignores the other cells.
/// Quotes or the notation must show where that login begins and ends.
fn read_whole_proxy(row: &str, scheme: Scheme) -> Option<Parsed> {
    let (cells, index, listed) = DELIMITERS.into_iter().chain([' ']).find_map(|delimiter| {
        let cells = split(row, delimiter).ok().filter(|cells| cells.len() > 1)?;
        let (index, listed) = find_proxy(row, &cells, scheme)?;
        Some((cells, index, listed))
    })?;
    let before = &cells[..index];
    let cell = &cells[index];
    let after = &cells[index + 1..];
    let mut others = before.iter().chain(after);
    if others.clone().any(|other| line::mentions_proxy(other)) {
        return None;
    }
    let login = listed.credentials.as_ref()?;
    if !is_quoted(row, cell) {
        let has_open_start = !before.is_empty() && cell.starts_with(&login.username);
        let has_open_end = cell.ends_with(&login.password);
        let has_further_port = after
            .first()
            .is_some_and(|next| fields::parse_port(next).is_ok());
        if has_open_end && before.is_empty() {
            return Some(Err(Unused::AmbiguousPassword));
        }
        if has_open_start || has_open_end || has_further_port {
            return Some(Err(Unused::NoHeader));
        }
    }
    let is_boundary = |c: char| !c.is_alphanumeric();
    let is_other_protocol = |word: &str| {
        fields::is_protocol(word) && fields::parse_scheme(word) != Ok(listed.endpoint.scheme)
    };
    if others.any(|other| other.split(is_boundary).any(is_other_protocol)) {
        return Some(Err(Unused::NoHeader));
    }
    Some(Ok(listed))
}

/// Returns the first cell that has a whole proxy, by its index.
fn find_proxy(row: &str, cells: &[String], scheme: Scheme) -> Option<(usize, ListedEndpoint)> {
    let is_proxy = |cell: &String| line::parse_proxy(cell, scheme).is_ok();
    let index = cells.iter().position(is_proxy)?;
    let cell = &cells[index];
    let parsed = if is_quoted(row, cell) {
        line::parse_proxy(cell, scheme)
    } else {
        line::parse_unquoted(cell, scheme)
    };
    Some((index, parsed.ok()?))
}

fn is_quoted(row: &str, cell: &str) -> bool {
    row.contains(&format!("\"{}\"", cell.replace('"', "\"\"")))
}

/// Splits a row at the first delimiter that gives several cells, of which one has a host.
fn split_without_header(row: &str, scheme: Scheme) -> Option<Vec<String>> {
    for delimiter in DELIMITERS.into_iter().chain([' ']) {
        let Ok(cells) = split(row, delimiter) else {
            continue;
        };
        let has_host = |cell: &String| is_host(cell, scheme) || is_host_with_port(cell, scheme);
        if cells.len() > 1 && cells.iter().any(has_host) {
            return Some(cells);
        }
    }
    None
}

/// Whether a cell has an IP address, or a valid name with a domain.
fn is_host(cell: &str, scheme: Scheme) -> bool {
    let any_port = "1";
    match HostKind::of(cell) {
        HostKind::Address => true,
        HostKind::Domain => fields::endpoint(scheme, cell, any_port).is_ok(),
        HostKind::Word => false,
    }
}

/// Whether a cell has a whole proxy without a login.
fn is_host_with_port(cell: &str, scheme: Scheme) -> bool {
    line::parse_proxy(cell, scheme).is_ok_and(|listed| listed.credentials.is_none())
}

fn record_of<'a>(names: impl IntoIterator<Item = &'a str>, cells: &'a [String]) -> Record<'a> {
    let values = cells.iter().map(String::as_str);
    Record(names.into_iter().zip(values).collect())
}

/// Splits a row into its cells, with the quotes of RFC 4180. Spaces around a cell are removed.
fn split(row: &str, delimiter: char) -> Result<Vec<String>, Unused> {
    let mut cells = Vec::new();
    let mut rest = Some(row.trim_matches([' ', '\u{feff}']));
    while let Some(text) = rest {
        let (cell, after_cell) = split_first_cell(text.trim_start_matches(' '), delimiter)?;
        cells.push(cell);
        rest = after_cell;
    }
    Ok(cells)
}

/// Returns the content of the first cell, and the text after its delimiter unless it is the last cell.
fn split_first_cell(text: &str, delimiter: char) -> Result<(String, Option<&str>), Unused> {
    let Some(after_opening_quote) = text.strip_prefix('"') else {
        let (cell, rest) = split_at_delimiter(text, delimiter);
        return Ok((fields::trim(cell).to_owned(), rest));
    };
    let (quoted, after_closing_quote) = split_at_closing_quote(after_opening_quote)?;
    let (stray_text, rest) = split_at_delimiter(after_closing_quote, delimiter);
    if !fields::trim(stray_text).is_empty() {
        return Err(Unused::Quotes);
    }
    Ok((quoted.replace("\"\"", "\""), rest))
}

/// Returns what comes before the first delimiter, and what comes after it if there is one.
fn split_at_delimiter(text: &str, delimiter: char) -> (&str, Option<&str>) {
    match text.split_once(delimiter) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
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
