//! Two filters that keep clients from overloading the server, after `k8s.io/apiserver/pkg/server/filters/maxinflight.go`.
//!
//! - [`limit_requests_in_flight`] limits concurrent reads, concurrent writes, and the memory of request bodies. It is also
//!   the place where the body of a write is read, so later filters and the handlers find it in memory.
//! - [`limit_unread_responses`] limits the memory of large responses that clients have not read yet. A list that is
//!   streamed counts towards the same limit through [`Readers`].
//!
//! The second filter is further out in the chain, where the user is not known. So the first one names the user in the
//! response, as its [`Recipient`].
//!
//! Each of the four limits is a [`Limit`], of which nobody may hold more than is still free. So one user alone gets half.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use http::StatusCode;
use http::header::{HeaderValue, RETRY_AFTER};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, LengthLimitError, Limited};

use crate::auth::{User, is_always_allowed};
use crate::error::ApiError;
use crate::http::health::text;
use crate::http::request::{FiniteStream, RequestInfo};
use crate::limit::{Limit, Usage, too_many_unread_responses, try_again_later};
use crate::registry::reader::Readers;

/// Concurrent requests that only read, without watches. The default of kube-apiserver's `--max-requests-inflight`.
const MAX_READS: usize = 400;
/// Concurrent requests that write. The default of kube-apiserver's `--max-mutating-requests-inflight`.
const MAX_WRITES: usize = 200;
/// Bytes of all request bodies in memory, including incomplete ones.
const MAX_BODIES_BYTES: usize = 64 << 20;
/// Bytes of one request body.
const MAX_BODY_BYTES: usize = 3 << 20;
/// Bytes of all large responses that clients have not read yet.
const MAX_RESPONSES_BYTES: usize = 64 << 20;
/// The size in bytes up to which a response does not count towards [`MAX_RESPONSES_BYTES`].
const SMALL_RESPONSE_BYTES: usize = 16 << 10;
/// Estimated memory of a request without its body, in bytes.
const REQUEST_BYTES: usize = 8 << 10;

// What each user may have in flight even when others have used up the limits above.
const GUARANTEED_READS: usize = 4;
const GUARANTEED_WRITES: usize = 2;
const GUARANTEED_BODY_BYTES: usize = 64 << 10;
const GUARANTEED_RESPONSE_BYTES: usize = 2 << 20;

/// The limits of a server, and how much of them is in use.
pub(in crate::http) struct InFlightLimits {
    reads: Arc<Limit>,
    writes: Arc<Limit>,
    body_bytes: Arc<Limit>,
    response_bytes: Arc<Limit>,
}

/// Counts a request towards the limit of reads or of writes while it is handled, and reads the body of a write into memory.
/// Responds with 429 if the user may not use more of a limit. Watches and health probes are not counted, and the body of a
/// request that only reads is discarded.
pub(in crate::http) async fn limit_requests_in_flight(
    State(in_flight): State<Arc<InFlightLimits>>,
    Extension(info): Extension<Arc<RequestInfo>>,
    Extension(user): Extension<Arc<User>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let mut body_usage = in_flight.body_bytes.usage_of(&user);
    let (request_limit, body_in_memory) = match info.verb() {
        "watch" => (None, Bytes::new()),
        // The verb is empty for paths such as discovery.
        "" | "get" | "list" => (Some(&in_flight.reads), Bytes::new()),
        // The body is read before the request is counted, so that slow clients do not use up the limit.
        _ => {
            let bytes = read_body(body, &mut body_usage).await?;
            (Some(&in_flight.writes), bytes)
        },
    };
    let is_health_probe = is_always_allowed(&info.path);
    let mut request_usage = None;
    if !is_health_probe && let Some(limit) = request_limit {
        let mut usage = limit.usage_of(&user);
        if !usage.try_grow(1) {
            return Ok(too_many_requests());
        }
        request_usage = Some(usage);
    }
    let request = Request::from_parts(parts, Body::from(body_in_memory));
    let mut response = next.run(request).await;
    // Both guards must be held until here, because dropping them releases what the request uses.
    drop(request_usage);
    drop(body_usage);
    if info.verb() != "watch" && response.body().size_hint().exact().is_none() {
        response.extensions_mut().insert(FiniteStream);
    }
    if matches!(info.verb(), "get" | "list") {
        response.extensions_mut().insert(Recipient(user));
    }
    Ok(response)
}

/// The user of a get or list. It is put into the extensions of the response, so that [`limit_unread_responses`] knows whom
/// to charge.
#[derive(Clone)]
struct Recipient(Arc<User>);

