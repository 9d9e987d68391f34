//! Collects what one lease has to send, and decides when it must leave.
//!
//! The lease's *mail* is its reports and its renewal that are still waiting. A *parcel* is the part of it that travels in
//! one *batch*, which is a request for all leases of a client. *Totals* are the running counts of the requests through one
//! *binding*, which is one assignment of a proxy to the lease. An *offer* is a report that asks to exchange the exit.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::LeaseRenewalStatus;
use crawl_api::lease_report::{LeaseReportStatus, MAX_BATCH_ITEMS};
use tokio::sync::oneshot;

use super::report::{Purpose, RepeatFacts, Report};
use super::{Gaps, Round};
use crate::keeper::{self, Keeper, is_final};
use crate::tally::Tally;
use crate::{Error, client};

/// The time by which a pace report may leave early, so that a batch can take it along.
const NEARLY_DUE: Duration = Duration::from_millis(250);
/// How long a release waits for the last totals. Budgets depend on them, and a slow batch may be on its way before theirs.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// The time after the end of a binding in which the server still counts reports for it.
const MAX_REPORT_DELAY: Duration = Duration::from_mins(10);

/// The reports and the renewal of one lease that have not left yet.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    /// The waiting reports. Those that are being repeated come first.
    reports: Vec<Report>,
    renewal: Option<Renewal>,
    /// One sender for each caller of `deliver_all`. Dropping it tells that caller that everything has been delivered.
    deliveries: Vec<oneshot::Sender<()>>,
    /// The length of the present streak of parcels in which a report has failed.
    failures: u32,
    /// No further report is sent before this time.
    retry_at: Option<Duration>,
    /// When the lease has ended.
    ended_at: Option<Duration>,
}

/// The time at which a renewal was sent, and its answer.
pub(crate) type Renewed = (Duration, Result<LeaseRenewalStatus, Error>);

/// A renewal that waits for a batch.
#[derive(Debug)]
pub(super) struct Renewal {
    /// From this time on, a batch takes it along.
    nearly_due: Duration,
    due: Duration,
    reply: oneshot::Sender<Renewed>,
}

impl Renewal {
    /// Whether it is sent in this round. Only a batch takes it along early.
    fn leaves_in(&self, round: Round) -> bool {
        if round.is_batch {
            round.now >= self.nearly_due
        } else {
            round.now >= self.due
        }
    }
}

/// The items of one lease in one batch. The renewal comes last, because the server decides by the latest totals.
pub(super) struct Parcel {
    pub(super) keeper: Arc<Keeper>,
    pub(super) reports: Vec<Report>,
    pub(super) renewal: Option<Renewal>,
    deliveries: Vec<oneshot::Sender<()>>,
}

#[derive(Default)]
pub(super) struct ParcelAnswers {
    pub(super) reports: Vec<Result<LeaseReportStatus, Error>>,
    pub(super) renewal: Option<Result<LeaseRenewalStatus, Error>>,
}

impl Mail {
    fn drop_unwanted(&mut self) {
        self.reports.retain(Report::is_wanted);
        self.renewal.take_if(|it| it.reply.is_closed());
    }

    /// Whether reports are held back after a failure.
    fn is_pausing(&self, now: Duration) -> bool {
        self.retry_at.is_some_and(|at| now < at)
    }

    /// Whether a report about the pace may be added. Only one may wait at a time, so that the answers come in order.
    fn may_report_pace(&self) -> bool {
        !self.reports.iter().any(Report::keeps_pace)
    }

    /// Counts a parcel in which a report has failed, or ends the streak, and decides how long further reports are held back.
    fn record_errors(&mut self, errors: &[&Error], now: Duration, next_batch: Option<Duration>) {
        if errors.is_empty() {
            self.failures = 0;
        } else {
            self.failures += 1;
        }
        // A role that allows no reports must not hold up the counts.
        let temporary = errors.iter().filter(|it| it.code() != Some(403));
        let Some(asked_pause) = temporary.map(|it| it.retry_after()).max() else {
            self.retry_at = None;
            return;
        };
        let pause = client::RETRY.delay(self.failures).max(asked_pause);
        self.retry_at = Some(next_batch.unwrap_or(now + pause));
    }
}

