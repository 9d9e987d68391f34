//! Finds the proxies in a vendor's JSON file, which is an array, an API response that contains an array, or JSON Lines.

use crawl_api::endpoint::Scheme;
use serde_json::{Deserializer, Map, Value};

use super::pages::{Pages, is_set};
use super::record::{self, Record};
use super::{Mention, Parsed, Position, Unused, fields, line, mention};

/// The names of the fields in which API responses have the list.
const ENVELOPES: [&str; 6] = ["proxies", "list", "results", "result", "items", "data"];

/// Returns the text with its comment lines and code fences emptied, or `None` if it does not look like JSON.
pub(super) fn extract(text: &str) -> Option<String> {
    let is_comment = |line: &str| line.trim_start().starts_with(['#', '/', '`']);
    let lines = text
        .lines()
        .map(|line| if is_comment(line) { "" } else { line });
    let json = lines.collect::<Vec<_>>().join("\n");
    // An IPv6 address begins with a bracket too.
    let after_bracket = json.trim_start().strip_prefix(['[', '{'])?.trim_start();
    if !after_bracket.starts_with(['"', '{', '}', ']']) {
        return None;
    }
    Some(json)
}

/// Parses the entries of all JSON documents in the text. A problem of the whole file is returned as a single error.
pub(super) fn parse(
    text: &str,
    scheme: Scheme,
    mentions: &mut Vec<Mention>,
) -> Vec<(Position, Parsed)> {
    let mut entries = Vec::new();
    let mut pages = Pages::default();
    for document in Deserializer::from_str(text).into_iter::<Value>() {
        let document = match document {
            Ok(document) => document,
            Err(error) => return vec![(Position::Line(error.line()), Err(Unused::Json))],
        };
        let list = match unwrap_list(document, &mut pages) {
            Ok(list) => list,
            Err(reason) => return vec![(Position::Line(1), Err(reason))],
        };
        entries.extend(
            list.iter()
                .map(|entry| parse_entry(entry, scheme, mentions)),
        );
        pages.end_response();
    }
    if let Err(reason) = pages.check(entries.len()) {
        return vec![(Position::Line(1), Err(reason))];
    }
    let positions = (1..).map(Position::Entry);
    positions.zip(entries).collect()
}

/// The names of the fields of the first entry.
pub(super) fn field_names(text: &str) -> Vec<String> {
    let Some(Ok(document)) = Deserializer::from_str(text).into_iter::<Value>().next() else {
        return Vec::new();
    };
    let Ok(entries) = unwrap_list(document, &mut Pages::default()) else {
        return Vec::new();
    };
    let Some(first) = entries.iter().find_map(Value::as_object) else {
        return Vec::new();
    };
    let fields = flatten(first);
    fields.into_iter().map(|(name, _)| name.clone()).collect()
}

/// Returns the entries of a document, wherever it has them. What the objects around the list say about pages goes into
/// `pages`.
fn unwrap_list(mut document: Value, pages: &mut Pages) -> Result<Vec<Value>, Unused> {
    if let Value::Array(entries) = document {
        return Ok(entries);
    }
    let is_proxy = has_host(&document);
    let Some(object) = document.as_object_mut() else {
        return Ok(vec![document]);
    };
    if let Some(list) = take_enveloped_list(object)? {
        let has_error = object.get("error").is_some_and(is_set);
        let is_empty = list.as_array().is_some_and(Vec::is_empty);
        if has_error && is_empty {
            return Err(Unused::ErrorMessage);
        }
        pages.read(object);
        // The list may be in another envelope.
        return unwrap_list(list, pages);
    }
    if !is_proxy && has_proxies_by_id(object) {
        return Ok(object.values_mut().map(Value::take).collect());
    }
    Ok(vec![document])
}

/// Takes the array or object out of the field of an API response that has one of the names in [`ENVELOPES`]. Two such fields
/// are an error.
fn take_enveloped_list(response: &mut Map<String, Value>) -> Result<Option<Value>, Unused> {
    let mut list = None;
    for (name, value) in response {
        let is_envelope = ENVELOPES.contains(&record::normalize(name).as_str());
        if is_envelope && is_nested(value) {
            if list.is_some() {
                return Err(Unused::Conflict("list"));
            }
            list = Some(value.take());
        }
    }
    Ok(list)
}

/// Whether an object has the ID of each proxy as a key, and the proxy as its value. Some vendors send that instead of an array.
fn has_proxies_by_id(object: &Map<String, Value>) -> bool {
    let has_only_objects = object.values().all(Value::is_object);
    let has_error = object.keys().any(|name| record::normalize(name) == "error");
    has_only_objects && !has_error && object.values().any(has_host)
}

fn is_nested(value: &Value) -> bool {
    value.is_array() || value.is_object()
}

/// Whether an entry has a field whose name stands for a host.
fn has_host(entry: &Value) -> bool {
    let fields = entry.as_object().map(flatten).unwrap_or_default();
    fields
        .iter()
        .any(|(name, _)| record::is_host(&record::normalize(name)))
}

/// Parses one entry, which is a string with a whole proxy or an object with its parts.
fn parse_entry(entry: &Value, scheme: Scheme, mentions: &mut Vec<Mention>) -> Parsed {
    if let Some(text) = entry.as_str() {
        let parsed = line::parse_proxy(fields::trim(text), scheme);
        return parsed.inspect_err(|_| mentions.extend(mention::find(text)));
    }
    let fields: Vec<_> = flatten(entry.as_object().ok_or(Unused::Format)?)
        .into_iter()
        .map(|(name, value)| (record::normalize(name), value))
        .collect();
    // A vendor's error message often has a link, which would be taken for a proxy. An entry with both an error and a port comes
    // from a proxy checker, and is a real proxy.
    let has_error = fields
        .iter()
        .any(|(name, value)| name == "error" && (value.is_object() || is_set(value)));
    let has_port = fields.iter().any(|(name, _)| record::is_port(name));
    if has_error && !has_port {
        return Err(Unused::ErrorMessage);
    }
    let has_nested_values = fields.iter().any(|(_, value)| is_nested(value));
    if has_nested_values && !has_host(entry) {
        return Err(Unused::Nested);
    }
    let texts: Vec<_> = fields
        .iter()
        .filter_map(|(name, value)| Some((name.as_str(), text_of(value)?)))
        .collect();
    let pairs = texts.iter().map(|(name, text)| (*name, text.as_str()));
    let record = Record(pairs.collect());
    record
        .parse(scheme)
        .inspect_err(|_| mentions.extend(record.mentions(scheme)))
}

/// The fields of an entry, with those of the inner objects that usually have a part of the proxy.
fn flatten(object: &Map<String, Value>) -> Vec<(&String, &Value)> {
    const PARTS: [&str; 5] = [
        "auth",
        "authentication",
        "credentials",
        "connection",
        "proxy",
    ];
    let mut fields = Vec::new();
    for (name, value) in object {
        match value.as_object() {
            Some(inner) if PARTS.contains(&&*record::normalize(name)) => {
                fields.extend(flatten(inner));
            },
            Some(_) | None => fields.push((name, value)),
        }
    }
    fields
}

/// Returns a value as the text that a table would have in its cell, or `None` for an object.
fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::Object(_) => None,
        Value::Null => Some(String::new()),
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) | Value::Array(_) => Some(value.to_string()),
    }
}
