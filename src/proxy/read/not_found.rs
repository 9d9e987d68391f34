//! Decides whether an instance that its provider does not find is really gone. The provider gives
//! the same answer if its credentials belong to another account, while the instance runs on.

use crawl_api::conditions;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;

use crate::instance_facts::keeps_served_machine;
use crate::proxy::context::Context;
use crate::proxy::observed::{Observed, ReconcileMode};
use crate::proxy::{instance, object, probes};

/// Whether the provider has not found an instance that has served, although its proxy answers.
pub(super) async fn still_answers(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    now: Timestamp,
) -> bool {
    let is_not_found = observed.mode == ReconcileMode::Managed
        && observed.instance.is_none()
        && observed.gone.is_none();
    if !is_not_found || !keeps_served_machine(proxy) || object::is_deleting(proxy) {
        return false;
    }
    let monitored = proxy
        .status
        .as_ref()
        .and_then(|status| probes::describe(proxy, status, None));
    let Some(monitored) = monitored else {
        return false;
    };
    let reason = |type_| proxy.condition(type_).map(|it| it.reason.as_str());
    // The cloud may have given the address to somebody else, or to another of our instances.
    let is_another_machine = reason(conditions::HEALTHY)
        == Some(conditions::REASON_PROXY_AUTH_FAILED)
        || is_address_taken(ctx, proxy);
    if is_another_machine || instance::is_failing(proxy, observed, now) {
        return false;
    }
    // Once it has answered, a single failed probe is not enough to give it up.
    let has_answered =
        reason(conditions::PROVISIONED) == Some(conditions::REASON_INSTANCE_NOT_FOUND);
    (has_answered && proxy.is_healthy()) || Box::pin(ctx.health.answers(monitored)).await
}

/// Whether the instance of another Proxy has the same address.
fn is_address_taken(ctx: &Context, proxy: &Proxy) -> bool {
    let has_address = |other: &Proxy| {
        other.endpoint() == proxy.endpoint()
            && other.has_instance()
            && other.metadata.uid != proxy.metadata.uid
    };
    ctx.proxies.find(has_address).is_some()
}
