//! Turns the outcomes of a proxy's probes into its *verdict*, which says whether it is healthy, and why. Enough failures in a
//! row make it unhealthy, and enough successes healthy again. Until either has happened, the proxy is *undecided*.
//!
//! Each change of the verdict is written to the Proxy's status, so [`ProbeHistory::record`] also decides which changes are worth
//! that. Small changes of the latency are not, or a thousand proxies would write a thousand objects in every probe interval.
//! The private functions that record or update something return whether the verdict has changed.

use std::collections::VecDeque;
use std::time::Duration;

use crawl_api::conditions::{
    REASON_PROBE_NEVER_SUCCEEDED, REASON_PROBE_PENDING, REASON_TRAFFIC_REPORTED,
};
use jiff::Timestamp;
use url::Url;

use super::probe_outcome::{ProbeFailure, ProbeOutcome, ProbeSuccess};
use super::types::{CorrelatedFailure, HealthVerdict, MonitoredProxy, OutdatedLogins};

/// The shortest time between two changes between healthy and unhealthy, however small the thresholds are.
const MIN_TIME_BETWEEN_CHANGES: Duration = Duration::from_secs(5);
/// A proxy is *flapping* if it changes between healthy and unhealthy more often than this within [`FLAPPING_WINDOW`].
const MAX_STEADY_CHANGES: usize = 5;
const FLAPPING_WINDOW: Duration = Duration::from_mins(10);

/// The shortest time between two updates of the latency in the verdict.
const LATENCY_UPDATE_INTERVAL: Duration = Duration::from_mins(1);
/// The latency in the verdict is updated when it differs by more than max(`MIN_LATENCY_CHANGE`, half of its value).
const MIN_LATENCY_CHANGE: Duration = Duration::from_millis(20);
/// The latest probe has the weight 1 / `LATENCY_WEIGHT` in the average latency.
const LATENCY_WEIGHT: u32 = 4;

/// The bytes in the verdict are updated when they differ by more than max(`MIN_BYTES_CHANGE`, a quarter of their value).
const MIN_BYTES_CHANGE: u32 = 200;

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

/// Limits how often all healthy proxies together get a new latency. Load makes the latencies of a large fleet vary, and
/// writing them all would add to that load.
#[derive(Debug, Default)]
pub(crate) struct LatencyUpdates {
    /// The limit is a token bucket, and this is the monotonic time at which the bucket is full again.
    full_at: Duration,
}

impl LatencyUpdates {
    /// The average time between two updates. It does not divide the usual probe intervals, or the same proxies would always
    /// be the first to ask.
    const SPACING: Duration = Duration::from_millis(491);
    /// The most updates that are allowed at once after a quiet time.
    const BURST: u32 = 100;

    /// Whether another update is allowed now.
    pub(crate) fn has_room(&self, now: Duration) -> bool {
        self.full_at < now + Self::SPACING * Self::BURST
    }

    pub(crate) fn count(&mut self, now: Duration) {
        self.full_at = self.full_at.max(now) + Self::SPACING;
    }
}

/// The end of a probe on both clocks: the status shows wall-clock time, durations are measured on the
/// monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeTime {
    pub(crate) wall: Timestamp,
    pub(crate) monotonic: Duration,
}

/// The number of some probes, and the bytes that they have sent and received.
#[derive(Clone, Copy, Debug, Default)]
struct TrafficSum {
    probes: u64,
    bytes: u64,
}

/// What the latest failures have in common, and how many in a row had it.
#[derive(Clone, Debug, Default)]
struct Streak<T> {
    value: T,
    length: u32,
}

impl<T: PartialEq> Streak<T> {
    /// Lengthens the streak, or begins a new one if the value differs.
    fn add(&mut self, value: T) {
        if self.value != value {
            self.value = value;
            self.length = 0;
        }
        self.length = self.length.saturating_add(1);
    }
}

/// The probes of one proxy so far, and the verdict that follows from them.
///
/// `verdict.healthy` is the state of the proxy:
///
/// - `None`: it is undecided, as every new proxy is. It never returns to this state.
/// - `Some(true)`: it is healthy, since [`Self::record_success`] has counted enough successes in a row.
/// - `Some(false)`: it is unhealthy, since [`Self::record_failure`] has counted enough failures in a row.
#[derive(Clone, Debug)]
pub(crate) struct ProbeHistory {
    verdict: HealthVerdict,