impl Keeper {
    /// Changes the mail, and wakes the task that sends it.
    fn change_mail<T>(&self, change: impl FnOnce(&mut Mail) -> T) -> T {
        let result = change(&mut self.mail.lock());
        self.client.outbox.wake.notify_one();
        result
    }

    /// Adds a report to the mail.
    pub(crate) fn post(&self, report: Report) {
        self.change_mail(|mail| mail.reports.push(report));
    }

    /// Takes back an offer that has not left yet. Returns whether there was one.
    pub(crate) fn withdraw_offer(&self) -> bool {
        let reports = &mut self.mail.lock().reports;
        reports.extract_if(.., |it| it.is_new_offer()).count() > 0
    }

    /// Adds a renewal to the mail, and returns the receiver of its answer.
    pub(crate) fn post_renewal(
        &self,
        nearly_due: Duration,
        due: Duration,
    ) -> oneshot::Receiver<Renewed> {
        let (reply, answer) = oneshot::channel();
        let renewal = Renewal {
            nearly_due,
            due,
            reply,
        };
        self.change_mail(|mail| mail.renewal = Some(renewal));
        answer
    }

    /// Makes the renewal due now. Returns `false` if it has left already.
    pub(crate) fn hasten_renewal(&self) -> bool {
        self.change_mail(|mail| {
            let Some(renewal) = &mut mail.renewal else {
                return false;
            };
            renewal.nearly_due = Duration::ZERO;
            renewal.due = Duration::ZERO;
            true
        })
    }

    /// Records that the lease has ended, so that no renewal will carry its counts any more.
    pub(crate) fn end_mail(&self) {
        let now = self.client.clock.elapsed();
        self.change_mail(|mail| mail.ended_at = Some(now));
    }

    pub(super) fn has_ended(&self) -> bool {
        self.mail.lock().ended_at.is_some()
    }

    /// Whether the server has yet to get the last totals of a binding.
    pub(super) fn owes_last(&self) -> bool {
        self.tallies.lock().iter().any(|it| it.owes_last())
    }

    /// Whether the server lacks some of the totals.
    fn has_news(&self) -> bool {
        self.tallies.lock().iter().any(|it| it.has_news())
    }

    /// Drops the totals of earlier bindings once they are delivered and no grant can add to them.
    fn drop_finished_tallies(&self) {
        let mut tallies = self.tallies.lock();
        let latest = tallies.pop();
        tallies.retain(|it| Arc::strong_count(it) > 1 || it.has_news());
        tallies.extend(latest);
    }

    /// Whether a lease that nobody holds any more must stay in the outbox.
    pub(super) fn has_mail_left(&self, now: Duration) -> bool {
        let mail = self.mail.lock();
        mail.ended_at.is_some_and(|it| now < it + MAX_REPORT_DELAY)
            && (!mail.reports.is_empty() || self.has_news())
    }

    /// Sends all reports and totals at once, and waits for that. Returns `false` after [`DELIVERY_TIMEOUT`], in which
    /// case they are repeated in the background.
    pub(crate) async fn deliver_all(&self) -> bool {
        if self.mail.lock().reports.is_empty() && !self.has_news() {
            return true;
        }
        let (delivery, is_done) = oneshot::channel();
        self.change_mail(|mail| mail.deliveries.push(delivery));
        tokio::select! {
            _ = is_done => true,
            () = self.client.clock.sleep(DELIVERY_TIMEOUT) => false,
        }
    }

    /// Whether totals should be sent now. With single requests, totals alone would cost a request for each lease, so they
    /// wait for a renewal if there is one.
    pub(super) fn has_totals_due(&self, now: Duration, is_batch: bool) -> bool {
        let mail = self.mail.lock();
        (is_batch || mail.ended_at.is_some()) && !mail.is_pausing(now) && self.has_news()
    }

