//! One report of a held lease: how urgent it is, and what its answer or its failure means.
//!
//! A *binding* is one assignment of a proxy to the lease, and its `Tally` has the *totals*, which are the running counts of
//! its requests. An *offer* asks the server to exchange the exit. The `Pacer` makes requests wait for the site's rate, and
//! pauses the exit after a refusal.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::LeasePhase;
use crawl_api::lease_report::{AfterReport, LeaseReportSpec, LeaseReportStatus};
use crawl_api::rotation::RotationOutcome;
use tokio::sync::oneshot;

use super::Gaps;
use crate::client::RETRY_FOR;
use crate::keeper::{Keeper, is_final};
use crate::pace::{Pacer, PendingReport, RateRefusal};
use crate::tally::Tally;
use crate::{Error, Grant};

/// The number of attempts after which whoever waits for a report gets the error. The report of a refusal may still be repeated.
const AWAITED_ATTEMPTS: u32 = 2;

type ReportAnswer = Result<LeaseReportStatus, Error>;

/// Why a report is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The program waits for the answer.
    Awaited,
    /// The program has left the report to the next batch.
    Background,
    /// It asks what the server would do with an offer, and changes nothing.
    DryRun,
    /// It offers the exit.
    Offer,
    /// It keeps the pace up to date, and may tell of a refusal.
    Pace,
    /// It gives up an exit whose refusals have outlasted the pauses.
    Leave,
    /// It only carries the totals.
    Totals,
}

/// A report on its way through the outbox.
///
/// It waits in the mail until [`Self::due`]. Each attempt calls [`Self::seal`] before it is sent, [`Self::acknowledge`] if
/// the server accepts it, and at last [`Self::succeed`] or [`Self::fail`]. Those two return the report that goes back into
/// the mail, if any.
#[derive(Debug)]
pub(crate) struct Report {
    pub(super) purpose: Purpose,
    pub(super) tally: Arc<Tally>,
    pacer: Option<Arc<Pacer>>,
    spec: LeaseReportSpec,
    refusal: Option<RateRefusal>,
    /// The pacer's part of this report. Dropping it wakes the requests that wait for the answer to the refusal.
    pending: Option<PendingReport>,
    /// Takes the answer to whoever waits for it. It is `None` if nobody does, or once it has been used.
    reply: Option<oneshot::Sender<ReportAnswer>>,
    /// The number of attempts that have failed.
    failures: u32,
    first_failure: Option<Duration>,
}

/// The facts from which a failed report decides whether and when it is sent again.
#[derive(Clone, Copy)]
pub(super) struct RepeatFacts {
    pub(super) now: Duration,
    /// How long the pacer waits before its next report.
    pub(super) pace_delay: Duration,
}

impl Report {
    fn about(tally: &Arc<Tally>, purpose: Purpose, spec: LeaseReportSpec) -> Self {
        Self {
            purpose,
            tally: Arc::clone(tally),
            pacer: None,
            spec: LeaseReportSpec {
                binding: Some(tally.binding.clone()),
                sender: None,
                ..spec
            },
            refusal: None,
            pending: None,
            reply: None,
            failures: 0,
            first_failure: None,
        }
    }

    pub(crate) fn new(grant: &Grant, purpose: Purpose, spec: LeaseReportSpec) -> Self {
        Self {
            pacer: grant.pacer().cloned(),
            ..Self::about(grant.tally(), purpose, spec)
        }
    }

    /// Returns the report, and a future of its answer.
    pub(crate) fn awaited(mut self) -> (Self, impl Future<Output = ReportAnswer>) {
        let (reply, answer) = oneshot::channel();
        self.reply = Some(reply);
        (self, async {
            answer.await.unwrap_or(Err(Error::NO_ANSWER))
        })
    }

    /// Builds a report with the pacer's counts, and with its latest refusal if there is one.
    pub(crate) fn of_pace(grant: &Grant) -> Self {
        let mut report = Self::new(grant, Purpose::Pace, LeaseReportSpec::default());
        report.add_pace();
        report
    }

    pub(super) fn of_totals(tally: &Arc<Tally>) -> Self {
        let spec = LeaseReportSpec {
            in_traffic: Some(true),
            ..LeaseReportSpec::default()
        };
        Self::about(tally, Purpose::Totals, spec)
    }

    /// Takes the pacer's counts and refusal, and builds the spec from them. The pacer then counts anew.
    fn add_pace(&mut self) {
        let Some(pending) = self.pacer.as_ref().map(Pacer::begin_report) else {
            return;
        };
        let mut spec = pending
            .refusal
            .map(RateRefusal::to_report)
            .unwrap_or_default();
        spec.binding = self.spec.binding.take();
        spec.rotation = self.spec.rotation;
        spec.pace = Some(pending.counts.clone());
        self.spec = spec;
        self.refusal = pending.refusal;
        self.pending = Some(pending);
    }

