//! The OpenAPI definitions that all API servers have in common, such as `ObjectMeta`.
//!
//! They must equal those of kube-apiserver. That server merges the OpenAPI v2 documents of all aggregated servers, and
//! renames different definitions of the same name to `…_v2` (`kube-openapi/pkg/aggregator`). So this module starts from
//! the schemas of the crate k8s-openapi, and adds what they lack.

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    DeleteOptions, ListMeta, ObjectMeta, Patch, Status, WatchEvent,
};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::super::scale;
use super::walk::{visit, wrap_reference};
use super::{GroupVersionDiscovery, META};

const AUTOSCALING: &str = "io.k8s.api.autoscaling.v1";

/// The shared definitions in the form of OpenAPI v3. `DeleteOptions` and `WatchEvent` are also declared as kinds of each
/// of `versions`.
pub(super) fn definitions(versions: &[GroupVersionDiscovery]) -> Map<String, Value> {
    let mut definitions = generate_definitions(versions);
    if let Some(status) = meta_definition(&mut definitions, "Status") {
        require_nothing(status, &["metadata"]);
    }
    if let Some(event) = meta_definition(&mut definitions, "WatchEvent") {
        complete_event(event);
    }
    for name in [
        "DeleteOptions",
        "StatusDetails",
        "ObjectMeta",
        "OwnerReference",
    ] {
        if let Some(definition) = meta_definition(&mut definitions, name) {
            add_merge_rules(name, definition);
        }
    }
    declare_kind(&mut definitions, "DeleteOptions", versions);
    declare_kind(&mut definitions, "WatchEvent", versions);
    // `Status` exists only in the core group.
    declare_kind(&mut definitions, "Status", &[]);
    complete_scale(&mut definitions);
    // This comes last, because it depends on the required fields and on the defaults that the steps above have changed.
    for definition in definitions.values_mut() {
        visit(definition, &add_defaults);
    }
    definitions
}

/// The definitions as k8s-openapi has them. `Scale` is among them only if one of `versions` serves it.
fn generate_definitions(versions: &[GroupVersionDiscovery]) -> Map<String, Value> {
    let mut generator = SchemaSettings::openapi3()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .into_generator();
    let has_scale = versions
        .iter()
        .flat_map(GroupVersionDiscovery::kinds)
        .flat_map(|kind| &kind.subresources)
        .any(|sub| sub.group_version == Some(scale::GROUP_VERSION));
    // Each call adds the type to the generator's definitions. The reference that it returns is not needed.
    if has_scale {
        drop(generator.subschema_for::<Scale>());
    }
    drop(generator.subschema_for::<ObjectMeta>());
    drop(generator.subschema_for::<ListMeta>());
    drop(generator.subschema_for::<DeleteOptions>());
    drop(generator.subschema_for::<Status>());
    drop(generator.subschema_for::<WatchEvent<RawExtension>>());
    drop(generator.subschema_for::<Patch>());
    let apply_transforms = true;
    generator.take_definitions(apply_transforms)
}

/// The definition of the type `name` of `meta.k8s.io`.
fn meta_definition<'a>(
    definitions: &'a mut Map<String, Value>,
    name: &str,
) -> Option<&'a mut Value> {
    definitions.get_mut(&format!("{META}.{name}"))
}

/// Declares that the type `kind` of `meta.k8s.io` exists in the core group, and in each of `our_versions`.
fn declare_kind(
    definitions: &mut Map<String, Value>,
    kind: &str,
    our_versions: &[GroupVersionDiscovery],
) {
    let mut declared = vec![json!({"group": "", "version": "v1", "kind": kind})];
    for gv in our_versions {
        declared.push(json!({"group": gv.group, "version": gv.version, "kind": kind}));
    }
    if let Some(definition) = meta_definition(definitions, kind) {
        definition["x-kubernetes-group-version-kind"] = json!(declared);
    }
}

