//! The state of one proxy that the health engine probes, and how new settings and finished probes change it.
//!
//! A *verdict* says whether a proxy is healthy, and why. Each proxy has two: `history` has the latest, and `published` is the one
//! that the Proxy controller reads. They differ until the change has been announced to the controller. Times of the type
//! `Duration` are monotonic.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use super::list_tasks::ListTask;
use super::{FinishedProbe, ProbeLoopSignals};
use crate::health::client_reports::ReportOverride;
use crate::health::metrics::ProxyMetrics;
use crate::health::probe_outcome::ProbeOutcome;
use crate::health::rare_probes::{PoolFailures, PoolKey};
use crate::health::thresholds::{LatencyUpdates, ProbeHistory, Thresholds};
use crate::health::types::{HealthVerdict, MonitoredProxy};

/// The state of one proxy.
pub(super) struct Entry {
    /// The settings, which are shared with running probes and with the task that sends lists of logins.
    pub(super) proxy: Arc<MonitoredProxy>,
    pub(super) pool: Option<String>,
    pub(super) history: ProbeHistory,
    /// Whether successful traffic of clients may outweigh the failed probes.
    pub(super) report_override: ReportOverride,
    pub(super) published: HealthVerdict,
    pub(super) published_at: Option<Duration>,
    /// Incremented when the endpoint, credentials or health check change. The result of a probe that
    /// started before is dropped.
    pub(super) revision: u64,
    /// How many probes of this revision have started. It decides whose turn it is among several URLs.
    pub(super) probes_started: usize,
    /// Until when probes are skipped. It is set while the proxy has `healthyIntervalSeconds` and its last probe has succeeded.
    pub(super) skips_until: Option<Duration>,
    /// The number of errors that crawlers had reported when it was last read.
    pub(super) reported_errors: Option<i64>,
    /// From when a successful probe is repeated without the password.
    pub(super) open_test_due: Duration,
    pub(super) signals: ProbeLoopSignals,
    pub(super) metrics: ProxyMetrics,
    /// Dropping it ends the task that sends lists of logins to the present machine.
    pub(super) list_task: Option<ListTask>,
}

impl Entry {
    pub(super) fn new(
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
            proxy: Arc::new(proxy),
        }
    }

    /// Applies new settings. Another endpoint or exit drops the verdict. Another login or health check keeps the verdict,
    /// but its probes are counted from 0 again.
    pub(super) fn update(&mut self, proxy: MonitoredProxy, now: Timestamp) {
        // The task that sends lists of logins belongs to one machine. The caller asks for a new task if one is needed.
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
            // The revision stays, so a running probe still counts. Copy the settings that may have changed nevertheless.
            let present = Arc::make_mut(&mut self.proxy);
            present.logins = proxy.logins;
            present.credentials_secret = proxy.credentials_secret;
            present.first_success_timeout = proxy.first_success_timeout;
            present.start_period = proxy.start_period;
            present.report_override_limit = proxy.report_override_limit;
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
        self.proxy = Arc::new(MonitoredProxy {
            initial_verdict: None,
            ..proxy
        });
        self.revision += 1;
        self.probes_started = 0;
        self.skips_until = None;
        self.open_test_due = Duration::ZERO;
        self.signals.changed.notify_one();
    }

    /// Decides after a probe whether the next ones are skipped because of `healthyIntervalSeconds`. If a proxy that
    /// was skipping probes has failed, this counts it in `failures`. Call it after [`Self::add_to_history`],
    /// because it needs the new verdict.
    pub(super) fn plan_skips(
        &mut self,
        outcome: &ProbeOutcome,
        failures: &mut PoolFailures,
        now: Duration,
    ) {
        let Some(seconds) = self.proxy.health_check.healthy_interval_seconds else {
            return;
        };
        let was_skipping = self.skips_until.is_some();
        self.skips_until = None;
        if outcome.failure().is_none() && self.history.verdict().healthy == Some(true) {
            // A probe can start only once in each `intervalSeconds`, and `now` is a little later than such a start. Without
            // the margin of half an interval, the probe that is due just before `wanted` would be skipped too.
            let half_round =
                Duration::from_secs(self.proxy.health_check.interval_seconds.into()) / 2;
            let wanted = now + Duration::from_secs(seconds.into());
            self.skips_until = Some(wanted.saturating_sub(half_round));
            failures.clear(&self.pool_key());
        } else if was_skipping {
            failures.add(self.pool_key());
        }
    }

    /// Adds a probe to the history. A latency that replaces an earlier one needs
    /// room in `latency_updates`, and is counted there.
    pub(super) fn add_to_history(
        &mut self,
        probe: &FinishedProbe,
        latency_updates: &mut LatencyUpdates,
    ) {
        let now = probe.ended.monotonic;
        let thresholds = Thresholds {
            updates_latency: latency_updates.has_room(now),
            ..Thresholds::of(&self.proxy)
        };
        let was_unhealthy = self.is_unhealthy();
        let old_latency = self.history.verdict().latency;
        self.history
            .record(&probe.outcome, probe.url.as_ref(), thresholds, probe.ended);
        self.history.record_bytes(&probe.outcome, probe.bytes);
        let has_replaced_latency =
            old_latency.is_some() && self.history.verdict().latency != old_latency;
        if !was_unhealthy && has_replaced_latency {
            latency_updates.count(now);
        }
    }

    /// The part of the verdict whose change is logged: whether the proxy is healthy, and which
    /// failure it shares with others.
    pub(super) fn health(&self) -> (Option<bool>, Option<String>) {
        let verdict = self.history.verdict();
        let correlated = verdict.correlated_failure.as_ref();
        (verdict.healthy, correlated.map(|it| it.reason.clone()))
    }

    pub(super) fn log_verdict(&self, uid: &str) {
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
    pub(super) fn pool_key(&self) -> PoolKey {
        let namespace = self.proxy.proxy.namespace.clone().unwrap_or_default();
        (namespace, self.pool.clone().unwrap_or_default())
    }

    pub(super) fn is_unhealthy(&self) -> bool {
        self.history.verdict().healthy == Some(false)
    }
}
