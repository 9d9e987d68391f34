//! Counts the external proxies that use each Secret, and how many of them are unhealthy.
//!
//! Proxies with the same Secret share an account, so if most of them fail, their vendor is probably the cause. With these counts,
//! a failed probe need not look at all proxies to find that out.

use std::collections::HashMap;

use crawl_api::conditions::REASON_VENDOR_FAILING;

use super::types::{CorrelatedFailure, MonitoredProxy};

/// The number of proxies that must share a Secret before their failures are blamed on the vendor.
const MIN_PROXIES_OF_VENDOR: usize = 3;

/// The counts by the namespace and name of the Secret.
#[derive(Default)]
pub(super) struct SecretUsers(HashMap<(Option<String>, String), Counts>);

#[derive(Clone, Copy, Default)]
struct Counts {
    total: usize,
    unhealthy: usize,
}

impl SecretUsers {
    pub(super) fn add(&mut self, proxy: &MonitoredProxy, is_unhealthy: bool) {
        if let Some(key) = key(proxy) {
            let counts = self.0.entry(key).or_default();
            counts.total += 1;
            counts.unhealthy += usize::from(is_unhealthy);
        }
    }

    /// Undoes the call of [`Self::add`] with the same arguments.
    pub(super) fn remove(&mut self, proxy: &MonitoredProxy, is_unhealthy: bool) {
        if let Some(key) = key(proxy)
            && let Some(counts) = self.0.get_mut(&key)
        {
            counts.total -= 1;
            counts.unhealthy -= usize::from(is_unhealthy);
            if counts.total == 0 {
                self.0.remove(&key);
            }
        }
    }

    /// Whether most proxies with the same Secret as this one fail. The message has no numbers: each change of them would
    /// write the status.
    pub(super) fn failure_of_vendor(&self, proxy: &MonitoredProxy) -> Option<CorrelatedFailure> {
        let key = key(proxy)?;
        let Counts { total, unhealthy } = *self.0.get(&key)?;
        let (_, secret) = key;
        let are_most_unhealthy = unhealthy * 2 > total;
        (total >= MIN_PROXIES_OF_VENDOR && are_most_unhealthy).then(|| CorrelatedFailure {
            reason: REASON_VENDOR_FAILING.into(),
            message: format!(
                "more than half of the proxies that use Secret {secret} fail: check the account and the \
                 vendor first"
            ),
        })
    }
}

fn key(proxy: &MonitoredProxy) -> Option<(Option<String>, String)> {
    // Our own machines have no vendor. If many of them die, the brakes on replacing them apply.
    let secret = proxy
        .credentials_secret
        .clone()
        .filter(|_| !proxy.managed)?;
    Some((proxy.proxy.namespace.clone(), secret))
}
