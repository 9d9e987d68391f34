//! Regular expressions, with the meaning that they have in Go.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use regex::{Regex, RegexBuilder};

use super::value::{Budget, Error, failed};

/// The size of a compiled pattern in bytes, and the cost to compile it. Only small ones are cached.
const SMALL: (usize, usize) = (32 << 10, 200);
const LARGE: (usize, usize) = (2 << 20, 100_000);
const MAX_CACHED: usize = 128;
const MAX_CACHED_LENGTH: usize = 1024;

static CACHE: LazyLock<Mutex<HashMap<String, Arc<Regex>>>> = LazyLock::new(Mutex::default);

pub(super) fn compile(pattern: &str, budget: &mut Budget) -> Result<Arc<Regex>, Error> {
    if let Some(regex) = CACHE.lock().get(pattern) {
        return Ok(Arc::clone(regex));
    }
    let mut build = |(bytes, cost): (usize, usize)| {
        budget.spend(cost + 10 * pattern.len())?;
        let mut builder = RegexBuilder::new(&with_ascii_classes(pattern));
        let built = builder.size_limit(bytes).dfa_size_limit(bytes).build();
        Ok(built.map(Arc::new))
    };
    let built = match build(SMALL)? {
        Err(regex::Error::CompiledTooBig(_)) => build(LARGE)?,
        Ok(regex) if pattern.len() <= MAX_CACHED_LENGTH => {
            let mut cache = CACHE.lock();
            if cache.len() >= MAX_CACHED {
                cache.clear();
            }
            cache.insert(pattern.to_owned(), Arc::clone(&regex));
            Ok(regex)
        },
        other => other,
    };
    built.map_err(|_| {
        failed(format!(
            "invalid or unsupported regular expression {pattern:?}"
        ))
    })
}

/// In Go, `\d` and its relatives match only ASCII.
fn with_ascii_classes(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            out.push(c);
            continue;
        }
        match chars.next() {
            Some('d') => out.push_str("[0-9]"),
            Some('D') => out.push_str("[^0-9]"),
            Some('w') => out.push_str("[0-9A-Za-z_]"),
            Some('W') => out.push_str("[^0-9A-Za-z_]"),
            Some('s') => out.push_str(r"[\t\n\f\r ]"),
            Some('S') => out.push_str(r"[^\t\n\f\r ]"),
            Some('b') => out.push_str(r"(?-u:\b)"),
            Some('B') => out.push_str(r"(?-u:\B)"),
            // In Rust these are the start and the end of a word.
            Some(bracket @ ('<' | '>')) => out.push(bracket),
            other => out.extend(std::iter::once(c).chain(other)),
        }
    }
    out
}
