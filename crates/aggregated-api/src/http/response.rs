//! Encodes responses in the representation that the client has asked for.
//!
//! A representation is a format, such as JSON or YAML, and a view: whole objects, only their metadata, or a table. The
//! cache has objects as compact JSON, so that case is sent without parsing them. Lists are in [`super::list`].

use axum::body::Body;
use axum::response::IntoResponse;
use bytes::{BufMut, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use http::{Response, StatusCode};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

use crate::codec::decode::Format;
use crate::codec::negotiate::{Representation, View};
use crate::codec::protobuf;
use crate::error::ApiError;
use crate::registry::entry::Entry;
use crate::schema::resource_info::ResourceInfo;
use crate::schema::table::PartialMetadata;
use crate::store::Revision;

/// What every handler returns.
pub(super) type HandlerResult = Result<Response<Body>, ApiError>;

/// Responds with a body that is already encoded as JSON.
pub(super) fn json_bytes(status: StatusCode, body: Bytes) -> Response<Body> {
    encoded(status, "application/json", body.into())
}

/// Responds with a body that is already encoded in `media_type`.
pub(super) fn encoded(status: StatusCode, media_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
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
    let body = encode(value, representation)?;
    Ok(encoded(
        status,
        media_type(representation.format),
        body.into(),
    ))
}

pub(super) fn media_type(format: Format) -> &'static str {
    match format {
        Format::Json => "application/json",
        Format::Yaml => "application/yaml",
        Format::Protobuf => protobuf::MEDIA_TYPE,
    }
}

/// Encodes a value in the format that the client has asked for.
pub(super) fn encode(value: &Value, representation: Representation) -> Result<Vec<u8>, ApiError> {
    match representation.format {
        Format::Json if representation.pretty => indented(value),
        Format::Json => {
            let mut text = serde_json::to_vec(value).map_err(unencodable)?;
            text.push(b'\n');
            Ok(text)
        },
        Format::Yaml => Ok(serde_saphyr::to_string(value).map_err(unencodable)?.into()),
        Format::Protobuf => Ok(protobuf::encode(value).map_err(unencodable)?.into()),
    }
}

/// Indented JSON. It has no final newline, as from Go's `MarshalIndent`.
pub(super) fn indented(value: &Value) -> Result<Vec<u8>, ApiError> {
    let mut text = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut serializer = serde_json::Serializer::with_formatter(&mut text, formatter);
    value.serialize(&mut serializer).map_err(unencodable)?;
    Ok(text)
}

pub(super) fn unencodable(cause: impl std::fmt::Display) -> ApiError {
    ApiError::internal("the response cannot be encoded", cause)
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
    let view = match representation.view {
        View::Whole if representation.is_compact_json() => {
            return Ok(json_bytes(status, with_newline(&entry.body)));
        },
        View::Whole => Ok(entry.value()),
        View::Metadata(version) => {
            PartialMetadata::of(&entry.body, version).and_then(serde_json::to_value)
        },
        View::Table(version) => {
            let columns = &info.columns;
            let metadata = list_metadata(entry.revision);
            columns
                .row(&entry.body, version, representation.include, now)
                .and_then(|row| serde_json::to_value(columns.table(version, metadata, vec![row])))
        },
    };
    value(status, &view.map_err(unencodable)?, representation)
}

/// The metadata of a list or table. Objects that are not stored have the revision 0, and no resourceVersion.
pub(super) fn list_metadata(revision: Revision) -> Value {
    match revision {
        0 => json!({}),
        _ => json!({"resourceVersion": revision.to_string()}),
    }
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
