//! Recognises that a vendor refuses our probes only because crawlers use all connections that the account allows.
//!
//! Each vendor has its own words for that, so we compare proxies instead. If a proxy carries traffic although its probes are
//! refused, the same refusal says nothing about any proxy of its pool. A proxy that is really refused still becomes unhealthy,
//! because the proxies with traffic pass their probes or get another answer.

use std::collections::HashMap;
use std::time::Duration;

use crawl_api::proxy_endpoint::REPORT_STEP;
use jiff::Timestamp;
use parking_lot::Mutex;

/// One way in which a vendor refuses the probes of one account.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct VendorRefusal {
    pub(super) namespace: Option<String>,
    /// The name of the pool, or the UID of a proxy without a pool.
    pub(super) account: String,
    /// The status and the phrase of the vendor's response, such as `407 THREADS_EXHAUSTED`.
    pub(super) kind_of_answer: String,
}

/// Until when each refusal counts as a limit on connections.
#[derive(Default)]
pub(super) struct ConnectionLimits(Mutex<HashMap<VendorRefusal, Timestamp>>);

impl ConnectionLimits {
    /// Whether a limit explains the refusal of a probe. `last_success` is the time of the latest successful traffic through
    /// the refused proxy. That traffic is remembered, so that it also explains this refusal at the account's other proxies.
    pub(super) fn explains(
        &self,
        refusal: VendorRefusal,
        last_success: Option<Timestamp>,
        interval: Duration,
        now: Timestamp,
    ) -> bool {
        // The evidence must last until the next probe of that proxy, although reports arrive late and are stored in steps.
        let explained_by_this_proxy_until =
            last_success.and_then(|time| time.checked_add(interval + REPORT_STEP * 2).ok());
        let mut limits = self.0.lock();
        limits.retain(|_, until| now < *until);
        let already_explained_until = limits.get(&refusal).copied();
        let Some(until) = explained_by_this_proxy_until.max(already_explained_until) else {
            return false;
        };
        limits.insert(refusal, until);
        now < until
    }
}
