//! Validates the metadata of objects, with the rules and messages of `k8s.io/apimachinery/pkg/api/validation`.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use runtime_kit::names::{label_key_errors, label_value_errors, path_segment_errors};

use crate::error::{FieldError, FieldErrors};
use crate::options::validate_manager;

/// Most bytes of all annotations together.
pub(crate) const MAX_ANNOTATIONS_BYTES: u64 = 256 * 1024;

/// Checks the name of a new object, and its `generateName`. `name_errors` has the additional rules of its kind.
pub(crate) fn validate_name(
    meta: &ObjectMeta,
    name_errors: impl Fn(&str) -> Vec<String>,
) -> Vec<FieldError> {
    const FIELD: &str = "metadata.name";
    let mut errors = Vec::new();
    let mut check = |field: &str, given: &str, name: &str| {
        let mut reasons = path_segment_errors(name);
        if reasons.is_empty() {
            reasons = name_errors(name);
        }
        let invalid = |why: &String| FieldError::invalid(field, &given, why);
        errors.extend(reasons.iter().map(invalid));
    };
    let prefix = meta.generate_name.as_deref().unwrap_or_default();
    if !prefix.is_empty() {
        // More characters will follow, so a prefix may end with a dash.
        let completed = prefix.strip_suffix('-').map(|start| format!("{start}a"));
        let name = completed.as_deref().unwrap_or(prefix);
        check("metadata.generateName", prefix, name);
    }
    match meta.name.as_deref().unwrap_or_default() {
        "" => errors.push(FieldError::required(
            FIELD,
            "name or generateName is required",
        )),
        name => check(FIELD, name, name),
    }
    errors
}

/// Checks the metadata of an object, except its name.
pub(crate) fn validate(meta: &ObjectMeta, namespaced: bool) -> Vec<FieldError> {
    let mut errors = FieldErrors::default();
    if namespaced && meta.namespace.as_deref().unwrap_or_default().is_empty() {
        errors.push(FieldError::required("metadata.namespace", ""));
    }
    for (key, value) in meta.labels.iter().flatten() {
        for why in label_key_errors(key) {
            errors.push(FieldError::invalid("metadata.labels", key, &why));
        }
        for why in label_value_errors(value) {
            errors.push(FieldError::invalid("metadata.labels", value, &why));
        }
    }
    validate_annotations(meta, &mut errors);
    validate_finalizers(meta, &mut errors);
    validate_owners(meta, &mut errors);
    for (index, entry) in meta.managed_fields.iter().flatten().enumerate() {
        let field = format!("metadata.managedFields[{index}].manager");
        let manager = entry.manager.as_deref().unwrap_or_default();
        errors.extend(validate_manager(&field, manager));
    }
    errors.into()
}

fn validate_annotations(meta: &ObjectMeta, errors: &mut FieldErrors) {
    const FIELD: &str = "metadata.annotations";
    let annotations = || meta.annotations.iter().flatten();
    let bytes: usize = annotations()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if u64::try_from(bytes).unwrap_or(u64::MAX) > MAX_ANNOTATIONS_BYTES {
        errors.push(FieldError::too_long(FIELD, MAX_ANNOTATIONS_BYTES));
        return;
    }
    for (key, _) in annotations() {
        for why in label_key_errors(&key.to_lowercase()) {
            errors.push(FieldError::invalid(FIELD, key, &why));
        }
    }
}

fn validate_finalizers(meta: &ObjectMeta, errors: &mut FieldErrors) {
    let finalizers = meta.finalizers.as_deref().unwrap_or_default();
    for finalizer in finalizers {
        for why in label_key_errors(finalizer) {
            errors.push(FieldError::invalid("metadata.finalizers", finalizer, &why));
        }
    }
    let has = |name: &str| finalizers.iter().any(|f| f == name);
    if has("orphan") && has("foregroundDeletion") {
        errors.push(FieldError::invalid(
            "metadata.finalizers",
            &finalizers,
            "finalizer orphan and foregroundDeletion cannot be both set",
        ));
    }
}

