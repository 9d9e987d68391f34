//! Prevents a second instance for one Proxy at providers whose instance names are not unique.
//!
//! Such a provider may create another instance for a repeated request, and its lists may not show
//! the first one yet. So each create is stored as an *attempt* in `status.createAttempt` before it
//! is sent. If it gets no response, the operator looks for its instance until the provider would
//! show it, and only then sends it again.
//!
//! DigitalOcean and EC2 need this. DigitalOcean has no idempotency token, EC2's is valid for only
//! one zone, and both show new instances late.

use std::time::Duration;

use crawl_api::conditions::api_time;
use crawl_api::names;
use crawl_api::proxy::{CreateAttempt, Proxy};
use jiff::Timestamp;
use providers::{Instance, InstanceRequest};

pub(super) fn last(proxy: &Proxy) -> Option<&CreateAttempt> {
    proxy.status.as_ref()?.create_attempt.as_ref()
}

/// Whether a create may have been sent, and its result is unknown.
pub(super) fn is_pending(proxy: &Proxy) -> bool {
    last(proxy).is_some_and(|attempt| attempt.pending)
}

/// Whether the last create was sent less than `delay` ago.
pub(super) fn is_recent(proxy: &Proxy, delay: Duration, now: Timestamp) -> bool {
    last(proxy).is_some_and(|attempt| now.duration_since(attempt.time.0).unsigned_abs() < delay)
}

/// The attempt to store before a create. A pending one keeps its number, so that a provider with
/// idempotency tokens recognises the repeat.
pub(super) fn next(proxy: &Proxy, now: Timestamp) -> CreateAttempt {
    let number = match last(proxy) {
        None => 1,
        Some(previous) if previous.pending => previous.number,
        Some(previous) => previous.number.saturating_add(1),
    };
    CreateAttempt::new(number, api_time(now))
}

pub(super) fn add_to_request(request: &mut InstanceRequest, attempt: &CreateAttempt) {
    let number = attempt.number.to_string();
    request.tags.insert(names::TAG_ATTEMPT.into(), number);
}

/// Ends the attempt if this is its instance. A list that lags behind may still show the instance of
/// an earlier attempt, which says nothing about this one.
pub(super) fn confirm(attempt: &mut CreateAttempt, instance: &Instance) {
    if instance.attempt() == attempt.number {
        attempt.pending = false;
    }
}

#[cfg(test)]
#[path = "attempt_tests.rs"]
mod tests;
