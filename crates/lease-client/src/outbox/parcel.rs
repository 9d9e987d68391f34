//! Packs a [`Parcel`] from the mail of one lease, and *settles* it, which means acting on its answers.
//!
//! The *mail* is the reports and the renewal that still wait, and a *batch* is one request with the parcels of all leases.
//! *Totals* are the running counts of the requests through one *binding*, which is one assignment of a proxy to the lease.
//! An *offer* is a report that asks to exchange the exit.
//!
//! The server handles the items in their order, which is: repeated reports, the pace, new reports, totals, the renewal.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::LeaseRenewalStatus;
use crawl_api::lease_report::LeaseReportStatus;
use tokio::sync::oneshot;

use super::Round;
use super::mail::{Mail, Renewal};
use super::report::{Purpose, RepeatFacts, Report};
use crate::Error;
use crate::keeper::{self, Keeper, is_final};
use crate::tally::Tally;

/// The time by which a pace report may leave early, so that a batch can take it along.
const NEARLY_DUE: Duration = Duration::from_millis(250);

/// The items of one lease in one batch. The renewal comes last, because the server decides by the latest totals.
pub(super) struct Parcel {
    pub(super) keeper: Arc<Keeper>,
    pub(super) reports: Vec<Report>,
    pub(super) renewal: Option<Renewal>,
    /// Stands for the callers of `deliver_all`. Dropping the parcel tells them that everything has been delivered.
    deliveries: Vec<oneshot::Sender<()>>,
}

/// One answer for each item of a parcel, in the same order.
#[derive(Default)]
pub(super) struct ParcelAnswers {
    pub(super) reports: Vec<Result<LeaseReportStatus, Error>>,
    pub(super) renewal: Option<Result<LeaseRenewalStatus, Error>>,
}

impl Keeper {
    /// How many items the next parcel may have: the reports, the totals of each binding, the pace and the renewal.
    pub(super) fn most_items(&self) -> usize {
        let reports = self.mail.lock().reports.len();
        let pace_and_renewal = 2;
        reports + self.tallies.lock().len() + pace_and_renewal
    }

    /// Takes what should leave in this round, if anything. The parcel has at most `room` items, and the other reports stay
    /// for the next one.
    pub(super) fn take_parcel(self: &Arc<Self>, round: Round, room: usize) -> Option<Parcel> {
        let now = round.now;
        let is_batch = round.is_batch;
        // This locks the mail too, so it has to come first.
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
        let has_these_totals = |it: &Report| !it.is_dry_run() && Arc::ptr_eq(&it.tally, tally);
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
    /// all leases share the time of the `next_batch`.
    pub(super) fn settle(
        mut self,
        answers: ParcelAnswers,
        sent: Duration,
        next_batch: Option<Duration>,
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
        // Those who wait for the delivery go on waiting, for the next attempt.
        if errors.iter().any(|it| it.is_retryable()) {
            mail.deliveries.append(&mut self.deliveries);
        }
        let own_delay = keeper::RETRY.delay(mail.failures);
        // The mail is unlocked here, because acting on an answer calls the pacer and the program.
        drop(mail);
        let facts = RepeatFacts {
            now,
            pace_delay: next_batch.map_or(own_delay, |it| it.saturating_sub(now)),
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
