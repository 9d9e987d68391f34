//! Implements `--dry-run`: it logs the create or delete that is not sent, and shows it in the
//! Proxy's condition `Withheld`.

use crawl_api::conditions;
use crawl_api::proxy::Proxy;

use super::observed::Observed;
use super::plan::Action;
use crate::brakes::allowance::Withheld;

/// Withholds an action. Logs it when the condition does not show it yet.
pub(super) fn withhold(proxy: &Proxy, observed: &Observed, action: Action) -> Withheld {
    let call = describe_call(observed, action);
    let message = format!("the operator runs with --dry-run; without it: {call}");
    let shown = proxy.condition(conditions::WITHHELD);
    if shown.is_none_or(|shown| shown.message != message) {
        let provider = proxy.spec.provider.as_deref();
        tracing::info!(provider, call, "dry run: call skipped");
    }
    Withheld {
        reason: conditions::REASON_DRY_RUN,
        message,
        retry_after: None,
    }
}

fn describe_call(observed: &Observed, action: Action) -> String {
    if let Action::Delete(cause) | Action::Drain(cause) = action {
        let id = observed
            .instance
            .as_ref()
            .map_or("", |instance| instance.id.as_str());
        return format!("delete instance {id} ({})", cause.reason());
    }
    let Some(request) = &observed.request else {
        return "nothing".into();
    };
    let zone = request
        .placement
        .zone
        .as_deref()
        .unwrap_or("the provider's first zone");
    format!("create instance {} in {zone}", request.name)
}
