//! Reads objects from YAML or JSON as kubectl does, and checks them as the API server would.

use anyhow::{Context as _, bail};
use kube::core::ObjectMeta;
use kube::core::cel::{ErrorKind, ValidationErrors, Validator};
use kube::{CustomResourceExt, Resource};
use regex::Regex;
use runtime_kit::text_file;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Number, Value, json};

/// The prefix of the CEL rules that apply only if a field that may be a percentage holds a number. Our CEL library has no
/// `type()`, so `check_rules_for_numbers` strips the prefix and evaluates the rest.
const ONLY_FOR_NUMBERS: &str = "type(self) != int || ";

/// Reads the objects of a kind from a file that may have others, too.
pub(super) fn parse<K>(file: &[u8]) -> anyhow::Result<Vec<K>>
where
    K: Resource<DynamicType = ()> + CustomResourceExt + DeserializeOwned + Serialize,
{
    let text = text_file::decode_yaml(file)?;
    let documents: Vec<Value> = serde_saphyr::from_str_multiple(&text)?;
    let kind = K::kind(&());
    let objects = documents
        .iter()
        .flat_map(|document| match document["items"].as_array() {
            Some(items) => items.iter().collect(),
            None => vec![document],
        });
    let (of_kind, others): (Vec<_>, Vec<_>) = objects.partition(|object| object["kind"] == *kind);
    if of_kind.is_empty() {
        let mut kinds: Vec<_> = others
            .iter()
            .filter_map(|object| object["kind"].as_str())
            .collect();
        kinds.sort_unstable();
        kinds.dedup();
        match &kinds[..] {
            [] => bail!("no object in it has the line \"kind: {kind}\""),
            kinds => bail!("it has only these kinds: {}", kinds.join(", ")),
        }
    }
    of_kind
        .into_iter()
        .map(|object| convert(object.clone()))
        .collect()
}

/// Checks one object against the schema and the rules of its CRD, and parses it.
fn convert<K>(mut object: Value) -> anyhow::Result<K>
where
    K: Resource<DynamicType = ()> + CustomResourceExt + DeserializeOwned + Serialize,
{
    let version = K::api_version(&());
    if object["apiVersion"] != *version {
        bail!("apiVersion is {}: write {version}", object["apiVersion"]);
    }
    let crd = serde_json::to_value(K::crd())?;
    let schema = &crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    remove_nulls(&mut object);
    if let Some(fields) = object.as_object_mut() {
        fields.remove("status");
        let known = ["apiVersion", "kind", "metadata", "spec"];
        if let Some(field) = fields.keys().find(|field| !known.contains(&field.as_str())) {
            bail!("unknown field {field:?}: check its spelling, and whether it belongs into spec");
        }
    }
    check_fields(&object["spec"], &schema["properties"]["spec"], "spec")?;
    let parsed: K = serde_path_to_error::deserialize(&object)?;
    check_metadata(&object["metadata"], parsed.meta())?;
    // The CEL rules rely on default values, so they get the parsed object, in which those are filled in.
    let complete = serde_json::to_value(&parsed)?;
    check_rules(Validator::new().validate(schema, &complete, None))?;
    Ok(parsed)
}

/// Removes the fields without a value, which the API server treats as left out.
fn remove_nulls(value: &mut Value) {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    } else if let Some(items) = value.as_array_mut() {
        items.iter_mut().for_each(remove_nulls);
    }
}

/// Checks the metadata, which the schema does not describe. A field is unknown if parsing has
/// dropped it.
fn check_metadata(written: &Value, parsed: &ObjectMeta) -> anyhow::Result<()> {
    let known = serde_json::to_value(parsed)?;
    let mut fields = written.as_object().into_iter().flatten();
    if let Some((field, _)) = fields.find(|(field, _)| known.get(field).is_none()) {
        bail!("unknown field \"metadata.{field}\": check its spelling and its indentation");
    }
    if parsed.name.is_none() && parsed.generate_name.is_none() {
        bail!("metadata.name is missing");
    }
    Ok(())
}

