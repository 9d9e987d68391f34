//! The two changes that server-side apply makes to a JSON value: it merges a manifest into it, and removes fields from it.
//!
//! The *parts* of a value are its fields or list items, and a [`Step`] identifies one of them. An *atomic* value has no
//! parts, and is replaced as a whole. The [`Shape`] of the schema says which is which.

use std::collections::VecDeque;

use serde_json::{Map, Value};

use super::field_set::{FieldSet, Step};
use super::shape::{Parts, Shape};

/// Merges `manifest` into `live`, the stored value. This removes nothing, except by replacing atomic values.
pub(super) fn merge(shape: &Shape, live: &Value, manifest: &Value) -> Value {
    let live_parts = shape.parts(live);
    if live_parts.is_empty() || shape.is_atomic(manifest) {
        return manifest.clone();
    }
    // Only objects and lists have parts.
    let Value::Object(live_fields) = live else {
        return merge_lists(shape, live, &live_parts, manifest);
    };
    let mut merged = live_fields.clone();
    for (step, value) in &shape.ordered_parts(manifest) {
        if let Step::Field(name) = step {
            merged.insert(name.clone(), merge_part(shape, &live_parts, step, value));
        }
    }
    Value::Object(merged)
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
/// stored list has stay near their neighbours. For example, the stored `[a, x, b, y]` and the manifest `[a, n, b]` give
/// `[a, x, n, b, y]`.
///
/// It goes through the manifest's items in their order. Before it adds one, it reads on in the stored list, and copies the
/// items that only that list has. An item that both lists have is *shared*. It is added at its place in the manifest, and never
/// copied: the stored `[a, x, b]` and the manifest `[b, a]` give `[x, b, a]`.
fn merge_lists(shape: &Shape, live: &Value, live_parts: &Parts<'_>, manifest: &Value) -> Value {
    let manifest_items = shape.ordered_parts(manifest);
    let mut merger = ListMerger {
        manifest_parts: shape.parts(manifest),
        unread_live_items: shape.ordered_parts(live).into(),
        list: Vec::new(),
    };
    // The items that are in both lists and are not merged yet, in the manifest's order.
    let mut shared_steps = manifest_items
        .iter()
        .map(|(step, _)| step)
        .filter(|step| live_parts.contains_key(step))
        .peekable();
    for (step, item) in &manifest_items {
        let next_shared = shared_steps.peek().copied();
        merger.copy_live_items_before(step, next_shared);
        if next_shared == Some(step) {
            shared_steps.next();
        }
        merger.list.push(merge_part(shape, live_parts, step, item));
    }
    merger.finish()
}

/// Reads a stored list from its start, and copies the items that the manifest does not have into the merged list.
struct ListMerger<'a> {
    /// The manifest's items, to look up whether a stored item is shared.
    manifest_parts: Parts<'a>,
    unread_live_items: VecDeque<(Step, &'a Value)>,
    /// The merged list so far.
    list: Vec<Value>,
}

impl ListMerger<'_> {
    /// Copies the stored items that belong before the manifest's item `current`. `next_shared` is the first item of the
    /// manifest, from `current` on, that the stored list also has.
    fn copy_live_items_before(&mut self, current: &Step, next_shared: Option<&Step>) {
        while let Some((step, item)) = self.unread_live_items.pop_front() {
            if step == *current {
                // This is the stored place of `current`, which the caller adds next.
                return;
            }
            if next_shared == Some(&step) {
                // `current` is new, and goes before this item. So this item stays unread until its own turn.
                self.unread_live_items.push_front((step, item));
                return;
            }
            let is_only_stored = !self.manifest_parts.contains_key(&step);
            if is_only_stored {
                self.list.push(item.clone());
                continue;
            }
            // This item is shared, but the manifest has it at another place, so it is skipped here. If the manifest has only new
            // items left, `current` fills the gap. Otherwise the search goes on towards `next_shared`.
            if next_shared.is_none() {
                return;
            }
        }
    }

    /// Copies the stored items that are left, and returns the merged list.
    fn finish(mut self) -> Value {
        for (step, item) in self.unread_live_items {
            if !self.manifest_parts.contains_key(&step) {
                self.list.push(item.clone());
            }
        }
        Value::Array(self.list)
    }
}

/// Returns a copy of `value` without these fields. A field that is itself in the set goes with all its parts. If no part of a
/// value remains, it becomes `{}` or null, as [`Shape::emptied`] says.
pub(super) fn remove(shape: &Shape, value: &Value, fields: &FieldSet) -> Value {
    if !fields.has_parts() || shape.is_atomic(value) {
        return value.clone();
    }
    // The value is an object or a list, so at most one of these two is filled.
    let mut object = Map::new();
    let mut list = Vec::new();
    for (step, part) in shape.ordered_parts(value) {
        let remainder = match fields.part(&step) {
            Some(to_remove) if to_remove.has_self => continue,
            Some(to_remove) => remove(shape.part(&step), part, to_remove),
            None => part.clone(),
        };
        match step {
            Step::Field(name) => drop(object.insert(name, remainder)),
            Step::Keys(_) | Step::Item(_) | Step::Index(_) => list.push(remainder),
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