/// Counts the memory of large responses until clients have read them. Responds with 429 if there are too many.
///
/// This filter sees a response after it has been compressed, so the compressed size counts.
pub(in crate::http) async fn limit_unread_responses(
    State(in_flight): State<Arc<InFlightLimits>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let mut response = next.run(request).await;
    match response.extensions_mut().remove() {
        Some(Recipient(user)) => limit_response(response, in_flight.response_bytes.usage_of(&user)),
        None => Ok(response),
    }
}

/// Adds the size of a large response to `held`, until the response's body is dropped.
fn limit_response(response: Response, mut held: Usage) -> Result<Response, ApiError> {
    let size = response
        .body()
        .size_hint()
        .exact()
        .and_then(|size| usize::try_from(size).ok());
    let Some(size) = size.filter(|size| *size > SMALL_RESPONSE_BYTES) else {
        return Ok(response);
    };
    if !held.try_grow(size) {
        return Err(too_many_unread_responses());
    }
    Ok(response.map(|body| Body::new(HeldBody { body, _held: held })))
}

/// A response body whose memory counts until it is dropped.
struct HeldBody {
    body: Body,
    _held: Usage,
}

impl http_body::Body for HeldBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Reads a whole body, and counts its memory in `held`.
async fn read_body(body: Body, held: &mut Usage) -> Result<Bytes, ApiError> {
    hold_body_bytes(held, REQUEST_BYTES)?;
    let mut body = Limited::new(body, MAX_BODY_BYTES);
    let mut bytes = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| {
            if error.is::<LengthLimitError>() {
                ApiError::entity_too_large(MAX_BODY_BYTES)
            } else {
                ApiError::bad_request(format!("the body could not be read: {error}"))
            }
        })?;
        if let Ok(data) = frame.into_data() {
            hold_body_bytes(held, data.len())?;
            bytes.extend_from_slice(&data);
        }
    }
    Ok(bytes.freeze())
}

/// Adds `bytes` to what a request uses of the memory for bodies. Fails with 429 if that is too much for its user.
fn hold_body_bytes(held: &mut Usage, bytes: usize) -> Result<(), ApiError> {
    if held.try_grow(bytes) {
        return Ok(());
    }
    Err(try_again_later(
        "the request bodies that you are sending take too much memory together; try again later",
    ))
}

/// The 429 for a limit of concurrent requests. It is plain text, and no `Status`.
fn too_many_requests() -> Response {
    let body = "Too many requests, please try again later.\n".to_owned();
    let mut response = text(StatusCode::TOO_MANY_REQUESTS, body);
    let headers = response.headers_mut();
    headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

impl InFlightLimits {
    /// The threads for lists, with the limit on unread responses as their memory.
    pub(in crate::http) fn readers(&self) -> Readers {
        Readers::new(Arc::clone(&self.response_bytes))
    }
}

impl Default for InFlightLimits {
    fn default() -> Self {
        Self {
            reads: Limit::new(MAX_READS, GUARANTEED_READS),
            writes: Limit::new(MAX_WRITES, GUARANTEED_WRITES),
            body_bytes: Limit::new(MAX_BODIES_BYTES, GUARANTEED_BODY_BYTES),
            response_bytes: Limit::new(MAX_RESPONSES_BYTES, GUARANTEED_RESPONSE_BYTES),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_that_were_not_read_are_limited() {
        let limit = Limit::new(10 * SMALL_RESPONSE_BYTES, 0);
        let respond = |name: &str, size| {
            let user = User {
                name: name.to_owned(),
                ..User::default()
            };
            let body = Body::from(vec![0; size * SMALL_RESPONSE_BYTES]);
            limit_response(Response::new(body), limit.usage_of(&Arc::new(user)))
        };
        // Sizes are multiples of a small response, and the limit is 10. The first response is exempt from it.
        let large = respond("alice", 20).unwrap();
        assert_eq!(respond("bob", 2).unwrap_err().code(), 429);
        // A small response does not count.
        respond("bob", 1).unwrap();
        drop(large);
        let held = respond("alice", 5).unwrap();
        // Only 5 are free now. Alice would hold 7, which is more than that, but Bob would hold only 2.
        assert_eq!(respond("alice", 2).unwrap_err().code(), 429);
        respond("bob", 2).unwrap();
        drop(held);
    }

    #[test]
    fn every_user_gets_the_guaranteed_amount() {
        let limit = Limit::new(100, 4);
        let usage = |name: &str| {
            limit.usage_of(&Arc::new(User {
                name: name.to_owned(),
                ..User::default()
            }))
        };
        // Twenty users take all that they may, which uses up the capacity of 100. Alice still gets her 4, but no more.
        let mut others: Vec<_> = (0..20).map(|n| usage(&n.to_string())).collect();
        for other in &mut others {
            while other.try_grow(1) {}
        }
        let mut alice = usage("alice");
        assert!(alice.try_grow(4));
        assert!(!alice.try_grow(1));
    }
}
