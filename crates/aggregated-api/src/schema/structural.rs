//! Applies the schema of a kind to an object, as kube-apiserver does for CustomResourceDefinitions: it removes unknown
//! fields, sets defaults and validates.
//!
//! Call [`Schema::prune`], [`Schema::set_defaults`] and [`Schema::validate`] in this order. Validation does not report
//! unknown fields, and it would refuse nulls and missing fields that `set_defaults` mends.
//!
//! The schema must be *structural*, which is Kubernetes' word for a schema that states the type of every field.

use std::collections::BTreeMap;

use regex::Regex;
use serde_json::{Map, Value};

use crate::codec::decode::Path;
use crate::error::{
    FieldError, FieldErrors, MAX_LIST_BYTES, MAX_QUOTED_BYTES, MAX_REPORTED, abridged,
};

/// Why a schema cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("schema at {path:?} {why}")]
pub struct SchemaError {
    path: String,
    why: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    Object,
    Array,
    String,
    Integer,
    Number,
    Boolean,
}

impl Type {
    fn name(self) -> &'static str {
        match self {
            Self::Object => "object",
            Self::Array => "array",
            Self::String => "string",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::Boolean => "boolean",
        }
    }
}

/// The fields that [`Schema::prune`] has removed.
#[derive(Debug, Default)]
pub(crate) struct UnknownFields {
    /// The paths of the first [`MAX_REPORTED`] removed fields.
    pub(crate) paths: Vec<String>,
    /// The number of further removed fields.
    pub(crate) omitted: usize,
}

/// A node of a structural schema.
#[derive(Debug, Default)]
pub(crate) struct Schema {
    /// `None` only if `int_or_string` or `preserve_unknown` is set.
    ty: Option<Type>,
    nullable: bool,
    int_or_string: bool,
    preserve_unknown: bool,
    default: Option<Value>,
    /// The values that the keyword `enum` allows.
    allowed_values: Option<Vec<Value>>,
    minimum: Option<f64>,
    maximum: Option<f64>,
    min_length: Option<u64>,
    max_length: Option<u64>,
    min_items: Option<u64>,
    max_items: Option<u64>,
    pattern: Option<Regex>,
    /// Whether it has the format `date-time`. Other formats are not checked.
    is_time: bool,
    properties: BTreeMap<String, Self>,
    required: Vec<String>,
    /// The schema of all fields that `properties` does not name.
    additional: Option<Box<Self>>,
    items: Option<Box<Self>>,
}

impl Schema {
    /// Parses the schema of a CustomResourceDefinition.
    ///
    /// # Errors
    /// The schema is not structural, or has a constraint that this library does not check. Ignoring it would let invalid
    /// objects pass.
    pub(crate) fn parse(schema: &Value) -> Result<Self, SchemaError> {
        Self::parse_at(schema, "")
    }

