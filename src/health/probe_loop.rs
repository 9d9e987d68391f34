//! Probes one proxy again and again until it is removed.
//!
//! Each proxy has a task of its own. So a proxy that hangs delays no other, and two probes of one proxy
//! never overlap. The results add up to the proxy's verdict, which says whether it is healthy, and why.
//!
//! This file also interprets each result before it is recorded: `interpret_failure` decides whether a failure counts against the
//! proxy. And `try_credentials` sends a single probe outside the loop, for a pool that tries a new password.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions::{REASON_CHECK_UNCONFIRMED, REASON_DIRECT_PROBE_FAILED};
use crawl_api::proxy::HealthCheck;
use crawl_api::proxy_credentials::Credentials;
use runtime_kit::Clock;
use tokio::sync::Notify;
use url::Url;

use super::client_reports;
use super::connection_limits::ConnectionLimits;
use super::direct_probe::{DirectProber, FailureOrigin};
use super::geo::ExitLocation;
use super::login_lists::SharedBindings;
use super::monitored_proxies::{FinishedProbe, MonitoredProxies, NextProbe, ProbeLoopSignals};
use super::probe::{Prober, Traffic};
use super::probe_outcome::{ProbeFailure, ProbeOutcome, ProbeSuccess};
use super::probe_slots::ProbeSlots;
use super::rare_probes::ReportedErrors;
use super::schedule::next_due;
use super::thresholds::ProbeTime;
use super::types::{CorrelatedFailure, MonitoredProxy};
use crate::lease_api_client::ClientReports;

/// The longest time until a proxy without a verdict is probed.
const MAX_DELAY_WITHOUT_VERDICT: Duration = Duration::from_secs(1);
/// The longest time from a change until a proxy with a verdict is probed. A shorter interval of the proxy counts instead.
const MAX_DELAY_AFTER_CHANGE: Duration = Duration::from_secs(30);
/// When a verdict could not be published, this is the wait before the next attempt.
const PUBLISH_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What the probe loops of all proxies share.
pub(super) struct ProbeLoops {
    pub(super) proxies: MonitoredProxies,
    pub(super) slots: ProbeSlots,
    pub(super) prober: Prober,
    pub(super) direct_prober: DirectProber,
    pub(super) client_reports: Arc<dyn ClientReports>,
    pub(super) connection_limits: ConnectionLimits,
    pub(super) reported_errors: ReportedErrors,
    pub(super) bindings: SharedBindings,
    pub(super) clock: Arc<dyn Clock>,
}

impl ProbeLoops {
    /// Probes the proxy whenever it is due, and publishes its verdict, until it is removed.
    pub(super) async fn run(self: Arc<Self>, uid: String, signals: ProbeLoopSignals) {
        let ProbeLoopSignals { removed, changed } = signals;
        let _removed = removed
            .run_until_cancelled(self.probe_repeatedly(&uid, &changed))
            .await;
    }

    /// Publishes the verdict, waits, and probes, again and again. `changed` says that the proxy has new settings.
    async fn probe_repeatedly(&self, uid: &str, changed: &Notify) {
        // After a restart the verdict from the status is good enough for up to one interval.
        let no_further_limit = Duration::MAX;
        let mut due = self.due_within(no_further_limit, uid);
        loop {
            let published = self.proxies.publish(uid, self.clock.elapsed());
            let until_due = due.saturating_sub(self.clock.elapsed());
            let wait = if published {
                until_due
            } else {
                until_due.min(PUBLISH_RETRY_INTERVAL)
            };
            tokio::select! {
                biased;
                () = changed.notified() => due = self.due_within(MAX_DELAY_AFTER_CHANGE, uid),
                () = self.clock.sleep(wait) => {
                    // The wait may have ended early, only to publish again.
                    if self.clock.elapsed() >= due {
                        // Boxed, so that a task that waits does not have the memory of a probe.
                        let Some(next) = Box::pin(self.probe_once(uid, due)).await else {
                            return;
                        };
                        due = next;
                    }
                },
            }
        }
    }

    /// Returns when to probe a proxy that is new or has changed: within its interval, and at the latest after `max_delay`.
    fn due_within(&self, max_delay: Duration, uid: &str) -> Duration {
        let interval = self.proxies.interval_if_decided(uid);
        let delay = interval.map_or(MAX_DELAY_WITHOUT_VERDICT, |interval| {
            interval.min(max_delay)
        });
        next_due(uid, delay, self.clock.elapsed())
    }

    /// Returns when the next probe is due, if `healthyIntervalSeconds` allows to skip this one.
    async fn try_to_skip(&self, uid: &str) -> Option<Duration> {
        let now = self.clock.elapsed();
        let namespace = self.proxies.namespace_if_skipping(uid, now)?;
        let reports = &*self.client_reports;
        let errors = self.reported_errors.of(reports, &namespace, uid, now).await;
        self.proxies.skip_probe(uid, errors, self.clock.elapsed())
    }

