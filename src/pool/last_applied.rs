//! Computes the patch that writes a pool's changed template into its existing members, as `kubectl
//! apply` does. It does no I/O.
//!
//! Each member records the template that was last applied to it
//! ([`names::ANNOTATION_APPLIED_TEMPLATE`]). The patch has only the difference between this record
//! and the present template. So a field that a user has set stays until the template changes it.
//!
//! Server-side apply is not used here: it needs `managedFields` in memory, and every default in a
//! template would conflict with whoever has set that field.

use std::collections::BTreeMap;

use crawl_api::names;
use crawl_api::pool::{ProxyTemplate, TemplateMetadata};
use crawl_api::proxy::ProxySpec;
use serde::Serialize;
use serde_json::{Map, Value, json};

/// The fields of a template that can change without another instance, in the shape of a Proxy.
pub(super) fn mutable_fields(template: &ProxyTemplate) -> Value {
    let ProxyTemplate {
        metadata: TemplateMetadata {
            labels,
            annotations,
        },
        spec,
    } = template;
    let metadata = json!({
        "labels": without(labels, &[names::LABEL_POOL]),
        "annotations": without(annotations, &OWN_ANNOTATIONS),
    });
    let mut fields = json!({"metadata": metadata, "spec": mutable_spec(spec)});
    remove_empty(&mut fields);
    fields
}

/// Annotations that the operator sets. A template cannot set them.
const OWN_ANNOTATIONS: [&str; 7] = [
    names::ANNOTATION_PLACEMENT_MACHINE_TYPE,
    names::ANNOTATION_PRICE_PER_HOUR,
    names::ANNOTATION_REPLACE_TOKENS,
    names::ANNOTATION_TEMPLATE_HASH,
    names::ANNOTATION_APPLIED_TEMPLATE,
    names::ANNOTATION_SPEC_HASH,
    names::ANNOTATION_ORIGINAL_UID,
];

fn without(map: &BTreeMap<String, String>, keys: &[&str]) -> BTreeMap<String, String> {
    map.iter()
        .filter(|(key, _)| !keys.contains(&key.as_str()))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

/// The fields of a spec that can change without another instance.
fn mutable_spec(spec: &ProxySpec) -> Value {
    let mut fields = to_json(spec);
    remove(&mut fields, &to_json(&spec.instance_fields()));
    fields
}

fn to_json(fields: &impl Serialize) -> Value {
    #[expect(
        clippy::expect_used,
        reason = "it was read from JSON, and its maps have strings as keys"
    )]
    serde_json::to_value(fields).expect("a spec becomes JSON")
}

/// Removes the fields that `unwanted` has.
fn remove(from: &mut Value, unwanted: &Value) {
    let (Some(from), Some(unwanted)) = (from.as_object_mut(), unwanted.as_object()) else {
        return;
    };
    for (key, unwanted) in unwanted {
        match from.get_mut(key) {
            Some(inner) if unwanted.is_object() => remove(inner, unwanted),
            Some(_) | None => {
                from.remove(key);
            },
        }
    }
}

/// Removes objects without fields. Otherwise a patch would add them to members that lack them.
fn remove_empty(value: &mut Value) {
    if let Some(fields) = value.as_object_mut() {
        fields.values_mut().for_each(remove_empty);
        fields.retain(|_, field| field.as_object().is_none_or(|map| !map.is_empty()));
    }
}

/// The merge patch (RFC 7386) that turns `before` into `after`; `None` if they are equal.
pub(super) fn merge_patch(before: &Value, after: &Value) -> Option<Value> {
    let (Some(old), Some(new)) = (before.as_object(), after.as_object()) else {
        return (before != after).then(|| after.clone());
    };
    let mut patch = Map::new();
    for (key, value) in new {
        let changed = match old.get(key) {
            Some(was) => merge_patch(was, value),
            None => Some(value.clone()),
        };
        if let Some(changed) = changed {
            patch.insert(key.clone(), changed);
        }
    }
    for (key, was) in old.iter().filter(|(key, _)| !new.contains_key(*key)) {
        patch.insert(key.clone(), removal_patch(was));
    }
    (!patch.is_empty()).then_some(Value::Object(patch))
}

/// A patch that removes each field separately, so that fields that only the member has stay.
fn removal_patch(was: &Value) -> Value {
    match was {
        Value::Object(fields) => fields
            .iter()
            .map(|(key, was)| (key.clone(), removal_patch(was)))
            .collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
            Value::Null
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(spec: ProxySpec) -> ProxyTemplate {
        ProxyTemplate {
            metadata: TemplateMetadata::default(),
            spec,
        }
    }

    #[test]
    fn only_fields_that_the_template_changes_are_patched() {
        let before = template(ProxySpec::managed("local"));
        let mut after = before.clone();
        after.spec.max_leases = 9;
        after.spec.health_check.interval_seconds = 7;
        after.metadata.labels.insert("geo".into(), "eu".into());
        assert_eq!(
            merge_patch(&mutable_fields(&before), &mutable_fields(&after)),
            Some(json!({
                "metadata": {"labels": {"geo": "eu"}},
                "spec": {"maxLeases": 9, "healthCheck": {"intervalSeconds": 7}},
            }))
        );
        assert_eq!(
            merge_patch(&mutable_fields(&after), &mutable_fields(&before)).unwrap()["metadata"],
            json!({"labels": {"geo": null}})
        );
        assert_eq!(
            merge_patch(&mutable_fields(&after), &mutable_fields(&after)),
            None
        );
    }

    #[test]
    fn fields_that_need_another_instance_are_never_patched() {
        let before = template(ProxySpec::managed("local"));
        let mut after = before.clone();
        after.spec.port = 8080;
        after.spec.provider = Some("other".into());
        after.spec.placement.get_or_insert_default().spot = true;
        after.spec.cloud_init.get_or_insert_default().inline = Some("x".into());
        after.spec.auth.get_or_insert_default().generate = true;
        assert_eq!(
            merge_patch(&mutable_fields(&before), &mutable_fields(&after)),
            None
        );
        after.spec.auth.get_or_insert_default().rotate_seconds = Some(300);
        assert_eq!(
            merge_patch(&mutable_fields(&before), &mutable_fields(&after)),
            Some(json!({"spec": {"auth": {"rotateSeconds": 300}}}))
        );
    }

    #[test]
    fn a_template_cannot_set_the_operators_own_labels_and_annotations() {
        let mut own = template(ProxySpec::managed("local"));
        let pool = (names::LABEL_POOL.to_owned(), "other".to_owned());
        own.metadata.labels.extend([pool]);
        let own_annotations = OWN_ANNOTATIONS.map(|key| (key.to_owned(), String::new()));
        own.metadata.annotations.extend(own_annotations);
        let plain = template(ProxySpec::managed("local"));
        assert_eq!(mutable_fields(&own), mutable_fields(&plain));
    }
}
