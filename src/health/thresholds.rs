//! Turns the outcomes of a proxy's probes into its *verdict*, which says whether it is healthy, and why. Enough failures in a
//! row make it unhealthy, and enough successes healthy again. Until either has happened, the proxy is *undecided*.
//!
//! Each change of the verdict is written to the Proxy's status, so [`ProbeHistory::record`] also decides which changes are worth
//! that. Otherwise a thousand proxies would write a thousand objects in every probe interval.
//!
//! This file decides when a proxy becomes healthy or unhealthy. The other parts of the verdict have modules of their own:
//!
//! - `counters` counts the successes and failures in a row.
//! - `health_changes` spaces the changes between healthy and unhealthy, and notices flapping.
//! - `messages` decides when the verdict gets a new reason and message.
//! - `measurements` has the latency and the bytes of a probe.
//!
//! The methods that record or update something and return a `bool` say with it whether the verdict has changed.

mod counters;
mod health_changes;
mod measurements;
mod messages;

use std::time::Duration;

use crawl_api::conditions::REASON_PROBE_PENDING;
use jiff::Timestamp;
use url::Url;

use self::counters::Counters;
use self::health_changes::HealthChanges;
pub(crate) use self::measurements::LatencyUpdates;
use self::measurements::{AverageLatency, TrafficSum};
use self::messages::MessageState;
use super::probe_outcome::{ProbeFailure, ProbeOutcome, ProbeSuccess};
use super::types::{CorrelatedFailure, HealthVerdict, MonitoredProxy, OutdatedLogins};

/// Message of a proxy without a verdict.
pub(crate) const UNDECIDED: &str = "waiting for probe results";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Thresholds {
    /// Failed probes in a row that make a proxy unhealthy.
    pub(crate) failures: u32,
    /// Successful probes in a row that make a proxy healthy.
    pub(crate) successes: u32,
    /// The time without a first success after which the reason becomes ProbeNeverSucceeded.
    pub(crate) first_success_timeout: Duration,
    /// See [`MonitoredProxy::start_period`].
    pub(crate) start_period: Duration,
    /// Whether a new latency is reason enough to change the verdict, see [`LatencyUpdates`].
    pub(crate) updates_latency: bool,
}

impl Thresholds {
    pub(crate) fn of(proxy: &MonitoredProxy) -> Self {
        Self {
            failures: proxy.health_check.failure_threshold,
            successes: proxy.health_check.success_threshold,
            first_success_timeout: proxy.first_success_timeout,
            start_period: proxy.start_period,
            updates_latency: true,
        }
    }
}

/// The end of a probe on both clocks: the status shows wall-clock time, durations are measured on the
/// monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeTime {
    pub(crate) wall: Timestamp,
    pub(crate) monotonic: Duration,
}

/// The probes of one proxy so far, and the verdict that follows from them.
///
/// `verdict.healthy` is the state of the proxy:
///
/// - `None`: it is undecided, as every new proxy is. It never returns to this state.
/// - `Some(true)`: it is healthy, since [`Self::record_success`] has counted enough successes in a row.
/// - `Some(false)`: it is unhealthy, since [`Self::record_failure`] has counted enough failures in a row.
///
/// Only a success sets `verdict.latency`, and it survives a restart in the Proxy's status. So it also serves as the proof that
/// the proxy has worked, and is removed when a new login fails.
#[derive(Clone, Debug)]
pub(crate) struct ProbeHistory {
    verdict: HealthVerdict,
    counters: Counters,
    health_changes: HealthChanges,
    message: MessageState,
    latency: AverageLatency,
    /// The traffic from which the verdict's `probe_bytes` is computed. It counts the successful probes of a healthy proxy
    /// or the failed ones of an unhealthy proxy, since its health or its health check last changed.
    traffic: TrafficSum,
    /// The credentials have changed, and no probe has succeeded since.
    login_is_new: bool,
    /// Start of the wait for the first success.
    monitored_since: Timestamp,
}

impl ProbeHistory {
    pub(crate) fn new(now: Timestamp) -> Self {
        Self::starting_from(HealthVerdict {
            healthy: None,
            reason: REASON_PROBE_PENDING.into(),
            message: UNDECIDED.into(),
            since: now,
            ..HealthVerdict::default()
        })
    }

    /// Continues from the verdict of another process; thresholds count from 0.
    pub(crate) fn starting_from(verdict: HealthVerdict) -> Self {
        Self {
            counters: Counters::default(),
            health_changes: HealthChanges::default(),
            message: MessageState::new(),
            latency: AverageLatency::starting_from(verdict.latency),
            traffic: TrafficSum::default(),
            login_is_new: false,
            monitored_since: verdict.since,
            verdict,
        }
    }

