//! The providers file (`--providers-config`): the accounts of this installation.
//!
//! It is read once at the start. Any error in it stops the operator, because a provider that is
//! silently left out would look like an unavailable cloud. The message has the file, the line and
//! the remedy.
//!
//! ```yaml
//! providers:
//!   - name: local
//!     type: mock
//!     mock: {url: "http://127.0.0.1:7070", zone: local-a}
//! ```
//!
//! The settings under the key that is named after an entry's type, here `mock`, are called its
//! *block*.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use runtime_kit::text_file;
use serde::Deserialize;
use serde_saphyr::Spanned;

use super::provider::ProviderConfig;
use super::provider_types::{FileEntry, TYPE_NAMES, TypeBlock};
use super::rate_limit::{Limits, Rate};

#[derive(Clone, Debug, Default)]
pub struct ProvidersFile {
    /// The providers, which have unique names. The list is empty only without a file.
    pub providers: Vec<ProviderEntry>,
}

#[derive(Clone, Debug)]
pub struct ProviderEntry {
    /// The value of `Proxy.spec.provider`.
    pub name: String,
    pub type_name: &'static str,
    pub config: Arc<dyn ProviderConfig>,
    /// The limit on all calls, unless the default of the type applies.
    pub calls_per_hour: Option<u32>,
    /// The limit on creates, unless the default of the type applies.
    pub creates_per_minute: Option<u32>,
}

impl ProviderEntry {
    /// The type and the account, as in `gcp PROJECT`. Entries with the same one share its limits.
    pub(super) fn account(&self) -> String {
        format!("{} {}", self.type_name, self.config.account())
    }

    pub(super) fn limits(&self) -> Limits {
        const MINUTE: Duration = Duration::from_mins(1);
        const HOUR: Duration = Duration::from_hours(1);
        let default = self.config.default_limits();
        // `Rate::new` lowers this to the largest burst that it allows.
        let largest_burst = u32::MAX;
        let calls_burst = default.calls.map_or(largest_burst, Rate::burst);
        let calls = self
            .calls_per_hour
            .and_then(|count| Rate::new(count, HOUR, calls_burst));
        let creates = self
            .creates_per_minute
            .and_then(|count| Rate::new(count, MINUTE, largest_burst));
        Limits {
            calls: calls.or(default.calls),
            creates: creates.or(default.creates),
        }
    }
}

/// Why the providers file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: cannot read the providers file: {source}; {}", path.display(), remedy(.source))]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("{}:{line}: {problem}; {remedy}", path.display())]
    Content {
        path: PathBuf,
        /// The number of the line, counted from 1.
        line: u64,
        problem: String,
        remedy: String,
    },
    #[error("{}: {problem}", path.display())]
    Encoding {
        path: PathBuf,
        problem: text_file::Error,
    },
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "only two of many kinds have a remedy of their own"
)]
fn remedy(error: &std::io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::IsADirectory => "name a file in it with --providers-config",
        ErrorKind::PermissionDenied => "let the operator read it",
        _ => "create it, or name another with --providers-config",
    }
}

