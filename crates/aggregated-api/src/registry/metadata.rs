//! What the server does to `metadata` in a create or update: it generates names, protects the fields that only it may
//! set, and removes empty fields and repeated owners.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use rand::RngExt;

/// Characters of generated suffixes. Without vowels, so that they form no words.
const SUFFIX_ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
/// The number of characters in a generated suffix.
const SUFFIX_LENGTH: usize = 5;
/// The number of characters to which a longer `generateName` prefix is cut, so that the name has at most 63.
const MAX_GENERATED_BASE: usize = 58;

/// A random name with a `generateName` prefix.
pub(super) fn generate_name(base: &str) -> String {
    let mut rng = rand::rng();
    let mut name: String = base.chars().take(MAX_GENERATED_BASE).collect();
    for _ in 0..SUFFIX_LENGTH {
        let index = rng.random_range(0..SUFFIX_ALPHABET.len());
        name.push(SUFFIX_ALPHABET.get(index).copied().map_or('x', char::from));
    }
    name
}

/// Removes the fields that only the server sets, from an object to be created.
pub(super) fn clear_system_fields(meta: &mut ObjectMeta) {
    meta.uid = None;
    meta.creation_timestamp = None;
    meta.deletion_timestamp = None;
    meta.deletion_grace_period_seconds = None;
    meta.self_link = None;
    meta.resource_version = None;
    meta.generation = None;
    meta.managed_fields = None;
}

/// Removes empty fields, as Go's `omitempty` does.
pub(super) fn omit_empty(meta: &mut ObjectMeta) {
    fn clear_if<T>(field: &mut Option<T>, is_empty: impl Fn(&T) -> bool) {
        if field.as_ref().is_some_and(is_empty) {
            *field = None;
        }
    }
    clear_if(&mut meta.labels, BTreeMap::is_empty);
    clear_if(&mut meta.annotations, BTreeMap::is_empty);
    clear_if(&mut meta.finalizers, Vec::is_empty);
    clear_if(&mut meta.owner_references, Vec::is_empty);
    for text in [
        &mut meta.name,
        &mut meta.generate_name,
        &mut meta.namespace,
        &mut meta.resource_version,
    ] {
        clear_if(text, String::is_empty);
    }
}

/// Restores the fields that only the server sets, in an object to be updated.
pub(super) fn keep_system_fields(new: &mut ObjectMeta, old: &ObjectMeta) {
    new.uid.clone_from(&old.uid);
    new.creation_timestamp.clone_from(&old.creation_timestamp);
    // If the update tries to begin a deletion, or to change its grace period, the client's value is left in place so that
    // the validation refuses it.
    if old.deletion_timestamp.is_some() {
        new.deletion_timestamp.clone_from(&old.deletion_timestamp);
    }
    if new.deletion_grace_period_seconds.is_none() {
        new.deletion_grace_period_seconds = old.deletion_grace_period_seconds;
    }
    new.generation = old.generation;
    new.self_link = None;
}

/// Removes owner references that repeat the uid of an earlier one. Returns those uids.
pub(super) fn remove_duplicate_owners(meta: &mut ObjectMeta) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let mut duplicates = Vec::new();
    if let Some(owners) = &mut meta.owner_references {
        owners.retain(|owner| {
            let first = seen.insert(owner.uid.clone());
            if !first {
                duplicates.push(owner.uid.clone());
            }
            first
        });
    }
    duplicates
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_keep_58_characters_and_add_five() {
        let name = generate_name(&"a".repeat(80));
        assert_eq!(name.len(), 63);
        assert!(
            name[58..].bytes().all(|b| SUFFIX_ALPHABET.contains(&b)),
            "{name}"
        );
    }
}