    pub(crate) fn verdict(&self) -> &HealthVerdict {
        &self.verdict
    }

    /// Whether the proxy is undecided and still within its start period, in which its machine may be booting.
    pub(crate) fn is_starting(&self, start_period: Duration, now: ProbeTime) -> bool {
        self.verdict.healthy.is_none() && self.monitored_for(now) < start_period
    }

    fn monitored_for(&self, now: ProbeTime) -> Duration {
        let time = now.wall.duration_since(self.monitored_since);
        time.try_into().unwrap_or_default()
    }

    /// Whether a probe has succeeded with the present credentials.
    pub(crate) fn login_has_worked(&self) -> bool {
        self.verdict.latency.is_some() && !self.login_is_new
    }

    pub(crate) fn note_new_login(&mut self) {
        self.login_is_new = true;
    }

    /// Counts from 0 again, because the health check has changed. The verdict stays.
    pub(crate) fn reset_counters(&mut self) {
        self.counters.reset();
        self.traffic = TrafficSum::default();
        self.message.note_new_check();
    }

    /// Adds a probe. Returns whether the verdict has changed.
    pub(crate) fn record(
        &mut self,
        outcome: &ProbeOutcome,
        url: Option<&Url>,
        thresholds: Thresholds,
        now: ProbeTime,
    ) -> bool {
        let outcome_changed_verdict = match outcome {
            ProbeOutcome::Succeeded { success, latency } => {
                self.record_success(success, *latency, thresholds, now)
            },
            ProbeOutcome::Failed(failure) => {
                // This comes first, because the reason of the failure depends on whether the proxy has ever worked.
                let lost_latency = self.forget_latency_of_earlier_login();
                let changed = self.record_failure(failure, url, thresholds, now);
                changed || lost_latency
            },
            ProbeOutcome::AtConnectionLimit(failure) => {
                self.record_refusal_at_limit(failure, thresholds)
            },
            ProbeOutcome::ContradictedByClients { failure, url } => {
                self.record_contradicted_failure(failure, url)
            },
            ProbeOutcome::TargetFailed(failure) => self.record_target_failure(failure, url),
        };
        // These two steps come last. The outcome above still had to see that the health check is new, and it may have added a
        // change of health that makes the proxy flap.
        self.message.note_end_of_probe();
        let flapping_changed = self.update_flapping(now);
        let changed = outcome_changed_verdict || flapping_changed;
        if changed {
            self.verdict.last_probe = Some(now.wall);
        }
        changed
    }

    /// Removes the latency if the login is new, because the latency of an earlier login must not pass for a success of this one.
    fn forget_latency_of_earlier_login(&mut self) -> bool {
        if !self.login_is_new {
            return false;
        }
        let earlier_latency = self.verdict.latency.take();
        earlier_latency.is_some()
    }

    /// Forgets old changes between healthy and unhealthy, and decides from the others whether the proxy is flapping.
    fn update_flapping(&mut self, now: ProbeTime) -> bool {
        let was_flapping = self.verdict.flapping;
        self.health_changes.forget_old(now.monotonic);
        self.verdict.flapping = self.health_changes.is_flapping();
        self.verdict.flapping != was_flapping
    }

    /// Adds the bytes of a probe, unless its outcome contradicts the verdict. Call it after [`Self::record`], so
    /// that the probe that changes the verdict counts too.
    pub(crate) fn record_bytes(&mut self, outcome: &ProbeOutcome, bytes: u64) {
        let has_succeeded = outcome.failure().is_none();
        let agrees_with_verdict = self.verdict.healthy == Some(has_succeeded);
        if agrees_with_verdict {
            self.traffic.add(bytes, &mut self.verdict.probe_bytes);
        }
    }

    /// Makes the proxy unhealthy once enough probes in a row have failed.
    fn record_failure(
        &mut self,
        failure: &ProbeFailure,
        url: Option<&Url>,
        thresholds: Thresholds,
        now: ProbeTime,
    ) -> bool {
        self.counters.count_failure(failure);
        let (reason, message) = self.describe_failure(failure, url, thresholds, now);
        let is_unhealthy = self.verdict.healthy == Some(false);
        if is_unhealthy {
            let is_worth_showing = self.is_worth_showing(reason, &message, thresholds);
            if is_worth_showing {
                self.show_failure(failure, reason, message);
            }
            return is_worth_showing;
        }
        if !self.has_failed_enough(failure, thresholds, now) {
            return self.show_early_failure(failure, url);
        }
        self.set_healthy(false, now);
        self.show_failure(failure, reason, message);
        true
    }