    fn parse_at(schema: &Value, path: &str) -> Result<Self, SchemaError> {
        let refuse = |why: String| SchemaError {
            path: path.to_owned(),
            why,
        };
        let Some(object) = schema.as_object() else {
            return if schema == &Value::Bool(true) {
                Ok(Self {
                    preserve_unknown: true,
                    ..Self::default()
                })
            } else {
                Err(refuse("is not an object".to_owned()))
            };
        };
        let mut parsed = Self::default();
        for (key, value) in object {
            match key.as_str() {
                "type" => {
                    parsed.ty = Some(match value.as_str() {
                        Some("object") => Type::Object,
                        Some("array") => Type::Array,
                        Some("string") => Type::String,
                        Some("integer") => Type::Integer,
                        Some("number") => Type::Number,
                        Some("boolean") => Type::Boolean,
                        _ => return Err(refuse(format!("has the unknown type {value}"))),
                    });
                },
                "nullable" => parsed.nullable = value == &Value::Bool(true),
                "default" => parsed.default = Some(value.clone()),
                "enum" => parsed.allowed_values = value.as_array().cloned(),
                "minimum" => parsed.minimum = value.as_f64(),
                "maximum" => parsed.maximum = value.as_f64(),
                "minLength" => parsed.min_length = value.as_u64(),
                "maxLength" => parsed.max_length = value.as_u64(),
                "minItems" => parsed.min_items = value.as_u64(),
                "maxItems" => parsed.max_items = value.as_u64(),
                "pattern" => {
                    let text = value.as_str().unwrap_or_default();
                    let regex = Regex::new(text)
                        .map_err(|e| refuse(format!("has an invalid pattern: {e}")))?;
                    parsed.pattern = Some(regex);
                },
                "format" => parsed.is_time = value == "date-time",
                "properties" => {
                    for (name, property) in value.as_object().into_iter().flatten() {
                        let child = Self::parse_at(property, &join(path, name))?;
                        parsed.properties.insert(name.clone(), child);
                    }
                },
                "required" => {
                    parsed.required = value
                        .as_array()
                        .into_iter()
                        .flatten()
                        .filter_map(Value::as_str)
                        .map(ToOwned::to_owned)
                        .collect();
                },
                "additionalProperties" => {
                    if value != &Value::Bool(false) {
                        parsed.additional = Some(Box::new(Self::parse_at(value, path)?));
                    }
                },
                "items" => {
                    parsed.items = Some(Box::new(Self::parse_at(value, &format!("{path}[]"))?));
                },
                "x-kubernetes-int-or-string" => parsed.int_or_string = value == &Value::Bool(true),
                "x-kubernetes-preserve-unknown-fields" => {
                    parsed.preserve_unknown = value == &Value::Bool(true);
                },
                // These keys do not affect pruning, defaults or validation.
                "description"
                | "title"
                | "example"
                | "externalDocs"
                | "$schema"
                | "x-kubernetes-list-type"
                | "x-kubernetes-list-map-keys"
                | "x-kubernetes-map-type"
                | "x-kubernetes-embedded-resource"
                | "x-kubernetes-patch-strategy"
                | "x-kubernetes-patch-merge-key" => {},
                "exclusiveMinimum" | "exclusiveMaximum" if value == &Value::Bool(false) => {},
                other => return Err(refuse(format!("uses {other}, which is not supported"))),
            }
        }
        if parsed.ty.is_none() && !parsed.int_or_string && !parsed.preserve_unknown {
            return Err(refuse("has no type".to_owned()));
        }
        Ok(parsed)
    }

    /// Removes unknown fields.
    pub(crate) fn prune(&self, value: &mut Value) -> UnknownFields {
        let mut unknown = UnknownFields::default();
        self.prune_at(value, Path::Root, &mut unknown);
        unknown
    }

    fn prune_at(&self, value: &mut Value, path: Path<'_>, unknown: &mut UnknownFields) {
        match value {
            Value::Object(object) => {
                if !self.preserve_unknown && self.additional.is_none() {
                    let names: Vec<_> = object
                        .keys()
                        .filter(|name| !self.properties.contains_key(*name))
                        .cloned()
                        .collect();
                    for name in names {
                        object.remove(&name);
                        if unknown.paths.len() < MAX_REPORTED {
                            // As in kube-apiserver, a warning quotes even a long name in full, so this limit is higher
                            // than that of `join`.
                            let field = join_within(&String::from(path), &name, MAX_LIST_BYTES);
                            unknown.paths.push(field);
                        } else {
                            unknown.omitted += 1;
                        }
                    }
                }
                for (name, child) in object.iter_mut() {
                    if let Some(schema) = self.child(name) {
                        schema.prune_at(child, Path::Key(&path, name), unknown);
                    }
                }
            },
            Value::Array(items) => {
                if let Some(schema) = &self.items {
                    for (index, item) in items.iter_mut().enumerate() {
                        schema.prune_at(item, Path::Index(&path, index), unknown);
                    }
                }
            },
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {},
        }
    }

