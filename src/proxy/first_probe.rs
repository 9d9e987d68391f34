//! Delays the status of a pool's new member until its first probes have a result, so that one write has both its address and
//! its health. Nobody can lease the member before that result anyway.
//!
//! A *pass* is one reconciliation of the Proxy, and the *verdict* is the result of its probes.

use std::time::Duration;

use crawl_api::proxy::{Proxy, ProxyStatus};

use super::context::Context;
use super::plan::Action;
use super::status::{Pass, compute_status};

/// The longest wait for the first probes, as a multiple of the time between two polls of a starting instance.
const MAX_POLLS: u32 = 5;

/// Returns how long the caller must still hold `status` back, or `None` if it may write it now.
///
/// The result of the first probes starts another pass. In that pass, this function adds the result to `status`.
pub(super) fn hold_back_or_add_verdict(
    ctx: &Context,
    pass: &Pass<'_>,
    status: &mut ProxyStatus,
) -> Option<Duration> {
    if !has_only_first_address(pass, status) {
        return None;
    }
    let elapsed = ctx.clock.elapsed();
    let longest_wait = ctx.settings.polls.provisioning * MAX_POLLS;
    let endpoint = status.endpoint.as_ref()?;
    // This remembers when the wait for this address began. In the first pass it returns `None`.
    let waiting_since = ctx
        .in_memory
        .record_unpublished(pass.proxy, endpoint, elapsed);
    let Some(since) = waiting_since else {
        // The probes of this address begin only after this pass.
        return Some(longest_wait);
    };
    let has_result = pass
        .observed
        .verdict
        .as_ref()
        .is_some_and(|verdict| verdict.healthy.is_some());
    let time_left = (since + longest_wait).saturating_sub(elapsed);
    if !has_result && !time_left.is_zero() {
        return Some(time_left);
    }
    *status = with_probe_results(pass, status);
    None
}

/// Whether the only news in this status is the first address of a pool's member.
fn has_only_first_address(pass: &Pass<'_>, status: &ProxyStatus) -> bool {
    let proxy = pass.proxy;
    let is_first_address = pass.action == Action::PublishEndpoint
        && proxy.pool().is_some()
        && proxy.endpoint().is_none()
        && status.instance_failures.is_empty();
    let has_other_news =
        pass.failure.is_some() || pass.withheld.is_some() || proxy.is_marked_for_drain();
    is_first_address && !has_other_news
}

/// Computes the status again, as if `status` had been written. A status shows probe results only for an address that the
/// Proxy already has.
fn with_probe_results(pass: &Pass<'_>, status: &ProxyStatus) -> ProxyStatus {
    let published = Proxy {
        status: Some(status.clone()),
        ..pass.proxy.clone()
    };
    compute_status(&Pass {
        proxy: &published,
        ..*pass
    })
}
