//! The patch formats: JSON merge patch (RFC 7386), JSON patch (RFC 6902), and the manifest of a server-side apply.

use http::{HeaderMap, StatusCode};
use json_patch::PatchOperation;
use serde_json::Value;

use super::decode::{Decoded, Format, count_values, decode};
use super::negotiate::content_type;
use crate::error::ApiError;

/// `Content-Type` of each supported format, for OpenAPI and for 415 responses.
pub(crate) const MEDIA_TYPES: &[&str] = &[JSON_PATCH, MERGE_PATCH, APPLY];
const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

/// Most operations in a JSON patch.
const MAX_OPERATIONS: usize = 10_000;

/// The limit on the bytes that all `copy` operations of a patch may add, like kube-apiserver's `JSONPatchMaxCopyBytes`.
/// It is needed because each copy can double the document.
const MAX_COPIED_BYTES: usize = 3 * 1024 * 1024;
/// Deepest nesting of a patched document. serde_json cannot read deeper ones from the store.
const MAX_DEPTH: usize = 127;

/// The format of a patch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatchFormat {
    Json,
    Merge,
    Apply,
}

impl PatchFormat {
    /// The format that `Content-Type` names.
    ///
    /// # Errors
    /// 415 for any other.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Self, ApiError> {
        match content_type(headers).as_str() {
            JSON_PATCH => Ok(Self::Json),
            MERGE_PATCH => Ok(Self::Merge),
            APPLY => Ok(Self::Apply),
            _ => Err(ApiError::unsupported_media_type(MEDIA_TYPES)),
        }
    }
}

/// Decodes the body of a server-side apply, which is YAML or JSON.
///
/// # Errors
/// 400 when it is not an object, 413 when it has more than `max_values` values.
pub(crate) fn decode_manifest(body: &[u8], max_values: usize) -> Result<Decoded, ApiError> {
    let manifest = match decode(body, Format::Json, max_values) {
        Err(error) if !is_too_large(&error) => decode(body, Format::Yaml, max_values),
        as_json => as_json,
    };
    let why = match manifest {
        Ok(manifest) if manifest.value.is_object() => return Ok(manifest),
        Ok(_) => "it is not an object".to_owned(),
        Err(error) if is_too_large(&error) => return Err(error),
        Err(error) => error.to_string(),
    };
    Err(ApiError::bad_request(format!("error decoding YAML: {why}")))
}

fn is_too_large(error: &ApiError) -> bool {
    error.code() == StatusCode::PAYLOAD_TOO_LARGE
}

/// A decoded patch.
#[derive(Debug)]
pub(crate) enum Patch {
    /// RFC 7386.
    Merge(Decoded),
    /// RFC 6902.
    Json(json_patch::Patch),
}

impl Patch {
    /// Changes `document`.
    ///
    /// # Errors
    /// 422 when an operation fails, 413 when the patch copies more than `max_values` values. Then `document` may be partly
    /// changed.
    pub(crate) fn apply(&self, document: &mut Value, max_values: usize) -> Result<(), ApiError> {
        match self {
            Self::Merge(patch) => json_patch::merge(document, &patch.value),
            Self::Json(patch) => apply(document, patch, max_values)?,
        }
        Ok(())
    }
}

/// Decodes the body of a JSON patch.
///
/// # Errors
/// 400 when the body is not a JSON patch, 413 when it has too many operations or values.
pub(crate) fn decode_json_patch(
    body: &[u8],
    max_values: usize,
) -> Result<json_patch::Patch, ApiError> {
    // This first parse only checks the number of values. Syntax errors are left to the second one, which describes them
    // better.
    if let Err(error) = decode(body, Format::Json, max_values)
        && is_too_large(&error)
    {
        return Err(error);
    }
    let patch: json_patch::Patch = serde_json::from_slice(body)
        .map_err(|e| ApiError::bad_request(format!("invalid JSON patch: {e}")))?;
    let operations = patch.0.len();
    if operations > MAX_OPERATIONS {
        return Err(ApiError::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "RequestEntityTooLarge",
            format!(
                "Request entity too large: The allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {operations}"
            ),
        ));
    }
    Ok(patch)
}

/// Applies the operations of a JSON patch in their order.
///
/// # Errors
/// 422 for an operation that fails, copies too much or nests too deep. Then `document` is partly changed.
fn apply(
    document: &mut Value,
    patch: &json_patch::Patch,
    max_values: usize,
) -> Result<(), ApiError> {
    let mut copied_bytes = 0;
    let mut copied_values = 0;
    // `depth` is an upper bound of the document's depth. The exact depth is computed only when the bound exceeds the limit.
    let mut depth = depth_of(document);
    for (index, operation) in patch.0.iter().enumerate() {
        if let PatchOperation::Copy(copy) = operation
            && let Some(value) = document.pointer(copy.from.as_str())
        {
            copied_values += count_values(value);
            if copied_values > max_values {
                return Err(ApiError::too_many_values(max_values));
            }
            copied_bytes += value.to_string().len();
            if copied_bytes > MAX_COPIED_BYTES {
                return Err(refused(&format!(
                    "Unable to complete the copy, the accumulated size increase of copy is {copied_bytes}, exceeding the limit {MAX_COPIED_BYTES}"
                )));
            }
        }
        json_patch::patch_unsafe(document, std::slice::from_ref(operation))
            .map_err(|error| refused(&format!("operation {index} failed: {}", error.kind)))?;
        depth = depth.max(depth_after(operation, depth));
        if depth > MAX_DEPTH {
            depth = depth_of(document);
        }
        if depth > MAX_DEPTH {
            let why = format!("operation {index} nests deeper than {MAX_DEPTH}");
            return Err(refused(&why));
        }
    }
    Ok(())
}