fn validate_owners(meta: &ObjectMeta, errors: &mut FieldErrors) {
    let mut controllers = 0;
    for (index, owner) in meta.owner_references.iter().flatten().enumerate() {
        let path_of = |field: &str| format!("metadata.ownerReferences[{index}].{field}");
        for (field, value) in [
            ("apiVersion", &owner.api_version),
            ("kind", &owner.kind),
            ("name", &owner.name),
            ("uid", &owner.uid),
        ] {
            if value.is_empty() {
                errors.push(FieldError::required(path_of(field), "must not be empty"));
            }
        }
        let group_and_version = owner.api_version.split_once('/');
        let is_malformed = group_and_version
            .is_some_and(|(_, version)| version.is_empty() || version.contains('/'));
        if is_malformed {
            let why = "must be <group>/<version> or <version>";
            errors.push(FieldError::invalid(
                path_of("apiVersion"),
                &owner.api_version,
                why,
            ));
        }
        if owner.api_version == "v1" && owner.kind == "Event" {
            errors.push(FieldError::invalid(
                path_of("kind"),
                &owner.kind,
                "/v1, Kind=Event is disallowed from being an owner",
            ));
        }
        if owner.controller == Some(true) {
            controllers += 1;
        }
    }
    if controllers > 1 {
        errors.push(FieldError::invalid(
            "metadata.ownerReferences",
            &"",
            "Only one reference can have Controller set to true",
        ));
    }
}

/// Checks a change of metadata.
pub(crate) fn validate_update(new: &ObjectMeta, old: &ObjectMeta) -> Vec<FieldError> {
    const IMMUTABLE: &str = "field is immutable";
    let mut errors = Vec::new();
    if new.deletion_timestamp != old.deletion_timestamp {
        let field = "metadata.deletionTimestamp";
        errors.push(FieldError::invalid(
            field,
            &new.deletion_timestamp,
            IMMUTABLE,
        ));
    }
    let grace = new.deletion_grace_period_seconds;
    if grace != old.deletion_grace_period_seconds {
        let field = "metadata.deletionGracePeriodSeconds";
        errors.push(FieldError::invalid(field, &grace, IMMUTABLE));
    }
    if old.deletion_timestamp.is_some() {
        let before: BTreeSet<_> = old.finalizers.iter().flatten().collect();
        let added: Vec<_> = new
            .finalizers
            .iter()
            .flatten()
            .filter(|f| !before.contains(f))
            .collect();
        if !added.is_empty() {
            let shown: Vec<_> = added.iter().map(|f| format!("{f:?}")).collect();
            errors.push(FieldError::forbidden(
                "metadata.finalizers",
                &format!(
                    "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                    shown.join(", ")
                ),
            ));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generate_name_has_the_rules_of_a_name_but_may_end_with_a_dash() {
        let longest = "x".repeat(253);
        let too_long = "x".repeat(300);
        for (prefix, is_valid) in [
            ("lease-", true),
            (&*longest, true),
            (&*too_long, false),
            ("Lease-", false),
            ("a/b", false),
        ] {
            let meta = ObjectMeta {
                name: Some("a".into()),
                generate_name: Some(prefix.into()),
                ..ObjectMeta::default()
            };
            let errors = validate_name(&meta, runtime_kit::names::subdomain_errors);
            assert_eq!(errors.is_empty(), is_valid, "{prefix}");
        }
    }

    #[test]
    fn finalizers_cannot_be_added_while_deleting() {
        let old = ObjectMeta {
            deletion_timestamp: Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(
                jiff::Timestamp::UNIX_EPOCH,
            )),
            finalizers: Some(vec!["a.b/c".to_owned()]),
            ..ObjectMeta::default()
        };
        let mut new = old.clone();
        assert!(validate_update(&new, &old).is_empty());
        new.finalizers = Some(vec!["x.y/z".to_owned()]);
        assert_eq!(
            validate_update(&new, &old)[0].to_string(),
            r#"metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers []string{"x.y/z"}"#
        );
    }
}
