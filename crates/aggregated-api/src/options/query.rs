//! A query string with typed access to its parameters.

use std::time::Duration;

use super::number::{parse_duration, parse_int};
use crate::error::ApiError;

/// Maximum duration of a request that is not a watch.
const MAX_TIMEOUT: Duration = Duration::from_mins(1);

/// A decoded query string.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    /// Decodes a query string. Like Go's `url.ParseQuery`, it skips parameters with a semicolon or an invalid
    /// escape.
    pub(crate) fn parse(text: &str) -> Self {
        Self(
            text.split('&')
                .filter(|pair| is_well_formed(pair))
                .flat_map(|pair| url::form_urlencoded::parse(pair.as_bytes()))
                .map(|(name, value)| (name.into_owned(), value.into_owned()))
                .collect(),
        )
    }

    /// The first value of a parameter.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(k, _)| k == name)
            .map(|(_, v)| v.as_str())
    }

    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0
            .iter()
            .filter(move |(k, _)| k == name)
            .map(|(_, v)| v.as_str())
    }

    pub(super) fn non_empty(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|v| !v.is_empty())
    }

    /// A boolean parameter: false if it is absent, `false` or `0`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.optional_flag(name) == Some(true)
    }

    /// A boolean parameter; `None` if absent.
    pub(super) fn optional_flag(&self, name: &str) -> Option<bool> {
        self.get(name)
            .map(|v| v != "0" && !v.eq_ignore_ascii_case("false"))
    }

    /// A positive number; `None` if absent or not positive.
    pub(super) fn positive_number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.get(name) else {
            return Ok(None);
        };
        let number = parse_int(text).map_err(ApiError::bad_request)?;
        Ok(u64::try_from(number).ok().filter(|n| *n > 0))
    }

    /// The `timeout` of the request. [`MAX_TIMEOUT`] if it is absent, not positive or larger.
    ///
    /// # Errors
    /// 400 when `timeout` is not a duration.
    pub(crate) fn timeout(&self) -> Result<Duration, ApiError> {
        let Some(text) = self.non_empty("timeout") else {
            return Ok(MAX_TIMEOUT);
        };
        match parse_duration(text) {
            Ok(Duration::ZERO) => Ok(MAX_TIMEOUT),
            Ok(duration) => Ok(duration.min(MAX_TIMEOUT)),
            Err(why) => Err(ApiError::bad_request(format!(
                "invalid timeout specified in the request URL - {why}"
            ))),
        }
    }
}

/// Whether a `name=value` pair has no semicolon, and two hexadecimal digits after each `%`.
fn is_well_formed(pair: &str) -> bool {
    let begins_with_hex_byte = |text: &str| {
        text.get(..2)
            .is_some_and(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
    };
    !pair.contains(';') && pair.split('%').skip(1).all(begins_with_hex_byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_go_durations_capped_at_a_minute() {
        for (text, seconds) in [
            ("timeout=30s", 30.0),
            ("timeout=1m30s", 60.0),
            ("timeout=0s", 60.0),
            ("timeout=500ms", 0.5),
            ("", 60.0),
        ] {
            let timeout = Query::parse(text).timeout().unwrap().as_secs_f64();
            assert!((timeout - seconds).abs() < 1e-9, "{text}");
        }
        assert!(Query::parse("timeout=foo").timeout().is_err());
    }
}
