//! Decides when a proxy that is probed rarely needs a probe early.
//!
//! Probes cost money where traffic is charged, so a healthy proxy with `healthyIntervalSeconds` skips them for that time. It is
//! probed earlier if crawlers report errors, or if the other proxies of its pool begin to fail. A long `intervalSeconds` would
//! not do the same, because it would also delay the recovery after an account is topped up.

use std::collections::HashMap;
use std::time::Duration;

use super::shared_reads::SharedReads;
use crate::lease_api_client::ClientReports;

/// The shortest time between two reads of the reported errors of a namespace.
const ERRORS_MAX_AGE: Duration = Duration::from_secs(10);
/// If this number of a pool's proxies stop working, and no probe succeeds in between, their vendor probably has an outage.
/// No proxy of the pool skips probes then, so that all become unhealthy quickly. That saves pages: a crawler waits for a
/// lease without a time limit, but gives up a page after five minutes of failing proxies.
const PROXIES_FOR_OUTAGE: u32 = 3;

/// How many requests of crawlers have recently got no response, by the UID of the proxy. All probe loops of a namespace share
/// one read of [`ClientReports::errors`].
#[derive(Default)]
pub(super) struct ReportedErrors(SharedReads<HashMap<String, i64>>);

impl ReportedErrors {
    /// The number of recent errors of one proxy, if it has any.
    pub(super) async fn of(
        &self,
        reports: &dyn ClientReports,
        namespace: &str,
        uid: &str,
        now: Duration,
    ) -> Option<i64> {
        let shared = self.0.cell(namespace, now, now + ERRORS_MAX_AGE);
        let errors = shared.get_or_init(|| reports.errors(namespace)).await;
        errors.get(uid).copied().filter(|errors| *errors > 0)
    }
}

/// The namespace and the name of a pool.
pub(super) type PoolKey = (String, String);

/// How many rarely probed proxies of each pool have failed since its last successful probe.
#[derive(Default)]
pub(super) struct PoolFailures(HashMap<PoolKey, u32>);

impl PoolFailures {
    pub(super) fn add(&mut self, pool: PoolKey) {
        *self.0.entry(pool).or_default() += 1;
    }

    pub(super) fn clear(&mut self, pool: &PoolKey) {
        self.0.remove(pool);
    }

    pub(super) fn suggest_outage(&self, pool: &PoolKey) -> bool {
        self.0
            .get(pool)
            .is_some_and(|failed| *failed >= PROXIES_FOR_OUTAGE)
    }
}
