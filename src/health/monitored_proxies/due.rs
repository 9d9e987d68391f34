//! Decides when a proxy is probed next, and whether a probe that is due may be skipped. Times of the type `Duration` are monotonic.
//!
//! Skipping takes two calls, because the probe loop has to ask the lease API in between, without holding a lock:
//!
//! 1. `namespace_if_skipping` says whether the proxy may skip probes at all.
//! 2. `skip_probe` gets the errors that crawlers have reported, and skips the probe unless they have changed.

use std::time::Duration;

use crawl_api::conditions::REASON_PROXY_AUTH_FAILED;

use super::MonitoredProxies;
use crate::health::probe_outcome::{ProbeFailure, ProbeOutcome};
use crate::health::schedule::next_due;
use crate::health::thresholds::ProbeTime;

/// The shortest time between two probes of a refused login that has never worked, because some vendors lock the account
/// after several attempts. This backoff does not delay the first probe with new credentials. Nor does it apply to a login
/// that has worked before: its account is probably used up, and may get a top-up at any moment.
const AUTH_RETRY_INTERVAL: Duration = Duration::from_mins(5);

/// The longest time between two probes of a proxy that is starting.
const STARTING_INTERVAL: Duration = Duration::from_secs(3);

impl MonitoredProxies {
    /// The probe interval of a proxy that is published as healthy or unhealthy. `None` if it is still undecided, or
    /// was removed.
    pub(in crate::health) fn interval_if_decided(&self, uid: &str) -> Option<Duration> {
        let entries = self.entries.lock();
        let entry = entries.get(uid)?;
        let is_undecided = entry.published.healthy.is_none();
        if is_undecided {
            return None;
        }
        Some(entry.proxy.health_check.interval())
    }

    /// When the proxy is due again, or `None` if it was removed. That is usually in its next interval, but sooner
    /// while its machine boots, and later if a login that has never worked is refused. Call it after the probe has
    /// been recorded, because it needs the new verdict.
    pub(in crate::health) fn next_due(
        &self,
        uid: &str,
        outcome: &ProbeOutcome,
        ended: ProbeTime,
    ) -> Option<Duration> {
        let entries = self.entries.lock();
        let entry = entries.get(uid)?;
        let interval = entry.proxy.health_check.interval();
        let now = ended.monotonic;
        let may_be_booting = outcome
            .failure()
            .is_none_or(ProbeFailure::may_come_from_boot);
        if entry.history.is_starting(entry.proxy.start_period, ended) && may_be_booting {
            return Some(next_due(uid, interval.min(STARTING_INTERVAL), now));
        }
        let rejects_credentials =
            matches!(outcome, ProbeOutcome::Failed(ProbeFailure::ProxyAuth(_)))
                && entry.history.verdict().reason == REASON_PROXY_AUTH_FAILED
                && !entry.history.login_has_worked();
        let earliest = if rejects_credentials && interval < AUTH_RETRY_INTERVAL {
            now + AUTH_RETRY_INTERVAL
        } else {
            now
        };
        Some(next_due(uid, interval, earliest))
    }

    /// Returns the namespace of the proxy if its next probe may be skipped: `healthyIntervalSeconds` has not passed, and
    /// its pool shows no outage. The caller then reads the errors that crawlers have reported in that namespace.
    pub(in crate::health) fn namespace_if_skipping(
        &self,
        uid: &str,
        now: Duration,
    ) -> Option<String> {
        let entries = self.entries.lock();
        let entry = entries.get(uid)?;
        let is_skipping = entry.skips_until.is_some_and(|until| now < until);
        if !is_skipping {
            return None;
        }
        let pool = entry.pool_key();
        if self.pool_failures.lock().suggest_outage(&pool) {
            return None;
        }
        let (namespace, _) = pool;
        Some(namespace)
    }

    /// Skips a probe, and returns when the next one is due. Returns `None` if the probe is not skipped, because the
    /// proxy has new errors or was removed. `errors` is the number of its recently reported errors, or `None` if it
    /// has none.
    pub(in crate::health) fn skip_probe(
        &self,
        uid: &str,
        errors: Option<i64>,
        now: Duration,
    ) -> Option<Duration> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(uid)?;
        // Any other number causes a probe, even a lower one: old errors expire from the count, and may hide new ones.
        let before = std::mem::replace(&mut entry.reported_errors, errors);
        if errors.is_some() && errors != before {
            return None;
        }
        entry.metrics.probe_skipped(now);
        Some(next_due(uid, entry.proxy.health_check.interval(), now))
    }
}