fn refused(why: &str) -> ApiError {
    ApiError::new(
        StatusCode::UNPROCESSABLE_ENTITY,
        "Invalid",
        format!("the server rejected our request due to an error in our request: {why}"),
    )
    .with_empty_details()
}

/// An upper bound of the depth that an operation can produce in a document of depth `before`.
fn depth_after(operation: &PatchOperation, before: usize) -> usize {
    // A value at `from` has at most `before - from.count()` levels, and is put `to.count()` levels deep.
    let moved = |from: &json_patch::jsonptr::Pointer, to: &json_patch::jsonptr::Pointer| {
        to.count() + before.saturating_sub(from.count())
    };
    match operation {
        PatchOperation::Add(add) => add.path.count() + depth_of(&add.value),
        PatchOperation::Replace(replace) => replace.path.count() + depth_of(&replace.value),
        PatchOperation::Move(moving) => moved(&moving.from, &moving.path),
        PatchOperation::Copy(copy) => moved(&copy.from, &copy.path),
        PatchOperation::Remove(_) | PatchOperation::Test(_) => 0,
    }
}

/// Levels of nested lists and objects. Recursive, so `value` must not be much deeper than [`MAX_DEPTH`].
fn depth_of(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth_of).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth_of).max().unwrap_or(0),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(operations: &[Value]) -> json_patch::Patch {
        serde_json::from_value(json!(operations)).unwrap()
    }

    fn patched(document: Value, operations: &[Value]) -> Result<Value, String> {
        let mut document = document;
        apply(&mut document, &read(operations), usize::MAX)
            .map(|()| document)
            .map_err(|refusal| refusal.to_string())
    }

    /// Each operation copies the whole list into itself: forty of them would exhaust the memory.
    #[test]
    fn copies_that_double_the_document_are_refused() {
        let copies: Vec<_> = (0..40)
            .map(|i| json!({"op": "copy", "from": "/a", "path": format!("/a/{i}")}))
            .collect();
        let refusal = patched(json!({"a": {"x": "y".repeat(1000)}}), &copies).unwrap_err();
        assert!(refusal.contains("exceeding the limit 3145728"), "{refusal}");
    }

    #[test]
    fn the_limit_counts_all_copies_together() {
        let copy = |i| json!({"op": "copy", "from": "/a", "path": format!("/b{i}")});
        // Each copy adds 1 MiB and two quotes, so the third one exceeds the limit of 3 MiB.
        let document = || json!({"a": "x".repeat(1024 * 1024)});
        assert!(patched(document(), &[copy(1), copy(2)]).is_ok());
        assert!(patched(document(), &[copy(1), copy(2), copy(3)]).is_err());
    }

    /// Three short operations wrap the document in one more object.
    #[test]
    fn moves_that_nest_too_deep_are_refused() {
        let wrap = [
            json!({"op": "add", "path": "/b", "value": {}}),
            json!({"op": "move", "from": "/a", "path": "/b/a"}),
            json!({"op": "move", "from": "/b", "path": "/a"}),
        ];
        let times = |n: usize| wrap.iter().cycle().take(3 * n).cloned().collect::<Vec<_>>();
        assert!(patched(json!({"a": {}}), &times(100)).is_ok());
        let refusal = patched(json!({"a": {}}), &times(3000)).unwrap_err();
        assert!(refusal.contains("nests deeper than 127"), "{refusal}");
    }

    #[test]
    fn many_moves_in_a_flat_document_are_accepted() {
        let members: serde_json::Map<_, _> =
            (0..500).map(|i| (format!("a{i}"), json!(i))).collect();
        let moves: Vec<_> = (0..500)
            .map(|i| json!({"op": "move", "from": format!("/a{i}"), "path": format!("/b/c/a{i}")}))
            .collect();
        let mut document = Value::Object(members);
        document["b"] = json!({"c": {}});
        let document = patched(document, &moves).unwrap();
        assert_eq!(document["b"]["c"]["a499"], 499);
    }

    #[test]
    fn the_error_names_the_operation_that_failed() {
        let operations = [
            json!({"op": "test", "path": "/a", "value": 1}),
            json!({"op": "remove", "path": "/b"}),
        ];
        let refusal = patched(json!({"a": 1}), &operations).unwrap_err();
        assert!(refusal.contains("operation 1 failed"), "{refusal}");
    }
}
