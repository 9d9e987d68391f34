//! Reads and checks the request bodies that are not stored objects: the options of a delete, and the body of a subresource.

use serde_json::Value;

use crate::codec::decode::decode;
use crate::codec::negotiate::body_format;
use crate::error::ApiError;
use crate::options::{DeleteOptions, Query};

/// Reads the options of a delete from its body, or from the query if the body is empty.
pub(super) fn delete_options(
    query: &Query,
    body: &[u8],
    headers: &http::HeaderMap,
    max_values: usize,
) -> Result<DeleteOptions, ApiError> {
    let value = if body.is_empty() {
        None
    } else {
        Some(decode(body, body_format(headers)?, max_values)?.value)
    };
    DeleteOptions::parse(query, value)
}

/// Checks the kind, version and name in the body of a subresource. Each of them may be left out, as Kubernetes allows for
/// `pods/eviction`.
pub(super) fn check_subresource_body(
    body: &Value,
    kind: &str,
    api_version: &str,
    name: &str,
) -> Result<(), ApiError> {
    if let Some(other) = unexpected_text(&body["kind"], kind) {
        return Err(ApiError::bad_request(format!(
            "the object provided is unrecognized (must be of type {kind}): it is of kind {other:?}"
        )));
    }
    if let Some(other) = unexpected_text(&body["apiVersion"], api_version) {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({other}) does not match the expected API version ({api_version})"
        )));
    }
    if unexpected_text(&body["metadata"]["name"], name).is_some() {
        return Err(ApiError::bad_request(format!(
            "name in URL does not match name in {kind} object"
        )));
    }
    Ok(())
}

/// The text of a field, if it is neither empty nor the expected one.
fn unexpected_text<'a>(field: &'a Value, expected: &str) -> Option<&'a str> {
    field
        .as_str()
        .filter(|given| !given.is_empty() && *given != expected)
}
