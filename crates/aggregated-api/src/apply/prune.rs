//! The step of server-side apply that removes what a client no longer applies.
//!
//! A client that owns fields is called their manager. If its new manifest leaves out a field that its last one had, the
//! field is removed from the object, unless another manager owns it too. Such a field is *abandoned*.
//!
//! For example, a manager has applied `spec.a` and `spec.b`, and now applies only `spec.c`. If another manager owns `spec.b`,
//! only `spec.a` is removed.
//!
//! Managers do not own a declared parent such as `spec`, only the fields in it. [`Shape::with_parents`] adds these parents to a
//! set. That lets a parent go with the old fields of the applying manager, and keeps it if anybody owns something in it.

use std::collections::BTreeMap;

use serde_json::Value;

use super::compare::{Changes, fields_of};
use super::field_set::FieldSet;
use super::managers::{Managers, Owned};
use super::merge::remove;
use super::shape::Shape;
use super::writer::Kind;

/// Removes the abandoned fields from `merged`, which is the object after the merge, in `api_version`.
///
/// `last_applied` is what the applying manager owned before. `managers` has what everybody owns now, this manager
/// included. Returns `None` if the object is not valid enough to be converted to the version of `last_applied` and back.
pub(super) fn prune(
    kind: &dyn Kind,
    merged: &Value,
    api_version: &str,
    last_applied: &Owned,
    managers: &Managers,
) -> Option<Value> {
    // The paths of the old fields are those of the version in which they were applied, so the work is done in that one.
    let version = &*last_applied.api_version;
    let shape = kind.shape(version)?;
    let converted = kind.convert(merged, api_version, version)?;
    let object = MergedObject {
        kind,
        version,
        shape,
        value: &converted,
        all_fields: shape.with_parents(&fields_of(shape, &converted)),
    };

    // A field is abandoned if it would go with the manager's old fields, and nobody owns it now.
    let last_fields = shape.with_parents(&last_applied.fields);
    let owned_by_anybody = shape.with_parents(&fields_of_all(managers));
    let mut abandoned = object
        .lost_by_removing(&last_fields)
        .without(&owned_by_anybody);

    // Managers in other versions can own the same fields at other paths. Those fields are not abandoned. Paths cannot be
    // converted, but objects can. So this removes the fields on trial in each version, and looks at what is missing afterwards.
    for (other_version, owned) in fields_in_other_versions(managers, version) {
        if let Some(trial) = object.remove_unless_owned(&abandoned, other_version, &owned) {
            let still_missing = Changes::between(shape, object.value, &trial).all();
            abandoned = abandoned.intersection(&still_missing);
        }
    }

    // Only fields that this manager has owned are named for removal. Any other field, such as one that a default has set, stays
    // unless it is within one of them.
    let to_remove = object
        .lost_by_removing(&abandoned)
        .intersection(&last_fields);
    let pruned = remove(shape, object.value, &to_remove);
    Some(kind.convert(&pruned, version, api_version)?.into_owned())
}

/// The fields of all managers together, whatever their versions are.
fn fields_of_all(managers: &Managers) -> FieldSet {
    let mut fields = FieldSet::default();
    for owned in managers.0.values() {
        fields.add(owned.fields.clone());
    }
    fields
}

/// The fields of all managers in each API version except `version`.
fn fields_in_other_versions<'a>(
    managers: &'a Managers,
    version: &str,
) -> BTreeMap<&'a str, FieldSet> {
    let mut by_version = BTreeMap::<&str, FieldSet>::new();
    for owned in managers.0.values() {
        if owned.api_version != version {
            let fields = by_version.entry(&owned.api_version).or_default();
            fields.add(owned.fields.clone());
        }
    }
    by_version
}

/// The object after the merge, in the API version in which it is pruned.
struct MergedObject<'a> {
    kind: &'a dyn Kind,
    version: &'a str,
    shape: &'a Shape,
    value: &'a Value,
    /// The fields of `value`, with parents such as `spec`.
    all_fields: FieldSet,
}

impl MergedObject<'_> {
    /// All fields that would disappear if `removed` were removed. That includes the fields within them.
    fn lost_by_removing(&self, removed: &FieldSet) -> FieldSet {
        let remainder = remove(self.shape, self.value, removed);
        let remaining_fields = self.shape.with_parents(&fields_of(self.shape, &remainder));
        self.all_fields.without(&remaining_fields)
    }

    /// Returns the object without the `abandoned` fields, except those that are `owned` at their paths in `other_version`.
    /// Returns `None` if none of them is owned there, or if a conversion fails.
    fn remove_unless_owned(
        &self,
        abandoned: &FieldSet,
        other_version: &str,
        owned: &FieldSet,
    ) -> Option<Value> {
        let pruned = remove(self.shape, self.value, abandoned);
        // Comparing the object before and after the removal, both in the other version, gives the paths in that version.
        let other_shape = self.kind.shape(other_version)?;
        let before = self.kind.convert(self.value, self.version, other_version)?;
        let after = self.kind.convert(&pruned, self.version, other_version)?;
        let lost = Changes::between(other_shape, &before, &after).all();
        if lost.intersection(owned).is_empty() {
            return None;
        }
        let lost_and_unowned = lost.without(&other_shape.with_parents(owned));
        let trial = remove(other_shape, &before, &lost_and_unowned);
        Some(
            self.kind
                .convert(&trial, other_version, self.version)?
                .into_owned(),
        )
    }
}
