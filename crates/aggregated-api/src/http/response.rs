//! Encodes responses in the representation that the client has asked for.
//!
//! A representation is a format, such as JSON or YAML, and a view: whole objects, only their metadata, or a table. The
//! cache has objects as compact JSON, so that case is sent without parsing them.

use axum::body::Body;
use axum::response::IntoResponse;
use bytes::{BufMut, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

use crate::codec::decode::Format;
use crate::codec::negotiate::{MetaVersion, Representation, View};
use crate::codec::protobuf;
use crate::error::ApiError;
use crate::registry::entry::Entry;
use crate::registry::read::Page;
use crate::schema::resource_info::ResourceInfo;
use crate::schema::table::{partial_metadata, table};
use crate::store::Revision;

/// What every handler returns.
pub(super) type HandlerResult = Result<Response<Body>, ApiError>;

/// Responds with a body that is already encoded as JSON.
pub(super) fn json_bytes(status: StatusCode, body: Bytes) -> Response<Body> {
    encoded(status, "application/json", body)
}

/// Responds with a body that is already encoded in `media_type`.
fn encoded(status: StatusCode, media_type: &'static str, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
    response
}

/// Responds with a value, in the format that the client has asked for.
///
/// # Errors
/// 500 when it cannot be encoded.
pub(super) fn value(
    status: StatusCode,
    value: &Value,
    representation: Representation,
) -> HandlerResult {
    match representation.format {
        Format::Json if representation.pretty => {
            // Indented JSON has no final newline, as from Go's `MarshalIndent`.
            let mut text = Vec::new();
            let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
            let mut serializer = serde_json::Serializer::with_formatter(&mut text, formatter);
            value.serialize(&mut serializer).map_err(unencodable)?;
            Ok(json_bytes(status, text.into()))
        },
        Format::Json => {
            let mut text = serde_json::to_vec(value).map_err(unencodable)?;
            text.push(b'\n');
            Ok(json_bytes(status, text.into()))
        },
        Format::Yaml => {
            let text = serde_saphyr::to_string(value).map_err(unencodable)?;
            Ok(encoded(status, "application/yaml", text.into()))
        },
        Format::Protobuf => {
            let message = protobuf::encode(value).map_err(unencodable)?;
            Ok(encoded(status, protobuf::MEDIA_TYPE, message))
        },
    }
}

fn unencodable(cause: impl std::fmt::Display) -> ApiError {
    ApiError::internal("the response cannot be encoded", cause)
}

/// Whether the client asks for the format in which the cache has objects and their `v1` metadata.
fn is_compact_json(representation: Representation) -> bool {
    representation.format == Format::Json && !representation.pretty
}

/// Responds with an object.
///
/// # Errors
/// 500 when it cannot be encoded.
pub(super) fn object(
    status: StatusCode,
    entry: &Entry,
    info: &ResourceInfo,
    representation: Representation,
    now: Timestamp,
) -> HandlerResult {
    match representation.view {
        View::Whole if is_compact_json(representation) => {
            Ok(json_bytes(status, with_newline(&entry.body)))
        },
        View::Metadata(MetaVersion::V1) if is_compact_json(representation) => {
            Ok(json_bytes(status, with_newline(&entry.metadata_body())))
        },
        View::Whole => value(status, &entry.value(), representation),
        View::Metadata(version) => {
            let partial = partial_metadata(&entry.value(), version);
            value(status, &partial, representation)
        },
        View::Table(version) => {
            let metadata = list_metadata(entry.revision);
            let rows = vec![entry.value()];
            let columns = &info.columns;
            let include = representation.include;
            let with_definitions = true;
            let table = table(
                version,
                columns,
                rows,
                &metadata,
                include,
                now,
                with_definitions,
            );
            value(status, &table, representation)
        },
    }
}

/// Responds with a page of a list.
///
/// # Errors
/// 500 when it cannot be encoded.
pub(super) fn list(
    page: &Page,
    info: &ResourceInfo,
    representation: Representation,
    now: Timestamp,
) -> HandlerResult {
    let mut metadata = list_metadata(page.revision);
    if let Some(token) = &page.continue_token {
        metadata["continue"] = json!(token);
    }
    if let Some(remaining) = page.remaining {
        metadata["remainingItemCount"] = json!(remaining);
    }
    let entries = page.entries.iter();
    match representation.view {
        View::Whole => {
            let kind = format!("{}List", info.kind);
            let mut list =
                json!({"kind": kind, "apiVersion": info.api_version, "metadata": metadata});
            if is_compact_json(representation) {
                let body = join_items(&list, page, |entry| &entry.body);
                return Ok(json_bytes(StatusCode::OK, body));
            }
            list["items"] = entries.map(|entry| entry.value()).collect();
            value(StatusCode::OK, &list, representation)
        },
        View::Metadata(version) => {
            let kind = "PartialObjectMetadataList";
            let api_version = version.api_version();
            let mut list = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
            if is_compact_json(representation) && version == MetaVersion::V1 {
                let body = join_items(&list, page, Entry::metadata_body);
                return Ok(json_bytes(StatusCode::OK, body));
            }
            list["items"] = entries
                .map(|entry| partial_metadata(&entry.value(), version))
                .collect();
            value(StatusCode::OK, &list, representation)
        },
        View::Table(version) => {
            let rows = entries.map(|entry| entry.value()).collect();
            let with_definitions = true;
            let table = table(
                version,
                &info.columns,
                rows,
                &metadata,
                representation.include,
                now,
                with_definitions,
            );
            value(StatusCode::OK, &table, representation)
        },
    }
}

/// The metadata of a list or table. Objects that are not stored have the revision 0, and no resourceVersion.
fn list_metadata(revision: Revision) -> Value {
    match revision {
        0 => json!({}),
        _ => json!({"resourceVersion": revision.to_string()}),
    }
}

/// Encodes a list. `json_of` returns the JSON of an item, and `list` has all other fields. The items are spliced in before its
/// closing brace.
fn join_items<'a, J: AsRef<[u8]>>(
    list: &Value,
    page: &'a Page,
    json_of: impl Fn(&'a Entry) -> J,
) -> Bytes {
    // The capacity is an estimate: each whole object with a comma, and 256 bytes for the other fields.
    let size: usize = page.entries.iter().map(|entry| entry.body.len() + 1).sum();
    let mut text = BytesMut::with_capacity(size + 256);
    let head = list.to_string();
    text.put_slice(head.strip_suffix('}').unwrap_or(&head).as_bytes());
    text.put_slice(br#","items":["#);
    for (index, entry) in page.entries.iter().enumerate() {
        if index > 0 {
            text.put_u8(b',');
        }
        text.put_slice(json_of(entry).as_ref());
    }
    text.put_slice(b"]}\n");
    text.freeze()
}

fn with_newline(body: &Bytes) -> Bytes {
    let mut line = BytesMut::with_capacity(body.len() + 1);
    line.put_slice(body);
    line.put_u8(b'\n');
    line.freeze()
}

/// Responds with indented JSON, whatever format the client accepts, as `responsewriters.WriteRawJSON` does in Go.
pub(super) fn raw_json(status: StatusCode, value: &Value) -> Response<Body> {
    json_bytes(status, format!("{value:#}").into())
}

/// Responds with a `Status` in JSON. The filter [`response_format`](super::filters::response_format) gets the error from
/// the extensions, and converts the body to the format that the client accepts.
impl IntoResponse for ApiError {
    fn into_response(self) -> Response<Body> {
        let mut body = self.to_json();
        body.push(b'\n');
        let mut response = json_bytes(self.code(), body.into());
        let headers = response.headers_mut();
        if let Some(seconds) = self.retry_after_seconds() {
            headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        if self.code() == StatusCode::FORBIDDEN {
            headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        }
        response.extensions_mut().insert(self);
        response
    }
}
