//! Checks requests and responses against the API's public description.
//!
//! The description is an extract in Google's discovery format, plus `required` and `nullable` from
//! OpenAPI. `hack/generate/extract-discovery.py` generates the one of Compute Engine; the one of Hetzner
//! Cloud was written by a model from the OpenAPI description.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use regex::Regex;
use serde::Deserialize;
use serde_json::{Map, Value};

/// The part of an API that a fake implements.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Api {
    /// Origin and version of the extract.
    pub source: String,
    /// Revision of the discovery document.
    pub revision: String,
    /// Prefix of all paths.
    pub service_path: String,
    /// Query parameters that every method accepts.
    #[serde(default)]
    pub system_parameters: Vec<String>,
    pub methods: Vec<Method>,
    schemas: BTreeMap<String, Schema>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Method {
    /// Such as `compute.instances.insert`.
    pub id: String,
    pub http_method: String,
    /// Relative to the service path, with parameters in braces.
    pub path: String,
    parameters: BTreeMap<String, Parameter>,
    /// The name of the schema of the request's body, if it has one.
    request: Option<String>,
    /// The name of the schema of the response's body, if it has one.
    response: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Parameter {
    location: String,
    #[serde(default)]
    required: bool,
    #[serde(flatten)]
    constraints: Constraints,
}

/// The values that a parameter or a string may have.
#[derive(Debug, Deserialize)]
struct Constraints {
    #[serde(rename = "type")]
    type_: String,
    format: Option<String>,
    pattern: Option<String>,
    #[serde(rename = "enum")]
    values: Option<Vec<String>>,
    minimum: Option<String>,
    maximum: Option<String>,
    #[expect(dead_code, reason = "part of the notation; no faked method reads it")]
    repeated: Option<bool>,
}

/// The type of a JSON value, in the subset of JSON Schema that the descriptions use.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Schema {
    #[serde(rename = "$ref")]
    reference: Option<String>,
    #[serde(rename = "type")]
    type_: Option<String>,
    format: Option<String>,
    pattern: Option<String>,
    #[serde(rename = "enum")]
    values: Option<Vec<String>>,
    items: Option<Box<Self>>,
    properties: BTreeMap<String, Self>,
    additional_properties: Option<Box<Self>>,
    /// Methods whose requests must have the property.
    required_by: Vec<String>,
    required: Vec<String>,
    nullable: bool,
}

/// A parsed call.
#[derive(Debug)]
pub struct Call<'a> {
    pub method: &'a Method,
    pub parameters: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum RouteError {
    NoSuchMethod,
    /// The method exists, but a parameter is wrong. The text is the error message.
    Wrong(String),
}

