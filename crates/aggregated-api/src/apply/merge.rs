//! The two changes that server-side apply makes to a JSON value: it merges a manifest into it, and removes fields from it.
//!
//! The *parts* of a value are its fields or list items, and a [`Step`] identifies one of them. An *atomic* value has no
//! parts, and is replaced as a whole. The [`Shape`] of the schema says which is which.

use serde_json::{Map, Value};

use super::field_set::{FieldSet, Step};
use super::shape::{Parts, Shape};

/// Merges `manifest` into `live`, the stored value. This removes nothing, except by replacing atomic values.
pub(super) fn merge(shape: &Shape, live: &Value, manifest: &Value) -> Value {
    let live_parts = shape.parts(live);
    if live_parts.is_empty() || shape.is_atomic(manifest) {
        return manifest.clone();
    }
    let Value::Object(fields) = live else {
        return merge_lists(shape, live, &live_parts, manifest);
    };
    let mut fields = fields.clone();
    for (step, value) in &shape.ordered_parts(manifest) {
        if let Step::Field(name) = step {
            fields.insert(name.clone(), merge_part(shape, &live_parts, step, value));
        }
    }
    Value::Object(fields)
}

/// Merges one part of the manifest into the stored part with the same step. If there is none, or more than one, the
/// manifest's part is taken as it is.
fn merge_part(shape: &Shape, live_parts: &Parts<'_>, step: &Step, given: &Value) -> Value {
    match live_parts.get(step).map(Vec::as_slice) {
        Some([live]) => merge(shape.part(step), live, given),
        _ => given.clone(),
    }
}

/// Merges two lists whose items have identities. The manifest's items get the manifest's order. Items that only the
/// stored list has stay near their neighbours.
fn merge_lists(shape: &Shape, live: &Value, live_parts: &Parts<'_>, manifest: &Value) -> Value {
    let given_items = shape.ordered_parts(manifest);
    let given_parts = shape.parts(manifest);
    let mut live_items = shape.ordered_parts(live).into_iter().peekable();
    // The items that are in both lists, in the manifest's order.
    let mut shared_items = given_items
        .iter()
        .map(|(step, _)| step)
        .filter(|step| live_parts.contains_key(step))
        .peekable();
    let mut list = Vec::new();
    for (step, item) in &given_items {
        // First copy the items that only the stored list has, up to this item or to the next shared one.
        let next_shared = shared_items.peek().copied();
        let is_due = |live_step: &Step| live_step == step || Some(live_step) != next_shared;
        while let Some((live_step, live_item)) = live_items.next_if(|(next, _)| is_due(next)) {
            if !given_parts.contains_key(&live_step) {
                list.push(live_item.clone());
            } else if live_step == *step || next_shared.is_none() {
                break;
            }
        }
        shared_items.next_if_eq(&step);
        list.push(merge_part(shape, live_parts, step, item));
    }
    let remaining = live_items.filter(|(step, _)| !given_parts.contains_key(step));
    list.extend(remaining.map(|(_, item)| item.clone()));
    Value::Array(list)
}

/// Returns a copy of `value` without these fields.
pub(super) fn remove(shape: &Shape, value: &Value, fields: &FieldSet) -> Value {
    if !fields.has_parts() || shape.is_atomic(value) {
        return value.clone();
    }
    let mut object = Map::new();
    let mut list = Vec::new();
    for (step, part) in shape.ordered_parts(value) {
        let part = match fields.part(&step) {
            Some(fields) if fields.has_self => continue,
            Some(fields) => remove(shape.part(&step), part, fields),
            None => part.clone(),
        };
        match step {
            Step::Field(name) => drop(object.insert(name, part)),
            Step::Keys(_) | Step::Item(_) | Step::Index(_) => list.push(part),
        }
    }
    if !list.is_empty() {
        Value::Array(list)
    } else if !object.is_empty() {
        Value::Object(object)
    } else {
        shape.emptied()
    }
}
