//! Parses JSON and YAML bodies, and finds duplicate keys.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::DuplicateKeyPolicy;

use crate::error::ApiError;

/// Maximum nesting of a body.
const MAX_DEPTH: usize = 128;

/// Most duplicate and most unknown fields that are reported.
pub(crate) const MAX_REPORTED: usize = 100;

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

/// Decodes a whole body.
///
/// # Errors
/// 400 with the position of the syntax error.
pub(crate) fn decode(body: &[u8], format: Format) -> Result<Decoded, ApiError> {
    let mut duplicates = Vec::new();
    let visitor = FindDuplicates {
        path: Path::Root,
        duplicates: &mut duplicates,
        depth: 0,
    };
    let value = match format {
        Format::Json => {
            let mut reader = serde_json::Deserializer::from_slice(body);
            let value = visitor
                .deserialize(&mut reader)
                .map_err(|e| malformed(&e))?;
            reader.end().map_err(|e| malformed(&e))?;
            value
        },
        Format::Yaml => {
            let text = std::str::from_utf8(body).map_err(|e| malformed(&e))?;
            let options = serde_saphyr::options! {
                duplicate_keys: DuplicateKeyPolicy::PassThrough,
            };
            serde_saphyr::with_deserializer_from_str_with_options(text, options, |reader| {
                visitor.deserialize(reader)
            })
            .map_err(|e| malformed(&e))?
        },
        Format::Protobuf => return Err(malformed(&"protobuf is not supported")),
    };
    Ok(Decoded { value, duplicates })
}

fn malformed(error: &dyn fmt::Display) -> ApiError {
    ApiError::bad_request(format!("the object provided is unrecognized: {error}"))
}

/// Where a value is in the document. It becomes a text only for an error, because a key can be long.
#[derive(Clone, Copy)]
enum Path<'a> {
    Root,
    Key(&'a Self, &'a str),
    Index(&'a Self, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Key(Self::Root, key) => f.write_str(key),
            Self::Key(parent, key) => write!(f, "{parent}.{key}"),
            Self::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}

/// Deserializes a [`Value`], and records duplicate keys.
struct FindDuplicates<'a> {
    path: Path<'a>,
    duplicates: &'a mut Vec<String>,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for FindDuplicates<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FindDuplicates<'_> {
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

    fn visit_str<E>(self, v: &str) -> Result<Value, E> {
        Ok(Value::String(v.to_owned()))
    }

    fn visit_string<E>(self, v: String) -> Result<Value, E> {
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
            let visitor = FindDuplicates {
                path: Path::Index(&self.path, items.len()),
                duplicates: &mut *self.duplicates,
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
            if object.contains_key(&key) && self.duplicates.len() < MAX_REPORTED {
                let path = path.to_string();
                if !self.duplicates.contains(&path) {
                    self.duplicates.push(path);
                }
            }
            let visitor = FindDuplicates {
                path,
                duplicates: &mut *self.duplicates,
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
