//! Builds the tables that `kubectl get` prints, from the printer columns of a kind. A row is made from parts of
//! the object's JSON, so the object is not decoded.

use std::borrow::Cow;

use jiff::Timestamp;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceColumnDefinition;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use serde_json_path::JsonPath;

use super::age::human_age;
use crate::codec::field_paths::FieldPaths;
use crate::codec::negotiate::{IncludeObject, MetaVersion};

/// Why a column cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("printer column {name:?}: the path {path:?} cannot be evaluated: {why}")]
pub struct ColumnError {
    name: String,
    path: String,
    why: String,
}

/// The columns of a kind's tables.
#[derive(Debug)]
pub(crate) struct Columns {
    columns: Vec<Column>,
    /// The field that each column reads, and then `metadata`.
    fields: FieldPaths,
}

#[derive(Debug)]
struct Column {
    definition: ColumnDefinition,
    /// The plain beginning of the column's path, such as `status.conditions`.
    field: String,
    /// The rest of the path, such as a filter, which is evaluated on that field.
    query: Option<JsonPath>,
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

/// A `Table` of `meta.k8s.io`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Table<'a> {
    kind: &'static str,
    api_version: &'static str,
    metadata: Value,
    column_definitions: Option<Vec<&'a ColumnDefinition>>,
    rows: Vec<Row<'a>>,
}

impl Table<'_> {
    /// Leaves out the column definitions, which a watch sends only in its first event.
    pub(crate) fn omit_definitions(&mut self) {
        self.column_definitions = None;
    }
}

/// The row of one object.
#[derive(Serialize)]
pub(crate) struct Row<'a> {
    cells: Vec<Cow<'a, RawValue>>,
    object: Option<Included<'a>>,
}

/// What a row contains of its object.
#[derive(Serialize)]
#[serde(untagged)]
enum Included<'a> {
    Object(&'a RawValue),
    Metadata(PartialMetadata<'a>),
}

/// The `PartialObjectMetadata` of an object. It is not cached, because the garbage collector of Kubernetes asks for every
/// object in this form, and the copies would take over half as much memory as the objects.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PartialMetadata<'a> {
    kind: &'static str,
    api_version: &'static str,
    metadata: &'a RawValue,
}

impl<'a> PartialMetadata<'a> {
    /// Finds the metadata in the JSON of an object.
    pub(crate) fn of(object: &'a [u8], version: MetaVersion) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Object<'a> {
            #[serde(borrow)]
            metadata: &'a RawValue,
        }
        let Object { metadata } = serde_json::from_slice(object)?;
        Ok(Self::new(metadata, version))
    }

    fn new(metadata: &'a RawValue, version: MetaVersion) -> Self {
        Self {
            kind: "PartialObjectMetadata",
            api_version: version.api_version(),
            metadata,
        }
    }
}

impl Columns {
    /// Parses the declared columns. As for CustomResourceDefinitions, adds a name column, and an age column if none is
    /// declared.
    pub(crate) fn new(declared: Vec<CustomResourceColumnDefinition>) -> Result<Self, ColumnError> {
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
        let columns: Vec<_> = std::iter::once(name)
            .chain(rest)
            .map(Column::parse)
            .collect::<Result<_, _>>()?;
        let fields = columns
            .iter()
            .map(|column| column.field.clone())
            .chain(["metadata".to_owned()])
            .collect();
        Ok(Self {
            columns,
            fields: FieldPaths::new(fields),
        })
    }

    /// The row for the JSON of an object. `now` is used to compute ages.
    pub(crate) fn row<'a>(
        &self,
        object: &'a [u8],
        version: MetaVersion,
        include: IncludeObject,
        now: Timestamp,
    ) -> serde_json::Result<Row<'a>> {
        let mut fields = self.fields.find(object)?;
        let metadata = fields.pop().flatten();
        let cells = self
            .columns
            .iter()
            .zip(fields)
            .map(|(column, field)| column.cell(field, now))
            .collect::<Result<_, _>>()?;
        let object = match include {
            IncludeObject::None => None,
            IncludeObject::Metadata => {
                metadata.map(|metadata| Included::Metadata(PartialMetadata::new(metadata, version)))
            },
            IncludeObject::Object => Some(Included::Object(serde_json::from_slice(object)?)),
        };
        Ok(Row { cells, object })
    }

    pub(crate) fn table<'a>(
        &'a self,
        version: MetaVersion,
        metadata: Value,
        rows: Vec<Row<'a>>,
    ) -> Table<'a> {
        let definitions = self.columns.iter().map(|column| &column.definition);
        Table {
            kind: "Table",
            api_version: version.api_version(),
            metadata,
            column_definitions: Some(definitions.collect()),
            rows,
        }
    }
}

impl Column {
    fn parse(declared: CustomResourceColumnDefinition) -> Result<Self, ColumnError> {
        let parse = |path: &str| {
            JsonPath::parse(&format!("${path}")).map_err(|e| ColumnError {
                name: declared.name.clone(),
                path: declared.json_path.clone(),
                why: e.to_string(),
            })
        };
        parse(&declared.json_path)?;
        let (field, rest) = split_path(&declared.json_path);
        let query = (!rest.is_empty()).then(|| parse(rest)).transpose()?;
        Ok(Self {
            field: field.to_owned(),
            query,
            definition: ColumnDefinition {
                name: declared.name,
                ty: declared.type_,
                format: declared.format.unwrap_or_default(),
                description: declared.description.unwrap_or_default(),
                priority: declared.priority.unwrap_or_default(),
            },
        })
    }