    // The counters that are compared with the thresholds.
    successes_in_a_row: u32,
    failures_in_a_row: u32,
    /// How many refusals since the last success were explained by the vendor's limit on connections.
    refusals_at_limit: u32,
    /// The latest failures that had the same reason.
    same_reason: Streak<&'static str>,
    /// The latest failures that had the same [kind of answer](ProbeFailure::kind_of_answer).
    same_answer: Streak<String>,

    // What decides whether the verdict needs a new message.
    /// The kind of answer that the verdict's message quotes.
    quoted_answer: String,
    /// The reason of the failure that made the proxy unhealthy. The verdict may have
    /// ProbeNeverSucceeded instead.
    unhealthy_cause: Option<&'static str>,
    /// The verdict's message may describe an old configuration. The next success replaces it.
    message_is_outdated: bool,
    /// No probe has ended since the health check changed, so the message of a failure may name an old URL.
    check_has_changed: bool,

    // The measurements behind the verdict's latency and bytes.
    /// The credentials have changed, and no probe has succeeded since.
    login_is_new: bool,
    average_latency: Option<Duration>,
    /// When the verdict last got a new latency.
    latency_updated: Option<Duration>,
    /// The traffic from which the verdict's `probe_bytes` is computed. It counts the successful probes of a healthy proxy
    /// or the failed ones of an unhealthy proxy, since its health or its health check last changed.
    traffic: TrafficSum,

    // The times that limit changes of the state.
    /// Start of the wait for the first success.
    monitored_since: Timestamp,
    /// When the proxy last became healthy or unhealthy.
    last_change: Option<Duration>,
    /// When the proxy changed between healthy and unhealthy, within [`FLAPPING_WINDOW`].
    changes: VecDeque<Duration>,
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
            successes_in_a_row: 0,
            failures_in_a_row: 0,
            refusals_at_limit: 0,
            same_reason: Streak::default(),
            same_answer: Streak::default(),
            quoted_answer: String::new(),
            unhealthy_cause: None,
            message_is_outdated: true,
            check_has_changed: false,
            login_is_new: false,
            average_latency: verdict.latency,
            latency_updated: None,
            traffic: TrafficSum::default(),
            monitored_since: verdict.since,
            last_change: None,
            changes: VecDeque::new(),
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

    /// Whether a probe has succeeded with the present credentials. Only a success sets the latency, and the latency
    /// survives a restart in the status, so it serves as the proof.
    pub(crate) fn login_has_worked(&self) -> bool {
        self.verdict.latency.is_some() && !self.login_is_new
    }

    pub(crate) fn note_new_login(&mut self) {
        self.login_is_new = true;
    }

    /// Counts from 0 again, because the health check has changed. The verdict stays.
    pub(crate) fn reset_counters(&mut self) {
        self.successes_in_a_row = 0;
        self.failures_in_a_row = 0;
        self.refusals_at_limit = 0;
        self.same_reason = Streak::default();
        self.quoted_answer.clear();
        self.traffic = TrafficSum::default();
        self.message_is_outdated = true;
        self.check_has_changed = true;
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
        self.check_has_changed = false;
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
        let is_recent = |change: &Duration| now.monotonic.saturating_sub(*change) < FLAPPING_WINDOW;
        self.changes.retain(is_recent);
        self.verdict.flapping = self.changes.len() > MAX_STEADY_CHANGES;
        self.verdict.flapping != was_flapping
    }

    /// Adds the bytes of the probe that was just recorded. The mean of all probes settles even if their URLs take turns.
    pub(crate) fn record_bytes(&mut self, outcome: &ProbeOutcome, bytes: u64) {
        let has_succeeded = outcome.failure().is_none();
        let agrees_with_verdict = self.verdict.healthy == Some(has_succeeded);
        if !agrees_with_verdict {
            return;
        }
        self.traffic.probes += 1;
        self.traffic.bytes += bytes;
        let mean = u32::try_from(self.traffic.bytes / self.traffic.probes).unwrap_or(u32::MAX);
        let is_outdated = |shown: u32| mean.abs_diff(shown) > MIN_BYTES_CHANGE.max(shown / 4);
        if self.verdict.probe_bytes.is_none_or(is_outdated) {
            self.verdict.probe_bytes = Some(mean);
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
        self.count_failure(failure);
        let (reason, message) = self.describe_failure(failure, url, thresholds, now);
        let is_unhealthy = self.verdict.healthy == Some(false);
        if is_unhealthy {
            if !self.is_worth_showing(reason, &message, thresholds) {
                return false;
            }
        } else if self.has_failed_enough(failure, thresholds, now) {
            self.set_healthy(false, now);
        } else {
            return self.record_early_failure(failure, url);
        }
        self.unhealthy_cause = Some(failure.reason());
        self.quoted_answer = failure.kind_of_answer();
        self.verdict.reason = reason.into();
        self.verdict.message = message;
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
            let is_lasting = self.same_reason.length >= thresholds.failures;
            if failure.may_come_from_boot() || !is_lasting {
                return false;
            }
        }
        self.failures_in_a_row >= thresholds.failures && self.may_change(now)
    }

