//! Reads the console of an instance that has never been healthy, to find the error of cloud-init.
//! The *verdict* is the result of the probes, and a *pass* is one reconciliation of the Proxy.

use crawl_api::conditions;
use crawl_api::proxy::Proxy;
use crawl_api::proxy_secret::ProxySecret;
use jiff::Timestamp;
use providers::{Middleware, Provider};
use runtime_kit::{Classify, ErrorClass};

use super::LOG_TARGET;
use crate::proxy::context::Context;
use crate::proxy::in_memory_state::ConsoleResult;
use crate::proxy::observed::Observed;
use crate::proxy::{cloud_init_errors, object};

/// Looks for an error of cloud-init on the console of an instance that was never healthy. Reads the
/// console only once for each instance.
pub(super) async fn read_cloud_init_error(
    ctx: &Context,
    proxy: &Proxy,
    provider: &Middleware,
    observed: &Observed,
    now: Timestamp,
) -> Option<String> {
    let id = &observed.instance.as_ref()?.id;
    let verdict = observed.verdict.as_ref()?;
    // The first successful probe sets the latency.
    let never_healthy = verdict.healthy == Some(false) && verdict.latency.is_none();
    let waited_long_enough = verdict.reason == conditions::REASON_PROBE_NEVER_SUCCEEDED
        || object::is_unhealthy_too_long(proxy, now);
    if !never_healthy || !waited_long_enough {
        return None;
    }
    let result = if let Some(result) = ctx.in_memory.console(proxy, id) {
        result
    } else {
        // The credentials are needed only to mask them in the line with the error.
        let credentials = observed
            .instance_credentials
            .as_ref()
            .map(|kept| &kept.credentials)
            .or_else(|| observed.auth.credentials());
        let result = read_console(provider, id, credentials).await?;
        ctx.in_memory.record_console(proxy, id, result.clone());
        result
    };
    match result {
        ConsoleResult::Error(line) => Some(line),
        ConsoleResult::NoError => None,
    }
}

/// Reads the console of an instance. Returns `None` if the next pass has to try again.
async fn read_console(
    provider: &Middleware,
    id: &str,
    credentials: Option<&ProxySecret>,
) -> Option<ConsoleResult> {
    match provider.console(id).await {
        Ok(console) => {
            let console = console.unwrap_or_default();
            let line = cloud_init_errors::find_error(&console, credentials);
            Some(line.map_or(ConsoleResult::NoError, ConsoleResult::Error))
        },
        Err(error) => {
            let text = runtime_kit::chain(&error).to_string();
            tracing::warn!(target: LOG_TARGET, id, error = text, "cannot read the console of an instance");
            let is_temporary = matches!(
                error.class(),
                ErrorClass::Transient | ErrorClass::RateLimited
            );
            if is_temporary {
                None
            } else {
                Some(ConsoleResult::NoError)
            }
        },
    }
}