    /// The cell for an object that has this JSON in [`Self::field`]. A date is shown as its age at the time `now`.
    fn cell<'a>(
        &self,
        field: Option<&'a RawValue>,
        now: Timestamp,
    ) -> serde_json::Result<Cow<'a, RawValue>> {
        let text = |text: &str| to_raw_value(text).map(Cow::Owned);
        let Some(found) = self.first_match(field)? else {
            // The object of a watch's bookmark event has no name, so its name is shown as empty.
            let is_name_column = self.definition.format == "name";
            return if is_name_column {
                text("")
            } else {
                Ok(Cow::Borrowed(RawValue::NULL))
            };
        };
        match self.definition.ty.as_str() {
            "integer" | "number" | "boolean" => Ok(found),
            "date" => match serde_json::from_str(found.get()) {
                Ok(then) => text(&human_age(then, now)),
                Err(_) => text("<invalid>"),
            },
            _ if found.get().starts_with('"') => Ok(found),
            _ => text(found.get()),
        }
    }

    /// The first value that the column's path selects.
    fn first_match<'a>(
        &self,
        field: Option<&'a RawValue>,
    ) -> serde_json::Result<Option<Cow<'a, RawValue>>> {
        let (Some(query), Some(field)) = (&self.query, field) else {
            return Ok(field.map(Cow::Borrowed));
        };
        let decoded: Value = serde_json::from_str(field.get())?;
        let first = query.query(&decoded).first();
        Ok(first.map(to_raw_value).transpose()?.map(Cow::Owned))
    }
}

/// Splits a JSONPath such as `.status.conditions[0].type` into the field `status.conditions` and the rest `[0].type`.
fn split_path(path: &str) -> (&str, &str) {
    // With `$`, a filter can refer to any other field.
    if path.contains('$') {
        return ("", path);
    }
    let mut rest = path;
    while let Some(after_dot) = rest.strip_prefix('.') {
        let after_name = after_dot.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
        let has_name = after_name.len() < after_dot.len();
        if !has_name || !(after_name.is_empty() || after_name.starts_with(['.', '['])) {
            break;
        }
        rest = after_name;
    }
    let field = path.strip_suffix(rest).unwrap_or_default();
    (field.trim_start_matches('.'), rest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn column(path: &str, ty: &str) -> CustomResourceColumnDefinition {
        CustomResourceColumnDefinition {
            name: path.to_owned(),
            type_: ty.to_owned(),
            json_path: path.to_owned(),
            ..Default::default()
        }
    }

    fn row(columns: Vec<CustomResourceColumnDefinition>, object: &Value) -> Value {
        let object = object.to_string();
        let now = Timestamp::from_second(90).unwrap();
        let columns = Columns::new(columns).unwrap();
        let row = columns.row(
            object.as_bytes(),
            MetaVersion::V1,
            IncludeObject::Metadata,
            now,
        );
        serde_json::to_value(row.unwrap()).unwrap()
    }

    fn object() -> Value {
        json!({
            "metadata": {"name": "x", "creationTimestamp": "1970-01-01T00:00:00Z", "labels": {"a.b/c": "d"}},
            "spec": {"type": "Bound"},
            "status": {"active": 0, "conditions": [{"type": "Other", "status": "False"}, {"type": "Bound", "status": "True"}]},
        })
    }

    #[test]
    fn cells_have_the_declared_paths_and_types() {
        let columns = vec![
            column(".status.active", "integer"),
            column(r#".status.conditions[?(@.type=="Bound")].status"#, "string"),
            column(".status.absent", "string"),
            column(".metadata.creationTimestamp", "date"),
            column(".status.active", "date"),
            column(".status.active", "string"),
            column(".spec", "string"),
        ];
        let row = row(columns, &object());
        assert_eq!(
            row["cells"],
            json!([
                "x",
                0,
                "True",
                null,
                "90s",
                "<invalid>",
                "0",
                r#"{"type":"Bound"}"#
            ])
        );
        assert_eq!(row["object"]["kind"], "PartialObjectMetadata");
        assert_eq!(row["object"]["metadata"], object()["metadata"]);
    }

    #[test]
    fn a_cell_has_the_first_value_that_its_path_selects_in_the_whole_object() {
        let object = object();
        for path in [
            ".status.conditions[1].type",
            ".status.conditions[*].type",
            ".status.conditions[?(@.type==$.spec.type)].status",
            ".status..type",
            "..name",
            ".spec.*",
            ".metadata.labels['a.b/c']",
            "['spec'].type",
            ".status.absent[0]",
        ] {
            let parsed = JsonPath::parse(&format!("${path}")).unwrap();
            let expected = parsed.query(&object).first().unwrap_or(&Value::Null);
            let row = row(vec![column(path, "string")], &object);
            assert_eq!(&row["cells"][1], expected, "{path}");
        }
    }

    #[test]
    fn an_invalid_path_is_refused() {
        assert!(Columns::new(vec![column(".status[", "string")]).is_err());
    }
}