    /// Whether the verdict of an unhealthy proxy should get the reason and message of the failure that was just counted.
    ///
    /// Unless the health check is new, only a lasting change is shown. Causes that alternate, or request IDs in the answers,
    /// would write the status after each probe.
    fn is_worth_showing(&self, reason: &str, message: &str, thresholds: Thresholds) -> bool {
        let has_new_message = self.verdict.message != message;
        if self.check_has_changed && has_new_message {
            return true;
        }
        if self.same_reason.length < thresholds.failures {
            return false;
        }
        let has_new_cause = self
            .unhealthy_cause
            .is_some_and(|shown| shown != self.same_reason.value);
        if has_new_cause || self.verdict.reason != reason {
            return true;
        }
        let has_new_answer = self.same_answer.value != self.quoted_answer;
        let is_answer_lasting = self.same_answer.length >= thresholds.failures.max(2);
        has_new_message && has_new_answer && is_answer_lasting
    }

    /// Records a failure that does not yet make the proxy unhealthy. An undecided proxy shows each new reason in its message.
    fn record_early_failure(&mut self, failure: &ProbeFailure, url: Option<&Url>) -> bool {
        let is_new_reason = self.same_reason.length == 1;
        if !is_new_reason {
            return false;
        }
        self.set_undecided_message(format!(
            "{UNDECIDED}; the last probe failed: {}",
            failure.describe(url)
        ))
    }

    /// Records a refusal that the vendor's limit on connections explains.
    /// The proxy stays healthy, and the verdict says why once the refusals would have made it unhealthy.
    fn record_refusal_at_limit(&mut self, failure: &ProbeFailure, thresholds: Thresholds) -> bool {
        self.refusals_at_limit = self.refusals_at_limit.saturating_add(1);
        if self.refusals_at_limit < thresholds.failures {
            return false;
        }
        let answer = failure
            .answer()
            .map_or("a SOCKS5 error", |it| &it.quotation);
        self.set_traffic_reported(format!(
            "clients report successful traffic through this account, so it has probably reached the vendor's limit on \
             connections. The proxy counts as healthy although it refuses probes with {answer}"
        ))
    }

    /// Records a probe whose target fails without the proxy too. Only an undecided proxy shows that, and only once for each
    /// kind of answer.
    fn record_target_failure(&mut self, failure: &ProbeFailure, url: Option<&Url>) -> bool {
        let answer = failure.kind_of_answer();
        let is_shown = !answer.is_empty() && answer == self.quoted_answer;
        if self.verdict.healthy.is_some() || is_shown {
            return false;
        }
        self.quoted_answer = answer;
        self.set_undecided_message(format!(
            "{UNDECIDED}; the probe's target fails without the proxy too: {}",
            failure.describe(url)
        ))
    }

    /// The reason and message of the Healthy condition.
    fn describe_failure(
        &self,
        failure: &ProbeFailure,
        url: Option<&Url>,
        thresholds: Thresholds,
        now: ProbeTime,
    ) -> (&'static str, String) {
        let timeout = thresholds.first_success_timeout;
        let timed_out = self.monitored_for(now) >= timeout;
        // Only a success sets a latency, and it survives a restart in the status.
        let never_succeeded = self.verdict.latency.is_none();
        let reason = failure.reason();
        if never_succeeded && timed_out && !failure.needs_configuration_change() {
            let text = format!(
                "no probe has succeeded in {} seconds; the last one failed with {reason}: {}",
                timeout.as_secs(),
                failure.describe(url)
            );
            (REASON_PROBE_NEVER_SUCCEEDED, text)
        } else {
            (reason, failure.describe(url))
        }
    }

