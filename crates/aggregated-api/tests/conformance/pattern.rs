//! Fills in the variables of a conformance case, and matches answers with the patterns that the case
//! expects.
//!
//! A pattern is a JSON value. An object matches if each of its members does, whatever else the answer
//! has. An array matches item by item, and anything else must be equal. An object with a single member
//! whose name begins with `$` is an operator, such as `{"$regex": "^a"}`. The function `holds` has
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
        let (expression, after) = tail
            .split_once('}')
            .ok_or_else(|| format!("{text:?}: a variable without its end"))?;
        let value = evaluate(expression, variables).map_err(|why| format!("{text:?}: {why}"))?;
        out.push_str(before);
        out.push_str(&value);
        rest = after;
    }
    out.push_str(rest);
    Ok(out)
}

/// Returns the value of what stands between `${` and `}`: the name of a variable, perhaps with a modifier.
fn evaluate(expression: &str, variables: &Variables) -> Result<String, String> {
    // Take the modifiers off, from right to left.
    let is_base64 = expression.ends_with("|base64url");
    let product = expression.strip_suffix("|base64url").unwrap_or(expression);
    let (sum, factor) = product.split_once('*').unwrap_or((product, "1"));
    let times: usize = factor
        .parse()
        .map_err(|_| format!("{factor:?} is no number"))?;
    let (name, addend) = match sum.split_once('+') {
        Some((name, addend)) => (name, Some(addend)),
        None => (sum, None),
    };

    let value = variables
        .get(name)
        .ok_or_else(|| format!("the variable {name} is not set"))?;
    if let Some(addend) = addend {
        let (Ok(left), Ok(right)) = (value.parse::<u64>(), addend.parse::<u64>()) else {
            return Err(format!("{value:?} is no number"));
        };
        return Ok((left + right).to_string());
    }
    if is_base64 {
        return Ok(BASE64URL_NOPAD.encode(value.as_bytes()));
    }
    Ok(value.repeat(times))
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
    if let Some((operator, argument)) = as_operator(pattern) {
        if holds(operator, argument, found) {
            return Vec::new();
        }
        return vec![describe_failed_operator(operator, argument, found, path)];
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
fn as_operator(pattern: &Value) -> Option<(&str, &Value)> {
    let members = pattern.as_object()?;
    let (name, argument) = members.iter().next()?;
    (members.len() == 1 && name.starts_with('$')).then_some((name.as_str(), argument))
}

fn is_match(pattern: &Value, found: Option<&Value>) -> bool {
    mismatches(pattern, found, "").is_empty()
}

/// Whether an operator holds for `found`, which is `None` if the answer has no such part.
///
/// # Panics
/// Panics if the operator is unknown or the regular expression is invalid. If it returned false, a `$not` around the
/// mistake would accept every answer.
#[expect(clippy::panic, reason = "the case is wrong, not the answer")]
fn holds(operator: &str, argument: &Value, found: Option<&Value>) -> bool {
    let found_text = found.map_or_else(String::new, as_text);
    let argument_text = as_text(argument);
    let found_number = found_text.parse::<u64>().ok();
    let bound = argument_text.parse::<u64>().ok();
    match operator {
        "$absent" => found.is_none(),
        "$present" => found.is_some_and(|found| !found.is_null()),
        "$regex" => Regex::new(&argument_text)
            .unwrap_or_else(|error| panic!("a case has an invalid regular expression: {error}"))
            .is_match(&found_text),
        "$contains" => match found {
            Some(Value::Array(items)) => items.iter().any(|item| {
                let has_text = item
                    .as_str()
                    .is_some_and(|text| text.contains(&argument_text));
                has_text || is_match(argument, Some(item))
            }),
            Some(Value::Object(members)) => members
                .values()
                .any(|member| is_match(argument, Some(member))),
            _ => found_text.contains(&argument_text),
        },
        "$notContains" => !found_text.contains(&argument_text),
        "$not" => !is_match(argument, found),
        "$anyOf" => argument
            .as_array()
            .is_some_and(|patterns| patterns.iter().any(|pattern| is_match(pattern, found))),
        "$allOf" => argument
            .as_array()
            .is_some_and(|patterns| patterns.iter().all(|pattern| is_match(pattern, found))),
        "$length" => found.is_some_and(|found| *argument == length(found)),
        "$above" => found_number
            .zip(bound)
            .is_some_and(|(number, bound)| number > bound),
        "$atLeast" => found_number
            .zip(bound)
            .is_some_and(|(number, bound)| number >= bound),
        _ => panic!("a case uses the unknown operator {operator}"),
    }
}

/// The number of items or members of a value, or else the number of bytes of its text.
fn length(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.len(),
        Value::Object(members) => members.len(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => as_text(value).len(),
    }
}

/// The line of the report about an operator that does not hold. For `$notContains`, it shows the surroundings of the
/// unwanted text, and for the others the beginning of what was found.
fn describe_failed_operator(
    operator: &str,
    argument: &Value,
    found: Option<&Value>,
    path: &str,
) -> String {
    let found_text = found.map_or_else(String::new, as_text);
    if operator == "$notContains"
        && let Some(place) = found_text.find(&as_text(argument))
    {
        let start = place.saturating_sub(CONTEXT_CHARACTERS);
        let around: String = found_text
            .chars()
            .skip(start)
            .take(2 * CONTEXT_CHARACTERS)
            .collect();
        return format!("{path}: …{around}…, expected {operator} {argument}");
    }
    let shown = found.map_or_else(|| "missing".to_owned(), shortened);
    format!("{path}: {shown}, expected {operator} {argument}")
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
