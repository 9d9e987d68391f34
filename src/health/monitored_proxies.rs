//! The state of all proxies that the health engine probes, by the UID of their Proxy.
//!
//! The Proxy controller calls `upsert` and `remove`. For each probe, the proxy's probe loop calls `start_probe` and `record`, and
//! then `publish`. No lock is held during a probe, so the proxy may be removed or changed between any two calls. A method that
//! does not find its UID does nothing, and the result of a probe with an old *revision* of the settings is dropped.
//!
//! This file adds and removes proxies, and records their probes. The rest is in these modules:
//!
//! - `entry` has the state of one proxy, and says what new settings reset.
//! - `due` decides when the next probe is due, and whether it is skipped.
//! - `publishing` hands the *verdict*, which says whether a proxy is healthy and why, to the controller.
//! - `list_tasks` asks the engine for the tasks that tell machines their live logins.

mod due;
mod entry;
mod list_tasks;
mod publishing;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions::REASON_CHECK_UNCONFIRMED;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use kube::runtime::reflector::ObjectRef;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use url::Url;

use self::entry::Entry;
pub(super) use self::list_tasks::ListSignals;
use super::connection_limits::VendorRefusal;
use super::metrics::Metrics;
use super::open_proxy;
use super::probe_outcome::{ProbeFailure, ProbeOutcome};
use super::rare_probes::PoolFailures;
use super::secret_users::SecretUsers;
use super::thresholds::{LatencyUpdates, ProbeTime, Thresholds};
use super::types::{CorrelatedFailure, MonitoredProxy};

/// The Proxies whose verdict has changed.
pub type VerdictChanges = mpsc::Receiver<ObjectRef<Proxy>>;

/// All proxies, and what they share. Code that needs two of the locks takes `entries` first.
pub(super) struct MonitoredProxies {
    /// The entries are boxed, because the map keeps room for up to twice as many.
    entries: Mutex<HashMap<String, Box<Entry>>>,
    /// How many proxies use each Secret, and how many of those are unhealthy. Each entry is counted exactly once, so whatever
    /// changes its Secret or its health has to remove it here with the old values, and add it with the new ones.
    secret_users: Mutex<SecretUsers>,
    /// Limits how many proxies get a new latency at a time.
    latency_updates: Mutex<LatencyUpdates>,
    /// The recent failures of rarely probed proxies, which show an outage of their pool.
    pool_failures: Mutex<PoolFailures>,
    /// The UIDs of the new proxies for which the engine has yet to start a probe loop.
    without_probe_loop: Mutex<Vec<(String, ProbeLoopSignals)>>,
    /// The machines that need a task for their lists of logins, each with the signals of that task.
    without_list_task: Mutex<Vec<(Arc<MonitoredProxy>, Arc<ListSignals>)>>,
    changes: mpsc::Sender<ObjectRef<Proxy>>,
    pub(super) metrics: Metrics,
    /// Wakes the engine when `without_probe_loop` or `without_list_task` has a new element.
    pub(super) added: Notify,
}

/// Wakes and stops the probe loop of one proxy.
#[derive(Clone, Default)]
pub(super) struct ProbeLoopSignals {
    pub(super) removed: CancellationToken,
    pub(super) changed: Arc<Notify>,
}

/// What a probe loop needs to probe its proxy once.
pub(super) struct NextProbe {
    pub(super) proxy: Arc<MonitoredProxy>,
    pub(super) revision: u64,
    /// How many probes came before, to take turns among several URLs.
    pub(super) index: usize,
}

pub(super) struct FinishedProbe {
    /// `None` if the health check has no valid URL.
    pub(super) url: Option<Url>,
    pub(super) outcome: ProbeOutcome,
    pub(super) correlated_failure: Option<CorrelatedFailure>,
    pub(super) ended: ProbeTime,
    /// What was sent and received through the proxy.
    pub(super) bytes: u64,
}

impl MonitoredProxies {
    pub(super) fn new(changes: mpsc::Sender<ObjectRef<Proxy>>, metrics: Metrics) -> Self {
        Self {
            entries: Mutex::default(),
            secret_users: Mutex::default(),
            latency_updates: Mutex::default(),
            pool_failures: Mutex::default(),
            without_probe_loop: Mutex::default(),
            without_list_task: Mutex::default(),
            changes,
            metrics,
            added: Notify::new(),
        }
    }

    /// Adds a proxy, or changes how it is probed. See [`super::Engine::upsert`].
    pub(super) fn upsert(&self, proxy: MonitoredProxy, pool: Option<&str>, now: Timestamp) {
        let mut entries = self.entries.lock();
        let mut users = self.secret_users.lock();
        if let Some(entry) = entries.get_mut(&proxy.uid) {
            users.remove(&entry.proxy, entry.is_unhealthy());
            entry.metrics.set_pool(pool);
            entry.pool = pool.map(Into::into);
            entry.update(proxy, now);
            self.request_list_task(entry);
            users.add(&entry.proxy, entry.is_unhealthy());
            return;
        }
        let uid = proxy.uid.clone();
        let metrics = self.metrics.add(&proxy.proxy, pool);
        let mut entry = Box::new(Entry::new(proxy, pool, metrics, now));
        self.request_list_task(&mut entry);
        users.add(&entry.proxy, entry.is_unhealthy());
        let signals = entry.signals.clone();
        entries.insert(uid.clone(), entry);
        self.without_probe_loop.lock().push((uid, signals));
        self.added.notify_one();
    }

