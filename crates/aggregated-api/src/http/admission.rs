//! Decides whether the cluster's admission policies and webhooks have to check a request.
//!
//! If so, it collects the request's options, such as `dryRun`, which they see as `request.options`.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::request::ResourceRequest;
use super::router::AuthorizedRequest;
use crate::admission::request::{Operation, Target};
use crate::admission::{ValidatingAdmission, Validation};
use crate::codec::decode::decode;
use crate::codec::negotiate::body_format;
use crate::options::Query;

const WRITE_OPTIONS: [&str; 3] = ["dryRun", "fieldManager", "fieldValidation"];
const DELETE_OPTIONS: [&str; 5] = [
    "dryRun",
    "gracePeriodSeconds",
    "orphanDependents",
    "preconditions",
    "propagationPolicy",
];

/// Builds the [`Validation`] that will check the request's writes against the policies and webhooks. Returns `None` if none
/// of them can match the request. `max_values` limits the number of JSON values in a body.
pub(super) fn validation(
    admission: &Arc<ValidatingAdmission>,
    request: &ResourceRequest,
    authorized: &AuthorizedRequest,
    max_values: usize,
) -> Option<Box<Validation>> {
    validation_with(admission, request, || match request.verb {
        "delete" | "deletecollection" => delete_options(authorized, max_values),
        _ => options_from_query(&authorized.info.query, &WRITE_OPTIONS),
    })
}

/// Like [`validation`], for a caller that builds the options itself. `build_options` is called only if a policy or webhook
/// can match.
pub(super) fn validation_with(
    admission: &Arc<ValidatingAdmission>,
    request: &ResourceRequest,
    build_options: impl FnOnce() -> Map<String, Value>,
) -> Option<Box<Validation>> {
    let operations: &[Operation] = match request.verb {
        "create" => &[Operation::Create],
        "update" => &[Operation::Update],
        // An apply may create the object.
        "patch" => &[Operation::Update, Operation::Create],
        "delete" | "deletecollection" => &[Operation::Delete],
        _ => return None,
    };
    let is_concerned = operations.iter().any(|&operation| {
        admission.concerns(&Target {
            operation,
            group: &request.group,
            resource: &request.resource,
            subresource: &request.subresource,
            namespace: &request.namespace,
        })
    });
    if !is_concerned {
        return None;
    }
    Some(Box::new(Validation {
        admission: Arc::clone(admission),
        subresource: request.subresource.clone(),
        options: build_options(),
    }))
}

/// Converts a parameter of the query to the JSON type that the option has in a body.
fn option_from_query(query: &Query, name: &str) -> Option<Value> {
    let text = query.get(name)?;
    match name {
        "dryRun" => Some(query.all(name).collect()),
        "gracePeriodSeconds" => text.parse::<i64>().ok().map(Value::from),
        // A query cannot have preconditions.
        "preconditions" => None,
        _ if text.is_empty() => None,
        "orphanDependents" => Some(query.flag(name).into()),
        _ => Some(text.into()),
    }
}

/// Those of the options `names` that a query has.
fn options_from_query(query: &Query, names: &[&str]) -> Map<String, Value> {
    let mut options = Map::new();
    for &name in names {
        if let Some(value) = option_from_query(query, name) {
            options.insert(name.to_owned(), value);
        }
    }
    options
}

/// The options of a delete. They are in its body if it has one, and otherwise in the query.
fn delete_options(request: &AuthorizedRequest, max_values: usize) -> Map<String, Value> {
    let Some(body) = decode_body(request, max_values) else {
        return options_from_query(&request.info.query, &DELETE_OPTIONS);
    };
    let mut options = Map::new();
    for name in DELETE_OPTIONS {
        let value = &body[name];
        if !value.is_null() {
            options.insert(name.to_owned(), value.clone());
        }
    }
    options
}

/// Decodes the body. Returns `None` if it is empty or invalid. The handler refuses an invalid one before admission.
fn decode_body(request: &AuthorizedRequest, max_values: usize) -> Option<Value> {
    if request.body.is_empty() {
        return None;
    }
    let format = body_format(&request.parts.headers).ok()?;
    let decoded = decode(&request.body, format, max_values).ok()?;
    Some(decoded.value)
}
