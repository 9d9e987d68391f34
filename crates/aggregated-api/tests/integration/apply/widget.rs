//! The made-up kind `Widget` for the tests of server-side apply. Its schema has a field for each way to
//! merge: atomic and granular maps, lists that are atomic, sets or maps, and free JSON. It has two
//! equal versions, and keeps its JSON as it is, like a custom resource.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

fn schema() -> Value {
    let text = json!({"type": "string"});
    let number = json!({"type": "integer"});
    let map_of = |values: &Value| json!({"type": "object", "additionalProperties": values});
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let list_by = |keys: &[&str], properties: Value| {
        json!({
            "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": keys,
            "items": {"type": "object", "required": [keys[0]], "properties": properties},
        })
    };
    let spec = object(json!({
        "text": text,
        "count": {"type": "integer", "default": 3, "maximum": 9},
        "port": {"x-kubernetes-int-or-string": true},
        "inner": object(json!({"a": text, "b": number})),
        "pair": {"type": "object", "x-kubernetes-map-type": "atomic", "properties": {"a": text, "b": number}},
        "env": map_of(&text),
        "groups": map_of(&object(json!({"a": text, "b": number}))),
        "args": {"type": "array", "items": text},
        "tags": {"type": "array", "x-kubernetes-list-type": "set", "items": text},
        "ports": list_by(&["port", "protocol"], json!({
            "port": number, "protocol": {"type": "string", "default": "TCP"}, "name": text, "env": map_of(&text),
        })),
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    }));
    let status = object(json!({
        "phase": text,
        "conditions": list_by(&["type"], json!({"type": text, "reason": text})),
    }));
    json!({"type": "object", "required": ["spec"], "properties": {"spec": spec, "status": status}})
}

/// Serialises a value with sorted keys, because equal objects must be stored as the same bytes.
fn sorted<S: Serializer>(value: &Value, serializer: S) -> Result<S::Ok, S::Error> {
    let mut value = value.clone();
    value.sort_all_objects();
    value.serialize(serializer)
}

#[derive(Clone, Debug, Serialize, serde::Deserialize)]
pub(crate) struct Status(#[serde(serialize_with = "sorted")] Value);

macro_rules! widget {
    ($module:ident, $version:literal) => {
        pub(super) mod $module {
            use super::{Status, schema, sorted};

            #[derive(kube::CustomResource, Clone, Debug, serde::Serialize, serde::Deserialize)]
            #[kube(group = "apply.example.com", version = $version, kind = "Widget", namespaced)]
            #[kube(status = "Status", schema = "manual")]
            #[serde(transparent)]
            pub(crate) struct Spec {
                #[serde(serialize_with = "sorted")]
                pub(super) fields: serde_json::Value,
            }

            impl schemars::JsonSchema for Widget {
                fn schema_name() -> std::borrow::Cow<'static, str> {
                    "Widget".into()
                }

                fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                    schema().try_into().unwrap()
                }
            }
        }
    };
}
widget!(v1, "v1");
widget!(v2, "v2");

impl aggregated_api::registry::Convert<v1::Widget> for v2::Widget {
    fn from_hub(hub: v1::Widget) -> Self {
        let fields = hub.spec.fields;
        Self {
            metadata: hub.metadata,
            spec: v2::Spec { fields },
            status: hub.status,
        }
    }

    fn into_hub(self) -> v1::Widget {
        let fields = self.spec.fields;
        v1::Widget {
            metadata: self.metadata,
            spec: v1::Spec { fields },
            status: self.status,
        }
    }
}

pub(super) fn crd() -> CustomResourceDefinition {
    kube::core::crd::merge_crds(vec![v1::Widget::crd(), v2::Widget::crd()], "v1").unwrap()
}
