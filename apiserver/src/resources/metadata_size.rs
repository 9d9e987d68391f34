//! Limits the metadata of the objects that users write, because each change is stored and sent to
//! every watcher.
//!
//! An object above a limit may still be updated, unless the part that is too large grows.

use std::collections::BTreeMap;

use aggregated_api::error::FieldError;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;

/// The largest metadata without `managedFields`, in bytes as JSON.
const MAX_METADATA_BYTES: u64 = 16 * 1024;
/// `managedFields` have their own limit, so that an apply allows as much metadata as a create.
const MAX_MANAGED_FIELDS_BYTES: u64 = 32 * 1024;
/// The most labels. Each takes many times its size in a decoded object.
const MAX_LABELS: usize = 64;

/// The sizes of the parts of an object's metadata.
#[derive(Default)]
struct Sizes {
    /// The bytes of all but `managedFields`.
    metadata: u64,
    managed_fields: u64,
    labels: usize,
}

impl Sizes {
    fn of(metadata: &ObjectMeta) -> Self {
        let labels = metadata.labels.as_ref().map_or(0, BTreeMap::len);
        if metadata.managed_fields.is_none() && metadata.resource_version.is_none() {
            return Self {
                metadata: json_size(metadata),
                managed_fields: 0,
                labels,
            };
        }
        let mut metadata = metadata.clone();
        // It is not stored, and only some updates have one.
        metadata.resource_version = None;
        let managed_fields = metadata.managed_fields.take();
        Self {
            metadata: json_size(&metadata),
            managed_fields: managed_fields.as_ref().map_or(0, json_size),
            labels,
        }
    }
}

pub(super) fn validate(new: &ObjectMeta, old: Option<&ObjectMeta>) -> Vec<FieldError> {
    let old = old.map(Sizes::of).unwrap_or_default();
    let new = Sizes::of(new);
    let mut errors = Vec::new();
    if new.labels > MAX_LABELS.max(old.labels) {
        let detail = format!(
            "must have at most {MAX_LABELS} labels, and has {}: remove some, or make them annotations",
            new.labels
        );
        errors.push(FieldError::forbidden("metadata.labels", &detail));
    } else if new.metadata > MAX_METADATA_BYTES.max(old.metadata) {
        errors.push(FieldError::too_long("metadata", MAX_METADATA_BYTES));
    }
    if new.managed_fields > MAX_MANAGED_FIELDS_BYTES.max(old.managed_fields) {
        let field = "metadata.managedFields";
        errors.push(FieldError::too_long(field, MAX_MANAGED_FIELDS_BYTES));
    }
    errors
}

/// Whether an update enlarges the metadata. The entry that `managedFields` may get for the removal
/// of a finalizer does not count.
pub(super) fn has_grown(new: &ObjectMeta, old: &ObjectMeta) -> bool {
    let finalizers = |metadata: &ObjectMeta| metadata.finalizers.as_ref().map_or(0, Vec::len);
    let removes_finalizer = finalizers(new) < finalizers(old);
    let new = Sizes::of(new);
    let old = Sizes::of(old);
    if removes_finalizer {
        return new.metadata > old.metadata;
    }
    new.metadata + new.managed_fields > old.metadata + old.managed_fields
}

pub(super) fn json_size(part: &impl Serialize) -> u64 {
    let json = serde_json::to_vec(part).unwrap_or_default();
    u64::try_from(json.len()).unwrap_or(u64::MAX)
}
