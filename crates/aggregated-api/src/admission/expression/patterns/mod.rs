//! The regular expressions in CEL expressions, here called patterns, with the meaning that they have in Go.
//!
//! A pattern that is a literal is compiled once, with its expression. Others, such as those in parameters, are compiled
//! when a request needs them, and are kept in a cache.

mod go_syntax;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use regex::{Regex, RegexBuilder};

use super::value::{Budget, Error, failed};

/// The most memory that a compiled pattern may take. `\pL{1,253}` needs three quarters of it.
const MAX_BYTES: usize = 16 << 20;
/// The size limits with which a request tries to compile a pattern, one after the other. The crate `regex` does not tell the
/// size of the result, so each try is charged to the expression's budget as if it had reached its limit.
const SIZE_LIMITS: [usize; 4] = [32 << 10, 256 << 10, 2 << 20, MAX_BYTES];
/// The bytes of a size limit for which a compilation costs one unit.
const COMPILED_BYTES_PER_UNIT: usize = 128;
/// The cost of each byte of the pattern's text.
const COST_PER_PATTERN_BYTE: usize = 10;
/// The most memory that a pattern may use to speed up its searches.
const MAX_SEARCH_CACHE_BYTES: usize = 2 << 20;
/// The largest number of patterns in the cache.
const MAX_CACHED: usize = 256;
const MAX_CACHED_BYTES: usize = 2 * MAX_BYTES;

static CACHE: LazyLock<Mutex<Cache>> = LazyLock::new(Mutex::default);

/// The compiled patterns that an expression has as literals.
#[derive(Default)]
pub(super) struct ConstantPatterns(HashMap<String, Arc<Regex>>);

impl ConstantPatterns {
    /// Compiles a pattern, or says why that is not possible.
    pub(super) fn add(&mut self, pattern: &str) -> Result<(), String> {
        if !self.0.contains_key(pattern) {
            let regex = build(pattern, MAX_BYTES)?.ok_or_else(|| too_large(pattern))?;
            self.0.insert(pattern.to_owned(), regex);
        }
        Ok(())
    }

    pub(super) fn get(&self, pattern: &str) -> Option<Arc<Regex>> {
        self.0.get(pattern).cloned()
    }
}

/// The patterns that requests have compiled. It is emptied when it is full.
#[derive(Default)]
struct Cache {
    patterns: HashMap<String, Arc<Regex>>,
    bytes: usize,
}

impl Cache {
    fn insert(&mut self, pattern: &str, regex: Arc<Regex>, size_limit: usize) {
        let bytes = size_limit + pattern.len();
        if self.patterns.len() >= MAX_CACHED || self.bytes + bytes > MAX_CACHED_BYTES {
            *self = Self::default();
        }
        self.bytes += bytes;
        self.patterns.insert(pattern.to_owned(), regex);
    }
}

/// Compiles a pattern during a request, unless it is in the cache.
pub(super) fn compile(pattern: &str, budget: &mut Budget) -> Result<Arc<Regex>, Error> {
    if let Some(regex) = CACHE.lock().patterns.get(pattern) {
        return Ok(Arc::clone(regex));
    }
    for size_limit in SIZE_LIMITS {
        let size_cost = size_limit / COMPILED_BYTES_PER_UNIT;
        let text_cost = COST_PER_PATTERN_BYTE * pattern.len();
        budget.spend(size_cost + text_cost)?;
        if let Some(regex) = build(pattern, size_limit).map_err(failed)? {
            CACHE.lock().insert(pattern, Arc::clone(&regex), size_limit);
            return Ok(regex);
        }
    }
    Err(failed(too_large(pattern)))
}

/// Translates and compiles a pattern. Returns `None` if the compiled pattern would be larger than the limit.
fn build(pattern: &str, size_limit: usize) -> Result<Option<Arc<Regex>>, String> {
    let translated = go_syntax::translate(pattern)
        .map_err(|why| format!("invalid regular expression {pattern:?}: {why}"))?;
    let mut builder = RegexBuilder::new(&translated);
    let search_cache = size_limit.min(MAX_SEARCH_CACHE_BYTES);
    match builder
        .size_limit(size_limit)
        .dfa_size_limit(search_cache)
        .build()
    {
        Ok(regex) => Ok(Some(Arc::new(regex))),
        Err(regex::Error::CompiledTooBig(_)) => Ok(None),
        Err(_) => Err(too_large(pattern)),
    }
}

fn too_large(pattern: &str) -> String {
    format!(
        "the regular expression {pattern:?} is too large or nested too deeply; use size() to limit a length"
    )
}
