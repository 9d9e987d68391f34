//! Compresses large responses, if the client accepts gzip. A list compresses its own chunks, and a watch is
//! never compressed.

use std::io::Write;

use axum::body::Body;
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, HeaderValue, VARY};
use http::{HeaderMap, Response};
use http_body::Body as _;
use http_body_util::BodyExt;

use crate::error::ApiError;

/// The size in bytes above which a body is compressed, as in `k8s.io/apiserver`.
pub(super) const THRESHOLD: usize = 128 * 1024;

/// Whether the client accepts gzip.
pub(super) fn accepts_gzip(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT_ENCODING)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','))
        .any(|coding| {
            let mut parts = coding.split(';').map(str::trim);
            parts.next() == Some("gzip") && parts.all(|p| p != "q=0")
        })
}

/// Compresses the body if it is large and complete.
///
/// # Errors
/// 500 when the body cannot be compressed.
pub(super) async fn compress(response: Response<Body>) -> Result<Response<Body>, ApiError> {
    let large = response
        .body()
        .size_hint()
        .exact()
        .is_some_and(|size| usize::try_from(size).is_ok_and(|size| size > THRESHOLD));
    if !large || response.headers().contains_key(CONTENT_ENCODING) {
        return Ok(response);
    }
    let failed =
        |e: &dyn std::fmt::Display| ApiError::internal("the response cannot be compressed", e);
    let (mut parts, body) = response.into_parts();
    let plain = body.collect().await.map_err(|e| failed(&e))?.to_bytes();
    let packed = tokio::task::spawn_blocking(move || gzip(&plain))
        .await
        .map_err(|e| failed(&e))?
        .map_err(|e| failed(&e))?;
    add_headers(&mut parts.headers);
    Ok(Response::from_parts(parts, Body::from(packed)))
}

/// Adds the headers of a compressed response.
pub(super) fn add_headers(headers: &mut HeaderMap) {
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
}

/// An encoder that compresses fast rather than well.
pub(super) fn encoder() -> GzEncoder<Vec<u8>> {
    GzEncoder::new(Vec::new(), Compression::fast())
}

/// Compresses a whole body.
pub(super) fn gzip(plain: &[u8]) -> std::io::Result<Bytes> {
    let mut encoder = encoder();
    encoder.write_all(plain)?;
    encoder.finish().map(Bytes::from)
}