    /// Makes the proxy healthy once enough probes in a row have succeeded.
    fn record_success(
        &mut self,
        success: &ProbeSuccess,
        latency: Duration,
        thresholds: Thresholds,
        now: ProbeTime,
    ) -> bool {
        self.failures_in_a_row = 0;
        self.refusals_at_limit = 0;
        self.login_is_new = false;
        self.same_reason = Streak::default();
        self.successes_in_a_row = self.successes_in_a_row.saturating_add(1);
        let message_was_outdated = std::mem::take(&mut self.message_is_outdated);
        if self.verdict.healthy != Some(true) {
            if self.successes_in_a_row < thresholds.successes || !self.may_change(now) {
                return false;
            }
            self.set_healthy(true, now);
            self.update_exit(success);
            self.update_message(success);
            self.average_latency = Some(latency);
            self.verdict.latency = Some(latency);
            self.latency_updated = Some(now.monotonic);
            self.verdict.correlated_failure = None;
            return true;
        }
        let exit_changed = self.update_exit(success);
        let mut message_changed = false;
        if exit_changed || message_was_outdated {
            message_changed = self.update_message(success);
        }
        let latency_changed = self.update_latency(latency, thresholds.updates_latency, now);
        exit_changed || message_changed || latency_changed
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

    fn update_message(&mut self, success: &ProbeSuccess) -> bool {
        let changed =
            self.verdict.message != success.message || self.verdict.reason != success.reason;
        self.verdict.reason = success.reason.into();
        self.verdict.message.clone_from(&success.message);
        changed
    }

    /// Adds a latency to the average. The verdict gets the new average if the shown one is old and differs much from it.
    /// `has_room` says whether [`LatencyUpdates`] allows that now.
    fn update_latency(&mut self, latency: Duration, has_room: bool, now: ProbeTime) -> bool {
        let average = self.average_latency.map_or(latency, |average| {
            (average * (LATENCY_WEIGHT - 1) + latency) / LATENCY_WEIGHT
        });
        self.average_latency = Some(average);
        if let Some(shown) = self.verdict.latency {
            // After a restart the last update is unknown. It counts as now: a new leader would
            // otherwise write the status of all proxies at once.
            let updated = *self.latency_updated.get_or_insert(now.monotonic);
            let is_recent = now.monotonic.saturating_sub(updated) < LATENCY_UPDATE_INTERVAL;
            let is_similar = average.abs_diff(shown) <= MIN_LATENCY_CHANGE.max(shown / 2);
            if !has_room || is_recent || is_similar {
                return false;
            }
        }
        self.verdict.latency = Some(average);
        self.latency_updated = Some(now.monotonic);
        true
    }

    /// Records a failure that the successful traffic of clients contradicts. The proxy stays healthy, and the verdict changes
    /// at the first such failure only.
    fn record_contradicted_failure(&mut self, failure: &ProbeFailure, url: &Url) -> bool {
        self.count_failure(failure);
        self.set_traffic_reported(format!(
            "clients report successful traffic, so the proxy counts as healthy although probes of \
             {url} fail: {failure}"
        ))
    }

    fn set_traffic_reported(&mut self, message: String) -> bool {
        self.message_is_outdated = true;
        if self.verdict.reason == REASON_TRAFFIC_REPORTED {
            return false;
        }
        self.verdict.reason = REASON_TRAFFIC_REPORTED.into();
        self.verdict.message = message;
        true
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
            && self.failures_in_a_row.saturating_add(1) >= thresholds.failures
            && self.may_change(now)
    }

    fn may_change(&self, now: ProbeTime) -> bool {
        self.last_change
            .is_none_or(|last| now.monotonic.saturating_sub(last) >= MIN_TIME_BETWEEN_CHANGES)
    }

    fn set_healthy(&mut self, healthy: bool, now: ProbeTime) {
        if self.verdict.healthy.is_some() {
            self.changes.push_back(now.monotonic);
        }
        self.last_change = Some(now.monotonic);
        self.traffic = TrafficSum::default();
        self.verdict.healthy = Some(healthy);
        self.verdict.since = now.wall;
    }

    /// Adds a failure to the counters. The verdict stays as it is.
    fn count_failure(&mut self, failure: &ProbeFailure) {
        self.successes_in_a_row = 0;
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        if failure.may_be_connection_limit() {
            // The proxy still refuses probes, but no traffic explains that any more. So the earlier refusals, which the
            // limit on connections seemed to explain, count as failures too.
            let earlier = std::mem::take(&mut self.refusals_at_limit);
            self.failures_in_a_row = self.failures_in_a_row.saturating_add(earlier);
        }
        self.same_answer.add(failure.kind_of_answer());
        self.same_reason.add(failure.reason());
    }

    /// Sets the message, but only while the proxy is undecided. Returns whether the message has changed.
    fn set_undecided_message(&mut self, message: String) -> bool {
        if self.verdict.healthy.is_some() {
            return false;
        }
        let changed = self.verdict.message != message;
        self.verdict.message = message;
        changed
    }
}

#[cfg(test)]
#[path = "thresholds_tests.rs"]
mod tests;
