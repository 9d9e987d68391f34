//! OpenAPI documents: one v3 document for each group-version, and one v2 document for all.
//!
//! They must match the handlers exactly: kubectl reads from the PATCH operation whether the server validates fields, and
//! which patch types it accepts.

mod operations;
mod shared;
mod v2;
mod walk;

use serde_json::{Map, Value, json};

use super::discovery::{GroupVersionDiscovery, ServedKind};

pub(super) use shared::add_merge_rules;
pub(crate) use walk::collapse;

/// The prefix of the definition names of the standard types of `meta.k8s.io`.
const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const API_VERSION_DESCRIPTION: &str = "Group and version of this representation.";
const KIND_DESCRIPTION: &str = "Kind of this representation.";

/// The name of a kind's definition, such as `com.example.crawl.v1.Proxy`. The group is reversed, as for
/// CustomResourceDefinitions.
fn definition_name(group: &str, version: &str, kind: &str) -> String {
    let reversed: Vec<_> = group.split('.').rev().collect();
    format!("{}.{version}.{kind}", reversed.join("."))
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// A reference to a standard type of `meta.k8s.io`, such as `Status`.
fn meta(name: &str) -> Value {
    reference(&format!("{META}.{name}"))
}

/// The OpenAPI v3 document of one group-version.
pub(crate) fn v3(discovery: &GroupVersionDiscovery) -> Value {
    let mut schemas = shared::definitions(std::slice::from_ref(discovery));
    let mut paths = Map::new();
    for kind in discovery.kinds() {
        add_schemas(&mut schemas, discovery, kind);
        operations::add(&mut paths, discovery, kind);
    }
    json!({
        "openapi": "3.0.0",
        "info": {"title": discovery.group, "version": discovery.version},
        "paths": paths,
        "components": {"schemas": schemas},
    })
}

/// The OpenAPI v2 document of all versions.
pub(crate) fn v2(versions: &[GroupVersionDiscovery]) -> Value {
    let mut schemas = shared::definitions(versions);
    let mut paths = Map::new();
    for discovery in versions {
        for kind in discovery.kinds() {
            add_schemas(&mut schemas, discovery, kind);
            operations::add(&mut paths, discovery, kind);
        }
    }
    schemas.values_mut().for_each(v2::downgrade);
    paths.values_mut().for_each(v2::downgrade_path);
    json!({
        "swagger": "2.0",
        "info": {"title": "aggregated API", "version": "unversioned"},
        "paths": paths,
        "definitions": schemas,
    })
}

/// Adds the schemas of a kind, of its list, and of the bodies of its subresources.
fn add_schemas(schemas: &mut Map<String, Value>, gv: &GroupVersionDiscovery, kind: &ServedKind) {
    let info = &kind.info;
    let gvk = |kind: &str| json!([{"group": gv.group, "version": gv.version, "kind": kind}]);
    let metadata_schema = |description: &str, name: &str| {
        json!({
            "description": description,
            "default": {},
            "allOf": [meta(name)],
        })
    };
    // Adds what every kind has: `apiVersion`, `kind` and `metadata`.
    let with_standard_fields = |mut schema: Value, kind: &str, metadata: Value| {
        schema["x-kubernetes-group-version-kind"] = gvk(kind);
        schema["properties"]["apiVersion"] =
            json!({"type": "string", "description": API_VERSION_DESCRIPTION});
        schema["properties"]["kind"] = json!({"type": "string", "description": KIND_DESCRIPTION});
        schema["properties"]["metadata"] = metadata;
        schema
    };
    let name = definition_name(&gv.group, &gv.version, &info.kind);
    let object = with_standard_fields(
        collapse(info.openapi.clone()),
        &info.kind,
        metadata_schema("Standard object metadata.", "ObjectMeta"),
    );
    let list_kind = format!("{}List", info.kind);
    let list = with_standard_fields(
        json!({
            "type": "object",
            "description": format!("A list of {}.", info.resource.resource),
            "required": ["items"],
            "properties": {
                "items": {"type": "array", "description": "The objects.", "items": reference(&name)},
            },
        }),
        &list_kind,
        metadata_schema("Standard list metadata.", "ListMeta"),
    );
    schemas.insert(name, object);
    schemas.insert(definition_name(&gv.group, &gv.version, &list_kind), list);
    for sub in &kind.subresources {
        if let Some(schema) = &sub.schema {
            let body = with_standard_fields(
                collapse(schema.clone()),
                &sub.kind,
                metadata_schema("Name and namespace of the parent.", "ObjectMeta"),
            );
            schemas.insert(definition_name(&gv.group, &gv.version, &sub.kind), body);
        }
    }
}
