//! The state of all proxies that the health engine probes, by the UID of their Proxy.
//!
//! A verdict says whether a proxy is healthy, and why. Each proxy has two: `history` has the latest, and `published` is the one
//! that the Proxy controller reads. They differ until the controller's channel has room for the change.
//!
//! Each proxy has a probe loop. A machine with a login for each lease also has a *list task*, which tells it the live logins.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions::REASON_PROXY_AUTH_FAILED;
use crawl_api::proxy::Proxy;
use jiff::Timestamp;
use kube::runtime::reflector::ObjectRef;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};
use url::Url;

use super::client_reports::ReportOverride;
use super::connection_limits::VendorRefusal;
use super::metrics::{Metrics, ProxyMetrics};
use super::open_proxy;
use super::probe_outcome::{ProbeFailure, ProbeOutcome};
use super::rare_probes::{PoolFailures, PoolKey};
use super::schedule::next_due;
use super::secret_users::SecretUsers;
use super::thresholds::{LatencyUpdates, ProbeHistory, ProbeTime, Thresholds};
use super::types::{CorrelatedFailure, HealthVerdict, MonitoredProxy, OutdatedLogins};

/// The shortest time between two publications of a *flapping* verdict, which keeps changing between healthy and unhealthy.
const FLAPPING_PUBLISH_INTERVAL: Duration = Duration::from_mins(1);
/// The shortest time between two probes of a refused login that has never worked, because some vendors lock the account
/// after several attempts. This backoff does not delay the first probe with new credentials. Nor does it apply to a login
/// that has worked before: its account is probably used up, and may get a top-up at any moment.
const AUTH_RETRY_INTERVAL: Duration = Duration::from_mins(5);
/// The longest time between two probes of a proxy that is starting.
const STARTING_INTERVAL: Duration = Duration::from_secs(3);

/// The Proxies whose verdict has changed.
pub type VerdictChanges = mpsc::Receiver<ObjectRef<Proxy>>;

pub(super) struct MonitoredProxies {
    /// The entries are boxed, because the map keeps room for up to twice as many.
    entries: Mutex<HashMap<String, Box<Entry>>>,
    /// How many proxies use each Secret. Lock `entries` before you lock this.
    secret_users: Mutex<SecretUsers>,
    /// Lock `entries` before you lock this.
    latency_updates: Mutex<LatencyUpdates>,
    /// Lock `entries` before you lock this.
    pool_failures: Mutex<PoolFailures>,
    /// The UIDs of the new proxies for which the engine has yet to start a probe loop.
    without_probe_loop: Mutex<Vec<(String, ProbeLoopSignals)>>,
    /// The machines that need a task for their lists of logins, each with the signal that ends that task.
    without_list_task: Mutex<Vec<(MonitoredProxy, CancellationToken)>>,
    changes: mpsc::Sender<ObjectRef<Proxy>>,
    pub(super) metrics: Metrics,
    /// Wakes the engine when a proxy was added.
    pub(super) added: Notify,
}

/// The state of one proxy.
struct Entry {
    proxy: MonitoredProxy,
    pool: Option<String>,
    history: ProbeHistory,
    /// Whether successful traffic of clients may outweigh the failed probes.
    report_override: ReportOverride,
    published: HealthVerdict,
    published_at: Option<Duration>,
    /// Incremented when the endpoint, credentials or health check change. The result of a probe that
    /// started before is dropped.
    revision: u64,
    probes_started: usize,
    /// Until when probes are skipped. It is set while the proxy has `healthyIntervalSeconds` and its last probe has succeeded.
    skips_until: Option<Duration>,
    /// The number of errors that crawlers had reported when it was last read.
    reported_errors: Option<i64>,
    /// From when a successful probe is repeated without the password.
    open_test_due: Duration,
    signals: ProbeLoopSignals,
    metrics: ProxyMetrics,
    /// Dropping it ends the task that sends lists of logins to the present machine.
    list_task: Option<DropGuard>,
}

/// Wakes and stops the probe loop of one proxy.
#[derive(Clone, Default)]
pub(super) struct ProbeLoopSignals {
    pub(super) removed: CancellationToken,
    pub(super) changed: Arc<Notify>,
}

/// What a probe loop needs to probe its proxy once.
pub(super) struct NextProbe {
    pub(super) proxy: MonitoredProxy,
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

impl Entry {
    fn new(
        mut proxy: MonitoredProxy,
        pool: Option<&str>,
        metrics: ProxyMetrics,
        now: Timestamp,
    ) -> Self {
        let history = match proxy.initial_verdict.take() {
            Some(verdict) => ProbeHistory::starting_from(verdict),
            None => ProbeHistory::new(now),
        };
        Self {
            published: history.verdict().clone(),
            published_at: None,
            pool: pool.map(Into::into),
            history,
            report_override: ReportOverride::default(),
            revision: 0,
            probes_started: 0,
            skips_until: None,
            reported_errors: None,
            open_test_due: Duration::ZERO,
            signals: ProbeLoopSignals::default(),
            list_task: None,
            metrics,
            proxy,
        }
    }

