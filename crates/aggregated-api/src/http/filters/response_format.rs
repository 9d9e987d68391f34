//! Converts errors to the format that the client accepts, compresses large bodies, and adds `Cache-Control`.

use axum::Extension;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};

use crate::codec::negotiate::Negotiated;
use crate::error::ApiError;
use crate::http::compress::{accepts_gzip, compress};
use crate::http::response::value;

/// Finishes a response. A handler's error arrives with a JSON body, and with the [`ApiError`] in its extensions.
pub(in crate::http) async fn format_response(
    Extension(negotiated): Extension<Negotiated>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.uri().path().to_owned();
    let gzip = accepts_gzip(request.headers());
    let mut response = next.run(request).await;
    if let Some(error) = response.extensions_mut().remove::<ApiError>() {
        if error.code().is_server_error() {
            tracing::error!(%error, path, "request failed");
        }
        // The body is JSON. Only the format changes; other headers, such as `Retry-After`, stay.
        let formatted = negotiated.error.and_then(|representation| {
            let status = serde_json::from_slice(&error.to_json()).ok()?;
            value(error.code(), &status, representation).ok()
        });
        if let Some(mut formatted) = formatted {
            if let Some(content_type) = formatted.headers_mut().remove(CONTENT_TYPE) {
                response.headers_mut().insert(CONTENT_TYPE, content_type);
            }
            *response.body_mut() = formatted.into_body();
        }
    }
    // This comes last, because the body must not change once it has a `Content-Encoding`.
    if gzip {
        response = compress(response).await.into_response();
    }
    let no_cache = HeaderValue::from_static("no-cache, private");
    response
        .headers_mut()
        .entry(CACHE_CONTROL)
        .or_insert(no_cache);
    response
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::middleware::from_fn;
    use flate2::read::GzDecoder;
    use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING};
    use http_body_util::BodyExt;
    use tower::{Layer, ServiceExt, service_fn};

    use super::*;
    use crate::codec::decode::{Format, decode};
    use crate::codec::negotiate::ResponseKind;
    use crate::http::filters::testing::{get, with};
    use crate::options::Query;

    /// A continue token is never shortened, so it can make an error large enough for compression.
    #[tokio::test]
    async fn a_large_error_is_formatted_before_it_is_compressed() {
        let token = "t".repeat(200_000);
        for (media_type, format) in [
            ("application/json", Format::Json),
            ("application/yaml", Format::Yaml),
        ] {
            let mut request = get("/");
            let headers = request.headers_mut();
            headers.insert(ACCEPT, HeaderValue::from_static(media_type));
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
            let negotiated = Negotiated::new(headers, &Query::default(), ResponseKind::Plain);
            let error = ApiError::expired("too old").continue_token(token.clone());
            let handler = service_fn(move |_: Request| {
                std::future::ready(Ok::<_, Infallible>(error.clone().into_response()))
            });
            let service = from_fn(format_response).layer(handler);
            let Ok(response) = service.oneshot(with(request, negotiated)).await;

            assert_eq!(response.status(), 410);
            assert_eq!(response.headers()[CONTENT_TYPE], media_type);
            assert_eq!(response.headers()[CONTENT_ENCODING], "gzip");
            let packed = response.into_body().collect().await.unwrap().to_bytes();
            let text = std::io::read_to_string(GzDecoder::new(&*packed)).unwrap();
            let status = decode(text.as_bytes(), format, usize::MAX).unwrap().value;
            assert_eq!(status["metadata"]["continue"], token);
        }
    }
}