impl ProvidersFile {
    /// # Errors
    /// The file cannot be read or is invalid.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let file = std::fs::read(path).map_err(|source| Error::Read {
            path: path.into(),
            source,
        })?;
        let text = text_file::decode_yaml(&file).map_err(|problem| Error::Encoding {
            path: path.into(),
            problem,
        })?;
        parse(&text).map_err(|Problem { line, what, remedy }| Error::Content {
            path: path.into(),
            line,
            problem: what,
            remedy,
        })
    }

    /// The limits of an account: the lowest limits of the providers that share it.
    pub(super) fn limits_of(&self, account: &str) -> Limits {
        self.providers
            .iter()
            .filter(|entry| entry.account() == account)
            .map(ProviderEntry::limits)
            .reduce(Limits::min)
            .unwrap_or_default()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileContent {
    providers: Spanned<Option<Vec<Spanned<FileEntry>>>>,
}

/// A mistake in the file: its line, what is wrong, and how to correct it.
struct Problem {
    line: u64,
    what: String,
    remedy: String,
}

fn problem<T>(at: &Spanned<T>, what: String, remedy: impl Into<String>) -> Problem {
    Problem {
        line: at.referenced.line(),
        what,
        remedy: remedy.into(),
    }
}

fn parse(text: &str) -> Result<ProvidersFile, Problem> {
    let is_blank = |line: &str| {
        let line = line.trim();
        line.is_empty() || line == "---" || line.starts_with('#')
    };
    if text.lines().all(is_blank) {
        return Err(Problem {
            line: 1,
            what: "the providers file is empty".into(),
            remedy: "add the key providers with at least one provider".into(),
        });
    }
    let FileContent { providers } = serde_saphyr::from_str(text)
        .map_err(|error| find_unknown_type(text).unwrap_or_else(|| describe(&error)))?;
    let entries = providers.value.as_deref().unwrap_or_default();
    if entries.is_empty() {
        let what = "providers is an empty list".into();
        return Err(problem(&providers, what, "add at least one provider"));
    }
    check_names(entries)?;
    let parsed = entries.iter().map(|entry| parse_entry(&entry.value));
    Ok(ProvidersFile {
        providers: parsed.collect::<Result<_, _>>()?,
    })
}

/// Checks that each entry has a well-formed name of its own.
fn check_names(entries: &[Spanned<FileEntry>]) -> Result<(), Problem> {
    let mut line_by_name = BTreeMap::new();
    for entry in entries {
        let name = &entry.value.name;
        check_name(name)?;
        let earlier_line = line_by_name.insert(&name.value, name.referenced.line());
        if let Some(first) = earlier_line {
            let what = format!(
                "provider name {:?} is used already on line {first}",
                name.value
            );
            return Err(problem(name, what, "give each provider a name of its own"));
        }
    }
    Ok(())
}

fn parse_entry(entry: &FileEntry) -> Result<ProviderEntry, Problem> {
    let Block {
        type_name,
        line,
        config,
    } = find_block(entry)?;
    config.validate().map_err(|(what, remedy)| Problem {
        line,
        what,
        remedy: remedy.into(),
    })?;
    Ok(ProviderEntry {
        name: entry.name.value.clone(),
        type_name,
        config,
        calls_per_hour: check_count("callsPerHour", entry.calls_per_hour.as_ref())?,
        creates_per_minute: check_count("createsPerMinute", entry.creates_per_minute.as_ref())?,
    })
}

/// The block of an entry, and the line on which it is.
struct Block {
    type_name: &'static str,
    line: u64,
    config: Arc<dyn ProviderConfig>,
}

/// Finds the block that has the name of the entry's type. The entry must not have other blocks.
fn find_block(entry: &FileEntry) -> Result<Block, Problem> {
    let name = &entry.name.value;
    let wanted = &entry.type_name.value;
    let (own, foreign): (Vec<_>, Vec<_>) = entry
        .type_blocks()
        .into_iter()
        .partition(|block| block.type_name == wanted);
    let Some(TypeBlock {
        type_name,
        example,
        found,
    }) = own.into_iter().next()
    else {
        return Err(unknown_type(name, &entry.type_name));
    };
    for block in foreign {
        if let Some((line, _)) = block.found {
            let other = block.type_name;
            return Err(Problem {
                line,
                what: format!("provider {name:?} is of type {type_name} and has a block {other}"),
                remedy: "correct or remove the key".into(),
            });
        }
    }
    let Some((line, config)) = found else {
        let what = format!("provider {name:?} is of type {type_name} but has no block {type_name}");
        let remedy = format!("add {type_name}: {example}");
        return Err(problem(&entry.type_name, what, remedy));
    };
    Ok(Block {
        type_name,
        line,
        config,
    })
}

/// Checks that a provider's name has the pattern of `Proxy.spec.provider`.
fn check_name(name: &Spanned<String>) -> Result<(), Problem> {
    let text = &name.value;
    if text.is_empty() {
        let remedy = "give it the name that Proxies have in spec.provider";
        return Err(problem(name, "a provider has an empty name".into(), remedy));
    }
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let has_outer_dash = text.starts_with('-') || text.ends_with('-');
    if text.len() > 63 || !text.bytes().all(is_allowed) || has_outer_dash {
        let what = format!("provider name {text:?} is malformed");
        let remedy = "use at most 63 lower-case letters, digits and inner dashes";
        return Err(problem(name, what, remedy));
    }
    Ok(())
}

/// Checks that a rate limit is high enough to be usable, and returns it.
fn check_count(key: &str, count: Option<&Spanned<u32>>) -> Result<Option<u32>, Problem> {
    let Some(count) = count else {
        return Ok(None);
    };
    if count.value >= Rate::MIN_COUNT {
        return Ok(Some(count.value));
    }
    let what = format!("{key} is {}", count.value);
    let remedy = format!("use {} or more, or leave the key out", Rate::MIN_COUNT);
    Err(problem(count, what, remedy))
}

fn unknown_type(name: &str, type_name: &Spanned<String>) -> Problem {
    let what = format!(
        "provider {name:?} has the unknown type {:?}",
        type_name.value
    );
    let remedy = format!("use one of: {}", TYPE_NAMES.join(", "));
    problem(type_name, what, remedy)
}

/// Finds an entry with an unknown type. This gives a better message than the parser, which would
/// complain about the entry's block as an unknown key.
fn find_unknown_type(text: &str) -> Option<Problem> {
    #[derive(Deserialize)]
    struct TypesOnly {
        providers: Vec<TypeOnly>,
    }
    #[derive(Deserialize)]
    struct TypeOnly {
        name: String,
        #[serde(rename = "type")]
        type_name: Spanned<String>,
    }
    let TypesOnly { providers } = serde_saphyr::from_str(text).ok()?;
    let is_unknown = |entry: &&TypeOnly| !TYPE_NAMES.contains(&entry.type_name.value.as_str());
    let TypeOnly { name, type_name } = providers.iter().find(is_unknown)?;
    Some(unknown_type(name, type_name))
}

/// Shortens the parser's error to one line, without its hints for programmers.
fn describe(error: &serde_saphyr::Error) -> Problem {
    let line = error.location().map_or(1, |location| location.line());
    let text = error.without_snippet().to_string();
    let first_line = text.lines().next().unwrap_or_default();
    // Our message has the line already.
    let without_position = first_line.split(" at line ").next().unwrap_or_default();
    let what = without_position
        .split(", set DuplicateKeyPolicy")
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned();
    if what.starts_with("multiple YAML documents") {
        return Problem {
            line,
            what: "a second YAML document begins here".into(),
            remedy: "keep one document: put all providers into one list".into(),
        };
    }
    let remedy = if what.contains("unknown field") || what.contains("duplicate mapping key") {
        "correct or remove the key"
    } else if what.contains("missing field") {
        "add the key"
    } else {
        "compare this line with the sample for your cloud in config/providers"
    };
    Problem {
        line,
        what,
        remedy: remedy.into(),
    }
}

#[cfg(test)]
#[path = "providers_file_tests.rs"]
mod tests;
