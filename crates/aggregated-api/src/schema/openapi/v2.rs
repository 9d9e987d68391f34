//! Converts the schemas and paths of an OpenAPI v3 document to their form in OpenAPI v2.

use serde_json::{Map, Value, json};

use super::walk::visit;

/// Converts a schema. Removes what v2 does not have, and the defaults, as kube-apiserver does
/// (`k8s.io/apiserver/pkg/server/routes/openapi.go`).
pub(super) fn downgrade(schema: &mut Value) {
    visit(schema, &|node| {
        for keyword in ["nullable", "default", "anyOf", "oneOf", "not"] {
            node.remove(keyword);
        }
        // A node that keeps unknown fields must not list its properties. Clients that validate with v2, such as kubectl
        // for a List, would refuse every field that `properties` does not name.
        let keeps_unknown =
            node.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true));
        if keeps_unknown && node.contains_key("properties") {
            node.remove("properties");
            node.remove("required");
            node.remove("type");
        }
        // An `allOf` only wraps a reference, which moves back into the node.
        let all_of = node.remove("allOf");
        if let Some(Value::Array(all)) = all_of
            && let Some(Value::Object(first)) = all.into_iter().next()
        {
            node.extend(first);
        }
        if let Some(Value::String(reference)) = node.get_mut("$ref") {
            *reference = reference.replace("#/components/schemas/", "#/definitions/");
        }
    });
}

/// Converts a path with its parameters and operations.
pub(super) fn downgrade_path(item: &mut Value) {
    let Value::Object(item) = item else {
        return;
    };
    for value in item.values_mut() {
        if let Value::Array(parameters) = value {
            downgrade_parameters(parameters);
        } else if let Value::Object(operation) = value {
            downgrade_operation(operation);
        }
    }
}

/// Converts an operation. In v2, the request body is a parameter, and the media types are listed beside the schemas.
fn downgrade_operation(operation: &mut Map<String, Value>) {
    let body = operation.remove("requestBody");
    if let Some(Value::Array(parameters)) = operation.get_mut("parameters") {
        downgrade_parameters(parameters);
        if let Some((_, mut schema)) = body.as_ref().and_then(media_types_and_schema) {
            downgrade(&mut schema);
            parameters.push(json!({"name": "body", "in": "body", "schema": schema}));
        }
    }
    if let Some((media, _)) = body.as_ref().and_then(media_types_and_schema) {
        operation.insert("consumes".to_owned(), media);
    }
    operation.insert(
        "produces".to_owned(),
        json!(["application/json", "application/yaml"]),
    );
    operation.insert("schemes".to_owned(), json!(["https"]));
    if let Some(Value::Object(responses)) = operation.get_mut("responses") {
        for response in responses.values_mut().filter_map(Value::as_object_mut) {
            if let Some((_, mut schema)) = media_types_and_schema(&Value::Object(response.clone()))
            {
                downgrade(&mut schema);
                response.remove("content");
                response.insert("schema".to_owned(), schema);
            }
        }
    }
}

/// Media types and schema of a request or response.
fn media_types_and_schema(body: &Value) -> Option<(Value, Value)> {
    let content = body.get("content")?.as_object()?;
    let media = content.keys().collect::<Vec<_>>();
    let schema = content.values().next()?.get("schema")?.clone();
    Some((json!(media), schema))
}

/// Moves the fields of each parameter's schema into the parameter itself, where v2 has them.
fn downgrade_parameters(parameters: &mut [Value]) {
    for parameter in parameters.iter_mut().filter_map(Value::as_object_mut) {
        if let Some(Value::Object(schema)) = parameter.remove("schema") {
            parameter.extend(schema);
        }
    }
}