    /// The paths of all declared fields, such as `spec.rules[].name`.
    pub(super) fn field_paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect_field_paths("", &mut paths);
        paths
    }

    fn collect_field_paths(&self, path: &str, paths: &mut Vec<String>) {
        if let Some(items) = &self.items {
            items.collect_field_paths(&format!("{path}[]"), paths);
        }
        for (name, schema) in &self.properties {
            let field = join(path, name);
            schema.collect_field_paths(&field, paths);
            paths.push(field);
        }
    }

    /// The schema of the field `name` of an object.
    fn child(&self, name: &str) -> Option<&Self> {
        self.properties.get(name).or(self.additional.as_deref())
    }

    /// Sets defaults. As kube-apiserver, also removes optional fields that are null, and converts whole numbers in
    /// integer fields, such as `30.0`, to integers.
    pub(crate) fn set_defaults(&self, value: &mut Value) {
        if self.ty == Some(Type::Integer)
            && let Some(whole) = whole_number(value)
        {
            *value = Value::from(whole);
        }
        match value {
            Value::Object(object) => {
                self.default_object(object);
                for (name, child) in object.iter_mut() {
                    if let Some(schema) = self.child(name) {
                        schema.set_defaults(child);
                    }
                }
            },
            Value::Array(items) => {
                if let Some(schema) = &self.items {
                    for item in items {
                        schema.set_defaults(item);
                    }
                }
            },
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {},
        }
    }

    /// Removes the declared fields that are null, unless they are both required and nullable. Then adds the defaults of
    /// absent fields.
    fn default_object(&self, object: &mut Map<String, Value>) {
        object.retain(|name, value| {
            if !value.is_null() {
                return true;
            }
            match self.properties.get(name) {
                Some(declared) => declared.nullable && self.required.contains(name),
                None => true,
            }
        });
        for (name, schema) in &self.properties {
            if let Some(default) = &schema.default
                && !object.contains_key(name)
            {
                object.insert(name.clone(), default.clone());
            }
        }
    }

    /// Checks a value. Returns the errors of the first invalid fields. The items of a list that is too long are not checked.
    pub(crate) fn validate(&self, value: &Value) -> Vec<FieldError> {
        let mut errors = FieldErrors::default();
        self.validate_at(value, Path::Root, &mut errors);
        errors.into()
    }

    fn validate_at(&self, value: &Value, path: Path<'_>, errors: &mut FieldErrors) {
        if value.is_null() && self.nullable {
            return;
        }
        if !self.has_type(value) {
            let wanted = if self.int_or_string {
                "integer,string"
            } else {
                self.ty.map_or("value", Type::name)
            };
            errors.push(FieldError::type_invalid(
                path,
                &type_name(value),
                &format!(
                    "{} in body must be of type {wanted}: {:?}",
                    name_in_message(path),
                    type_name(value)
                ),
            ));
            return;
        }
        if let Some(options) = &self.allowed_values
            && !options.contains(value)
        {
            let supported: Vec<_> = options
                .iter()
                .map(|o| o.as_str().map_or_else(|| o.to_string(), ToOwned::to_owned))
                .collect();
            errors.push(FieldError::not_supported(path, value, &supported));
        }
        match value {
            Value::Number(number) => self.validate_number(number, path, errors),
            Value::String(text) => errors.extend(self.string_error(text, path)),
            Value::Array(items) => {
                let count = to_u64(items.len());
                if let Some(max) = self.max_items.filter(|max| count > *max) {
                    errors.push(FieldError::too_many(path, count, max));
                    return;
                }
                if let Some(min) = self.min_items.filter(|min| count < *min) {
                    let detail = format!(
                        "{} in body should have at least {min} items",
                        name_in_message(path)
                    );
                    errors.push(FieldError::invalid(path, &count, &detail));
                }
                if let Some(schema) = &self.items {
                    for (index, item) in items.iter().enumerate() {
                        schema.validate_at(item, Path::Index(&path, index), errors);
                    }
                }
            },
            Value::Object(object) => {
                for name in &self.required {
                    if !object.contains_key(name) {
                        errors.push(FieldError::required(Path::Key(&path, name), ""));
                    }
                }
                for (name, child) in object {
                    if let Some(schema) = self.child(name) {
                        schema.validate_at(child, Path::Key(&path, name), errors);
                    }
                }
            },
            Value::Null | Value::Bool(_) => {},
        }
    }

    fn has_type(&self, value: &Value) -> bool {
        if self.int_or_string {
            return value.is_i64() || value.is_u64() || value.is_string();
        }
        match self.ty {
            None => true,
            Some(Type::Object) => value.is_object(),
            Some(Type::Array) => value.is_array(),
            Some(Type::String) => value.is_string(),
            Some(Type::Integer) => {
                value.is_i64() || value.is_u64() || value.as_f64().is_some_and(|n| n.fract() == 0.0)
            },
            Some(Type::Number) => value.is_number(),
            Some(Type::Boolean) => value.is_boolean(),
        }
    }

    fn validate_number(
        &self,
        number: &serde_json::Number,
        path: Path<'_>,
        errors: &mut FieldErrors,
    ) {
        let Some(n) = number.as_f64() else { return };
        if let Some(min) = self.minimum.filter(|min| n < *min) {
            let detail = format!(
                "{} in body should be greater than or equal to {min}",
                name_in_message(path)
            );
            errors.push(FieldError::invalid(path, number, &detail));
        }
        if let Some(max) = self.maximum.filter(|max| n > *max) {
            let detail = format!(
                "{} in body should be less than or equal to {max}",
                name_in_message(path)
            );
            errors.push(FieldError::invalid(path, number, &detail));
        }
    }

    /// The first error of a string, as in `k8s.io/kube-openapi/pkg/validation/validate`.
    fn string_error(&self, text: &str, path: Path<'_>) -> Option<FieldError> {
        let length = to_u64(text.chars().count());
        if let Some(max) = self.max_length.filter(|max| length > *max) {
            return Some(FieldError::too_long(path, max));
        }
        let rule = if let Some(min) = self.min_length.filter(|min| length < *min) {
            format!("should be at least {min} chars long")
        } else if self.is_time && text.parse::<jiff::Timestamp>().is_err() {
            "must be of type date-time, such as 2050-01-01T00:00:00Z".to_owned()
        } else if let Some(pattern) = &self.pattern
            && !pattern.is_match(text)
        {
            format!("should match '{pattern}'")
        } else {
            return None;
        };
        let detail = format!("{} in body {rule}", name_in_message(path));
        Some(FieldError::invalid(path, &text, &detail))
    }
}

