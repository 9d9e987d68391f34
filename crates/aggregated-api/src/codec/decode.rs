//! Parses request bodies in JSON and YAML, and finds duplicate keys.
//!
//! It limits the depth, the number of values and the expansion of YAML aliases, so that a small body cannot take much
//! memory. The serde visitor [`Reader`] does that for both formats. [`Path`], with which it names a duplicate key, also serves
//! other modules that name a field in an error.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{Budget, DuplicateKeyPolicy, MergeKeyPolicy};

use crate::error::{ApiError, MAX_REPORTED, excerpt};

/// The `max_values` of a server that has set no limit. YAML is then parsed with the parser's default limits.
const NO_VALUE_LIMIT: usize = usize::MAX;

/// Maximum nesting of a body.
const MAX_DEPTH: usize = 128;

/// The limit on the bytes of all keys and strings of a body. Only in YAML can these be more than the size of the body,
/// because aliases repeat them.
const MAX_TEXT_BYTES: usize = 6 << 20;

/// The number of nodes by which the YAML parser's own limit is higher than our `max_values`.
///
/// The parser needs that limit because it buffers a key that is a list or a map before we can count it. It also counts
/// keys as nodes, whereas we count only values.
const ROOM_FOR_YAML_KEYS: usize = 20_000;

/// The largest number of keys and values in a YAML body that has merge keys (`<<`).
const MAX_NODES_WITH_MERGE_KEYS: usize = 1000;

/// The limit on the bytes of all keys and values in a YAML body that has merge keys.
const MAX_TEXT_BYTES_WITH_MERGE_KEYS: usize = 256 << 10;

/// The largest number of tokens that the YAML parser may remember in order to expand aliases. It remembers a token once
/// for each anchor that encloses the token.
const MAX_ANCHORED_TOKENS: usize = 100_000;

/// A decoded body.
#[derive(Clone, Debug, Default)]
pub(crate) struct Decoded {
    /// The document. Of duplicate keys it has the last one.
    pub(crate) value: Value,
    /// Paths of keys that occurred more than once.
    pub(crate) duplicates: Vec<String>,
}

/// The format of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Json,
    Yaml,
    /// [`protobuf`](super::protobuf). Only for responses.
    Protobuf,
}

/// Decodes a whole body, which may have at most `max_values` values. The limit exists because a decoded value can take
/// two hundred times as much memory as its text.
///
/// # Errors
/// 400 with the position of the syntax error, 413 for more than `max_values` values.
pub(crate) fn decode(body: &[u8], format: Format, max_values: usize) -> Result<Decoded, ApiError> {
    let mut progress = Progress::new(max_values);
    let value = match format {
        Format::Json => read_json(body, &mut progress),
        Format::Yaml => read_yaml(body, &mut progress),
        Format::Protobuf => Err(malformed(&"protobuf is not supported")),
    };
    // This comes before `value?`. At the limit, the reader stops the parser with an error that looks like a syntax error.
    if progress.has_too_many_values() {
        return Err(ApiError::too_many_values(max_values));
    }
    Ok(Decoded {
        value: value?,
        duplicates: progress.duplicates,
    })
}

fn read_json(body: &[u8], progress: &mut Progress) -> Result<Value, ApiError> {
    let mut json = serde_json::Deserializer::from_slice(body);
    let value = Reader::new(progress)
        .deserialize(&mut json)
        .map_err(|e| malformed(&e))?;
    json.end().map_err(|e| malformed(&e))?;
    Ok(value)
}

/// Parses a YAML body. If the number of values is limited, only a small document may have merge keys (`<<`), because the
/// parser copies the value of a merge key once for each merge key that encloses it.
fn read_yaml(body: &[u8], progress: &mut Progress) -> Result<Value, ApiError> {
    let text = std::str::from_utf8(body).map_err(|e| malformed(&e))?;
    if progress.max_values == NO_VALUE_LIMIT {
        return parse_yaml(
            text,
            progress,
            MergeKeyPolicy::Merge,
            Some(Budget::default()),
        );
    }
    let small_budget = serde_saphyr::budget! {
        max_nodes: MAX_NODES_WITH_MERGE_KEYS,
        max_total_scalar_bytes: MAX_TEXT_BYTES_WITH_MERGE_KEYS,
    };
    let large_budget = serde_saphyr::budget! {
        max_nodes: progress.max_values.saturating_add(ROOM_FOR_YAML_KEYS),
        max_recorded_anchor_events: MAX_ANCHORED_TOKENS,
        max_recorded_anchor_bytes: MAX_TEXT_BYTES,
        max_total_scalar_bytes: 2 * MAX_TEXT_BYTES,
    };
    // Try it as a small document with merge keys first, and then as a large one without.
    if let Ok(value) = parse_yaml(text, progress, MergeKeyPolicy::Merge, small_budget) {
        return Ok(value);
    }
    parse_yaml(text, progress, MergeKeyPolicy::Error, large_budget)
}

