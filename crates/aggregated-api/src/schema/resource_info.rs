//! Reads the description of a kind from `#[derive(kube::CustomResource)]`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::CustomResourceExt;
use kube_core::schema::StructuralSchemaRewriter;
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use super::openapi::{add_merge_rules, collapse};
use super::scale::ScalePaths;
use super::structural::{Schema, SchemaError};
use super::table::{ColumnError, Columns};
use crate::apply::Shape;
use crate::codec::field_paths::FieldPaths;
use crate::error::GroupResource;

/// Keys of served objects in the store: `/registry/<group>/<resource>/[<namespace>/]<name>`.
pub const SERVED_PREFIX: &str = "/registry/";

/// Why a kind cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum InvalidResource {
    /// The schema is not structural, or has a constraint that this library does not check.
    #[error("{kind}: {error}")]
    Schema {
        /// The kind.
        kind: String,
        /// What is wrong.
        #[source]
        error: SchemaError,
    },
    /// A printer column cannot be evaluated.
    #[error("{kind}: {error}")]
    Column {
        /// The kind.
        kind: String,
        /// What is wrong.
        #[source]
        error: ColumnError,
    },
    /// Another version has a different group, plural, kind, scope or selectable fields, or was added before.
    #[error(
        "{version} cannot be added as another version: group, plural, kind, scope and selectable fields must be the same, and each version can be added once"
    )]
    NotAVersion {
        /// `<group>/<version>`.
        version: String,
    },
    /// The CustomResourceDefinition has a required part missing.
    #[error("{kind}: the CustomResourceDefinition has no {missing}")]
    Incomplete {
        /// The kind.
        kind: String,
        /// What is missing.
        missing: &'static str,
    },
}

/// The description of a kind.
#[derive(Debug)]
pub(crate) struct ResourceInfo {
    pub(crate) resource: GroupResource,
    pub(crate) version: String,
    pub(crate) kind: String,
    pub(crate) singular: String,
    pub(crate) short_names: Vec<String>,
    pub(crate) categories: Vec<String>,
    pub(crate) namespaced: bool,
    /// Whether the kind has a status, which only the subresource `status` can change.
    pub(crate) has_status: bool,
    /// The fields for the subresource `scale`, if the kind declares it.
    pub(crate) scale_paths: Option<ScalePaths>,
    /// Schema of the whole object.
    pub(crate) schema: Schema,
    /// How server-side apply merges objects.
    pub(crate) shape: Shape,
    pub(crate) columns: Columns,
    /// Fields for selectors, such as `status.healthy`.
    pub(crate) selectable_fields: FieldPaths,
    /// `<group>/<version>`.
    pub(crate) api_version: String,
    /// The declared schema of spec and status, for the OpenAPI documents.
    pub(crate) openapi: Value,
}

impl ResourceInfo {
    /// Reads what the derive macro declares.
    ///
    /// # Errors
    /// A schema that is not structural, a column that cannot be evaluated.
    pub(crate) fn of<T: CustomResourceExt>() -> Result<Self, InvalidResource> {
        let crd = T::crd();
        let names = crd.spec.names;
        let kind = names.kind;
        let incomplete = |missing| InvalidResource::Incomplete {
            kind: kind.clone(),
            missing,
        };
        let version = crd
            .spec
            .versions
            .into_iter()
            .next()
            .ok_or_else(|| incomplete("version"))?;
        let declared = version
            .schema
            .and_then(|s| s.open_api_v3_schema)
            .ok_or_else(|| incomplete("schema"))?;
        let openapi =
            serde_json::to_value(declared).map_err(|_| incomplete("schema that is JSON"))?;
        let whole = whole_schema(&openapi);
        let schema = Schema::parse(&whole).map_err(|error| InvalidResource::Schema {
            kind: kind.clone(),
            error,
        })?;
        let columns = Columns::new(version.additional_printer_columns.unwrap_or_default())
            .map_err(|error| InvalidResource::Column {
                kind: kind.clone(),
                error,
            })?;
        let selectable = version
            .selectable_fields
            .unwrap_or_default()
            .into_iter()
            .map(|field| field.json_path.trim_start_matches('.').to_owned());
        let scale = version.subresources.and_then(|s| s.scale);
        Ok(Self {
            scale_paths: scale.as_ref().map(ScalePaths::new),
            has_status: openapi.pointer("/properties/status").is_some(),
            api_version: format!("{}/{}", crd.spec.group, version.name),
            resource: GroupResource {
                group: crd.spec.group,
                resource: names.plural,
            },
            version: version.name,
            singular: names.singular.unwrap_or_else(|| kind.to_lowercase()),
            short_names: names.short_names.unwrap_or_default(),
            categories: names.categories.unwrap_or_default(),
            namespaced: crd.spec.scope == "Namespaced",
            schema,
            shape: Shape::of(&whole),
            columns,
            selectable_fields: FieldPaths::new(selectable.collect()),
            openapi,
            kind,
        })
    }

