//! Lets users switch from kubectl's client-side apply to server-side apply without conflicts, and back.
//!
//! A client-side apply keeps its last manifest in an annotation of the object, which tells what that user owned.

use serde_json::Value;

use super::check::check;
use super::compare::{Changes, fields_of};
use super::field_set::FieldSet;
use super::shape::Shape;
use crate::schema::object_meta::MAX_ANNOTATIONS_BYTES;

/// The manager of `kubectl apply --server-side`.
pub(super) const SERVER_SIDE: &str = "kubectl";
/// The manager of `kubectl apply`.
pub(super) const CLIENT_SIDE: &str = "kubectl-client-side-apply";
const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

fn annotation(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][ANNOTATION]
        .as_str()
        .filter(|text| !text.is_empty())
}

/// The set whose only field is the annotation.
pub(super) fn annotation_field() -> FieldSet {
    FieldSet::of_path(&["metadata", "annotations", ANNOTATION])
}

/// The fields of the stored object `live` that still have the values of the last client-side apply. Returns `None` if
/// there was none in this API version. `normalize` rewrites the values of a manifest as they would be stored.
pub(super) fn unchanged_fields(
    shape: &Shape,
    live: &Value,
    normalize: impl Fn(&mut Value),
) -> Option<FieldSet> {
    let mut manifest: Value = serde_json::from_str(annotation(live)?).ok()?;
    if manifest["apiVersion"] != live["apiVersion"] || check(shape, &manifest).is_err() {
        return None;
    }
    normalize(&mut manifest);
    let changed = Changes::between(shape, &manifest, live).all();
    Some(fields_of(shape, &manifest).without(&changed))
}

/// Writes `manifest` into the annotation, if the object has it. So the user can go back to client-side apply.
pub(super) fn update_annotation(object: &mut Value, manifest: &Value) {
    if annotation(object).is_none() {
        return;
    }
    let mut manifest = manifest.clone();
    if let Some(Value::Object(annotations)) = manifest.pointer_mut("/metadata/annotations") {
        annotations.remove(ANNOTATION);
    }
    manifest.sort_all_objects();
    if let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") {
        annotations.insert(ANNOTATION.to_owned(), format!("{manifest}\n").into());
        // The annotation is dropped if it would make the object invalid.
        let size: usize = annotations
            .iter()
            .map(|(key, value)| key.len() + value.as_str().map_or(0, str::len))
            .sum();
        if u64::try_from(size).is_ok_and(|size| size > MAX_ANNOTATIONS_BYTES) {
            annotations.remove(ANNOTATION);
        }
    }
}
