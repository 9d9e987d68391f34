//! Recognises that a vendor refuses our probes only because crawlers use all connections that the account allows.
//!
//! Each vendor words this refusal differently, so we look at traffic instead. If crawlers get pages through a proxy while its
//! probes are refused, that answer must mean "too many connections". The same answer then does not count against any proxy
//! of the pool.
//!
//! A proxy that is refused for another cause still becomes unhealthy, because no proxy with traffic gets the same answer.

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
        // The traffic must count until this proxy's next probe, one `interval` later. Reports arrive late, and the lease API
        // updates their time only once in each `REPORT_STEP`, so two steps are added.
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