/// Checks names, ranges, lengths and patterns. Wrong types are found when the value is parsed.
fn check_fields(value: &Value, schema: &Value, path: &str) -> anyhow::Result<()> {
    match value {
        Value::Object(fields) => check_object(fields, schema, path),
        Value::Array(items) => check_list(items, schema, path),
        Value::String(text) => check_text(text, schema, path),
        Value::Number(number) => {
            check_number(number, schema, path)?;
            check_rules_for_numbers(value, schema, path)
        },
        Value::Null | Value::Bool(_) => Ok(()),
    }
}

fn check_object(fields: &Map<String, Value>, schema: &Value, path: &str) -> anyhow::Result<()> {
    let Some(known) = schema["properties"].as_object() else {
        return Ok(());
    };
    for (name, field) in fields {
        let field_path = format!("{path}.{name}");
        let Some(field_schema) = known.get(name) else {
            let names: Vec<_> = known.keys().map(String::as_str).collect();
            bail!(
                "unknown field {field_path:?}: write one of {}",
                names.join(", ")
            );
        };
        check_fields(field, field_schema, &field_path)?;
    }
    Ok(())
}

fn check_list(items: &[Value], schema: &Value, path: &str) -> anyhow::Result<()> {
    check_length(path, items.len(), &schema["minItems"], &schema["maxItems"])?;
    for (index, item) in items.iter().enumerate() {
        check_fields(item, &schema["items"], &format!("{path}[{index}]"))?;
        // In a list that has a key field, such as `name`, each value of that field must be unique.
        if let Some(key) = schema["x-kubernetes-list-map-keys"][0].as_str()
            && let Some(name) = item.get(key)
            && items[..index].iter().any(|other| other[key] == *name)
        {
            bail!("{path} has the {key} {name} twice: give each its own");
        }
    }
    Ok(())
}

fn check_text(text: &str, schema: &Value, path: &str) -> anyhow::Result<()> {
    let length = text.chars().count();
    check_length(path, length, &schema["minLength"], &schema["maxLength"])?;
    if let Some(pattern) = schema["pattern"].as_str()
        && !Regex::new(pattern)?.is_match(text)
    {
        bail!("{path} is {text:?}: it must match {pattern}");
    }
    Ok(())
}

fn check_number(number: &Number, schema: &Value, path: &str) -> anyhow::Result<()> {
    let found = number.as_f64().unwrap_or_default();
    check_range(path, found, &schema["minimum"], &schema["maximum"])?;
    if schema["x-kubernetes-int-or-string"] == true && !number.is_i64() {
        bail!("{path} is {number}: write a whole number, or put it in quotes");
    }
    Ok(())
}

fn check_length(path: &str, length: usize, least: &Value, most: &Value) -> anyhow::Result<()> {
    let found = f64::from(u32::try_from(length)?);
    check_range(&format!("the length of {path}"), found, least, most)
}

/// Checks a number against two limits of a schema. A limit that the schema does not have is null.
fn check_range(what: &str, found: f64, least: &Value, most: &Value) -> anyhow::Result<()> {
    if let Some(least) = least.as_f64()
        && found < least
    {
        bail!("{what} is {found}: it must be at least {least}");
    }
    if let Some(most) = most.as_f64()
        && found > most
    {
        bail!("{what} is {found}: it may be at most {most}");
    }
    Ok(())
}

/// Checks the rules of a field that may be a number or a percentage, for a value that is a number.
fn check_rules_for_numbers(number: &Value, schema: &Value, path: &str) -> anyhow::Result<()> {
    let rules = schema["x-kubernetes-validations"].as_array();
    for rule in rules.into_iter().flatten() {
        let text = rule["rule"].as_str();
        if let Some(rest) = text.and_then(|text| text.strip_prefix(ONLY_FOR_NUMBERS)) {
            let schema =
                json!({"x-kubernetes-validations": [{"rule": rest, "message": rule["message"]}]});
            check_rules(Validator::new().validate(&schema, number, None))
                .with_context(|| format!("{path} is {number}"))?;
        }
    }
    Ok(())
}

/// Fails with the first CEL rule that is broken. It ignores rules that our library cannot evaluate,
/// because `check_fields` and `build_policy` check those fields.
fn check_rules(result: Result<(), ValidationErrors>) -> anyhow::Result<()> {
    let errors = result.map_or_else(ValidationErrors::into_vec, |()| Vec::new());
    let broken = errors
        .into_iter()
        .find(|error| error.kind == ErrorKind::ValidationFailure);
    broken.map_or(Ok(()), |error| Err(error.into()))
}
