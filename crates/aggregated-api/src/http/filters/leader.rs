//! The filter that forwards a request to the leader, which is the one replica of the server that handles certain requests,
//! such as writes.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::StatusCode;
use http_body_util::BodyExt;
use runtime_kit::chain;
use runtime_kit::clock::Clock;

use crate::auth::{Origin, User};
use crate::error::ApiError;
use crate::http::request::RequestInfo;
use crate::replicas::{ForwardError, Forwarder, Leader, forwarded_request};

/// How long a request waits for a leader. Another replica usually takes over within five seconds.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// The pause between two attempts to reach the leader. A change of the leader ends it early.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The state of the middleware [`forward_to_leader`].
#[derive(Clone)]
pub(in crate::http) struct LeaderFilter {
    /// `None` if the server has no other replicas.
    pub(in crate::http) forwarder: Option<Arc<Forwarder>>,
    pub(in crate::http) clock: Arc<dyn Clock>,
}

/// Sends a request that needs the leader to that replica, which also authorizes it. All other requests pass on to `next`.
///
/// While no leader can be reached, the request waits for up to [`MAX_WAIT`]. If the connection breaks after a write was sent,
/// the write is not repeated, because the leader may have carried it out.
pub(in crate::http) async fn forward_to_leader(
    State(LeaderFilter { forwarder, clock }): State<LeaderFilter>,
    Extension(info): Extension<Arc<RequestInfo>>,
    Extension(user): Extension<Arc<User>>,
    Extension(origin): Extension<Origin>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let needs_leader = |forwarder: &Arc<Forwarder>| {
        info.resource.is_some() && forwarder.needs_leader(&info.attributes())
    };
    let Some(forwarder) = forwarder.filter(needs_leader) else {
        return Ok(next.run(request).await);
    };
    let mut leader = forwarder.leader();
    if *leader.borrow() == Leader::This {
        return Ok(next.run(request).await);
    }
    let (parts, body) = request.into_parts();
    let body = body
        .collect()
        .await
        .map_err(|error| ApiError::internal("the body is not in memory", error))?
        .to_bytes();
    let forwarded = forwarded_request(&parts, body.clone(), &user, origin)
        .map_err(|error| ApiError::internal("the request cannot be forwarded", error))?;
    let is_read = matches!(info.verb(), "get" | "list" | "watch");
    let deadline = clock.elapsed() + MAX_WAIT;
    loop {
        let current_leader = leader.borrow_and_update().clone();
        let why = match current_leader {
            Leader::This => {
                let request = Request::from_parts(parts, Body::from(body));
                return Ok(next.run(request).await);
            },
            Leader::Unknown => "there is no leader".to_owned(),
            Leader::Other(replica) => match forwarder.send(&replica, forwarded.clone()).await {
                // A replica accepts forwarded requests only while it leads, so 401 means that it no longer does.
                Ok(response) if response.status() == StatusCode::UNAUTHORIZED => {
                    format!("{} is no longer the leader", replica.address)
                },
                Ok(response) => return Ok(response.map(Body::new)),
                Err(error @ ForwardError::NoResponse(_)) if !is_read => {
                    return Err(unknown_outcome(&error));
                },
                Err(error) => chain(&error).to_string(),
            },
        };
        tracing::debug!(why, path = info.path, "a request waits for the leader");
        let has_election_stopped = tokio::select! {
            changed = leader.changed() => changed.is_err(),
            () = clock.sleep(RETRY_INTERVAL) => false,
        };
        if has_election_stopped || clock.elapsed() >= deadline {
            let message = format!("no replica can handle the request now: {why}; try again");
            return Err(ApiError::service_unavailable(message).retry_after(1));
        }
    }
}

/// Returns the error for a write that the leader may or may not have carried out. It has no `Retry-After`, because that header
/// would make clients repeat a create by themselves.
fn unknown_outcome(error: &ForwardError) -> ApiError {
    let message = format!(
        "{}: the request may have been carried out. Read the object before you repeat the request",
        chain(error)
    );
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "ServerTimeout", message)
}