/// Makes one attempt to parse YAML. `budget` has the parser's own limits. The counts in `progress` start from zero.
fn parse_yaml(
    text: &str,
    progress: &mut Progress,
    merge_keys: MergeKeyPolicy,
    budget: Option<Budget>,
) -> Result<Value, ApiError> {
    *progress = Progress::new(progress.max_values);
    let options = serde_saphyr::options! {
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        merge_keys: merge_keys,
        budget: budget,
    };
    serde_saphyr::with_deserializer_from_str_with_options(text, options, |yaml| {
        Reader::new(progress).deserialize(yaml)
    })
    .map_err(|e| malformed(&e))
}

/// The number of values in a document, as [`decode`] counts them.
pub(crate) fn count_values(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count_values).sum::<usize>(),
        Value::Object(members) => 1 + members.values().map(count_values).sum::<usize>(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 1,
    }
}

fn malformed(error: &dyn fmt::Display) -> ApiError {
    ApiError::bad_request(format!("the object provided is unrecognized: {error}"))
}

/// The position of a value in a document, which is displayed like `spec.ports[0].name`.
///
/// Each step borrows its parent, so nothing is allocated until a message needs the text. Long keys are shortened then.
#[derive(Clone, Copy)]
pub(crate) enum Path<'a> {
    Root,
    /// The member of an object that has this key.
    Key(&'a Self, &'a str),
    /// The item of a list that has this index.
    Index(&'a Self, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Key(Self::Root, key) => f.write_str(&excerpt(key)),
            Self::Key(parent, key) => write!(f, "{parent}.{}", excerpt(key)),
            Self::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

impl From<Path<'_>> for String {
    fn from(path: Path<'_>) -> Self {
        path.to_string()
    }
}

/// What has been read of a body so far.
#[derive(Default)]
struct Progress {
    /// The paths of repeated keys, at most [`MAX_REPORTED`].
    duplicates: Vec<String>,
    values: usize,
    max_values: usize,
    /// The bytes of all keys and strings, with aliases expanded.
    text_bytes: usize,
}

impl Progress {
    fn new(max_values: usize) -> Self {
        Self {
            max_values,
            ..Self::default()
        }
    }

    fn has_too_many_values(&self) -> bool {
        self.values > self.max_values
    }

    fn count_text<E: serde::de::Error>(&mut self, text: &str) -> Result<(), E> {
        self.text_bytes += text.len();
        if self.text_bytes > MAX_TEXT_BYTES {
            let why = format!("its aliases expand to more than {MAX_TEXT_BYTES} bytes");
            return Err(E::custom(why));
        }
        Ok(())
    }
}

/// Deserializes a [`Value`] within the limits, and records duplicate keys.
struct Reader<'a> {
    path: Path<'a>,
    progress: &'a mut Progress,
    depth: usize,
}

impl<'a> Reader<'a> {
    fn new(progress: &'a mut Progress) -> Self {
        Self {
            path: Path::Root,
            progress,
            depth: 0,
        }
    }
}

