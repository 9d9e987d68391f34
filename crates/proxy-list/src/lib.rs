//! Parses a list of proxies in any format that vendors export: one proxy in each line, a table with a header, or JSON. It
//! does no I/O.
//!
//! An error names the line by its number and never quotes it, because lines contain passwords.

mod fields;
mod json;
mod line;
mod mention;
mod pages;
mod record;
mod table;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt;

use crawl_api::endpoint::{Endpoint, Scheme};
use crawl_api::proxy_credentials::Credentials;
use runtime_kit::text_file;

pub use self::fields::parse_scheme;
pub use self::mention::Mention;
use self::table::Header;

/// How many proxies a list may have, unless the operator's `--max-list-proxies` allows more.
pub const DEFAULT_MAX_PROXIES: usize = 10_000;

/// What a file has.
#[derive(Debug, Default)]
pub struct List {
    /// The proxies, without duplicates.
    pub proxies: Vec<(Position, ListedEndpoint)>,
    pub unused: Vec<UnusedLine>,
    /// The proxies that the refused lines seem to be about.
    pub mentions: Vec<Mention>,
}

/// The address and the login of a proxy in the list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ListedEndpoint {
    pub endpoint: Endpoint,
    pub credentials: Option<Credentials>,
}

/// A line that is not used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnusedLine {
    pub position: Position,
    pub reason: Unused,
}

/// Where something is in the file, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Position {
    Line(usize),
    /// In JSON, which often has only one line.
    Entry(usize),
}

/// Why a line is not used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unused {
    #[error("it is not scheme://user:password@host:port or host:port:user:password")]
    Format,
    #[error("its scheme is not http, https or socks5")]
    Scheme,
    #[error("its host is not a DNS name or an IP address")]
    Host,
    #[error("its host is not an IP address or a name with a domain: begin the line with a scheme")]
    ShortHost,
    #[error("its IPv6 address needs brackets: write [address]:port")]
    Brackets,
    #[error("its port is not a number from 1 to 65535")]
    Port,
    #[error("its user name is empty, or contains a colon")]
    Username,
    #[error(
        "its user name or password contains control characters, or a percent escape that is not UTF-8"
    )]
    Characters,
    #[error("it is not UTF-8: save the file as UTF-8")]
    Encoding,
    #[error("either end of it could be the host: write scheme://user:password@host:port")]
    AmbiguousHost,
    #[error("it is unclear where its password ends: write scheme://user:password@host:port")]
    AmbiguousPassword,
    #[error(
        "its login may or may not be percent-encoded: begin the line with a scheme if it is, \
         otherwise write host:port:user:password"
    )]
    AmbiguousPercent,
    #[error("it seems to have several proxies: write one in each line")]
    Several,
    #[error("it contains a link: remove that, or write host:port:user:password[link]")]
    Link,
    #[error(
        "it is the URL of a page: to download the list, put it into the key list-url of the Secret"
    )]
    PageUrl,
    #[error(
        "its quotes do not enclose one clear value in one line: write scheme://user:password@host:port"
    )]
    Quotes,
    #[error(
        "it seems to have columns: add a CSV header, such as host,port,username,password, or write \
         scheme://user:password@host:port"
    )]
    NoHeader,
    #[error("it has {found} columns, and the header has {expected}")]
    ColumnCount { found: usize, expected: usize },
    #[error("it has no column or field named {0}")]
    MissingColumn(&'static str),
    #[error("it has two different values for the {0}")]
    Conflict(&'static str),
    #[error("the JSON is invalid or incomplete")]
    Json,
    #[error("the JSON is one of several pages: ask the vendor for the whole list")]
    Paginated,
    #[error(
        "the JSON has only {found} of its {total} proxies: ask the vendor for the whole list in one page"
    )]
    Partial { found: usize, total: usize },
    #[error(
        "it has no field named host: the proxies must be at the top of the JSON, or under proxies, list, results, \
         items or data"
    )]
    Nested,
    #[error("it is an error message of the vendor")]
    ErrorMessage,
    #[error("the file is HTML or XML: export the list as text, CSV or JSON")]
    Html,
    #[error(transparent)]
    File(text_file::Error),
    #[error("it repeats {0}")]
    Repeats(Position),
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(number) => write!(f, "line {number}"),
            Self::Entry(number) => write!(f, "entry {number}"),
        }
    }
}

