//! Computes the status of a pool's `replaceRequests`, with which its owner asks it to replace some
//! or all members: how far each request has come, and which have no effect. It does no I/O.
//!
//! The CRD preserves the unknown fields of a request. If Kubernetes pruned a mistyped selector, the
//! request would replace all members. kubectl's strict validation therefore does not see such a
//! typo, and the pool reports it in a condition instead.

use std::sync::Arc;

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use crawl_api::replace_request::{ReplaceRequest, RequestProgress};
use jiff::Timestamp;

use super::state::PoolState;

/// The length to which a message shortens the name of an unknown field.
const MAX_FIELD_BYTES: usize = 63;

/// The progress that the pool's status has for a request.
fn stored<'a>(pool: &'a ProxyPool, request: &ReplaceRequest) -> Option<&'a RequestProgress> {
    pool.status
        .as_ref()?
        .replace_requests
        .iter()
        .find(|it| it.token == request.token)
}

/// When the operator first saw the request, if the status has that.
pub(super) fn since(pool: &ProxyPool, request: &ReplaceRequest) -> Option<Timestamp> {
    Some(stored(pool, request)?.since.as_ref()?.0)
}

/// Counts the members that each request has selected, and those that are left. `members` include those that are being
/// deleted, whose machines still exist.
pub(super) fn count_members(
    pool: &ProxyPool,
    members: &[Arc<Proxy>],
    now: Timestamp,
) -> Vec<RequestProgress> {
    let compute = |request: &ReplaceRequest| {
        let remaining = members.iter().filter(|it| request.applies_to(it)).count();
        let mut progress = match stored(pool, request) {
            Some(progress) => progress.clone(),
            None => first_progress(request, members, now),
        };
        progress.remaining = remaining.try_into().unwrap_or(i32::MAX);
        progress.selected = progress.selected.max(progress.remaining);
        progress
    };
    pool.spec.replace_requests.iter().map(compute).collect()
}

/// The progress of a request that the status does not have yet.
fn first_progress(
    request: &ReplaceRequest,
    members: &[Arc<Proxy>],
    now: Timestamp,
) -> RequestProgress {
    let mut progress = RequestProgress {
        token: request.token.clone(),
        ..RequestProgress::default()
    };
    // Earlier releases kept no progress, so a request that they have finished must not look as if
    // it selected nobody. Such a request gets no `since`.
    let has_members_left = members.iter().any(|it| request.applies_to(it));
    let has_younger_member = members.iter().any(|it| request.precedes(it));
    let was_finished = has_younger_member && !has_members_left;
    if !was_finished {
        progress.since = Some(c::api_time(now));
    }
    progress
}

/// The condition `RequestsValid`, if a request has no effect.
pub(super) fn compute_requests_valid(
    pool: &ProxyPool,
    state: &PoolState,
) -> Option<ConditionUpdate> {
    let invalid =
        |reason, message: String| ConditionUpdate::new(c::REQUESTS_VALID, false, reason, message);
    for request in &pool.spec.replace_requests {
        if let Some(field) = request.unknown_fields.keys().next() {
            let message = format!(
                "the request {:?} has the unknown field {:?}, so it replaces nothing. Remove it, and add one with a new token \
                 that selects by proxies, zone or provider",
                request.token,
                runtime_kit::shortened(field, MAX_FIELD_BYTES)
            );
            return Some(invalid(c::REASON_UNKNOWN_FIELD, message));
        }
    }
    for (index, progress) in state.requests.iter().enumerate() {
        // A request without `since` was finished by a release that did not count its members.
        let has_selected_none = progress.selected == 0 && progress.since.is_some();
        if has_selected_none && has_older_member(state, index) {
            let message = format!(
                "the request {:?} has selected no member. Compare its names, zone and provider with kubectl get proxies -o wide, and \
                 remove it",
                progress.token
            );
            return Some(invalid(c::REASON_NO_MEMBER_SELECTED, message));
        }
    }
    None
}

/// Whether some member is older than the request with this index. A request never applies to
/// younger members, so one in the manifest of a new pool selects none and is no mistake.
fn has_older_member(state: &PoolState, request: usize) -> bool {
    state
        .live_members()
        .any(|it| it.later_requests.contains(&request))
}