    /// Sends or skips one probe. Returns when the next one is due, or `None` if the proxy was removed.
    async fn probe_once(&self, uid: &str, due: Duration) -> Option<Duration> {
        if let Some(next) = self.try_to_skip(uid).await {
            return Some(next);
        }
        let slot = self.slots.acquire(self.proxies.is_healthy(uid)).await;
        let started = self.clock.elapsed();
        let NextProbe {
            proxy,
            revision,
            index,
        } = self.proxies.start_probe(uid)?;
        self.proxies
            .metrics
            .probe_started(started.saturating_sub(due));
        let probe = match self.choose_url(&proxy.health_check, index) {
            Ok(url) => {
                let traffic = Traffic::default();
                let result = self.prober.probe(&proxy, &url, traffic.clone()).await;
                let latency = self.clock.elapsed().saturating_sub(started);
                // The next step may wait for a direct probe or for the lease API, which must not hold up other probes.
                drop(slot);
                Box::pin(self.interpret(&proxy, url, result, latency, traffic.bytes())).await
            },
            Err(failure) => FinishedProbe {
                url: None,
                outcome: ProbeOutcome::Failed(failure),
                correlated_failure: None,
                ended: self.now(),
                bytes: 0,
            },
        };

        // Record the probe. After a success, also test whether the proxy is open, which means that it needs no password.
        let outcome = probe.outcome.clone();
        let working_url = if outcome.failure().is_none() {
            probe.url.clone()
        } else {
            None
        };
        self.proxies.record(uid, revision, probe);
        // The next time depends on the recorded verdict. It is computed before the test, so that a slow test does not move it.
        let next = self.proxies.next_due(uid, &outcome, self.now());
        if let Some(url) = working_url
            && let Some(is_open) = Box::pin(self.is_open(&proxy, &url)).await
        {
            let now = self.clock.elapsed();
            self.proxies.record_openness(uid, revision, is_open, now);
        }
        next
    }

    /// Probes once with other credentials, and returns whether that succeeds. The verdict does not change.
    pub(super) async fn try_credentials(
        &self,
        uid: &str,
        credentials: Option<Credentials>,
    ) -> bool {
        let counts_as_healthy = true;
        let _slot = self.slots.acquire(counts_as_healthy).await;
        let Some(NextProbe { proxy, index, .. }) = self.proxies.start_probe(uid) else {
            return false;
        };
        let proxy = MonitoredProxy {
            credentials,
            ..Arc::unwrap_or_clone(proxy)
        };
        match self.choose_url(&proxy.health_check, index) {
            Ok(url) => Box::pin(self.prober.probe(&proxy, &url, Traffic::default()))
                .await
                .is_ok(),
            Err(_) => false,
        }
    }

    /// Probes once, and returns whether the proxy answers at all. The verdict does not change.
    pub(super) async fn answers(&self, proxy: MonitoredProxy) -> bool {
        let counts_as_healthy = true;
        let _slot = self.slots.acquire(counts_as_healthy).await;
        let known = self.proxies.start_probe(&proxy.uid);
        let proxy = known.map_or_else(|| Arc::new(proxy), |next| next.proxy);
        let result = match self.choose_url(&proxy.health_check, 0) {
            Ok(url) => Box::pin(self.prober.probe(&proxy, &url, Traffic::default())).await,
            Err(failure) => Err(failure),
        };
        match result {
            Ok(_) => true,
            Err(failure) => self.prober.answers_despite(&proxy, &failure).await,
        }
    }

    /// The URL for the probe with this index. The URLs of a health check take turns.
    fn choose_url(&self, check: &HealthCheck, index: usize) -> Result<Url, ProbeFailure> {
        let mut urls = self.prober.urls(check)?;
        match index.checked_rem(urls.len()) {
            Some(index) => Ok(urls.swap_remove(index)),
            None => Err(ProbeFailure::InvalidCheck("it has no URL".into())),
        }
    }

    /// Decides what the result of a probe says about the proxy.
    async fn interpret(
        &self,
        proxy: &MonitoredProxy,
        url: Url,
        result: Result<ProbeSuccess, ProbeFailure>,
        latency: Duration,
        bytes: u64,
    ) -> FinishedProbe {
        let checked = match result {
            Ok(success) => self.reject_own_ip(success, &url, &proxy.health_check).await,
            Err(failure) => Err(failure),
        };
        let success = match checked {
            Ok(success) => without_changing_exit(success, proxy, &url),
            Err(failure) => return self.interpret_failure(proxy, url, failure, bytes).await,
        };
        FinishedProbe {
            url: Some(url),
            outcome: ProbeOutcome::Succeeded { success, latency },
            correlated_failure: None,
            ended: self.now(),
            bytes,
        }
    }

