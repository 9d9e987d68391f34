//! Collects what one lease has to send, and decides when it must leave.
//!
//! The lease's *mail* is its reports and its renewal that are still waiting. A *parcel* is the part of it that travels in
//! one *batch*, which is a request for all leases of a client. *Totals* are the running counts of the requests through one
//! *binding*, which is one assignment of a proxy to the lease. An *offer* is a report that asks to exchange the exit.
//!
//! The lease's task and the program add to the mail. The outbox asks `Keeper::due` when to send, and [`super::parcel`]
//! takes the mail out and puts back what has failed. The outbox sleeps meanwhile, so whatever makes mail due earlier has to
//! wake it, as `Keeper::change_mail` does.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::LeaseRenewalStatus;
use crawl_api::lease_report::MAX_BATCH_ITEMS;
use tokio::sync::oneshot;

use super::report::Report;
use super::{Gaps, Round};
use crate::keeper::Keeper;
use crate::{Error, client};

/// How long a release waits for the last totals. Budgets depend on them, and a slow batch may be on its way before theirs.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// The time after the end of a binding in which the server still counts reports for it.
const MAX_REPORT_DELAY: Duration = Duration::from_mins(10);

/// The reports and the renewal of one lease that have not left yet.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    /// The waiting reports. Those that are being repeated come first.
    pub(super) reports: Vec<Report>,
    pub(super) renewal: Option<Renewal>,
    /// One sender for each caller of `deliver_all`. Dropping it tells that caller that everything has been delivered.
    pub(super) deliveries: Vec<oneshot::Sender<()>>,
    /// The length of the present streak of parcels in which a report has failed.
    pub(super) failures: u32,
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
    pub(super) reply: oneshot::Sender<Renewed>,
}

impl Renewal {
    /// Whether it is sent in this round. Only a batch takes it along early.
    pub(super) fn leaves_in(&self, round: Round) -> bool {
        if round.is_batch {
            round.now >= self.nearly_due
        } else {
            round.now >= self.due
        }
    }
}

impl Mail {
    /// Drops the offers, the dry runs and the renewal for which nobody waits any more.
    pub(super) fn drop_unwanted(&mut self) {
        self.reports.retain(Report::is_wanted);
        self.renewal.take_if(|it| it.reply.is_closed());
    }

    /// Whether reports are held back after a failure. A renewal may still leave.
    pub(super) fn is_pausing(&self, now: Duration) -> bool {
        self.retry_at.is_some_and(|at| now < at)
    }

    /// Whether a report about the pace may be added. Only one may wait at a time, so that the answers come in order.
    pub(super) fn may_report_pace(&self) -> bool {
        !self.reports.iter().any(Report::keeps_pace)
    }

    /// Counts a parcel in which a report has failed, or ends the streak, and decides how long further reports are held back.
    ///
    /// `next_batch` is set if the whole batch has failed, and is the time at which all leases try again.
    pub(super) fn record_errors(
        &mut self,
        errors: &[&Error],
        now: Duration,
        next_batch: Option<Duration>,
    ) {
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
    pub(super) fn drop_finished_tallies(&self) {
        let mut tallies = self.tallies.lock();
        let latest = tallies.pop();
        // Any reference besides ours is that of a grant or a report.
        tallies.retain(|it| Arc::strong_count(it) > 1 || it.has_news());
        tallies.extend(latest);
    }

    /// Whether a lease that nobody holds any more must stay in the outbox.
    pub(super) fn has_mail_left(&self, now: Duration) -> bool {
        let mail = self.mail.lock();
        // The server keeps the lease through an outage, so it takes the totals afterwards.
        let unavailable_at = self.client.availability.unavailable_at();
        mail.ended_at
            .is_some_and(|it| now < it.max(unavailable_at) + MAX_REPORT_DELAY)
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
        // Somebody waits for the delivery, or the reports would fill a batch.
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
}