/// Adds the extensions to the schema of the type `name` that say how server-side apply merges its fields.
pub(crate) fn add_merge_rules(name: &str, definition: &mut Value) {
    if name == "OwnerReference" {
        definition["x-kubernetes-map-type"] = json!("atomic");
    }
    for (property, rules) in list_merge_rules(name) {
        let schema = definition["properties"].get_mut(property);
        if let (Some(Value::Object(schema)), Value::Object(rules)) = (schema, rules) {
            schema.extend(rules);
        }
    }
}

/// The lists of the type `name`, each with the extensions that say how it is merged.
fn list_merge_rules(name: &str) -> Vec<(&'static str, Value)> {
    let atomic = json!({"x-kubernetes-list-type": "atomic"});
    match name {
        "DeleteOptions" => vec![("dryRun", atomic)],
        "StatusDetails" => vec![("causes", atomic)],
        "ObjectMeta" => {
            let set =
                json!({"x-kubernetes-list-type": "set", "x-kubernetes-patch-strategy": "merge"});
            let by_uid = json!({
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["uid"],
                "x-kubernetes-patch-merge-key": "uid",
                "x-kubernetes-patch-strategy": "merge",
            });
            vec![
                ("managedFields", atomic),
                ("finalizers", set),
                ("ownerReferences", by_uid),
            ]
        },
        _ => Vec::new(),
    }
}

/// Makes all fields optional, and gives the fields in `structs` the default `{}`, as they have in Go.
///
/// k8s-openapi requires these fields, because their types are not `Option`s.
fn require_nothing(definition: &mut Value, structs: &[&str]) {
    if let Some(definition) = definition.as_object_mut() {
        definition.remove("required");
    }
    for name in structs {
        definition["properties"][name]["default"] = json!({});
    }
}

/// Adds to the definitions of `Scale` the defaults and the group-version-kind that they have in kube-apiserver.
fn complete_scale(definitions: &mut Map<String, Value>) {
    if let Some(scale) = definitions.get_mut(&format!("{AUTOSCALING}.Scale")) {
        require_nothing(scale, &["metadata", "spec", "status"]);
        let (group, version) = scale::GROUP_VERSION;
        scale["x-kubernetes-group-version-kind"] =
            json!([{"group": group, "version": version, "kind": scale::KIND}]);
    }
    for name in ["ScaleSpec", "ScaleStatus"] {
        if let Some(definition) = definitions.get_mut(&format!("{AUTOSCALING}.{name}")) {
            definition["properties"]["replicas"]["default"] = json!(0);
        }
    }
}

/// Corrects `WatchEvent`. k8s-openapi merges the description of `object` into that of the event, and sorts the
/// required fields.
fn complete_event(event: &mut Value) {
    let text = event["description"].as_str().unwrap_or_default().to_owned();
    if let Some((whole, object)) = text.split_once("\n\n") {
        event["description"] = json!(whole);
        event["properties"]["object"]["description"] = json!(object.trim_end());
    }
    event["required"] = json!(["type", "object"]);
}

/// Adds Go's zero values as defaults. Required strings get `""`. So do strings in a list or map, and structs in a list or
/// map get `{}`.
///
/// It also wraps a reference that has siblings. [`visit`] handles a node before its children, so a reference that gets
/// its default here is wrapped when the visit reaches it.
fn add_defaults(node: &mut Map<String, Value>) {
    wrap_reference(node);
    let required = node.get("required").cloned().unwrap_or_default();
    if let Some(Value::Object(properties)) = node.get_mut("properties") {
        for name in required.as_array().into_iter().flatten() {
            let property = name.as_str().and_then(|name| properties.get_mut(name));
            if let Some(property) = property.filter(|property| property["type"] == "string") {
                property["default"] = json!("");
            }
        }
    }
    for position in ["items", "additionalProperties"] {
        match node.get_mut(position) {
            Some(element) if element["type"] == "string" => element["default"] = json!(""),
            Some(element) if element.get("$ref").is_some() => element["default"] = json!({}),
            _ => {},
        }
    }
}