    /// Whether the failure that was just counted makes a healthy or undecided proxy unhealthy.
    fn has_failed_enough(
        &self,
        failure: &ProbeFailure,
        thresholds: Thresholds,
        now: ProbeTime,
    ) -> bool {
        if self.is_starting(thresholds.start_period, now) {
            // Only a lasting failure that no boot explains ends the start period early.
            let is_lasting = self.counters.same_reason.length >= thresholds.failures;
            if failure.may_come_from_boot() || !is_lasting {
                return false;
            }
        }
        self.counters.failures_in_a_row >= thresholds.failures
            && self.health_changes.allow_another(now.monotonic)
    }

    /// Makes the proxy healthy once enough probes in a row have succeeded.
    fn record_success(
        &mut self,
        success: &ProbeSuccess,
        latency: Duration,
        thresholds: Thresholds,
        now: ProbeTime,
    ) -> bool {
        self.counters.count_success();
        self.login_is_new = false;
        let message_was_outdated = self.message.take_outdated();
        if self.verdict.healthy != Some(true) {
            let has_succeeded_enough = self.counters.successes_in_a_row >= thresholds.successes
                && self.health_changes.allow_another(now.monotonic);
            if has_succeeded_enough {
                self.become_healthy(success, latency, now);
            }
            return has_succeeded_enough;
        }

        // The proxy stays healthy. Its message names the probed URL, and URLs take turns, so the message is replaced only for
        // a good reason.
        let exit_changed = self.update_exit(success);
        let mut message_changed = false;
        if exit_changed || message_was_outdated {
            message_changed = self.update_message(success);
        }
        let latency_changed = self.latency.add(
            latency,
            &mut self.verdict.latency,
            thresholds.updates_latency,
            now.monotonic,
        );
        exit_changed || message_changed || latency_changed
    }

    /// Makes an undecided or unhealthy proxy healthy, and puts all that this probe has shown into the verdict.
    fn become_healthy(&mut self, success: &ProbeSuccess, latency: Duration, now: ProbeTime) {
        self.set_healthy(true, now);
        self.update_exit(success);
        self.update_message(success);
        self.latency.restart(latency, now.monotonic);
        self.verdict.latency = Some(latency);
        self.verdict.correlated_failure = None;
    }

    /// Copies the exit into the verdict, if the probe's target has reported one.
    fn update_exit(&mut self, success: &ProbeSuccess) -> bool {
        let Some(exit_ip) = success.exit_ip.map(|ip| ip.to_string()) else {
            return false;
        };
        let changed = self.verdict.exit_ip.as_ref() != Some(&exit_ip)
            || self.verdict.location != success.location;
        self.verdict.exit_ip = Some(exit_ip);
        self.verdict.location.clone_from(&success.location);
        changed
    }

    /// Records that something outside the proxy probably caused its failure. Ignored unless the proxy
    /// is unhealthy. Returns whether the verdict has changed.
    pub(crate) fn set_correlated_failure(&mut self, failure: Option<CorrelatedFailure>) -> bool {
        let is_unhealthy = self.verdict.healthy == Some(false);
        let shown = if is_unhealthy { failure } else { None };
        let changed = self.verdict.correlated_failure != shown;
        self.verdict.correlated_failure = shown;
        changed
    }

    pub(crate) fn set_open(&mut self, is_open: bool) {
        self.verdict.is_open = is_open;
    }

    /// Records why the machine's list of logins is outdated, if it is. While the reason stays the same, its first message
    /// is kept, because the texts of errors may differ each time.
    pub(crate) fn set_outdated_logins(&mut self, outdated: Option<OutdatedLogins>) {
        let shown = &mut self.verdict.outdated_logins;
        if shown.as_ref().map(|it| &it.reason) != outdated.as_ref().map(|it| &it.reason) {
            *shown = outdated;
        }
    }

    /// Whether the next failure makes this healthy proxy unhealthy.
    pub(crate) fn turns_unhealthy_next(&self, thresholds: Thresholds, now: ProbeTime) -> bool {
        self.verdict.healthy == Some(true)
            && self.counters.failures_in_a_row.saturating_add(1) >= thresholds.failures
            && self.health_changes.allow_another(now.monotonic)
    }

    fn set_healthy(&mut self, healthy: bool, now: ProbeTime) {
        if self.verdict.healthy.is_some() {
            self.health_changes.record_change(now.monotonic);
        } else {
            self.health_changes.record_first_decision(now.monotonic);
        }
        self.traffic = TrafficSum::default();
        self.verdict.healthy = Some(healthy);
        self.verdict.since = now.wall;
    }
}

#[cfg(test)]
#[path = "thresholds_tests.rs"]
mod tests;