    /// Applies new settings. Another endpoint or exit drops the verdict. Another login or health check keeps the verdict,
    /// but its probes are counted from 0 again.
    fn update(&mut self, proxy: MonitoredProxy, now: Timestamp) {
        if self.proxy.endpoint != proxy.endpoint || proxy.logins.is_none() {
            self.list_task = None;
            self.history.set_outdated_logins(None);
        }
        let has_new_route = self.proxy.endpoint != proxy.endpoint || self.proxy.exit != proxy.exit;
        let has_new_login = !self.proxy.has_same_login(&proxy);
        let has_new_check = self.proxy.health_check != proxy.health_check
            || self.proxy.must_need_password != proxy.must_need_password;
        let affects_probes = has_new_route || has_new_login || has_new_check;
        if !affects_probes {
            self.proxy.logins = proxy.logins;
            self.proxy.credentials_secret = proxy.credentials_secret;
            self.proxy.first_success_timeout = proxy.first_success_timeout;
            self.proxy.start_period = proxy.start_period;
            self.proxy.report_override_limit = proxy.report_override_limit;
            return;
        }
        if has_new_route {
            self.history = ProbeHistory::new(now);
            self.published = self.history.verdict().clone();
        } else {
            self.history.reset_counters();
            if has_new_login {
                self.history.note_new_login();
            }
        }
        self.restart_probes(proxy);
    }

    /// Begins a new revision with these settings, and wakes the probe loop.
    fn restart_probes(&mut self, proxy: MonitoredProxy) {
        self.report_override = ReportOverride::default();
        self.proxy = MonitoredProxy {
            initial_verdict: None,
            ..proxy
        };
        self.revision += 1;
        self.probes_started = 0;
        self.skips_until = None;
        self.open_test_due = Duration::ZERO;
        self.signals.changed.notify_one();
    }

    /// Decides after a probe whether the next ones are skipped because of `healthyIntervalSeconds`. If a proxy that was
    /// skipping probes has failed, this counts it in `failures`.
    fn plan_skips(&mut self, outcome: &ProbeOutcome, failures: &mut PoolFailures, now: Duration) {
        let Some(seconds) = self.proxy.health_check.healthy_interval_seconds else {
            return;
        };
        let was_skipping = self.skips_until.is_some();
        self.skips_until = None;
        if outcome.failure().is_none() && self.history.verdict().healthy == Some(true) {
            self.skips_until = Some(now + Duration::from_secs(seconds.into()));
            failures.clear(&self.pool_key());
        } else if was_skipping {
            failures.add(self.pool_key());
        }
    }

    /// Adds a probe to the history, and returns whether the verdict has changed. A latency that replaces an earlier one needs
    /// room in `latency_updates`, and is counted there.
    fn add_to_history(
        &mut self,
        probe: &FinishedProbe,
        latency_updates: &mut LatencyUpdates,
    ) -> bool {
        let now = probe.ended.monotonic;
        let thresholds = Thresholds {
            updates_latency: latency_updates.has_room(now),
            ..Thresholds::of(&self.proxy)
        };
        let was_unhealthy = self.is_unhealthy();
        let old_latency = self.history.verdict().latency;
        let changed =
            self.history
                .record(&probe.outcome, probe.url.as_ref(), thresholds, probe.ended);
        self.history.record_bytes(&probe.outcome, probe.bytes);
        let has_replaced_latency =
            old_latency.is_some() && self.history.verdict().latency != old_latency;
        if !was_unhealthy && has_replaced_latency {
            latency_updates.count(now);
        }
        changed
    }

    fn log_verdict(&self, uid: &str) {
        let HealthVerdict {
            healthy,
            reason,
            message,
            correlated_failure,
            ..
        } = self.history.verdict();
        let correlated = correlated_failure.as_ref().map(|failure| &failure.reason);
        tracing::info!(proxy = %self.proxy.proxy, uid, ?healthy, reason, detail = message, correlated, "health changed");
    }

    /// The proxies of a namespace that have no pool count as one pool.
    fn pool_key(&self) -> PoolKey {
        let namespace = self.proxy.proxy.namespace.clone().unwrap_or_default();
        (namespace, self.pool.clone().unwrap_or_default())
    }

    fn is_unhealthy(&self) -> bool {
        self.history.verdict().healthy == Some(false)
    }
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