    /// Adds what is only known when the offer leaves.
    pub(super) fn complete_offer(&mut self, now: Duration) {
        let (Some(pacer), Some(offer)) = (&self.pacer, &mut self.spec.rotation) else {
            return;
        };
        let idle = now.saturating_sub(pacer.last_start().unwrap_or(now));
        offer.idle_milliseconds = idle.as_millis().try_into().unwrap_or(u32::MAX);
        if let Some(counts) = pacer.take_counts_without_refusal() {
            self.spec.pace = Some(counts);
        }
    }

    /// Answers an offer as if the server had let the lease keep its exit.
    pub(super) fn decline(mut self) {
        self.answer(Ok(LeaseReportStatus::default()));
    }

    fn answer(&mut self, answer: ReportAnswer) {
        if let Some(reply) = self.reply.take() {
            drop(reply.send(answer));
        }
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.purpose == Purpose::DryRun
    }

    pub(super) fn is_repeat(&self) -> bool {
        self.failures > 0
    }

    pub(super) fn is_new_offer(&self) -> bool {
        self.purpose == Purpose::Offer && !self.is_repeat()
    }

    pub(super) fn has_refusal(&self) -> bool {
        self.refusal.is_some()
    }

    /// Whether it is of a kind that can carry the pacer's counts.
    pub(super) fn keeps_pace(&self) -> bool {
        matches!(
            self.purpose,
            Purpose::Offer | Purpose::Pace | Purpose::Leave
        )
    }

    fn is_awaited(&self) -> bool {
        self.reply.as_ref().is_some_and(|it| !it.is_closed())
    }

    /// Whether the report should still be sent. An offer that nobody waits for must not leave, because its exit may be in
    /// use again.
    pub(super) fn is_wanted(&self) -> bool {
        self.is_awaited() || !matches!(self.purpose, Purpose::Offer | Purpose::DryRun)
    }

    /// Returns when a batch has to leave for this report.
    pub(super) fn due(&self, gaps: Gaps) -> Duration {
        match self.purpose {
            Purpose::Awaited | Purpose::Leave => Duration::ZERO,
            Purpose::Offer | Purpose::Pace => gaps.short,
            Purpose::Background | Purpose::DryRun | Purpose::Totals => gaps.routine,
        }
    }

    /// Gives the report its number and the latest totals, and returns what to send.
    pub(super) fn seal(&mut self) -> LeaseReportSpec {
        if !self.is_dry_run() {
            let earlier = self.spec.sender.as_ref();
            self.spec.sender = Some(self.tally.sender(earlier));
        }
        self.spec.clone()
    }

    /// Records that the server has accepted this report.
    pub(super) fn acknowledge(&self) {
        if let Some(sender) = &self.spec.sender {
            self.tally.acknowledge(sender);
        }
    }

    /// Whether an answer shows that the lease does not have the proxy of this report any more.
    fn has_left(&self, status: &LeaseReportStatus) -> bool {
        // A dry run has no sender, and totals that were not sent have an empty answer.
        if status.sequence.is_none() {
            return false;
        }
        let is_other = |binding| binding != &self.tally.binding;
        status.phase != Some(LeasePhase::Bound) || status.binding.as_ref().is_some_and(is_other)
    }

    /// Acts on the answer. Returns the report that has to follow, if any.
    pub(super) fn succeed(
        mut self,
        keeper: &Keeper,
        status: LeaseReportStatus,
        sent: Duration,
    ) -> Option<Self> {
        if status.phase == Some(LeasePhase::Pending) {
            keeper.restart_ttl(sent);
        }
        // Those who wait for a refusal get `pending.status`. A `Leave` has inherited the answer to that refusal, and only
        // updates its phase.
        match &mut self.pending {
            Some(pending) if self.purpose == Purpose::Leave => pending.status.phase = status.phase,
            Some(pending) => pending.status = status.clone(),
            None => {},
        }
        if self.has_left(&status) {
            if !self.caller_publishes(&status) {
                keeper.give_up(&self.tally.binding);
            }
        } else if let Some(pacer) = self.pacer_to_update() {
            pacer.adopt(status.pace.clone());
            if let Some(notice) = pacer.check_share(status.pace.as_ref()) {
                keeper.client.tell(notice);
            }
            let has_cooldown = status.rest_until.is_some();
            if let Some(refusal) = self.refusal
                && has_cooldown
                && !refusal.keeps_exit
            {
                return Some(self.into_leave(refusal));
            }
        }
        self.answer(Ok(status));
        None
    }

