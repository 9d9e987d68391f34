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

    /// When a batch has to leave for this lease.
    pub(super) fn due(&self, gaps: Gaps) -> Option<Duration> {
        let mut mail = self.mail.lock();
        mail.drop_unwanted();
        // `gaps` has the earliest times for a pressing batch and for a routine one.
        let grant = self.grant().filter(|_| mail.may_report_pace());
        let pace = grant.and_then(|grant| {
            let (time, is_pressing) = grant.pacer()?.next_report()?;
            let gap = if is_pressing {
                gaps.short
            } else {
                gaps.routine
            };
            Some(time.max(gap))
        });
        let is_urgent = !mail.deliveries.is_empty() || mail.reports.len() >= MAX_BATCH_ITEMS;
        let delivery = is_urgent.then_some(Duration::ZERO);
        let reports = mail.reports.iter().map(|it| it.due(gaps));
        let retry_at = mail
            .retry_at
            .map_or(Duration::ZERO, |it| it.max(gaps.short));
        let report = reports
            .chain(pace)
            .chain(delivery)
            .min()
            .map(|due| due.max(retry_at));
        let renewal = mail.renewal.as_ref().map(|it| it.due.max(gaps.routine));
        report.into_iter().chain(renewal).min()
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
        let is_due = |renewal: &mut Renewal| {
            if is_batch {
                now >= renewal.nearly_due
            } else {
                now >= renewal.due
            }
        };
        let mut parcel = Parcel {
            keeper: Arc::clone(self),
            reports: Vec::new(),
            renewal: mail.renewal.take_if(is_due),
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
                mail.reports = parcel.reports.split_off(room - 1);
                mail.deliveries = std::mem::take(&mut parcel.deliveries);
            }
        }
        (!parcel.reports.is_empty() || parcel.renewal.is_some()).then_some(parcel)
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
            .is_some_and(|(due, _)| due <= horizon);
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
        let is_delivery = !self.deliveries.is_empty();
        let tallies = self.keeper.tallies.lock();
        for (index, tally) in tallies.iter().enumerate() {
            // A server that was killed may have lost totals that it has acknowledged, so each renewal repeats them.
            let is_repeated = is_batch && self.renewal.is_some() && index + 1 == tallies.len();
            // If the latest report was denied, the next one may be denied too, so the totals do not rely on it.
            let may_pass = |it: &Report| it.is_repeat() || tally.is_answered();
            let carries_totals =
                |it: &Report| it.has_totals() && Arc::ptr_eq(&it.tally, tally) && may_pass(it);
            let are_carried = is_batch && !is_delivery && self.reports.iter().any(carries_totals);
            let is_wanted = tally.has_news() || (is_repeated && tally.is_used());
            if is_wanted && !are_carried {
                self.reports.push(Report::of_totals(tally));
            }
        }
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
            mail.failures = if errors.is_empty() {
                0
            } else {
                mail.failures + 1
            };
            // A role that allows no reports must not hold up the counts.
            let temporary = errors.iter().filter(|it| it.code() != Some(403));
            let asked = temporary.map(|it| it.retry_after()).max();
            let pause = asked.map(|asked| client::RETRY.delay(mail.failures).max(asked));
            mail.retry_at = pause.map(|pause| next_batch.unwrap_or(now + pause));
        }
        if errors.iter().any(|it| it.is_retryable()) {
            mail.deliveries.append(&mut self.deliveries);
        }
        let own_delay = keeper::RETRY.delay(mail.failures);
        drop(mail);
        let retry = RepeatFacts {
            now,
            pace_delay: next_batch.map_or(own_delay, |it| it.saturating_sub(now)),
            is_safe,
        };
        let settle = |(report, answer): (Report, _)| match answer {
            Ok(status) => report.succeed(keeper, status, sent),
            Err(error) => report.fail(keeper, error, retry),
        };
        let reports = self.reports.into_iter().zip(answers.reports);
        let mut next: Vec<_> = reports.filter_map(settle).collect();
        // A new report that gives up the exit comes last.
        next.sort_by_key(|it| it.purpose == Purpose::Leave && !it.is_repeat());
        keeper.mail.lock().reports.splice(..0, next);
        if let Some((renewal, answer)) = self.renewal.zip(answers.renewal) {
            drop(renewal.reply.send((sent, answer)));
        }
        // The totals of earlier bindings are dropped once they are delivered and no grant can add to them.
        let mut tallies = keeper.tallies.lock();
        let present = tallies.pop();
        tallies.retain(|it| Arc::strong_count(it) > 1 || it.has_news());
        tallies.extend(present);
    }
}