    fn request_list_task(&self, entry: &mut Entry) {
        if entry.proxy.logins.is_none() || entry.list_task.is_some() {
            return;
        }
        let ended = CancellationToken::new();
        entry.list_task = Some(ended.clone().drop_guard());
        let task = (entry.proxy.clone(), ended);
        self.without_list_task.lock().push(task);
        self.added.notify_one();
    }

    /// The machines that need a task for their lists. Each is returned once.
    pub(super) fn take_without_list_task(&self) -> Vec<(MonitoredProxy, CancellationToken)> {
        std::mem::take(&mut *self.without_list_task.lock())
    }

    /// The present settings of a proxy, unless it was removed or has another endpoint.
    pub(super) fn with_same_machine(&self, earlier: &MonitoredProxy) -> Option<MonitoredProxy> {
        let entries = self.entries.lock();
        let present = &entries.get(&earlier.uid)?.proxy;
        (present.endpoint == earlier.endpoint).then(|| present.clone())
    }

    pub(super) fn record_outdated_logins(&self, uid: &str, outdated: Option<OutdatedLogins>) {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(uid).filter(|it| it.list_task.is_some()) {
            entry.history.set_outdated_logins(outdated);
        }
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

    pub(super) fn published_verdict(&self, uid: &str) -> Option<HealthVerdict> {
        let entries = self.entries.lock();
        entries.get(uid).map(|entry| entry.published.clone())
    }

    /// The proxies that need a probe loop. Each is returned once.
    pub(super) fn take_without_probe_loop(&self) -> Vec<(String, ProbeLoopSignals)> {
        std::mem::take(&mut *self.without_probe_loop.lock())
    }

    /// The probe interval of a proxy that has a verdict.
    pub(super) fn interval_if_decided(&self, uid: &str) -> Option<Duration> {
        let entries = self.entries.lock();
        let entry = entries.get(uid)?;
        let is_undecided = entry.published.healthy.is_none();
        if is_undecided {
            return None;
        }
        Some(entry.proxy.health_check.interval())
    }

    pub(super) fn is_healthy(&self, uid: &str) -> bool {
        let entries = self.entries.lock();
        entries
            .get(uid)
            .is_some_and(|entry| entry.published.healthy == Some(true))
    }

    /// Returns the namespace of the proxy if its next probe may be skipped: `healthyIntervalSeconds` has not passed, and
    /// its pool shows no outage. The caller then reads the errors that crawlers have reported in that namespace.
    pub(super) fn namespace_if_skipping(&self, uid: &str, now: Duration) -> Option<String> {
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

    /// Skips a probe, and returns when the next one is due. Returns `None` if the proxy has new errors.
    pub(super) fn skip_probe(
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

    pub(super) fn start_probe(&self, uid: &str) -> Option<NextProbe> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(uid)?;
        let index = entry.probes_started;
        entry.probes_started = index.wrapping_add(1);
        Some(NextProbe {
            proxy: entry.proxy.clone(),
            revision: entry.revision,
            index,
        })
    }

    /// Whether this failure makes the proxy unhealthy unless client reports outweigh it.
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

    /// Describes the failure if a vendor's limit on connections could explain it.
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
        let verdict_changed = entry.add_to_history(&probe, &mut self.latency_updates.lock());
        entry.plan_skips(outcome, &mut self.pool_failures.lock(), now);

        // The proxy is counted with its new health first, because these counts show whether its vendor fails.
        let mut users = self.secret_users.lock();
        if entry.is_unhealthy() != was_unhealthy {
            users.remove(&entry.proxy, was_unhealthy);
            users.add(&entry.proxy, entry.is_unhealthy());
        }
        let mut correlated_failure = probe.correlated_failure;
        if correlated_failure.is_none() && entry.is_unhealthy() {
            correlated_failure = users.failure_of_vendor(&entry.proxy);
        }
        let correlation_changed = entry.history.set_correlated_failure(correlated_failure);
        if verdict_changed || correlation_changed {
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

    /// When the proxy is due again, after a probe that has just ended.
    pub(super) fn next_due(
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

    /// Publishes the latest verdict if it has changed. Returns false if that has to be tried again
    /// later.
    pub(super) fn publish(&self, uid: &str, now: Duration) -> bool {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(uid) else {
            return true;
        };
        let latest = entry.history.verdict();
        if entry.published == *latest {
            return true;
        }
        let was_recent = entry
            .published_at
            .is_some_and(|time| now.saturating_sub(time) < FLAPPING_PUBLISH_INTERVAL);
        if was_recent && (latest.flapping || entry.published.flapping) {
            return false;
        }
        let sent = self.changes.try_send(entry.proxy.proxy.clone());
        if sent.is_err() {
            return false;
        }
        entry.published = latest.clone();
        entry.published_at = Some(now);
        true
    }
}