impl Api {
    pub fn read(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// Finds the method of a request, and checks its parameters.
    pub fn route<'a>(
        &'a self,
        verb: &str,
        path: &str,
        query: &[(String, String)],
    ) -> Result<Call<'a>, RouteError> {
        let mut call = self
            .find_method(verb, path)
            .ok_or(RouteError::NoSuchMethod)?;
        self.add_query(&mut call, query)?;
        check_parameters(&call)?;
        Ok(call)
    }

    /// Returns the call for this verb and path, with only the parameters in the path.
    fn find_method(&self, verb: &str, path: &str) -> Option<Call<'_>> {
        let method_path = path.strip_prefix('/')?.strip_prefix(&self.service_path)?;
        for method in &self.methods {
            if method.http_method == verb
                && let Some(parameters) = match_path(&method.path, method_path)
            {
                return Some(Call { method, parameters });
            }
        }
        None
    }

    /// Adds the parameters of a query to a call. Its method must declare each, and each may come once.
    fn add_query(&self, call: &mut Call<'_>, query: &[(String, String)]) -> Result<(), RouteError> {
        for (name, value) in query {
            if self.system_parameters.contains(name) {
                continue;
            }
            let declared = call.method.parameters.get(name);
            if declared.is_none_or(|parameter| parameter.location != "query") {
                return Err(RouteError::Wrong(format!(
                    "Unknown name \"{name}\": Cannot bind query parameter."
                )));
            }
            let earlier = call.parameters.insert(name.clone(), value.clone());
            if earlier.is_some() {
                return Err(RouteError::Wrong(format!("{name} is given twice")));
            }
        }
        Ok(())
    }

    pub fn check_request(&self, method: &Method, body: Option<&Value>) -> Result<(), String> {
        match (&method.request, body) {
            (None, None) => Ok(()),
            (None, Some(_)) => Err("this method takes no body".into()),
            (Some(_), None) => Err("this method needs a body".into()),
            (Some(name), Some(body)) => {
                self.check_named(name, body, "")?;
                let schema = self.schemas.get(name);
                let properties = schema.into_iter().flat_map(|schema| &schema.properties);
                for (property, property_schema) in properties {
                    if property_schema.required_by.contains(&method.id)
                        && body.get(property).is_none()
                    {
                        return Err(format!("Required field '{property}' not specified"));
                    }
                }
                Ok(())
            },
        }
    }

    pub fn check_response(&self, method: &Method, body: &Value) -> Result<(), String> {
        match &method.response {
            Some(name) => self.check_named(name, body, ""),
            None => Err("this method answers without a body".into()),
        }
    }

    fn check_named(&self, name: &str, value: &Value, at: &str) -> Result<(), String> {
        let schema = self
            .schemas
            .get(name)
            .ok_or_else(|| format!("the extract lacks the schema {name}"))?;
        self.check(schema, value, at)
    }

    /// Checks a value against its schema. `at` is the path of the value, for error messages.
    fn check(&self, schema: &Schema, value: &Value, at: &str) -> Result<(), String> {
        if schema.nullable && value.is_null() {
            return Ok(());
        }
        if let Some(name) = &schema.reference {
            return self.check_named(name, value, at);
        }
        match (schema.type_.as_deref().unwrap_or("any"), value) {
            ("any", _) | ("boolean", Value::Bool(_)) | ("number", Value::Number(_)) => Ok(()),
            ("string", Value::String(text)) => {
                let constraints = Constraints {
                    type_: "string".into(),
                    format: schema.format.clone(),
                    pattern: schema.pattern.clone(),
                    values: schema.values.clone(),
                    minimum: None,
                    maximum: None,
                    repeated: None,
                };
                constraints
                    .check(text)
                    .map_err(|what| format!("Invalid value at '{at}': {what}"))
            },
            ("integer", Value::Number(number)) if number.is_i64() || number.is_u64() => Ok(()),
            ("array", Value::Array(items)) => {
                let Some(item_schema) = &schema.items else {
                    return Ok(());
                };
                items
                    .iter()
                    .enumerate()
                    .try_for_each(|(n, item)| self.check(item_schema, item, &format!("{at}[{n}]")))
            },
            ("object", Value::Object(fields)) => self.check_object(schema, fields, at),
            (type_, _) => Err(format!(
                "Invalid value at '{at}': want {type_}, found {value}"
            )),
        }
    }

    /// Checks that an object has all required fields and no unknown ones, and checks each field.
    fn check_object(
        &self,
        schema: &Schema,
        fields: &Map<String, Value>,
        at: &str,
    ) -> Result<(), String> {
        let missing = schema
            .required
            .iter()
            .find(|name| !fields.contains_key(*name));
        if let Some(name) = missing {
            return Err(format!("Required field '{name}' is missing at '{at}'"));
        }
        for (name, field) in fields {
            let field_path = if at.is_empty() {
                name.clone()
            } else {
                format!("{at}.{name}")
            };
            let declared = schema.properties.get(name);
            let Some(field_schema) = declared.or(schema.additional_properties.as_deref()) else {
                return Err(format!(
                    "Invalid JSON payload received. Unknown name \"{name}\" at '{at}': Cannot find field."
                ));
            };
            self.check(field_schema, field, &field_path)?;
        }
        Ok(())
    }
}

impl Constraints {
    fn check(&self, text: &str) -> Result<(), String> {
        let Self {
            type_,
            format,
            pattern,
            values,
            minimum,
            maximum,
            repeated: _,
        } = self;
        let fits = match (type_.as_str(), format.as_deref()) {
            (_, Some("uint64")) => text.parse::<u64>().is_ok(),
            (_, Some("int64")) => text.parse::<i64>().is_ok(),
            (_, Some("uint32")) => text.parse::<u32>().is_ok(),
            (_, Some("int32")) => text.parse::<i32>().is_ok(),
            (_, Some("byte")) => STANDARD.decode(text).is_ok() || URL_SAFE.decode(text).is_ok(),
            (_, Some("google-datetime")) => text.parse::<jiff::Timestamp>().is_ok(),
            ("boolean", _) => text.parse::<bool>().is_ok(),
            (_, _) => true,
        };
        if !fits {
            let wanted = format.as_deref().unwrap_or(type_);
            return Err(format!("{text:?} is not a valid {wanted}"));
        }
        if let Some(values) = values
            && !values.iter().any(|value| value == text)
        {
            return Err(format!("{text:?} is not one of {values:?}"));
        }
        if let Some(pattern) = pattern {
            let whole = Regex::new(&format!("^(?:{pattern})$")).map_err(|e| e.to_string())?;
            if !whole.is_match(text) {
                return Err(format!(
                    "Must be a match of regex '{pattern}', found {text:?}"
                ));
            }
        }
        let parse_limit = |limit: Option<&str>| limit?.parse::<i64>().ok();
        let lowest = parse_limit(minimum.as_deref()).unwrap_or(i64::MIN);
        let highest = parse_limit(maximum.as_deref()).unwrap_or(i64::MAX);
        if let Ok(number) = text.parse::<i64>()
            && !(lowest..=highest).contains(&number)
        {
            return Err(format!("{text:?} is out of range"));
        }
        Ok(())
    }
}

