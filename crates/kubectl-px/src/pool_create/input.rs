//! Reads and checks the list and the flags of `kubectl px pool create` as the servers would, so
//! that a dry run needs no cluster.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crawl_api::endpoint::Scheme;
use proxy_list::{DEFAULT_MAX_PROXIES, List, ListedEndpoint, Position, Unused};
use runtime_kit::names::subdomain_errors;
use runtime_kit::plural::count;
use runtime_kit::shortened;
use url::Url;

use crate::error::Error;
use crate::existing::enumerate;
use crate::table::render_table;
use crate::terminal::print_warning;

/// The length of the longest name that a pool can have.
const MAX_NAME_LENGTH: usize = 57;
/// The most digits of a price before the point.
const MAX_WHOLE_DIGITS: usize = 9;
/// The most digits of a price after the point.
const MAX_DECIMALS: usize = 6;
/// The size of the largest Secret that Kubernetes accepts.
const MAX_BYTES: usize = 1 << 20;
/// The most lines of the list that a message names.
const MAX_LINES: usize = 10;
/// The most bytes of a column's name that a message repeats.
const MAX_COLUMN_BYTES: usize = 40;
/// The most bytes of a user name that a dry run shows.
const MAX_USERNAME_BYTES: usize = 255;

/// A file with a valid list.
pub(super) struct ListFile {
    /// The bytes of the file, which the Secret gets unchanged.
    pub content: Vec<u8>,
    pub listed: Vec<ListedEndpoint>,
    /// Where each of `listed` is in the file.
    positions: Vec<Position>,
}

impl ListFile {
    /// A table of what was read, with each password's length in place of the password, and the
    /// number of proxies below it.
    pub(super) fn describe(&self) -> String {
        let place = match self.positions.first() {
            Some(Position::Entry(_)) => "ENTRY",
            Some(Position::Line(_)) | None => "LINE",
        };
        let header = [place, "SCHEME", "HOST", "PORT", "USER", "PASSWORD"];
        let proxies = self.positions.iter().zip(&self.listed);
        let rows: Vec<_> = proxies
            .map(|(position, listed)| row(*position, listed))
            .collect();
        let table = render_table(&header, &rows);
        format!("{table}The list has {}.", count(rows.len(), "proxy"))
    }
}

fn row(position: Position, listed: &ListedEndpoint) -> Vec<String> {
    let (Position::Line(number) | Position::Entry(number)) = position;
    let (username, password) = match &listed.credentials {
        Some(login) => (
            shortened(&login.username, MAX_USERNAME_BYTES),
            count(login.password.chars().count(), "character"),
        ),
        None => ("<none>".to_owned(), "<none>".to_owned()),
    };
    vec![
        number.to_string(),
        listed.endpoint.scheme.to_string(),
        listed.endpoint.host.clone(),
        listed.endpoint.port.to_string(),
        username,
        password,
    ]
}

/// Reads the file, and refuses it if one of its lines is invalid.
pub(super) fn read_list(path: &Path, scheme: Scheme) -> Result<ListFile, Error> {
    let refuse = |cause: &str| Error::Usage(format!("--from-file {} {cause}", path.display()));
    let mut content = Vec::new();
    // One byte more than the limit shows whether the file is too large.
    File::open(path)
        .and_then(|open| {
            open.take(u64::try_from(MAX_BYTES + 1).unwrap_or(u64::MAX))
                .read_to_end(&mut content)
        })
        .map_err(|error| refuse(&format!("cannot be read: {error}")))?;
    if content.len() > MAX_BYTES {
        return Err(refuse(
            "is larger than the 1 MiB that a Secret can hold: split it among several pools",
        ));
    }
    let List {
        proxies, unused, ..
    } = proxy_list::parse(&content, scheme);
    let (positions, listed): (Vec<_>, Vec<_>) = proxies.into_iter().unzip();
    let (repeated, invalid): (Vec<_>, Vec<_>) = unused
        .into_iter()
        .partition(|line| matches!(line.reason, Unused::Repeats(_)));
    if !invalid.is_empty() {
        let mut cause = format!("has {}:", count(invalid.len(), "error"));
        cause.extend(
            invalid
                .iter()
                .take(MAX_LINES)
                .map(|line| format!("\n  {line}")),
        );
        return Err(refuse(&cause));
    }
    if listed.is_empty() {
        return Err(refuse(
            "has no proxies: write one in each line, as host:port:user:password",
        ));
    }
    for line in repeated.iter().take(MAX_LINES) {
        print_warning(&format!("the pool skips {line}"));
    }
    let ignored: Vec<_> = proxy_list::ignored_columns(&content)
        .into_iter()
        .map(|name| format!("{:?}", shortened(&name, MAX_COLUMN_BYTES)))
        .collect();
    if !ignored.is_empty() {
        let advice = if listed.iter().any(|proxy| proxy.credentials.is_some()) {
            "To choose proxies by one of them, create a pool for each value, as docs/start/your-list.md shows for countries"
        } else {
            "No proxy has a login. If the login is among them, rename its columns to username and password"
        };
        let columns = enumerate(&ignored);
        print_warning(&format!(
            "the pool ignores these columns: {columns}. {advice}"
        ));
    }
    if listed.len() > DEFAULT_MAX_PROXIES {
        print_warning(&format!(
            "the list has {} proxies, and by default the operator refuses more than {DEFAULT_MAX_PROXIES}: split it among \
             several pools, or raise the operator's --max-list-proxies",
            listed.len()
        ));
    }
    Ok(ListFile {
        content,
        listed,
        positions,
    })
}

pub(super) fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_valid = text.len() <= MAX_NAME_LENGTH && subdomain_errors(text).is_empty();
    is_valid.then(|| text.to_owned()).ok_or(
        "use at most 57 lower-case letters, digits, '-' and '.', and name the namespace with -n",
    )
}

pub(super) fn parse_price(text: &str) -> Result<String, &'static str> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_digits = |part: &str, max: usize| {
        (1..=max).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit())
    };
    let is_valid = is_digits(whole, MAX_WHOLE_DIGITS) && is_digits(fraction, MAX_DECIMALS);
    is_valid.then(|| text.to_owned()).ok_or(
        "write a number from 0 such as 4.00, with at most six decimals and without a currency",
    )
}

pub(super) fn parse_probe_url(text: &str) -> Result<String, &'static str> {
    let is_valid =
        |url: &Url| matches!(url.scheme(), "http" | "https") && !url.authority().contains('@');
    let url = Url::parse(text).ok().filter(is_valid);
    url.map(String::from)
        .ok_or("write an http:// or https:// URL without a user name")
}