    pub(super) fn remove(&self, uid: &str) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.remove(uid) else {
            return;
        };
        self.secret_users
            .lock()
            .remove(&entry.proxy, entry.is_unhealthy());
        drop(entries);
        entry.signals.removed.cancel();
    }

    /// The proxies that need a probe loop. Each is returned once.
    pub(super) fn take_without_probe_loop(&self) -> Vec<(String, ProbeLoopSignals)> {
        std::mem::take(&mut *self.without_probe_loop.lock())
    }

    /// Counts a probe as started, and returns the settings for it. `None` if the proxy was removed.
    pub(super) fn start_probe(&self, uid: &str) -> Option<NextProbe> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(uid)?;
        let index = entry.probes_started;
        entry.probes_started = index.wrapping_add(1);
        Some(NextProbe {
            proxy: Arc::clone(&entry.proxy),
            revision: entry.revision,
            index,
        })
    }

    /// Whether this failure makes the proxy unhealthy unless client reports outweigh it. Call it before the failure
    /// is recorded.
    pub(super) fn depends_on_client_reports(
        &self,
        uid: &str,
        url: &Url,
        failure: &ProbeFailure,
        ended: ProbeTime,
    ) -> bool {
        let entries = self.entries.lock();
        entries.get(uid).is_some_and(|entry| {
            let limit = entry.proxy.report_override_limit;
            let thresholds = Thresholds::of(&entry.proxy);
            entry.history.turns_unhealthy_next(thresholds, ended)
                && entry
                    .report_override
                    .is_possible(url, failure, limit, ended.monotonic)
        })
    }

    /// Describes the failure if a vendor's limit on connections could explain it. That needs a vendor's proxy that
    /// is not unhealthy yet, whose login has worked, and an answer that vendors give at such a limit.
    pub(super) fn possible_connection_limit(
        &self,
        uid: &str,
        failure: &ProbeFailure,
    ) -> Option<VendorRefusal> {
        let entries = self.entries.lock();
        let entry = entries.get(uid)?;
        if entry.proxy.managed || entry.is_unhealthy() || !entry.history.login_has_worked() {
            return None;
        }
        if !failure.may_be_connection_limit() {
            return None;
        }
        Some(VendorRefusal {
            namespace: entry.proxy.proxy.namespace.clone(),
            account: entry.pool.as_deref().unwrap_or(uid).to_owned(),
            kind_of_answer: failure.kind_of_answer(),
        })
    }

    /// Adds a probe to the history, unless its proxy was removed or changed in the meantime.
    pub(super) fn record(&self, uid: &str, revision: u64, probe: FinishedProbe) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(uid).filter(|e| e.revision == revision) else {
            return;
        };
        let outcome = &probe.outcome;
        let now = probe.ended.monotonic;
        if let Some(failure) = outcome.failure() {
            tracing::debug!(proxy = %entry.proxy.proxy, uid, reason = failure.reason(), %failure, "probe failed");
        }
        entry.metrics.probe_ended(outcome, probe.ended);
        if let Some(url) = &probe.url {
            entry.report_override.record(url, outcome, now);
        }
        let was_unhealthy = entry.is_unhealthy();
        let before = entry.health();
        entry.add_to_history(&probe, &mut self.latency_updates.lock());
        entry.plan_skips(outcome, &mut self.pool_failures.lock(), now);

        // The proxy is counted with its new health first, because these counts show whether its vendor fails.
        let mut users = self.secret_users.lock();
        if entry.is_unhealthy() != was_unhealthy {
            users.remove(&entry.proxy, was_unhealthy);
            users.add(&entry.proxy, entry.is_unhealthy());
        }
        let mut correlated_failure = probe.correlated_failure;
        if correlated_failure.is_none() && matches!(outcome, ProbeOutcome::TargetFailed(_)) {
            // Such a probe is no evidence against the proxy.
            let shown = entry.history.verdict().correlated_failure.clone();
            correlated_failure = shown.filter(|it| it.reason == REASON_CHECK_UNCONFIRMED);
        }
        if correlated_failure.is_none() && entry.is_unhealthy() {
            correlated_failure = users.failure_of_vendor(&entry.proxy);
        }
        entry.history.set_correlated_failure(correlated_failure);
        if entry.health() != before {
            entry.log_verdict(uid);
        }
    }

    /// Whether it is time to test if the proxy serves clients without a password.
    pub(super) fn is_open_test_due(&self, uid: &str, now: Duration) -> bool {
        let entries = self.entries.lock();
        entries
            .get(uid)
            .is_some_and(|entry| entry.open_test_due <= now)
    }

    /// Records whether the proxy is open to everybody, unless it was removed or changed in the meantime.
    pub(super) fn record_openness(&self, uid: &str, revision: u64, is_open: bool, now: Duration) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(uid).filter(|e| e.revision == revision) else {
            return;
        };
        entry.history.set_open(is_open);
        if !is_open {
            entry.open_test_due = now + open_proxy::RETEST_INTERVAL;
        }
    }
}
