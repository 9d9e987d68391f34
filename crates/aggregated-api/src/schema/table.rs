//! Builds the tables that `kubectl get` prints, from the printer columns of a kind.

use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceColumnDefinition;
use serde::Serialize;
use serde_json::{Value, json};
use serde_json_path::JsonPath;

use super::age::human_age;
use crate::codec::negotiate::{IncludeObject, MetaVersion};

/// Why a column cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("printer column {name:?}: the path {path:?} cannot be evaluated: {why}")]
pub struct ColumnError {
    name: String,
    path: String,
    why: String,
}

/// A column of a kind's tables.
#[derive(Debug)]
pub(crate) struct Column {
    definition: ColumnDefinition,
    path: JsonPath,
}

#[derive(Clone, Debug, Serialize)]
struct ColumnDefinition {
    name: String,
    #[serde(rename = "type")]
    ty: String,
    format: String,
    description: String,
    priority: i32,
}

impl Column {
    /// Parses the declared columns. As for CustomResourceDefinitions, adds a name column, and an age column if none is
    /// declared.
    pub(crate) fn all(
        declared: Vec<CustomResourceColumnDefinition>,
    ) -> Result<Vec<Self>, ColumnError> {
        let name = CustomResourceColumnDefinition {
            name: "Name".to_owned(),
            type_: "string".to_owned(),
            format: Some("name".to_owned()),
            description: Some("Name of the object, unique in its namespace.".to_owned()),
            json_path: ".metadata.name".to_owned(),
            priority: None,
        };
        let age = CustomResourceColumnDefinition {
            name: "Age".to_owned(),
            type_: "date".to_owned(),
            format: None,
            description: Some("Time since the object was created.".to_owned()),
            json_path: ".metadata.creationTimestamp".to_owned(),
            priority: None,
        };
        let rest = if declared.is_empty() {
            vec![age]
        } else {
            declared
        };
        std::iter::once(name).chain(rest).map(Self::parse).collect()
    }

    fn parse(declared: CustomResourceColumnDefinition) -> Result<Self, ColumnError> {
        let path =
            JsonPath::parse(&format!("${}", declared.json_path)).map_err(|e| ColumnError {
                name: declared.name.clone(),
                path: declared.json_path.clone(),
                why: e.to_string(),
            })?;
        Ok(Self {
            definition: ColumnDefinition {
                name: declared.name,
                ty: declared.type_,
                format: declared.format.unwrap_or_default(),
                description: declared.description.unwrap_or_default(),
                priority: declared.priority.unwrap_or_default(),
            },
            path,
        })
    }

    /// The value of this column for an object. A date is shown as its age at the time `now`.
    fn cell(&self, object: &Value, now: Timestamp) -> Value {
        let found: Vec<_> = self.path.query(object).into_iter().collect();
        let Some(first) = found.first() else {
            // The object of a watch's bookmark event has no name, so its name is shown as empty.
            let is_name_column = self.definition.format == "name";
            return if is_name_column {
                Value::from("")
            } else {
                Value::Null
            };
        };
        match self.definition.ty.as_str() {
            "integer" | "number" | "boolean" => (*first).clone(),
            "date" => {
                let then = first.as_str().and_then(|text| text.parse().ok());
                then.map_or_else(
                    || Value::from("<invalid>"),
                    |then| Value::from(human_age(then, now)),
                )
            },
            _ => Value::from(
                first
                    .as_str()
                    .map_or_else(|| first.to_string(), ToOwned::to_owned),
            ),
        }
    }
}

/// Annotation of the bookmark after the initial events of a watch.
pub(crate) const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// `PartialObjectMetadata` of an object.
pub(crate) fn partial_metadata(object: &Value, version: MetaVersion) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": version.api_version(),
        "metadata": object.get("metadata").cloned().unwrap_or_else(|| json!({})),
    })
}

/// A table with one row for each object. `now` is used to compute ages. `with_definitions` adds the column definitions,
/// which a watch sends only in its first event. The bookmark after the initial events of a watch always includes its
/// metadata, because clients recognise it by its annotation.
pub(crate) fn table(
    version: MetaVersion,
    columns: &[Column],
    objects: Vec<Value>,
    metadata: &Value,
    include: IncludeObject,
    now: Timestamp,
    with_definitions: bool,
) -> Value {
    let definitions: Vec<_> = columns.iter().map(|c| &c.definition).collect();
    let rows: Vec<_> = objects
        .into_iter()
        .map(|object| {
            let cells: Vec<_> = columns.iter().map(|c| c.cell(&object, now)).collect();
            let ends_initial_events = object["metadata"]["annotations"]
                .get(INITIAL_EVENTS_END)
                .is_some();
            let included = match include {
                IncludeObject::Object => object,
                IncludeObject::None if !ends_initial_events => Value::Null,
                IncludeObject::None | IncludeObject::Metadata => partial_metadata(&object, version),
            };
            json!({"cells": cells, "object": included})
        })
        .collect();
    json!({
        "kind": "Table",
        "apiVersion": version.api_version(),
        "metadata": metadata,
        "columnDefinitions": if with_definitions { json!(definitions) } else { Value::Null },
        "rows": rows,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(path: &str, ty: &str) -> CustomResourceColumnDefinition {
        CustomResourceColumnDefinition {
            name: path.to_owned(),
            type_: ty.to_owned(),
            json_path: path.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn cells_have_the_declared_paths_and_types() {
        let columns = Column::all(vec![
            column(".status.active", "integer"),
            column(r#".status.conditions[?(@.type=="Bound")].status"#, "string"),
            column(".status.absent", "string"),
            column(".metadata.creationTimestamp", "date"),
        ])
        .unwrap();
        let object = json!({
            "metadata": {"name": "x", "creationTimestamp": "1970-01-01T00:00:00Z"},
            "status": {"active": 0, "conditions": [{"type": "Other", "status": "False"}, {"type": "Bound", "status": "True"}]},
        });
        let with_definitions = true;
        let table = table(
            MetaVersion::V1,
            &columns,
            vec![object],
            &json!({"resourceVersion": "7"}),
            IncludeObject::Metadata,
            Timestamp::from_second(90).unwrap(),
            with_definitions,
        );
        assert_eq!(
            table["rows"][0]["cells"],
            json!(["x", 0, "True", null, "90s"])
        );
        assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
        assert_eq!(table["columnDefinitions"][0]["format"], "name");
    }

    #[test]
    fn the_bookmark_after_the_initial_events_always_has_its_annotation() {
        let columns = Column::all(Vec::new()).unwrap();
        for (annotations, included_kind) in [
            (json!({}), Value::Null),
            (
                json!({INITIAL_EVENTS_END: "true"}),
                json!("PartialObjectMetadata"),
            ),
        ] {
            let bookmark = json!({"metadata": {"annotations": annotations}});
            let with_definitions = false;
            let table = table(
                MetaVersion::V1Beta1,
                &columns,
                vec![bookmark],
                &json!({}),
                IncludeObject::None,
                Timestamp::UNIX_EPOCH,
                with_definitions,
            );
            assert_eq!(table["apiVersion"], "meta.k8s.io/v1beta1");
            assert_eq!(table["rows"][0]["cells"], json!(["", null]));
            assert_eq!(table["rows"][0]["object"]["kind"], included_kind);
        }
    }

    #[test]
    fn an_invalid_path_is_refused() {
        assert!(Column::all(vec![column(".status[", "string")]).is_err());
    }
}
