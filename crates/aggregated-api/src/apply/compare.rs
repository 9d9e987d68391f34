//! Computes sets of fields for server-side apply: those that a JSON value has, and those in which two values differ.
//!
//! The *parts* of a value are its fields or list items, as its [`Shape`] defines them. An *atomic* value has no parts, and
//! is owned and replaced as a whole.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::field_set::FieldSet;
use super::shape::Shape;

/// The fields that a client owns after it has applied `value`.
///
/// The client owns a list item or an entry of a map itself, and also its parts. If the schema declares a field, such as
/// `spec`, the client owns only its parts, unless the field is empty or atomic.
pub(super) fn fields_of(shape: &Shape, value: &Value) -> FieldSet {
    let mut set = FieldSet::leaf(shape.is_atomic(value));
    for (step, values) in shape.parts(value) {
        let part = if let Some(part_value) = only(&values) {
            let mut fields = fields_of(shape.part(&step), part_value);
            let is_empty =
                part_value.is_null() || part_value.as_object().is_some_and(Map::is_empty);
            if is_empty || !shape.declares(&step) {
                fields.has_self = true;
            }
            fields
        } else {
            // Several items of a list have the same key, so they are owned as one value.
            FieldSet::root()
        };
        set.add_part(step, part);
    }
    set
}

/// How a write changes a value.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Fields that are new, or have a new value.
    pub(super) written: FieldSet,
    pub(super) removed: FieldSet,
}

impl Changes {
    pub(super) fn between(shape: &Shape, old: &Value, new: &Value) -> Self {
        compare(shape, Some(old), Some(new))
    }

    /// The written and the removed fields together.
    pub(super) fn all(mut self) -> FieldSet {
        self.written.add(self.removed);
        self.written
    }
}

/// Compares two values and, recursively, their parts. `None` stands for a value that does not exist.
fn compare(shape: &Shape, old: Option<&Value>, new: Option<&Value>) -> Changes {
    if old == new {
        return Changes::default();
    }
    let old_parts = old.map(|value| shape.parts(value)).unwrap_or_default();
    let new_parts = new.map(|value| shape.parts(value)).unwrap_or_default();
    let mut changes = Changes::default();
    match (old, new) {
        (None, _) => changes.written.has_self = true,
        (_, None) => changes.removed.has_self = true,
        (Some(old), Some(new)) => {
            let has_no_parts = old_parts.is_empty() && new_parts.is_empty();
            let is_leaf = has_no_parts || shape.is_atomic(old) || shape.is_atomic(new);
            changes.written.has_self = is_leaf && !are_equal(old, new);
        },
    }
    let steps: BTreeSet<_> = old_parts.keys().chain(new_parts.keys()).collect();
    for step in steps {
        let old_values = old_parts.get(step).map(Vec::as_slice).unwrap_or_default();
        let new_values = new_parts.get(step).map(Vec::as_slice).unwrap_or_default();
        let part = compare_part(shape.part(step), old_values, new_values);
        changes.written.add_part(step.clone(), part.written);
        changes.removed.add_part(step.clone(), part.removed);
    }
    changes
}

/// Compares what two values have at one step. That is nothing, one value, or several list items with the same key, which count
/// as one atomic value.
fn compare_part(shape: &Shape, old: &[&Value], new: &[&Value]) -> Changes {
    let mut changes = compare(shape, only(old), only(new));
    let had_duplicates = old.len() > 1;
    let has_duplicates = new.len() > 1;
    if has_duplicates && old != new {
        changes.written.has_self = true;
    }
    if had_duplicates && !has_duplicates {
        changes.removed.has_self = true;
    }
    changes
}

/// The value, if there is exactly one.
fn only<'a>(values: &[&'a Value]) -> Option<&'a Value> {
    match values {
        [value] => Some(value),
        _ => None,
    }
}

/// Whether two JSON values are equal. Unlike with `==`, `1` equals `1.0`.
pub(super) fn are_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) if a.is_f64() != b.is_f64() => {
            a.as_f64() == b.as_f64()
        },
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| are_equal(a, b))
        },
        (Value::Object(a), Value::Object(b)) => {
            let is_in_b = |(name, a)| b.get::<String>(name).is_some_and(|b| are_equal(a, b));
            a.len() == b.len() && a.iter().all(is_in_b)
        },
        _ => a == b,
    }
}