    /// When a batch has to leave for this lease. `gaps` has the earliest times for a pressing batch and for a routine one.
    pub(super) fn due(&self, gaps: Gaps) -> Option<Duration> {
        let mut mail = self.mail.lock();
        mail.drop_unwanted();
        let reports_due = self.reports_due(&mail, gaps);
        let renewal_due = mail.renewal.as_ref().map(|it| it.due.max(gaps.routine));
        reports_due.into_iter().chain(renewal_due).min()
    }

    /// When a batch has to leave for the reports, including one about the pace that has yet to be built.
    fn reports_due(&self, mail: &Mail, gaps: Gaps) -> Option<Duration> {
        let pace_due = if mail.may_report_pace() {
            self.pace_due(gaps)
        } else {
            None
        };
        let is_urgent = !mail.deliveries.is_empty() || mail.reports.len() >= MAX_BATCH_ITEMS;
        let earliest = if is_urgent {
            Duration::ZERO
        } else {
            let waiting_due = mail.reports.iter().map(|it| it.due(gaps));
            waiting_due.chain(pace_due).min()?
        };
        match mail.retry_at {
            Some(retry_at) => Some(earliest.max(retry_at).max(gaps.short)),
            None => Some(earliest),
        }
    }

    /// When a batch has to leave for the next report about the pace, if the lease has one.
    fn pace_due(&self, gaps: Gaps) -> Option<Duration> {
        let grant = self.grant()?;
        let next = grant.pacer()?.next_report()?;
        let gap = if next.is_pressing {
            gaps.short
        } else {
            gaps.routine
        };
        Some(next.due.max(gap))
    }

    /// How many items the next parcel may have: the reports, the totals of each binding, the pace and the renewal.
    pub(super) fn most_items(&self) -> usize {
        let reports = self.mail.lock().reports.len();
        reports + self.tallies.lock().len() + 2
    }

    /// Takes what should leave in this round, if anything. The parcel has at most `room` items, and the other reports stay
    /// for the next one.
    pub(super) fn take_parcel(self: &Arc<Self>, round: Round, room: usize) -> Option<Parcel> {
        let now = round.now;
        let is_batch = round.is_batch;
        let sends_totals = round.takes_totals && self.has_totals_due(now, is_batch);
        let mut mail = self.mail.lock();
        mail.drop_unwanted();
        let mut parcel = Parcel {
            keeper: Arc::clone(self),
            reports: Vec::new(),
            renewal: mail.renewal.take_if(|it| it.leaves_in(round)),
            deliveries: Vec::new(),
        };
        if !mail.is_pausing(now) {
            self.add_pace(&mut mail, round);
            parcel.reports = std::mem::take(&mut mail.reports);
            parcel.deliveries = std::mem::take(&mut mail.deliveries);
            if sends_totals || parcel.renewal.is_some() || !parcel.deliveries.is_empty() {
                parcel.add_totals(is_batch);
            }
            if parcel.reports.len() >= room {
                // One item stays free for the renewal. Those who wait for a delivery also wait for the reports that stay.
                mail.reports = parcel.reports.split_off(room - 1);
                mail.deliveries = std::mem::take(&mut parcel.deliveries);
            }
        }
        if parcel.reports.is_empty() && parcel.renewal.is_none() {
            return None;
        }
        Some(parcel)
    }

    /// Adds the pace to an offer, or else a report of its own if one is due.
    fn add_pace(&self, mail: &mut Mail, round: Round) {
        let grant = self.grant();
        let reports = &mut mail.reports;
        let pacer = grant.as_ref().and_then(|it| it.pacer());
        // An exit with a refusal is not offered, because the server has to judge that refusal first.
        if pacer.is_some_and(|it| it.has_unreported_refusal())
            || reports.iter().any(Report::has_refusal)
        {
            let offers = reports.extract_if(.., |it| it.is_new_offer());
            offers.for_each(Report::decline);
        }
        for offer in reports.iter_mut().filter(|it| it.is_new_offer()) {
            offer.complete_offer(round.now);
        }
        let horizon = if round.is_batch {
            round.now + NEARLY_DUE
        } else {
            round.now
        };
        let is_due = pacer
            .and_then(|it| it.next_report())
            .is_some_and(|next| next.due <= horizon);
        if let Some(grant) = &grant
            && is_due
            && mail.may_report_pace()
        {
            // The pace goes before all new reports, because one of them may end the binding.
            let index = mail.reports.partition_point(Report::is_repeat);
            mail.reports.insert(index, Report::of_pace(grant));
        }
    }
}