    /// Whether this is an offer that has cost the lease its exit, and whose caller still waits. That caller then publishes
    /// the lease's new state.
    fn caller_publishes(&self, status: &LeaseReportStatus) -> bool {
        let has_lost_exit = outcome(status).is_some_and(|it| it != RotationOutcome::Kept);
        self.purpose == Purpose::Offer && has_lost_exit && self.is_awaited()
    }

    /// Returns the pacer if this report has carried its counts, and it still gives out turns.
    fn pacer_to_update(&self) -> Option<&Arc<Pacer>> {
        if self.spec.pace.is_none() || !self.keeps_pace() {
            return None;
        }
        self.pacer.as_ref().filter(|it| !it.is_closed())
    }

    /// Builds the report that gives up the exit after this refusal. Those who wait for the refusal's answer go on waiting.
    fn into_leave(self, refusal: RateRefusal) -> Self {
        let mut spec = refusal.to_report();
        spec.then = Some(AfterReport::Replace);
        Self {
            pacer: self.pacer,
            refusal: self.refusal,
            pending: self.pending,
            ..Self::about(&self.tally, Purpose::Leave, spec)
        }
    }

    /// Acts on a failure. Returns the report if it has to be repeated.
    pub(super) fn fail(
        mut self,
        keeper: &Keeper,
        error: Error,
        retry: RepeatFacts,
    ) -> Option<Self> {
        // `should_repeat` looks at the earlier failures, so this one is counted afterwards.
        let is_repeated = !is_final(&error) && self.should_repeat(&error, retry);
        self.failures += 1;
        self.first_failure.get_or_insert(retry.now);
        let has_pace = self.spec.pace.is_some() || self.has_refusal();
        if let Some(pacer) = &self.pacer
            && has_pace
            && self.keeps_pace()
        {
            // A report that is repeated keeps its refusal. Otherwise the pacer gets it back.
            let unreported = if is_repeated { None } else { self.refusal };
            pacer.retry_report_after(unreported, retry.pace_delay);
        }
        if let Some(pacer) = &self.pacer
            && error.is_unavailable()
        {
            // A server that is unavailable gives the share to nobody else.
            pacer.resume_share();
        }
        if error.is_store_failure() && !keeper.client.availability.is_unavailable() {
            // Only a renewal shows whether the store keeps failing.
            keeper.renew_now.notify_one();
        }
        if is_final(&error) {
            self.act_on_final_error(keeper, &error);
        }
        // A caller gets the error after two attempts, although the report may go on. Only that of an offer keeps waiting,
        // because it has to learn whether it still has its exit.
        let has_waited_enough = self.failures >= AWAITED_ATTEMPTS && self.purpose != Purpose::Offer;
        if !is_repeated || has_waited_enough {
            if let Some(mut pending) = self.pending.take() {
                pending.status = LeaseReportStatus::default();
            }
            self.answer(Err(error));
        }
        is_repeated.then_some(self)
    }

    /// Gives up the totals or the binding, after an error that no repeat can mend.
    fn act_on_final_error(&self, keeper: &Keeper, error: &Error) {
        if self.purpose == Purpose::Totals {
            self.tally.abandon();
        }
        // Only a 404 or a 410 shows that the binding has ended. Other final errors may just mean an invalid report.
        if matches!(error.code(), Some(404 | 410)) && self.keeps_pace() {
            keeper.give_up(&self.tally.binding);
        }
    }

    /// Whether the report is sent again after this error.
    fn should_repeat(&self, error: &Error, retry: RepeatFacts) -> bool {
        match self.purpose {
            // Lost totals are part of the next ones, and a dry run changes nothing.
            Purpose::Totals | Purpose::DryRun => false,
            // The lease has to learn whether its offer was carried out.
            Purpose::Offer => self.is_repeat() || (error.is_retryable() && !error.was_not_served()),
            _ if !error.is_outage() => false,
            Purpose::Pace => {
                let is_paused = self.pacer.as_ref().is_some_and(|it| it.is_paused());
                self.has_refusal() && (is_paused || !self.is_repeat())
            },
            // A program that gets an error may report again.
            Purpose::Awaited => self.failures + 1 < AWAITED_ATTEMPTS,
            Purpose::Background | Purpose::Leave => self
                .first_failure
                .is_none_or(|at| retry.now < at + RETRY_FOR),
        }
    }
}

fn outcome(status: &LeaseReportStatus) -> Option<RotationOutcome> {
    status.rotation.as_ref().map(|it| it.outcome)
}
