//! Warns the creator of a lease if its target covers hosts for which its proxy should not be used.

use aggregated_api::registry::RequestCtx;

use super::LeaseStrategy;
use crate::allocator::constraints::LeaseConstraints;
use crate::allocator::proxy_info::ProxyInfo;

/// Longest list of denied hosts in a warning.
const MAX_HOSTS_LENGTH: usize = 120;

impl LeaseStrategy {
    /// Warns if the lease may reach hosts that its proxy must avoid, or that have put its exit in cooldown. The
    /// server sees only the target of a lease and none of its requests, so it cannot prevent that for a lease without
    /// a target, or for a whole domain.
    pub(super) fn warn_of_wide_target(
        &self,
        ctx: &RequestCtx,
        constraints: &LeaseConstraints,
        proxy: &ProxyInfo,
    ) {
        let host = constraints.target.as_deref();
        let denied = proxy.denied_within(host);
        if !denied.is_empty() {
            let denied = runtime_kit::shortened(&denied.join(", "), MAX_HOSTS_LENGTH);
            ctx.warn(format!(
                "this proxy must not be used for {denied} (deniedTargets): name the host that you crawl in spec.target"
            ));
        }
        let invalid = proxy.invalid_targets();
        if !invalid.is_empty() {
            let invalid = runtime_kit::shortened(&invalid.join("; "), MAX_HOSTS_LENGTH);
            ctx.warn(format!(
                "entries of allowedTargets or deniedTargets of the proxy {} match nothing: {invalid}. Write one host name \
                 or IP address in each",
                proxy.name
            ));
        }
        if host.is_none() && self.allocator.has_cooldown(proxy, &constraints.namespace) {
            ctx.warn("this exit is in cooldown for some sites: name yours with --site, or in spec.target, to get an exit that it accepts");
        }
    }
}