    /// Key prefix of this kind in the store, with a final slash.
    pub(crate) fn prefix(&self) -> String {
        let GroupResource { group, resource } = &self.resource;
        [SERVED_PREFIX, group, "/", resource, "/"].concat()
    }

    /// Store key of one object.
    pub(crate) fn key(&self, namespace: &str, name: &str) -> String {
        if self.namespaced {
            [&self.prefix(), namespace, "/", name].concat()
        } else {
            self.prefix() + name
        }
    }
}

/// The schema of the whole object: the declared one with `apiVersion`, `kind` and `metadata`.
fn whole_schema(declared: &Value) -> Value {
    let mut whole = declared.clone();
    let metadata = SchemaSettings::openapi3()
        .with(|settings| settings.inline_subschemas = true)
        .into_generator()
        .into_root_schema_for::<ObjectMeta>();
    if let Some(object) = whole.as_object_mut() {
        let properties = object.entry("properties").or_insert_with(|| json!({}));
        properties["apiVersion"] = json!({"type": "string"});
        properties["kind"] = json!({"type": "string"});
        properties["metadata"] = strip_constraints(metadata.to_value());
        let metadata = &mut properties["metadata"];
        add_merge_rules("ObjectMeta", metadata);
        let owner = &mut metadata["properties"]["ownerReferences"]["items"];
        add_merge_rules("OwnerReference", owner);
    }
    whole
}

/// Returns the schema of a subresource's body twice: as JSON for the OpenAPI documents, and parsed for validation. In
/// `metadata` and `status`, which the server owns, validation only looks for unknown fields.
pub(crate) fn body_schema<B: JsonSchema>(kind: &str) -> Result<(Value, Schema), InvalidResource> {
    let mut schema = SchemaSettings::openapi3()
        .with(|settings| settings.inline_subschemas = true)
        .with_transform(StructuralSchemaRewriter)
        .into_generator()
        .into_root_schema_for::<B>()
        .to_value();
    if let Some(object) = schema.as_object_mut() {
        object.remove("$schema");
        object.remove("title");
        let properties = object.entry("properties").or_insert_with(|| json!({}));
        properties["apiVersion"] = json!({"type": "string"});
        properties["kind"] = json!({"type": "string"});
    }
    let mut checked = collapse(schema.clone());
    for part in ["metadata", "status"] {
        if let Some(schema) = checked["properties"].get_mut(part) {
            *schema = strip_constraints(schema.take());
        }
    }
    if let Some(Value::Array(required)) = checked.get_mut("required") {
        required.retain(|name| name != "metadata" && name != "status");
    }
    let parsed = Schema::parse(&checked).map_err(|error| InvalidResource::Schema {
        kind: kind.to_owned(),
        error,
    })?;
    Ok((schema, parsed))
}

/// Removes all constraints, so that the schema is only used to find unknown fields. The module `object_meta` validates
/// metadata. Objects without declared fields, such as `fieldsV1`, keep their content.
fn strip_constraints(mut schema: Value) -> Value {
    if let Some(object) = schema.as_object_mut() {
        for constraint in [
            "format", "required", "$schema", "title", "minimum", "maximum",
        ] {
            object.remove(constraint);
        }
        let declares_no_fields = object.get("type") == Some(&json!("object"))
            && !object.contains_key("properties")
            && !object.contains_key("additionalProperties");
        if declares_no_fields {
            object.insert(
                "x-kubernetes-preserve-unknown-fields".to_owned(),
                json!(true),
            );
        }
        if let Some(Value::Object(properties)) = object.get_mut("properties") {
            for value in properties.values_mut() {
                *value = strip_constraints(value.take());
            }
        }
        if let Some(items) = object.get_mut("items") {
            *items = strip_constraints(items.take());
        }
    }
    schema
}
