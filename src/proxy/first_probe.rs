//! Saves each new member of a pool one write: its first address is written together with the result of its first
//! probes. Nobody can lease it before that result anyway.

use std::time::Duration;

use crawl_api::proxy::{Proxy, ProxyStatus};

use super::context::Context;
use super::plan::Action;
use super::status::{Pass, compute_status};

/// The address is written without a result after this many polls of a starting instance.
const MAX_POLLS: u32 = 5;

/// Returns for how much longer the status is not written, because the first probes are running. Their result starts
/// another pass, in which this adds it to `status`.
pub(super) fn await_verdict(
    ctx: &Context,
    pass: &Pass<'_>,
    status: &mut ProxyStatus,
) -> Option<Duration> {
    let proxy = pass.proxy;
    let is_first_address = pass.action == Action::PublishEndpoint
        && proxy.pool().is_some()
        && proxy.endpoint().is_none()
        && status.instance_failures.is_empty();
    let has_other_news =
        pass.failure.is_some() || pass.withheld.is_some() || proxy.is_marked_for_drain();
    if !is_first_address || has_other_news {
        return None;
    }
    let (elapsed, limit) = (
        ctx.clock.elapsed(),
        ctx.settings.polls.provisioning * MAX_POLLS,
    );
    let endpoint = status.endpoint.as_ref()?;
    let Some(since) = ctx.in_memory.unpublished_since(proxy, endpoint, elapsed) else {
        return Some(limit);
    };
    let verdict = pass.observed.verdict.as_ref();
    let left = (since + limit).saturating_sub(elapsed);
    if verdict.is_none_or(|verdict| verdict.healthy.is_none()) && !left.is_zero() {
        return Some(left);
    }
    // The status that the next pass would compute if this one had been written.
    let published = Proxy {
        status: Some(status.clone()),
        ..proxy.clone()
    };
    *status = compute_status(&Pass {
        proxy: &published,
        ..*pass
    });
    None
}