impl fmt::Display for UnusedLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.position, self.reason)
    }
}

/// The result of parsing one proxy.
type Parsed = Result<ListedEndpoint, Unused>;

/// Parses a file. `scheme` is for proxies that name none.
pub fn parse(file: &[u8], scheme: Scheme) -> List {
    let mut mentions = Vec::new();
    let entries = match read_text(file) {
        Ok(text) => match json::extract(&text) {
            Some(json) => json::parse(&json, scheme, &mut mentions),
            None => parse_lines(&text, scheme, &mut mentions),
        },
        Err(reason) => vec![(Position::Line(1), Err(reason))],
    };
    let mut proxies = Vec::new();
    let mut unused = Vec::new();
    let mut first_positions: HashMap<ListedEndpoint, Position> = HashMap::new();
    for (position, parsed) in entries {
        match parsed {
            Err(reason) => unused.push(UnusedLine { position, reason }),
            Ok(listed) => {
                if let Some(first) = first_positions.get(&listed) {
                    let reason = Unused::Repeats(*first);
                    unused.push(UnusedLine { position, reason });
                    continue;
                }
                first_positions.insert(listed.clone(), position);
                proxies.push((position, listed));
            },
        }
    }
    List {
        proxies,
        unused,
        mentions,
    }
}

/// Returns the text of a file, with `\n` as the end of each line. Invalid bytes become U+FFFD, which
/// [`fields`] refuses in a value.
fn read_text(file: &[u8]) -> Result<String, Unused> {
    let text = text_file::decode(file).map_err(Unused::File)?;
    if text.trim_start().starts_with('<') && text.contains("</") {
        return Err(Unused::Html);
    }
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

/// The ignored columns or JSON fields, which may hide the login under a name that we do not know. The result is empty if the
/// file has a known column for the login.
pub fn columns_that_may_have_login(file: &[u8]) -> Vec<String> {
    let is_login = |name: &String| record::is_login(&record::normalize(name));
    if column_names(file).iter().any(is_login) {
        return Vec::new();
    }
    ignored_columns(file)
}

/// The names of the columns or JSON fields that are ignored, such as `country`.
pub fn ignored_columns(file: &[u8]) -> Vec<String> {
    let mut names = column_names(file);
    names.retain(|name| record::is_ignored(&record::normalize(name)));
    names
}

fn column_names(file: &[u8]) -> Vec<String> {
    let text = read_text(file).unwrap_or_default();
    match json::extract(&text) {
        Some(json) => json::field_names(&json),
        None => text
            .lines()
            .find_map(Header::parse)
            .map(Header::into_titles)
            .unwrap_or_default(),
    }
}

/// Parses a file that is not JSON. The lines after a header are read as its rows if they can be.
fn parse_lines(text: &str, scheme: Scheme, mentions: &mut Vec<Mention>) -> Vec<(Position, Parsed)> {
    let mut entries: Vec<(Position, Parsed)> = Vec::new();
    let mut header = None;
    // Whether all lines so far may be a title above a table. If a header follows, their errors are dropped.
    let mut may_be_title = true;
    for (row, position) in text.lines().zip((1..).map(Position::Line)) {
        if let Some(new_header) = Header::parse(row) {
            if may_be_title {
                entries.clear();
            }
            header = Some(new_header);
            may_be_title = false;
            continue;
        }
        let content = fields::trim(row);
        if is_comment(content) {
            continue;
        }
        let results = match header.as_ref().and_then(|header| header.read(row, scheme)) {
            Some(table_row) => vec![table_row],
            None => line::parse(content, scheme),
        };
        if results.iter().any(Result::is_ok) || line::mentions_proxy(content) {
            may_be_title = false;
        }
        if results.iter().any(Result::is_err) {
            let in_columns = header
                .as_ref()
                .and_then(|header| header.mentions(row, scheme));
            mentions.extend(in_columns.unwrap_or_else(|| mention::find(content)));
        }
        entries.extend(results.into_iter().map(|parsed| (position, parsed)));
    }
    entries
}

/// Whether a line is a comment, or has neither letters nor digits, as empty rows and rulers have.
fn is_comment(line: &str) -> bool {
    line.starts_with('#') || line.starts_with("// ") || !line.contains(char::is_alphanumeric)
}
