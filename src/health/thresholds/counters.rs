//! Counts the probes of one proxy that have succeeded or failed in a row. The parent module compares these counts with the
//! thresholds of the health check.

use crate::health::probe_outcome::ProbeFailure;

#[derive(Clone, Debug, Default)]
pub(super) struct Counters {
    pub(super) successes_in_a_row: u32,
    pub(super) failures_in_a_row: u32,
    /// How many refusals since the last success were explained by the vendor's limit on connections. They are not part of
    /// `failures_in_a_row`, until [`Self::count_failure`] moves them there.
    pub(super) refusals_at_limit: u32,
    /// The latest failures that had the same reason.
    pub(super) same_reason: Streak<&'static str>,
    /// The latest failures that had the same [kind of answer](ProbeFailure::kind_of_answer). Only another kind of answer ends
    /// this streak, and a success or a reset does not.
    pub(super) same_answer: Streak<String>,
}

impl Counters {
    pub(super) fn count_success(&mut self) {
        self.forget_failures();
        self.successes_in_a_row = self.successes_in_a_row.saturating_add(1);
    }

    pub(super) fn count_failure(&mut self, failure: &ProbeFailure) {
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

    /// Counts a refusal that the vendor's limit on connections explains. It is neither a success nor a failure.
    pub(super) fn count_refusal_at_limit(&mut self) {
        self.refusals_at_limit = self.refusals_at_limit.saturating_add(1);
    }

    /// Counts successes and failures from 0 again.
    pub(super) fn reset(&mut self) {
        self.forget_failures();
        self.successes_in_a_row = 0;
    }

    fn forget_failures(&mut self) {
        self.failures_in_a_row = 0;
        self.refusals_at_limit = 0;
        self.same_reason = Streak::default();
    }
}

/// What the latest failures have in common, and how many in a row had it.
#[derive(Clone, Debug, Default)]
pub(super) struct Streak<T> {
    pub(super) value: T,
    pub(super) length: u32,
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
