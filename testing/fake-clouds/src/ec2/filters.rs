//! Applies the parameter `Filter` of `DescribeImages` and `DescribeInstances` in the fake EC2.

use serde_json::Value;

use super::ApiError;
use super::wire::{items, text};

/// Keeps the images or instances that match all filters of a request.
pub(super) fn filter(mut all: Vec<Value>, request: &Value) -> Result<Vec<Value>, ApiError> {
    for filter in items(&request["Filter"]) {
        let name = text(&filter["Name"]);
        // An unknown filter is refused even if there is nothing to filter.
        let is_known = properties(&Value::Null, name).is_some();
        if !is_known {
            return Err(ApiError::invalid(format!("The filter '{name}' is invalid")));
        }
        let patterns: Vec<_> = items(&filter["Value"])
            .iter()
            .map(|pattern| text(pattern).as_bytes())
            .collect();
        let is_match = |value: &str| patterns.iter().any(|each| matches(each, value.as_bytes()));
        all.retain(|each| properties(each, name).into_iter().flatten().any(is_match));
    }
    Ok(all)
}

/// Returns the values of an image or instance that a filter compares, or `None` if the filter is unknown.
fn properties<'a>(thing: &'a Value, filter: &str) -> Option<Vec<&'a str>> {
    let tags = items(&thing["tagSet"]).iter();
    if let Some(key) = filter.strip_prefix("tag:") {
        let tags = tags.filter(|tag| tag["key"] == key);
        return Some(tags.map(|tag| text(&tag["value"])).collect());
    }
    Some(match filter {
        "tag-key" => tags.map(|tag| text(&tag["key"])).collect(),
        "instance-state-name" => vec![text(&thing["instanceState"]["name"])],
        "state" => vec![text(&thing["imageState"])],
        "name" | "architecture" => vec![text(&thing[filter])],
        _ => return None,
    })
}

/// Whether a value matches the pattern of a filter, in which `*` matches any characters, and `?` one or none.
fn matches(pattern: &[u8], value: &[u8]) -> bool {
    // Uses up one character of the value, and matches the others with this pattern.
    let tail_matches = |tail_pattern: &[u8]| {
        value
            .get(1..)
            .is_some_and(|tail| matches(tail_pattern, tail))
    };
    match pattern {
        [] => value.is_empty(),
        [b'*', rest @ ..] => matches(rest, value) || tail_matches(pattern),
        [b'?', rest @ ..] => matches(rest, value) || tail_matches(rest),
        [literal, rest @ ..] => value.first() == Some(literal) && tail_matches(rest),
    }
}
