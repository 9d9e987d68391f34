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
    validation_with(admission, request, |is_delete| {
        options(authorized, is_delete, max_values)
    })
}

/// Like [`validation`], for a caller that builds the options itself. `options` is called only if a policy or webhook can
/// match, and its argument says whether the request deletes.
pub(super) fn validation_with(
    admission: &Arc<ValidatingAdmission>,
    request: &ResourceRequest,
    options: impl FnOnce(bool) -> Map<String, Value>,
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
    let is_delete = operations == [Operation::Delete];
    Some(Box::new(Validation {
        admission: Arc::clone(admission),
        subresource: request.subresource.clone(),
        options: options(is_delete),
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

/// The options of a request, as policies and webhooks see them. The handler refuses invalid ones before admission.
fn options(request: &AuthorizedRequest, is_delete: bool, max_values: usize) -> Map<String, Value> {
    let names: &[&str] = if is_delete {
        &DELETE_OPTIONS
    } else {
        &WRITE_OPTIONS
    };
    // The options of a delete are in its body, if it has one. All others are in the query.
    let has_options_in_body = is_delete && !request.body.is_empty();
    let body = body_format(&request.parts.headers)
        .ok()
        .filter(|_| has_options_in_body)
        .and_then(|format| decode(&request.body, format, max_values).ok());
    let option = |name: &str| match &body {
        Some(body) => body
            .value
            .get(name)
            .filter(|value| !value.is_null())
            .cloned(),
        None => option_from_query(&request.info.query, name),
    };
    names
        .iter()
        .filter_map(|&name| Some((name.to_owned(), option(name)?)))
        .collect()
}