impl<'de> DeserializeSeed<'de> for Reader<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.progress.values += 1;
        if self.progress.has_too_many_values() {
            return Err(D::Error::custom("too many values"));
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Reader<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E>(self, v: bool) -> Result<Value, E> {
        Ok(Value::Bool(v))
    }

    fn visit_i64<E>(self, v: i64) -> Result<Value, E> {
        Ok(Value::from(v))
    }

    fn visit_u64<E>(self, v: u64) -> Result<Value, E> {
        Ok(Value::from(v))
    }

    fn visit_f64<E>(self, v: f64) -> Result<Value, E> {
        Ok(Value::from(v))
    }

    fn visit_str<E: serde::de::Error>(self, v: &str) -> Result<Value, E> {
        self.visit_string(v.to_owned())
    }

    fn visit_string<E: serde::de::Error>(self, v: String) -> Result<Value, E> {
        self.progress.count_text(&v)?;
        Ok(Value::String(v))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        if self.depth >= MAX_DEPTH {
            return Err(A::Error::custom(format!(
                "nested deeper than {MAX_DEPTH} levels"
            )));
        }
        let mut items = Vec::new();
        loop {
            let visitor = Reader {
                path: Path::Index(&self.path, items.len()),
                progress: &mut *self.progress,
                depth: self.depth + 1,
            };
            match seq.next_element_seed(visitor)? {
                Some(item) => items.push(item),
                None => return Ok(Value::Array(items)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        if self.depth >= MAX_DEPTH {
            return Err(A::Error::custom(format!(
                "nested deeper than {MAX_DEPTH} levels"
            )));
        }
        let mut object = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            let path = Path::Key(&self.path, &key);
            self.progress.count_text(&key)?;
            let duplicates = &mut self.progress.duplicates;
            if object.contains_key(&key) && duplicates.len() < MAX_REPORTED {
                let path = excerpt(&path.to_string());
                if !duplicates.contains(&path) {
                    duplicates.push(path);
                }
            }
            let visitor = Reader {
                path,
                progress: &mut *self.progress,
                depth: self.depth + 1,
            };
            let value = map.next_value_seed(visitor)?;
            object.insert(key, value);
        }
        Ok(Value::Object(object))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes without a limit of values.
    fn decode(body: &[u8], format: Format) -> Result<Decoded, ApiError> {
        super::decode(body, format, NO_VALUE_LIMIT)
    }

    #[test]
    fn every_value_counts_towards_the_limit() {
        // The body has six values: two objects, the list, 1, null and "c". Keys do not count.
        let body = br#"{"a": [1, null, {"b": "c"}]}"#;
        for format in [Format::Json, Format::Yaml] {
            let decoded = super::decode(body, format, 6).unwrap();
            assert_eq!(count_values(&decoded.value), 6);
            assert_eq!(super::decode(body, format, 5).unwrap_err().code(), 413);
        }
    }

    #[test]
    fn with_a_limit_only_small_documents_may_have_merge_keys() {
        let body = |items: usize| format!("<<: {{a: [{}]}}", "0,".repeat(items));
        let small = super::decode(body(1).as_bytes(), Format::Yaml, 5000).unwrap();
        assert_eq!(small.value, serde_json::json!({"a": [0]}));
        let large = body(MAX_NODES_WITH_MERGE_KEYS);
        assert!(super::decode(large.as_bytes(), Format::Yaml, 5000).is_err());
        assert!(decode(large.as_bytes(), Format::Yaml).is_ok());
    }

    #[test]
    fn aliases_cannot_repeat_a_long_text_without_limit() {
        // The 70 aliases expand to 7 MB, which is more than `MAX_TEXT_BYTES`.
        let body = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(70));
        let refusal = decode(body.as_bytes(), Format::Yaml).unwrap_err();
        assert!(refusal.to_string().contains("aliases expand"), "{refusal}");
    }

    #[test]
    fn the_last_of_duplicate_keys_wins_and_its_path_is_reported() {
        let decoded = decode(
            br#"{"spec":{"a":1,"b":[{"c":1,"c":2}],"a":2}}"#,
            Format::Json,
        )
        .unwrap();
        assert_eq!(decoded.value["spec"]["a"], 2);
        assert_eq!(decoded.duplicates, ["spec.b[0].c", "spec.a"]);
    }

    #[test]
    fn a_limited_number_of_duplicates_is_reported() {
        let keys: Vec<_> = (0..1000)
            .map(|key| format!("\"{key}\":1,\"{key}\":2"))
            .collect();
        let body = format!("{{{}}}", keys.join(","));
        let decoded = decode(body.as_bytes(), Format::Json).unwrap();
        assert_eq!(decoded.duplicates.len(), MAX_REPORTED);
    }

    #[test]
    fn bytes_after_the_document_are_refused() {
        assert!(decode(b"{} {}", Format::Json).is_err());
        assert!(decode(b"", Format::Json).is_err());
    }

    #[test]
    fn nesting_beyond_the_limit_is_refused() {
        let deep = "[".repeat(200) + &"]".repeat(200);
        assert!(decode(deep.as_bytes(), Format::Json).is_err());
    }

    #[test]
    fn yaml_reads_as_the_same_value() {
        let decoded = decode(b"spec:\n  a: 1\n  b: [x]\n", Format::Yaml).unwrap();
        assert_eq!(
            decoded.value,
            serde_json::json!({"spec": {"a": 1, "b": ["x"]}})
        );
    }
}