impl Parcel {
    /// Adds a report for each binding whose totals the server lacks, unless another report carries them.
    fn add_totals(&mut self, is_batch: bool) {
        let tallies = self.keeper.tallies.lock();
        for (index, tally) in tallies.iter().enumerate() {
            let is_latest = index + 1 == tallies.len();
            // A server that was killed may have lost totals that it has acknowledged, so each renewal repeats them.
            let is_repeated = is_batch && is_latest && self.renewal.is_some();
            let are_carried = is_batch && self.has_carrier_for(tally);
            let are_wanted = tally.has_news() || (is_repeated && tally.is_used());
            if are_wanted && !are_carried {
                self.reports.push(Report::of_totals(tally));
            }
        }
    }

    /// Whether these totals can rely on a report that is in the parcel already. They never do if somebody waits for their
    /// delivery.
    fn has_carrier_for(&self, tally: &Arc<Tally>) -> bool {
        if !self.deliveries.is_empty() {
            return false;
        }
        let has_these_totals = |it: &Report| it.has_totals() && Arc::ptr_eq(&it.tally, tally);
        // If the latest report was denied, the next one may be denied too.
        let may_pass = |it: &Report| it.is_repeat() || tally.is_answered();
        self.reports
            .iter()
            .any(|it| has_these_totals(it) && may_pass(it))
    }

    /// The answers if the whole batch has failed.
    pub(super) fn failed(&self, error: &Error) -> ParcelAnswers {
        let reports = self.reports.iter().map(|_| Err(error.duplicate()));
        ParcelAnswers {
            reports: reports.collect(),
            renewal: self.renewal.as_ref().map(|_| Err(error.duplicate())),
        }
    }

    /// Acts on the answers, and puts the reports that must be repeated back into the mail. If the whole batch has failed,
    /// all leases share the time of the `next_batch`. `is_safe` says that the server recognises a repeated report.
    pub(super) fn settle(
        mut self,
        answers: ParcelAnswers,
        sent: Duration,
        next_batch: Option<Duration>,
        is_safe: bool,
    ) {
        let keeper = &self.keeper;
        let now = keeper.client.clock.elapsed();
        let errors: Vec<_> = answers
            .reports
            .iter()
            .filter_map(|it| it.as_ref().err())
            .filter(|it| !is_final(it))
            .collect();
        let mut mail = keeper.mail.lock();
        if !self.reports.is_empty() {
            mail.record_errors(&errors, now, next_batch);
        }
        if errors.iter().any(|it| it.is_retryable()) {
            mail.deliveries.append(&mut self.deliveries);
        }
        let own_delay = keeper::RETRY.delay(mail.failures);
        // The mail is unlocked here, because acting on an answer calls the pacer and the program.
        drop(mail);
        let facts = RepeatFacts {
            now,
            pace_delay: next_batch.map_or(own_delay, |it| it.saturating_sub(now)),
            is_safe,
        };
        let mut follow_ups = Vec::new();
        for (report, answer) in self.reports.into_iter().zip(answers.reports) {
            let follow_up = match answer {
                Ok(status) => report.succeed(keeper, status, sent),
                Err(error) => report.fail(keeper, error, facts),
            };
            if let Some(next) = follow_up {
                follow_ups.push(next);
            }
        }
        // They go to the front of the mail. Among them, a new report that gives up the exit comes last.
        follow_ups.sort_by_key(|it| it.purpose == Purpose::Leave && !it.is_repeat());
        keeper.mail.lock().reports.splice(..0, follow_ups);
        if let Some((renewal, answer)) = self.renewal.zip(answers.renewal) {
            drop(renewal.reply.send((sent, answer)));
        }
        keeper.drop_finished_tallies();
    }
}
