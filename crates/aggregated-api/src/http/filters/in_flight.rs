//! Limits the number of concurrent requests, and the memory of their bodies and responses, as
//! `k8s.io/apiserver/pkg/server/filters/maxinflight.go`. In addition, each user gets only a share of a limit:
//! nobody may hold more of it than is still free, so one user alone gets half.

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
use parking_lot::Mutex;

use crate::auth::{GROUP_MASTERS, User, is_always_allowed};
use crate::error::ApiError;
use crate::http::health::text;
use crate::http::request::RequestInfo;
use crate::shares::Shares;

/// Concurrent requests that only read, without watches. The default of kube-apiserver's `--max-requests-inflight`.
const MAX_READS: usize = 400;
/// Concurrent requests that write. The default of kube-apiserver's `--max-mutating-requests-inflight`.
const MAX_WRITES: usize = 200;
/// Bytes of all request bodies in memory, including incomplete ones.
const MAX_BODIES_BYTES: usize = 64 << 20;
/// Bytes of one request body.
const MAX_BODY_BYTES: usize = 3 << 20;
/// Bytes of all large responses that clients have not read yet.
const MAX_RESPONSES_BYTES: usize = 128 << 20;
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

/// A limit that all users share.
struct Limit {
    capacity: usize,
    /// What each user may use, even if the limit is reached.
    guaranteed: usize,
    held: Mutex<Shares>,
}

/// The part of a [`Limit`] that one request uses. Dropping it releases that part.
struct Share {
    limit: Arc<Limit>,
    user: Arc<User>,
    amount: usize,
}

/// Counts a request towards the limit of reads or of writes while it is handled, and reads the body of a write into memory.
/// Responds with 429 if the user has used up their share of a limit.
pub(in crate::http) async fn limit_requests_in_flight(
    State(in_flight): State<Arc<InFlightLimits>>,
    Extension(info): Extension<Arc<RequestInfo>>,
    Extension(user): Extension<Arc<User>>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let mut body_share = in_flight.body_bytes.share(&user);
    let (request_limit, body_in_memory) = match info.verb() {
        "watch" => (None, Bytes::new()),
        "" | "get" | "list" => (Some(&in_flight.reads), Bytes::new()),
        // The body is read before the request is counted, so that slow clients do not use up the limit.
        _ => {
            let bytes = read_body(body, &mut body_share).await?;
            (Some(&in_flight.writes), bytes)
        },
    };
    let is_health_probe = is_always_allowed(&info.path);
    let mut request_share = None;
    if !is_health_probe && let Some(limit) = request_limit {
        let mut share = limit.share(&user);
        if !share.try_grow(1) {
            return Ok(too_many_requests());
        }
        request_share = Some(share);
    }
    let request = Request::from_parts(parts, Body::from(body_in_memory));
    let mut response = next.run(request).await;
    // Both shares must be held until here, because dropping them releases what the request uses.
    drop(request_share);
    drop(body_share);
    if matches!(info.verb(), "get" | "list") {
        response.extensions_mut().insert(Reader(user));
    }
    Ok(response)
}

/// The user of a get or list. It is put into the extensions of the response, so that [`limit_unread_responses`] knows whom
/// to charge.
#[derive(Clone)]
struct Reader(Arc<User>);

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
        Some(Reader(user)) => limit_response(response, in_flight.response_bytes.share(&user)),
        None => Ok(response),
    }
}

/// Adds the size of a large response to the share `held`, until the response's body is dropped.
fn limit_response(response: Response, mut held: Share) -> Result<Response, ApiError> {
    let size = response
        .body()
        .size_hint()
        .exact()
        .and_then(|size| usize::try_from(size).ok());
    let Some(size) = size.filter(|size| *size > SMALL_RESPONSE_BYTES) else {
        return Ok(response);
    };
    if !held.try_grow(size) {
        return Err(try_again_later(
            "too many large responses have not been read yet; try again later",
        ));
    }
    Ok(response.map(|body| Body::new(HeldBody { body, _held: held })))
}

/// A response body whose memory counts until it is dropped.
struct HeldBody {
    body: Body,
    _held: Share,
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
async fn read_body(body: Body, held: &mut Share) -> Result<Bytes, ApiError> {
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

/// Adds `bytes` to a request's share of the memory for bodies. Fails with 429 if that is too much for its user.
fn hold_body_bytes(held: &mut Share, bytes: usize) -> Result<(), ApiError> {
    if held.try_grow(bytes) {
        return Ok(());
    }
    Err(try_again_later(
        "the request bodies that you are sending take too much memory together; try again later",
    ))
}

/// The 429 for a limit of memory.
fn try_again_later(message: &str) -> ApiError {
    ApiError::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message).retry_after(1)
}

/// The 429 for a limit of concurrent requests. It is plain text, and no `Status`.
fn too_many_requests() -> Response {
    let body = "Too many requests, please try again later.\n".to_owned();
    let mut response = text(StatusCode::TOO_MANY_REQUESTS, body);
    let headers = response.headers_mut();
    headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    response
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

impl Limit {
    fn new(capacity: usize, guaranteed: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            guaranteed,
            held: Mutex::default(),
        })
    }

    fn share(self: &Arc<Self>, user: &Arc<User>) -> Share {
        Share {
            limit: Arc::clone(self),
            user: Arc::clone(user),
            amount: 0,
        }
    }
}

impl Share {
    /// Uses more of the limit. Returns false if that is too much for this user. `system:masters` have no limit, and neither
    /// has the first request while nothing is in use.
    fn try_grow(&mut self, by: usize) -> bool {
        let name = &self.user.name;
        let mut held = self.limit.held.lock();
        let is_fair = held.allows(name, by, self.limit.capacity);
        let is_guaranteed = held.held_by(name).saturating_add(by) <= self.limit.guaranteed;
        let is_exempt = held.is_empty() || self.user.in_group(GROUP_MASTERS);
        let allowed = is_fair || is_guaranteed || is_exempt;
        if allowed {
            held.add(name, by);
            self.amount += by;
        }
        allowed
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut held = self.limit.held.lock();
        held.remove(&self.user.name, self.amount);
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
            limit_response(Response::new(body), limit.share(&Arc::new(user)))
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
        let share = |name: &str| {
            limit.share(&Arc::new(User {
                name: name.to_owned(),
                ..User::default()
            }))
        };
        let mut others: Vec<_> = (0..20).map(|n| share(&n.to_string())).collect();
        for other in &mut others {
            while other.try_grow(1) {}
        }
        let mut alice = share("alice");
        assert!(alice.try_grow(4));
        assert!(!alice.try_grow(1));
    }
}
