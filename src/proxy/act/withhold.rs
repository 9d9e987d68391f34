//! Decides whether the action that was planned for a Proxy may run now, or is *withheld*. Creating
//! or replacing an instance needs an *allowance*, a limit that the Proxy shares with others.

use crawl_api::conditions;
use crawl_api::proxy::{Proxy, TerminationCause};

use crate::brakes::allowance::Withheld;
use crate::instance_facts;
use crate::proxy::context::Context;
use crate::proxy::dry_run;
use crate::proxy::observed::Observed;
use crate::proxy::plan::{self, Action};
use crate::proxy::state::ProxyState;

/// Reserves the allowance that an action needs, if it needs one.
///
/// # Errors
/// The action is withheld, because a Secret cannot be used, this is a dry run, or the allowance is
/// used up. The allowance comes last, so that a withheld action reserves nothing.
pub(super) fn reserve_allowance(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    state: ProxyState,
    planned: Action,
) -> Result<(), Withheld> {
    // Once the status shows a replacement, the allowances count it without its reservation.
    let replacing = instance_facts::termination_cause(proxy).is_some();
    if replacing {
        ctx.allowances.confirm_replacement(proxy);
    }
    if let Some(failure) = &observed.secrets_failure {
        return Err(Withheld {
            reason: failure.reason,
            message: failure.message.clone(),
            retry_after: failure.retry_after,
        });
    }
    let allowance = plan::required_allowance(state, planned, replacing, probably_works(proxy));
    let removes_instance = matches!(planned, Action::Delete(_))
        || matches!(planned, Action::Drain(cause) if cause != TerminationCause::ObjectDeleted);
    if ctx.settings.dry_run && (removes_instance || allowance.is_some()) {
        return Err(dry_run::withhold(proxy, observed, planned));
    }
    let Some(allowance) = allowance else {
        return Ok(());
    };
    let cloud_init_failed = observed.cloud_init_error.is_some();
    ctx.allowances
        .try_reserve(proxy, allowance, cloud_init_failed, &*ctx.clock)
}

/// Whether the proxy is healthy, or has worked before and is unhealthy only because of its health
/// check or the target of the probes. All proxies are unhealthy at once then.
fn probably_works(proxy: &Proxy) -> bool {
    if proxy.is_healthy() {
        return true;
    }
    let correlated = proxy.condition(conditions::CORRELATED);
    let is_check_at_fault = correlated.is_some_and(|condition| {
        condition.reason == conditions::REASON_DIRECT_PROBE_FAILED
            || condition.reason == conditions::REASON_CHECK_UNCONFIRMED
    });
    // Only a successful probe sets the latency.
    let status = proxy.status.as_ref();
    let has_worked = status.is_some_and(|status| status.latency_milliseconds.is_some());
    is_check_at_fault && has_worked
}