    /// Decides whether a failure counts against the proxy: a direct probe shows whether the target has failed, and the
    /// traffic of clients may explain or outweigh the failure.
    async fn interpret_failure(
        &self,
        proxy: &MonitoredProxy,
        url: Url,
        failure: ProbeFailure,
        bytes: u64,
    ) -> FinishedProbe {
        let origin = self
            .direct_prober
            .find_origin(&failure, &url, &proxy.health_check, &proxy.proxy)
            .await;
        let correlated_failure = match origin {
            FailureOrigin::Unknown => Some(direct_probe_failed(&url)),
            FailureOrigin::Unconfirmed | FailureOrigin::Target { proxy_works: true } => {
                // Only a managed proxy could be replaced.
                let is_kept = proxy.managed && self.prober.answers_despite(proxy, &failure).await;
                is_kept.then(check_unconfirmed)
            },
            FailureOrigin::Proxy | FailureOrigin::Target { proxy_works: false } => None,
        };
        let ended = self.now();
        // The first explanation that applies decides. The later ones may ask the lease API, so they are tried only if needed.
        let outcome = if matches!(origin, FailureOrigin::Target { .. }) {
            ProbeOutcome::TargetFailed(failure)
        } else if self.is_at_connection_limit(proxy, &failure).await {
            ProbeOutcome::AtConnectionLimit(failure)
        } else if self
            .is_outweighed_by_reports(proxy, &url, &failure, ended)
            .await
        {
            let url = url.clone();
            ProbeOutcome::ContradictedByClients { failure, url }
        } else {
            ProbeOutcome::Failed(failure)
        };
        FinishedProbe {
            url: Some(url),
            outcome,
            correlated_failure,
            ended,
            bytes,
        }
    }

    /// Turns a success into a failure if the exit is the operator itself.
    ///
    /// A request that leaves from the operator's own address has bypassed the proxy, unless the health
    /// check expects this address.
    async fn reject_own_ip(
        &self,
        success: ProbeSuccess,
        url: &Url,
        check: &HealthCheck,
    ) -> Result<ProbeSuccess, ProbeFailure> {
        let expect = check.expect.as_ref();
        if expect.is_some_and(|expect| expect.exit_ip.is_some()) {
            return Ok(success);
        }
        let Some(exit_ip) = success.exit_ip else {
            return Ok(success);
        };
        let own_ip = self.direct_prober.own_ip(url, check).await;
        if own_ip == Some(exit_ip) {
            return Err(ProbeFailure::ExitIpIsOwn(exit_ip));
        }
        Ok(success)
    }

    /// Whether the vendor has probably refused the probe only because crawlers use all connections of the account.
    async fn is_at_connection_limit(&self, proxy: &MonitoredProxy, failure: &ProbeFailure) -> bool {
        let Some(refusal) = self.proxies.possible_connection_limit(&proxy.uid, failure) else {
            return false;
        };
        let reported = self
            .client_reports
            .last_success(&proxy.proxy, &proxy.uid)
            .await;
        let interval = proxy.health_check.interval();
        self.connection_limits
            .explains(refusal, reported, interval, self.clock.now())
    }

    /// Whether clients have recently reported successful traffic that outweighs this failure. The reports are read only if
    /// the verdict depends on them.
    async fn is_outweighed_by_reports(
        &self,
        proxy: &MonitoredProxy,
        url: &Url,
        failure: &ProbeFailure,
        now: ProbeTime,
    ) -> bool {
        let uid = &proxy.uid;
        if !self
            .proxies
            .depends_on_client_reports(uid, url, failure, now)
        {
            return false;
        }
        let interval = proxy.health_check.interval();
        let reported = self.client_reports.last_success(&proxy.proxy, uid).await;
        reported.is_some_and(|time| client_reports::is_recent(time, interval, now.wall))
    }

    fn now(&self) -> ProbeTime {
        ProbeTime {
            wall: self.clock.now(),
            monotonic: self.clock.elapsed(),
        }
    }
}

/// Removes the exit IP from the result of a probe through a gateway, where each connection may have another exit.
/// Otherwise each probe would write the status, and leases would count for an exit that they do not have.
fn without_changing_exit(success: ProbeSuccess, proxy: &MonitoredProxy, url: &Url) -> ProbeSuccess {
    if proxy.exit.is_static() || success.exit_ip.is_none() {
        return success;
    }
    ProbeSuccess {
        exit_ip: None,
        location: ExitLocation::default(),
        reason: success.reason,
        message: format!("a probe of {url} succeeded; the gateway has many exits"),
    }
}

fn check_unconfirmed() -> CorrelatedFailure {
    CorrelatedFailure {
        reason: REASON_CHECK_UNCONFIRMED.into(),
        message: "the proxy answers, and no probe without it has passed the check that it fails, so a machine \
                  that has served is kept: check spec.healthCheck and its URL. The operator requests a private \
                  URL itself only if its network is in --allow-proxy-cidrs"
            .into(),
    }
}

fn direct_probe_failed(url: &Url) -> CorrelatedFailure {
    CorrelatedFailure {
        reason: REASON_DIRECT_PROBE_FAILED.into(),
        message: format!(
            "{url} cannot be reached without the proxy either: check this target and the operator's \
             own network"
        ),
    }
}