/// The value of a floating-point number that is whole.
fn whole_number(value: &Value) -> Option<i64> {
    let number = value.as_number().filter(|number| number.is_f64())?;
    let text = format!("{:.0}", number.as_f64().filter(|n| n.fract() == 0.0)?);
    text.parse().ok()
}

fn to_u64(n: usize) -> u64 {
    u64::try_from(n).unwrap_or(u64::MAX)
}

/// Appends the name of a field to a path. A long name is shortened.
fn join(path: &str, name: &str) -> String {
    join_within(path, name, MAX_QUOTED_BYTES)
}

/// The path of a field, with at most `max_bytes` of the name.
fn join_within(path: &str, name: &str, max_bytes: usize) -> String {
    let name = abridged(name, max_bytes);
    if path.is_empty() {
        name
    } else {
        [path, &name].join(".")
    }
}

/// How a message names the value at a path.
fn name_in_message(path: Path<'_>) -> String {
    let text = String::from(path);
    if text.is_empty() {
        "value".to_owned()
    } else {
        text
    }
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(n) if n.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn schema() -> Schema {
        Schema::parse(&json!({
            "type": "object",
            "required": ["spec"],
            "properties": {
                "spec": {
                    "type": "object",
                    "required": ["host"],
                    "properties": {
                        "host": {"type": "string", "minLength": 1, "maxLength": 5, "pattern": "^[a-z]*$"},
                        "ttl": {"type": "integer", "minimum": 10.0, "maximum": 20.0, "default": 15},
                        "mode": {"type": "string", "enum": ["A", "B"]},
                        "tags": {"type": "object", "additionalProperties": {"type": "string"}},
                        "list": {"type": "array", "maxItems": 1, "items": {
                            "type": "object", "properties": {"x": {"type": "boolean", "default": true}}}},
                        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                        "port": {"x-kubernetes-int-or-string": true},
                    },
                },
            },
        }))
        .unwrap()
    }

    #[test]
    fn unknown_fields_are_removed_and_reported() {
        let mut value = json!({"spec": {
            "host": "a", "nope": 1, "tags": {"k": "v"}, "free": {"y": {"z": 1}}, "list": [{"x": true, "q": 1}],
        }, "more": {}});
        let mut unknown = schema().prune(&mut value).paths;
        unknown.sort();
        assert_eq!(unknown, ["more", "spec.list[0].q", "spec.nope"]);
        assert_eq!(
            value,
            json!({"spec": {"host": "a", "tags": {"k": "v"}, "free": {"y": {"z": 1}}, "list": [{"x": true}]}})
        );
    }

    #[test]
    fn defaults_replace_absent_and_null_fields_but_not_zero() {
        let mut value = json!({"spec": {"ttl": null, "list": [{}]}});
        schema().set_defaults(&mut value);
        assert_eq!(value, json!({"spec": {"ttl": 15, "list": [{"x": true}]}}));
        let mut whole = json!({"spec": {"ttl": 30.0}});
        schema().set_defaults(&mut whole);
        assert_eq!(whole, json!({"spec": {"ttl": 30}}));
        let mut zero = json!({"spec": {"ttl": 0}});
        schema().set_defaults(&mut zero);
        assert_eq!(zero, json!({"spec": {"ttl": 0}}));
    }

    #[test]
    fn each_constraint_is_reported_at_its_field() {
        for (spec, expected) in [
            (json!({}), "spec.host: Required value"),
            (
                json!({"host": 1}),
                r#"spec.host: Invalid value: "integer": spec.host in body must be of type string: "integer""#,
            ),
            (
                json!({"host": ""}),
                r#"spec.host: Invalid value: "": spec.host in body should be at least 1 chars long"#,
            ),
            (
                json!({"host": "abcdef"}),
                "spec.host: Too long: may not be more than 5 bytes",
            ),
            (
                json!({"host": "A"}),
                r#"spec.host: Invalid value: "A": spec.host in body should match '^[a-z]*$'"#,
            ),
            (
                json!({"host": "a", "ttl": 9}),
                "spec.ttl: Invalid value: 9: spec.ttl in body should be greater than or equal to 10",
            ),
            (
                json!({"host": "a", "ttl": 21}),
                "spec.ttl: Invalid value: 21: spec.ttl in body should be less than or equal to 20",
            ),
            (
                json!({"host": "a", "mode": "C"}),
                r#"spec.mode: Unsupported value: "C": supported values: "A", "B""#,
            ),
            (
                json!({"host": "a", "list": [{}, 1]}),
                "spec.list: Too many: 2: must have at most 1 items",
            ),
            (
                json!({"host": "a", "port": true}),
                r#"spec.port: Invalid value: "boolean": spec.port in body must be of type integer,string: "boolean""#,
            ),
        ] {
            let errors = schema().validate(&json!({"spec": spec}));
            let texts: Vec<_> = errors.iter().map(ToString::to_string).collect();
            assert_eq!(texts, [expected]);
        }
        assert!(
            schema()
                .validate(&json!({"spec": {"host": "a", "ttl": 10, "port": "http"}}))
                .is_empty()
        );
    }

    #[test]
    fn unsupported_schemas_are_refused() {
        for (bad, what) in [
            (json!({"type": "object", "oneOf": []}), "oneOf"),
            (json!({"properties": {}}), "no type"),
            (
                json!({"type": "object", "x-kubernetes-validations": []}),
                "x-kubernetes-validations",
            ),
            (json!({"$ref": "#/x"}), "$ref"),
        ] {
            let error = Schema::parse(&bad).expect_err(what).to_string();
            assert!(error.contains(what), "{error}");
        }
    }
}
