//! Finds the proxies in JSON: an array, an API response around one, or JSON Lines.

use crawl_api::endpoint::Scheme;
use serde_json::{Deserializer, Map, Value};

use super::record::{self, Record};
use super::{Parsed, Position, Unused, fields, line};

/// Where API responses have the list.
const ENVELOPES: [&str; 6] = ["proxies", "list", "results", "result", "items", "data"];

/// The text with its comment lines and code fences emptied, if it is JSON.
pub(super) fn extract(text: &str) -> Option<String> {
    let is_comment = |line: &str| line.trim_start().starts_with(['#', '/', '`']);
    let lines = text
        .lines()
        .map(|line| if is_comment(line) { "" } else { line });
    let json = lines.collect::<Vec<_>>().join("\n");
    // An IPv6 address begins with a bracket too.
    let rest = json.trim_start().strip_prefix(['[', '{'])?.trim_start();
    rest.starts_with(['"', '{', '}', ']']).then_some(json)
}

pub(super) fn parse(text: &str, scheme: Scheme) -> Vec<(Position, Parsed)> {
    let mut entries = Vec::new();
    for document in Deserializer::from_str(text).into_iter() {
        match document.map(unwrap_list) {
            Ok(Ok(list)) => entries.extend(list.iter().map(|entry| parse_entry(entry, scheme))),
            Ok(Err(reason)) => return vec![(Position::Line(1), Err(reason))],
            Err(error) => return vec![(Position::Line(error.line()), Err(Unused::Json))],
        }
    }
    (1..).map(Position::Entry).zip(entries).collect()
}

fn unwrap_list(document: Value) -> Result<Vec<Value>, Unused> {
    if let Value::Array(entries) = document {
        return Ok(entries);
    }
    let mut inner = None;
    for (name, value) in document.as_object().into_iter().flatten() {
        let name = record::normalize(name);
        let is_set = value.is_number()
            || *value == true
            || value.as_str().is_some_and(|text| !text.is_empty());
        if is_set && ["next", "nextpage", "nextpageurl", "nextcursor", "hasmore"].contains(&&*name)
        {
            return Err(Unused::Paginated);
        }
        let is_list = ENVELOPES.contains(&&*name) && (value.is_array() || value.is_object());
        if is_list && inner.replace(value.clone()).is_some() {
            return Err(Unused::Conflict("list"));
        }
    }
    inner.map_or_else(|| Ok(vec![document]), unwrap_list)
}

fn parse_entry(entry: &Value, scheme: Scheme) -> Parsed {
    if let Some(text) = entry.as_str() {
        return line::parse_proxy(fields::trim(text), scheme);
    }
    let values = named_values(entry.as_object().ok_or(Unused::Format)?);
    let values = values.iter().map(|(name, value)| (&**name, &**value));
    Record(values.collect()).parse(scheme)
}

fn named_values(object: &Map<String, Value>) -> Vec<(String, String)> {
    let mut values = Vec::new();
    for (name, value) in object {
        let name = record::normalize(name);
        match value {
            Value::Object(inner)
                if [
                    "auth",
                    "authentication",
                    "credentials",
                    "connection",
                    "proxy",
                ]
                .contains(&&*name) =>
            {
                values.extend(named_values(inner));
            },
            Value::Object(_) => {},
            Value::Null => values.push((name, String::new())),
            Value::String(text) => values.push((name, text.clone())),
            Value::Bool(_) | Value::Number(_) | Value::Array(_) => {
                values.push((name, value.to_string()));
            },
        }
    }
    values
}
