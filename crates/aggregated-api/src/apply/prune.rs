//! The step of server-side apply that removes what a client no longer applies.
//!
//! A client that owns fields is called their manager. If its new manifest leaves out a field that its last one had, the
//! field is removed from the object, unless another manager owns it too.

use std::collections::BTreeMap;

use serde_json::Value;

use super::compare::{Changes, fields_of};
use super::field_set::FieldSet;
use super::managers::{Managers, Owned};
use super::merge::remove;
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
    let merged = kind.convert(merged, api_version, version)?;
    let mut owned_by_version = BTreeMap::<&str, FieldSet>::new();
    let mut all_owned = FieldSet::default();
    for owned in managers.0.values() {
        let in_version = owned_by_version.entry(&owned.api_version).or_default();
        in_version.add(owned.fields.clone());
        all_owned.add(owned.fields.clone());
    }
    let all_fields = shape.with_parents(&fields_of(shape, &merged));
    // All fields that disappear if `removed` is removed. That includes the fields within them.
    let lost_by_removing = |removed: &FieldSet| {
        let remainder = remove(shape, &merged, removed);
        all_fields.without(&shape.with_parents(&fields_of(shape, &remainder)))
    };
    let last_fields = shape.with_parents(&last_applied.fields);
    let mut abandoned = lost_by_removing(&last_fields).without(&shape.with_parents(&all_owned));

    // Managers in other versions can own the same fields at other paths. Those fields are not abandoned.
    owned_by_version.remove(version);
    for (other_version, owned) in owned_by_version {
        let pruned = remove(shape, &merged, &abandoned);
        let restored = restore_owned(kind, &merged, &pruned, version, other_version, &owned);
        if let Some(restored) = restored {
            let still_missing = Changes::between(shape, &merged, &restored).all();
            abandoned = abandoned.intersection(&still_missing);
        }
    }
    // Fields that this manager never had stay, unless they are within one that it abandons.
    let to_remove = lost_by_removing(&abandoned).intersection(&last_fields);
    let pruned = remove(shape, &merged, &to_remove);
    Some(kind.convert(&pruned, version, api_version)?.into_owned())
}

/// Gives `pruned` back those fields of `merged` that are `owned` in the version `other`. Both objects and the result are in
/// `version`. Returns `None` if `pruned` has lost none of them, or if a conversion fails.
fn restore_owned(
    kind: &dyn Kind,
    merged: &Value,
    pruned: &Value,
    version: &str,
    other: &str,
    owned: &FieldSet,
) -> Option<Value> {
    let shape = kind.shape(other)?;
    let merged = kind.convert(merged, version, other)?;
    let pruned = kind.convert(pruned, version, other)?;
    let lost = Changes::between(shape, &merged, &pruned).all();
    if lost.intersection(owned).is_empty() {
        return None;
    }
    let kept = remove(shape, &merged, &lost.without(&shape.with_parents(owned)));
    Some(kind.convert(&kept, other, version)?.into_owned())
}
