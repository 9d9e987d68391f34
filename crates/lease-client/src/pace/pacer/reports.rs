//! The side of a [`Pacer`] that faces the *outbox*, which is the task that sends reports to the server.
//!
//! The outbox asks [`Pacer::next_report`] when to send, and takes the counts with [`Pacer::begin_report`]. It then calls
//! [`Pacer::adopt`] with the answer, or [`Pacer::retry_report_after`] if it has failed. At last it drops the
//! [`PendingReport`], which wakes the callers of [`Pacer::wait_for_answer`]. An *offer* is a report that asks to exchange
//! the exit.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease_report::LeaseReportStatus;
use crawl_api::pace::{Pace, PaceReport};

use super::{Pacer, RefusalAnswer};
use crate::pace::timekeeper::{RateRefusal, Turn};

/// How long a request waits for the answer to its refusal, if the report cannot leave or the API is slow.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The `reportAfterMilliseconds` below which the report of a pace does not wait for a routine batch.
const ROUTINE_MILLISECONDS: u32 = 1000;

/// When a pacer wants to report next.
pub(crate) struct NextReport {
    pub(crate) due: Duration,
    /// Whether it cannot wait for a routine batch. That is so for a refusal, for a lease that asks for its first pace, and
    /// for one whose share others wait for.
    pub(crate) is_pressing: bool,
}

/// A report on its way. When it is dropped, those who wait for its answer get `status`.
#[derive(Debug)]
pub(crate) struct PendingReport {
    pub(crate) counts: PaceReport,
    pub(crate) refusal: Option<RateRefusal>,
    pub(crate) status: LeaseReportStatus,
    turn: Turn,
    pacer: Arc<Pacer>,
}

impl Drop for PendingReport {
    fn drop(&mut self) {
        if self.refusal.is_some() {
            self.pacer.answer.send_replace(RefusalAnswer {
                status: std::mem::take(&mut self.status),
                turn: self.turn,
                is_expected: false,
            });
        }
    }
}

impl Pacer {
    /// Returns the next report about the pace, if one is planned.
    pub(crate) fn next_report(&self) -> Option<NextReport> {
        let timekeeper = self.timekeeper.lock();
        let is_soon = |pace: &Pace| pace.report_after_milliseconds < ROUTINE_MILLISECONDS;
        let is_pressing =
            timekeeper.refusal.is_some() || timekeeper.pace.as_ref().is_none_or(is_soon);
        let due = timekeeper.report_time()?;
        Some(NextReport { due, is_pressing })
    }

    pub(crate) fn has_unreported_refusal(&self) -> bool {
        self.timekeeper.lock().refusal.is_some()
    }

    /// Whether the server should get a last report before the lease is released.
    pub(crate) fn has_something_to_report(&self) -> bool {
        let timekeeper = self.timekeeper.lock();
        timekeeper.has_pace() || timekeeper.report_time().is_some()
    }

    /// Takes the counts and the refusal for the next report.
    pub(crate) fn begin_report(self: &Arc<Self>) -> PendingReport {
        let mut timekeeper = self.timekeeper.lock();
        let worked_at = *self.site.worked_at.lock();
        let (counts, refusal) = timekeeper.take_report(self.clock.elapsed(), worked_at);
        if refusal.is_some() {
            self.answer.send_modify(|answer| answer.is_expected = true);
        }
        PendingReport {
            counts,
            refusal,
            status: LeaseReportStatus::default(),
            pacer: Arc::clone(self),
            turn: timekeeper.present_turn(),
        }
    }

    /// Returns the counts for an offer, if there are any. An offer cannot carry a refusal.
    pub(crate) fn take_counts_without_refusal(&self) -> Option<PaceReport> {
        let has_counts = self.has_something_to_report();
        let now = self.clock.elapsed();
        let mut timekeeper = self.timekeeper.lock();
        if !has_counts || timekeeper.refusal.is_some() {
            return None;
        }
        // The last success of other exits matters only for a refusal, and there is none.
        let (counts, _) = timekeeper.take_report(now, Duration::ZERO);
        Some(counts)
    }

    /// Schedules another report after one has failed. `refusal` is the refusal that the server still has to hear of.
    pub(crate) fn retry_report_after(&self, refusal: Option<RateRefusal>, delay: Duration) {
        let retry_at = self.clock.elapsed() + delay;
        self.timekeeper
            .lock()
            .record_failed_report(refusal, retry_at);
    }

    /// Waits for the server's answer to the latest refusal. If the report fails, the answer says that it was not counted.
    pub async fn wait_for_answer(&self) -> LeaseReportStatus {
        // Each pause begins a greater turn, so an answer with a smaller one is that to an earlier refusal.
        let turn = self.timekeeper.lock().present_turn();
        let mut answers = self.answer.subscribe();
        let is_final = |answer: &RefusalAnswer| {
            answer.turn >= turn || (self.is_closed() && !answer.is_expected)
        };
        let answer = tokio::select! {
            answer = answers.wait_for(is_final) => answer.ok(),
            () = self.clock.sleep(ANSWER_TIMEOUT) => None,
        };
        answer
            .filter(|answer| answer.turn >= turn)
            .map(|answer| answer.status.clone())
            .unwrap_or_default()
    }
}
