//! Fills in the variables of a conformance case, and matches answers with the patterns that the case
//! expects.
//!
//! A pattern is a JSON value. An object matches if each of its members does, whatever else the answer
//! has. An array matches item by item, and anything else must be equal. An object with a single member
//! whose name begins with `$` is an operator, such as `{"$regex": "^a"}`. The function `operate` has
//! them all.

use std::collections::BTreeMap;

use data_encoding::BASE64URL_NOPAD;
use regex::Regex;
use serde_json::Value;

/// Variables of a case, by name.
pub(crate) type Variables = BTreeMap<String, String>;

/// Replaces the variables in a text. `${name}` stands for the value, `${name+N}` for that number plus
/// N, `${name*N}` for the value repeated N times, and `${name|base64url}` for the encoded value.
///
/// # Errors
/// Fails if a variable is not set, or is not a number where one is needed.
pub(crate) fn fill(text: &str, variables: &Variables) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, tail)) = rest.split_once("${") {
        let (name, after) = tail
            .split_once('}')
            .ok_or_else(|| format!("{text:?}: a variable without its end"))?;
        out.push_str(before);
        // Take the modifiers `|base64url`, `*N` and `+N` off the name.
        let encoded = name.strip_suffix("|base64url");
        let name = encoded.unwrap_or(name);
        let (name, times) = name.split_once('*').unwrap_or((name, "1"));
        let times = times
            .parse()
            .map_err(|_| format!("{text:?}: {times:?} is no number"))?;
        let (name, plus) = name
            .split_once('+')
            .map_or((name, None), |(name, plus)| (name, Some(plus)));
        let value = variables
            .get(name)
            .ok_or_else(|| format!("{text:?}: the variable {name} is not set"))?;
        match plus {
            None if encoded.is_some() => out.push_str(&BASE64URL_NOPAD.encode(value.as_bytes())),
            None => out.push_str(&value.repeat(times)),
            Some(plus) => {
                let sum = value
                    .parse::<u64>()
                    .ok()
                    .zip(plus.parse::<u64>().ok())
                    .map(|(value, plus)| value + plus)
                    .ok_or_else(|| format!("{text:?}: {value:?} is no number"))?;
                out.push_str(&sum.to_string());
            },
        }
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Replaces the variables in every string of a value, including the names of members.
///
/// # Errors
/// Fails where [`fill`] does.
pub(crate) fn fill_value(value: &Value, variables: &Variables) -> Result<Value, String> {
    Ok(match value {
        Value::String(text) => Value::String(fill(text, variables)?),
        Value::Array(items) => Value::Array(
            items
                .iter()
                .map(|item| fill_value(item, variables))
                .collect::<Result<_, _>>()?,
        ),
        Value::Object(members) => Value::Object(
            members
                .iter()
                .map(|(name, value)| Ok((fill(name, variables)?, fill_value(value, variables)?)))
                .collect::<Result<_, String>>()?,
        ),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    })
}

/// Returns a line for each part of `found` that does not match the pattern. `path` is the place of
/// `found` in the answer, with which each line begins.
pub(crate) fn mismatches(pattern: &Value, found: Option<&Value>, path: &str) -> Vec<String> {
    if let Some((operator, argument)) = operator(pattern) {
        return operate(operator, argument, found, path);
    }
    let Some(found) = found else {
        return vec![format!("{path}: missing, expected {pattern}")];
    };
    match (pattern, found) {
        (Value::Object(members), Value::Object(_)) => members
            .iter()
            .flat_map(|(name, pattern)| {
                mismatches(pattern, found.get(name), &format!("{path}/{name}"))
            })
            .collect(),
        (Value::Array(patterns), Value::Array(items)) => {
            if patterns.len() != items.len() {
                return vec![format!(
                    "{path}: {} items, expected {}: {}",
                    items.len(),
                    patterns.len(),
                    shortened(found)
                )];
            }
            patterns
                .iter()
                .zip(items)
                .enumerate()
                .flat_map(|(index, (pattern, item))| {
                    mismatches(pattern, Some(item), &format!("{path}/{index}"))
                })
                .collect()
        },
        _ if pattern == found => Vec::new(),
        _ => vec![format!("{path}: {}, expected {pattern}", shortened(found))],
    }
}

/// Returns the name and the argument of the operator, if the pattern is one.
fn operator(pattern: &Value) -> Option<(&str, &Value)> {
    let members = pattern.as_object()?;
    let (name, argument) = members.iter().next()?;
    (members.len() == 1 && name.starts_with('$')).then_some((name.as_str(), argument))
}

/// Applies an operator to `found`. Returns a line if it does not hold, or if the operator is unknown.
fn operate(operator: &str, argument: &Value, found: Option<&Value>, path: &str) -> Vec<String> {
    let text = found.map_or_else(String::new, as_text);
    let number = |text: &str| text.parse::<u64>().ok();
    let wanted = as_text(argument);
    let holds = match operator {
        "$absent" => found.is_none(),
        "$present" => found.is_some_and(|found| !found.is_null()),
        "$regex" => Regex::new(&wanted).is_ok_and(|regex| regex.is_match(&text)),
        "$contains" => match found {
            Some(Value::Array(items)) => items.iter().any(|item| {
                mismatches(argument, Some(item), path).is_empty()
                    || item.as_str().is_some_and(|item| item.contains(&wanted))
            }),
            Some(Value::Object(members)) => members
                .values()
                .any(|member| mismatches(argument, Some(member), path).is_empty()),
            _ => text.contains(&wanted),
        },
        "$notContains" => !text.contains(&wanted),
        "$not" => !mismatches(argument, found, path).is_empty(),
        "$anyOf" => argument.as_array().is_some_and(|patterns| {
            patterns
                .iter()
                .any(|pattern| mismatches(pattern, found, path).is_empty())
        }),
        "$allOf" => argument.as_array().is_some_and(|patterns| {
            patterns
                .iter()
                .all(|pattern| mismatches(pattern, found, path).is_empty())
        }),
        "$length" => found.is_some_and(|found| {
            let length = match found {
                Value::Array(items) => items.len(),
                Value::Object(members) => members.len(),
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => text.len(),
            };
            Some(length) == argument.as_u64().and_then(|n| usize::try_from(n).ok())
        }),
        "$above" => number(&text) > number(&wanted) && number(&wanted).is_some(),
        "$atLeast" => number(&text) >= number(&wanted) && number(&wanted).is_some(),
        _ => false,
    };
    if holds {
        Vec::new()
    } else if let Some(place) = text.find(&wanted).filter(|_| operator == "$notContains") {
        let start = place.saturating_sub(CONTEXT_CHARACTERS);
        let around: String = text
            .chars()
            .skip(start)
            .take(2 * CONTEXT_CHARACTERS)
            .collect();
        vec![format!(
            "{path}: …{around}…, expected {operator} {argument}"
        )]
    } else {
        let found = found.map_or_else(|| "missing".to_owned(), shortened);
        vec![format!("{path}: {found}, expected {operator} {argument}")]
    }
}

/// A string without its quotes, or any other value as JSON.
fn as_text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), ToOwned::to_owned)
}

/// When `$notContains` fails, the report shows this number of characters before and after the start
/// of the unwanted text.
const CONTEXT_CHARACTERS: usize = 80;

/// Writes a value as JSON, and cuts it to a length that fits into a report.
pub(crate) fn shortened(value: &Value) -> String {
    const MAX_CHARACTERS: usize = 300;
    let text = value.to_string();
    if text.chars().count() <= MAX_CHARACTERS {
        return text;
    }
    let mut cut: String = text.chars().take(MAX_CHARACTERS).collect();
    cut.push('…');
    cut
}