/// Checks that a call has all required parameters, and that their values are allowed.
fn check_parameters(call: &Call<'_>) -> Result<(), RouteError> {
    for (name, parameter) in &call.method.parameters {
        match call.parameters.get(name) {
            Some(value) => parameter
                .constraints
                .check(value)
                .map_err(|what| RouteError::Wrong(format!("parameter {name}: {what}")))?,
            None if parameter.required => {
                return Err(RouteError::Wrong(format!(
                    "Required parameter: {name} not specified"
                )));
            },
            None => {},
        }
    }
    Ok(())
}

/// Returns the parameters if the path matches the template.
fn match_path(template: &str, path: &str) -> Option<BTreeMap<String, String>> {
    let mut parameters = BTreeMap::new();
    let mut parts = path.split('/');
    for wanted in template.split('/') {
        let part = parts.next()?;
        let name = wanted.strip_prefix('{').and_then(|w| w.strip_suffix('}'));
        match name {
            Some(name) if !part.is_empty() => {
                parameters.insert(name.to_owned(), part.to_owned());
            },
            None if wanted == part => {},
            Some(_) | None => return None,
        }
    }
    parts.next().is_none().then_some(parameters)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn api() -> Api {
        Api::read(include_str!("../data/compute-v1.json")).unwrap()
    }

    const INSTANCES: &str = "/compute/v1/projects/p/zones/z-1/instances";

    fn query(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn a_request_is_matched_by_verb_and_path() {
        let api = api();
        let call = api
            .route(
                "GET",
                &format!("{INSTANCES}/17"),
                &query(&[("$alt", "json")]),
            )
            .unwrap();
        assert_eq!(call.method.id, "compute.instances.get");
        assert_eq!(call.parameters["instance"], "17");
        for (verb, path) in [
            ("PUT", INSTANCES),
            ("GET", "/compute/v1/projects/p"),
            ("GET", "/compute/beta/projects/p/zones/z-1/instances"),
        ] {
            let refused = api.route(verb, path, &[]).unwrap_err();
            assert_eq!(refused, RouteError::NoSuchMethod, "{verb} {path}");
        }
    }

    #[test]
    fn unknown_parameters_are_refused() {
        let api = api();
        for (verb, path, pairs) in [
            ("GET", INSTANCES, query(&[("labels", "x")])),
            ("GET", INSTANCES, query(&[("maxResults", "many")])),
            ("GET", INSTANCES, query(&[("filter", "a"), ("filter", "b")])),
            ("GET", "/compute/v1/projects/p/zones/Z/instances", vec![]),
        ] {
            let refused = api.route(verb, path, &pairs);
            assert!(
                matches!(refused, Err(RouteError::Wrong(_))),
                "{path} {pairs:?}"
            );
        }
    }

    #[test]
    fn bodies_are_checked_completely() {
        let api = api();
        let insert = api.route("POST", INSTANCES, &[]).unwrap().method;
        let good = json!({
            "name": "a",
            "labels": {"any": "thing"},
            "disks": [{"boot": true, "initializeParams": {"diskSizeGb": "10"}}],
            "networkInterfaces": [{"accessConfigs": [{"type": "ONE_TO_ONE_NAT"}]}],
        });
        api.check_request(insert, Some(&good)).unwrap();
        for (case, body) in [
            ("no name", json!({})),
            ("unknown field", json!({"name": "a", "colour": "red"})),
            (
                "unknown nested field",
                json!({"name": "a", "disks": [{"initializeParams": {"size": "10"}}]}),
            ),
            (
                "64-bit integer as a number",
                json!({"name": "a", "disks": [{"initializeParams": {"diskSizeGb": 10}}]}),
            ),
            (
                "value outside of an enumeration",
                json!({"name": "a", "networkInterfaces": [{"accessConfigs": [{"type": "NAT"}]}]}),
            ),
            ("list for an object", json!({"name": "a", "labels": []})),
            (
                "label that is no text",
                json!({"name": "a", "labels": {"n": 1}}),
            ),
        ] {
            assert!(api.check_request(insert, Some(&body)).is_err(), "{case}");
        }
        assert!(api.check_request(insert, None).is_err());
    }
}
