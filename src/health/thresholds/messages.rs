//! Decides which reason and message a proxy's verdict has, and when they are replaced. Nothing here makes a proxy healthy or
//! unhealthy. So this file also records the failed probes that cannot do that, because they are not blamed on the proxy.
//!
//! Each new message writes the Proxy's status, so a message stays until there is lasting news. The methods that set one and
//! return a `bool` say with it whether the verdict has changed. A proxy is *undecided* until it first becomes healthy or unhealthy.

use crawl_api::conditions::{REASON_PROBE_NEVER_SUCCEEDED, REASON_TRAFFIC_REPORTED};
use url::Url;

use super::{ProbeHistory, ProbeTime, Thresholds, UNDECIDED};
use crate::health::probe_outcome::{ProbeFailure, ProbeSuccess};

/// What is known about the verdict's present message, to decide whether it needs a new one.
#[derive(Clone, Debug)]
pub(super) struct MessageState {
    /// The [kind of answer](ProbeFailure::kind_of_answer) that the message quotes. It is empty if that is none or unknown.
    quoted_answer: String,
    /// The reason of the failure that the message of an unhealthy proxy describes. The verdict may have the reason
    /// `ProbeNeverSucceeded` instead.
    unhealthy_cause: Option<&'static str>,
    /// The next success has to replace the message, even if the proxy is healthy already.
    is_outdated: bool,
    /// No probe has ended since the health check changed, so the message of a failure may name an old URL.
    check_has_changed: bool,
}

impl MessageState {
    /// The first message counts as outdated, because it may come from an earlier process with other settings.
    pub(super) fn new() -> Self {
        Self {
            quoted_answer: String::new(),
            unhealthy_cause: None,
            is_outdated: true,
            check_has_changed: false,
        }
    }

    /// Lets the next probe replace the message, because the health check or the login has changed.
    pub(super) fn note_new_check(&mut self) {
        self.quoted_answer.clear();
        self.is_outdated = true;
        self.check_has_changed = true;
    }

    /// Call it after each probe has been recorded. The health check then no longer counts as new.
    pub(super) fn note_end_of_probe(&mut self) {
        self.check_has_changed = false;
    }

    /// Returns whether a success has to replace the message. Only the first success gets `true`.
    pub(super) fn take_outdated(&mut self) -> bool {
        std::mem::take(&mut self.is_outdated)
    }
}

impl ProbeHistory {
    /// The reason and message that the verdict gets if this failure is shown.
    pub(super) fn describe_failure(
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

    /// Puts the failure of an unhealthy proxy into the verdict, with the texts from [`Self::describe_failure`].
    pub(super) fn show_failure(&mut self, failure: &ProbeFailure, reason: &str, message: String) {
        self.message.unhealthy_cause = Some(failure.reason());
        self.message.quoted_answer = failure.kind_of_answer();
        self.verdict.reason = reason.into();
        self.verdict.message = message;
    }

    /// Whether the verdict of an unhealthy proxy should get the reason and message of the failure that was just counted.
    ///
    /// Unless the health check is new, only a lasting change is shown. Causes that alternate, or request IDs in the answers,
    /// would write the status after each probe.
    pub(super) fn is_worth_showing(
        &self,
        reason: &str,
        message: &str,
        thresholds: Thresholds,
    ) -> bool {
        let has_new_message = self.verdict.message != message;
        if self.message.check_has_changed && has_new_message {
            return true;
        }
        if self.counters.same_reason.length < thresholds.failures {
            return false;
        }
        let has_new_cause = self
            .message
            .unhealthy_cause
            .is_some_and(|shown| shown != self.counters.same_reason.value);
        if has_new_cause || self.verdict.reason != reason {
            return true;
        }
        // The reason is the same, but the vendor may now answer with other words, such as "traffic used up".
        let has_new_answer = self.counters.same_answer.value != self.message.quoted_answer;
        let is_answer_lasting = self.counters.same_answer.length >= thresholds.failures.max(2);
        has_new_message && has_new_answer && is_answer_lasting
    }

    /// Handles a counted failure that does not yet make the proxy unhealthy. An undecided proxy shows each new
    /// reason in its message.
    pub(super) fn show_early_failure(&mut self, failure: &ProbeFailure, url: Option<&Url>) -> bool {
        let is_new_reason = self.counters.same_reason.length == 1;
        if !is_new_reason {
            return false;
        }
        self.set_undecided_message(format!(
            "{UNDECIDED}; the last probe failed: {}",
            failure.describe(url)
        ))
    }

    /// Records a probe whose target fails without the proxy too. Only an undecided proxy shows that, and only once for each
    /// kind of answer.
    pub(super) fn record_target_failure(
        &mut self,
        failure: &ProbeFailure,
        url: Option<&Url>,
    ) -> bool {
        let answer = failure.kind_of_answer();
        let is_shown = !answer.is_empty() && answer == self.message.quoted_answer;
        if self.verdict.healthy.is_some() || is_shown {
            return false;
        }
        self.message.quoted_answer = answer;
        self.set_undecided_message(format!(
            "{UNDECIDED}; the probe's target fails without the proxy too: {}",
            failure.describe(url)
        ))
    }

    /// Records a refusal that the vendor's limit on connections explains.
    /// The proxy stays healthy, and the verdict says why once the refusals would have made it unhealthy.
    pub(super) fn record_refusal_at_limit(
        &mut self,
        failure: &ProbeFailure,
        thresholds: Thresholds,
    ) -> bool {
        self.counters.count_refusal_at_limit();
        if self.counters.refusals_at_limit < thresholds.failures {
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

    /// Records a failure that the successful traffic of clients contradicts. The proxy stays healthy, and the verdict changes
    /// at the first such failure only.
    pub(super) fn record_contradicted_failure(
        &mut self,
        failure: &ProbeFailure,
        url: &Url,
    ) -> bool {
        self.counters.count_failure(failure);
        self.set_traffic_reported(format!(
            "clients report successful traffic, so the proxy counts as healthy although probes of \
             {url} fail: {failure}"
        ))
    }

    pub(super) fn update_message(&mut self, success: &ProbeSuccess) -> bool {
        let changed =
            self.verdict.message != success.message || self.verdict.reason != success.reason;
        self.verdict.reason = success.reason.into();
        self.verdict.message.clone_from(&success.message);
        changed
    }

    /// Says in the verdict that only the traffic of clients keeps the proxy healthy. The first such message stays
    /// until a probe succeeds or the proxy becomes unhealthy.
    fn set_traffic_reported(&mut self, message: String) -> bool {
        self.message.is_outdated = true;
        if self.verdict.reason == REASON_TRAFFIC_REPORTED {
            return false;
        }
        self.verdict.reason = REASON_TRAFFIC_REPORTED.into();
        self.verdict.message = message;
        true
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
