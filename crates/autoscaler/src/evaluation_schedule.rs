//! Tells when an AutoScaler is next *evaluated*, which means that its metrics are read and its replicas are decided.
//!
//! A *poll* is the regular evaluation, which reads all metrics. An *early* one comes between two polls when a lease begins to
//! wait, and reads only the demand for leases. Times are those of the monotonic clock.

use std::time::Duration;

/// The next evaluations of one AutoScaler. By default, a poll is due at once.
#[derive(Debug, Default)]
pub(super) struct EvaluationSchedule {
    /// When the next poll is due. None: now.
    pub(super) next_poll: Option<Duration>,
    /// When an early evaluation is due, if one was asked for.
    early_evaluation: Option<Duration>,
    /// An early evaluation that is asked for is postponed until this time.
    quiet_until: Duration,
}

impl EvaluationSchedule {
    /// Makes a poll due now, because the last decision no longer applies.
    pub(super) fn poll_at_once(&mut self) {
        self.next_poll = None;
    }

    /// Whether all metrics have to be read now.
    pub(super) fn is_poll_due(&self, now: Duration) -> bool {
        self.next_poll.is_none_or(|next| now >= next)
    }

    /// Schedules the next poll. After a poll that was due at once, such as the first, the interval has a random length, so that
    /// AutoScalers that were listed together are not evaluated together for ever.
    pub(super) fn schedule_poll(&mut self, now: Duration, interval: Duration) {
        let interval = match self.next_poll {
            Some(_) => interval,
            None => interval.mul_f64(rand::random()),
        };
        self.next_poll = Some(now + interval);
    }

    /// Asks for an early evaluation at the time `wanted`. Of several requests, the earliest counts.
    pub(super) fn evaluate_early(&mut self, wanted: Duration) {
        let due = wanted.max(self.quiet_until);
        self.early_evaluation = Some(self.early_evaluation.map_or(due, |other| other.min(due)));
    }

    /// Postpones the early evaluations that are asked for from now on until `end`.
    pub(super) fn stay_quiet_until(&mut self, end: Duration) {
        self.quiet_until = end;
    }

    /// Returns whether an early evaluation is due, and if so removes it from the schedule.
    pub(super) fn take_due_early_evaluation(&mut self, now: Duration) -> bool {
        let is_due = self.early_evaluation.is_some_and(|early| early <= now);
        if is_due {
            self.early_evaluation = None;
        }
        is_due
    }

    /// When the next evaluation of either kind begins. None: now.
    pub(super) fn next_due(&self) -> Option<Duration> {
        let next = self.next_poll?;
        Some(self.early_evaluation.map_or(next, |early| early.min(next)))
    }
}
