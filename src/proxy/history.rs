//! Makes sure that the end of each machine reaches the log, the metric and the history of its pool.
//!
//! A status write is what makes an end a fact, so each is reported once. No step here holds up a
//! deletion for long: if the API server refuses a write or a pool does not answer, it goes on.

use std::time::Duration;

use controller_kit::post_params;
use crawl_api::history::Machine;
use crawl_api::proxy::{Proxy, ProxyStatus};
use kube::{Api, ResourceExt};
use runtime_kit::{Classify, ErrorClass};

use super::context::Context;
use super::failure::Error;
use super::machine::{self, Change};
use super::object;
use super::observed::Observed;
use super::plan::Action;
use crate::instance_facts;

/// The longest time for which a deleted member waits until its pool has copied its history.
const LONGEST_WAIT_FOR_POOL: Duration = Duration::from_secs(30);

/// Writes a status if the Proxy still has this resourceVersion, and reports a machine that starts
/// or ends with it. Returns the written Proxy.
pub(super) async fn write_status(
    ctx: &Context,
    proxy: &Proxy,
    status: &ProxyStatus,
    resource_version: Option<String>,
) -> Result<Proxy, Error> {
    let mut changed = proxy.clone();
    changed.metadata.resource_version = resource_version;
    changed.metadata.managed_fields = None;
    changed.status = Some(status.clone());
    let namespace = proxy.namespace().unwrap_or_default();
    let proxies: Api<Proxy> = Api::namespaced(ctx.client.clone(), &namespace);
    let written = proxies
        .replace_status(&proxy.name_any(), &post_params(), &changed)
        .await
        .map_err(Error::Write)?;
    ctx.states
        .record_write(proxy, written.resource_version().as_deref());
    report(ctx, proxy, &written);
    Ok(written)
}

/// Logs the start of a machine once it has an address, and logs and counts its end.
fn report(ctx: &Context, before: &Proxy, after: &Proxy) {
    let is_new = |it: &&Machine| !before.ended_machines().contains(it);
    let ended = after.ended_machines().iter().find(is_new);
    let had_address = machine::present(before).is_some_and(|it| it.address.is_some());
    let with_address = after.machine().filter(|it| it.address.is_some());
    if !had_address && let Some(machine) = ended.or(with_address) {
        let at_its_start = Machine {
            ended: None,
            cause: None,
            detail: None,
            ..machine.clone()
        };
        log(after, &at_its_start, "machine started");
    }
    if let Some(machine) = ended {
        log(after, machine, "machine ended");
        if let Some(cause) = machine.end_cause() {
            ctx.replacements.count(after, cause);
        }
    }
}

fn log(proxy: &Proxy, machine: &Machine, message: &str) {
    let cost = machine.end().and_then(|end| machine.cost(end));
    tracing::info!(
        namespace = proxy.namespace(),
        pool = proxy.pool().map(|pool| pool.name.as_str()),
        proxy = machine.proxy,
        instance = machine.instance,
        address = machine.address,
        exit_ip = machine.exit_ip,
        placement = machine.placement(),
        price_per_hour = machine.price_per_hour,
        started = machine.started.0.to_string(),
        ended = machine.end().map(|end| format!("{end:.0}")),
        cost = cost.map(|cost| format!("{cost:.6}")),
        cause = machine.cause,
        detail = machine.detail,
        "{message}"
    );
}

/// Writes what an action would leave no trace of otherwise: the cause before the cloud deletes a
/// machine, and the end before a Proxy goes. Returns the Proxy if it has changed.
///
/// # Errors
/// The Proxy has changed since it was read, so the pass is repeated.
pub(super) async fn write_ahead(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    action: Action,
) -> Result<Option<Proxy>, Error> {
    let change = if action == Action::RemoveFinalizer && instance_facts::has_finalizer(proxy) {
        Change::Ended
    } else if matches!(action, Action::Delete(_)) && !object::is_deleting(proxy) {
        // A deleted Proxy has its cause in its metadata.
        Change::None
    } else {
        return Ok(None);
    };
    let mut status = proxy.status.clone().unwrap_or_default();
    machine::record(
        &mut status,
        proxy,
        observed,
        (action, change),
        ctx.clock.now(),
    );
    let cause = |machine: Option<&Machine>| machine.and_then(Machine::end_cause);
    let has_news = status.history.as_ref() != proxy.history()
        || cause(status.machine.as_deref()) != cause(proxy.machine());
    if !has_news {
        return Ok(None);
    }
    match write_status(ctx, proxy, &status, proxy.resource_version()).await {
        Ok(written) => Ok(Some(written)),
        Err(Error::Write(error)) if error.class() == ErrorClass::Conflict => {
            Err(Error::Write(error))
        },
        Err(error) => {
            let error = runtime_kit::chain(&error).to_string();
            tracing::warn!(error, "cannot record why the machine ends");
            Ok(None)
        },
    }
}

/// Whether a deleted member has to stay, because its pool has not copied its last machine yet.
pub(super) fn awaits_pool(ctx: &Context, proxy: &Proxy) -> bool {
    if !object::is_deleting(proxy) || proxy.machine().is_some() {
        return false;
    }
    let (Some(last), Some(pool)) = (proxy.ended_machines().last(), ctx.live_pool_of(proxy)) else {
        return false;
    };
    if pool.history().is_some_and(|it| it.has_recorded(last)) {
        return false;
    }
    ctx.in_memory.waited_for_pool(proxy, ctx.clock.elapsed()) < LONGEST_WAIT_FOR_POOL
}
