//! Sends the reports and renewals of a lease as single requests, if the server is older than 0.5.0 or the role allows no
//! batch.
//!
//! A *parcel* is what one lease has to send. Each report has a *sender*, with a sequence number and the *totals*, which are
//! the running counts of the requests through one proxy. An old server reads no sender. For it, the counts travel as
//! *increments* since the last delivery, in renewals and in the reports after which the lease may lose its proxy.

use std::sync::Arc;

use crawl_api::lease::LeaseRenewalStatus;
use crawl_api::lease_report::{LeaseReport, LeaseReportStatus, ReportResult};
use crawl_api::rotation::RotationOutcome;
use parking_lot::Mutex;

use super::mail::{Parcel, ParcelAnswers};
use super::report::{Purpose, Report};
use super::{TIMEOUT, TIMEOUT_AFTER_FAILURE};
use crate::Error;
use crate::client::report_body;
use crate::keeper::Keeper;
use crate::tally::{Tally, sum};

/// Sends single requests, and remembers what the server supports.
#[derive(Default)]
pub(super) struct Singles {
    /// Whether reports reach a server that reads their sender. It is `None` while that is unknown.
    reads_sender: Mutex<Option<bool>>,
}

impl Singles {
    /// Learns from a batch that has succeeded, or was refused with this status code.
    pub(super) fn record_batch(&self, refusal: Option<u16>) {
        let mut reads_sender = self.reads_sender.lock();
        *reads_sender = match (refusal, *reads_sender) {
            // A server that accepts batches also reads the sender.
            (None, _) | (_, Some(true)) => Some(true),
            // A role that forbids batches says nothing about the server's version.
            (Some(403), _) => None,
            // Any other refusal comes from an old server.
            (Some(_), _) => Some(false),
        };
    }

    /// Whether a repeated report counts only once, which needs a server that reads the sender.
    pub(super) fn are_repeats_safe(&self) -> bool {
        *self.reads_sender.lock() != Some(false)
    }

    /// Whether the server takes totals. While that is unknown, we try it if the server has named the proxy's pool. A
    /// server before 0.4.0 names none, and would count a report with only totals as a page.
    fn takes_totals(&self, tally: &Tally) -> bool {
        self.reads_sender.lock().unwrap_or(tally.has_pool)
    }

    /// Sends the reports of a parcel one after the other, and then its renewal.
    pub(super) async fn send(&self, parcel: &mut Parcel) -> ParcelAnswers {
        let keeper = &parcel.keeper;
        let mut answers = ParcelAnswers::default();
        let is_renewed = parcel.renewal.is_some();
        for report in &mut parcel.reports {
            let answer = if report.purpose == Purpose::Totals {
                self.send_totals(keeper, report, is_renewed).await
            } else {
                self.send_report(keeper, report).await
            };
            answers.reports.push(answer);
        }
        if is_renewed {
            let mut tallies = keeper.tallies.lock().clone();
            tallies.retain(|it| !self.takes_totals(it));
            answers.renewal = Some(renew(keeper, &tallies).await);
        }
        answers
    }

    /// Delivers the totals in a report if the server takes them from there, and otherwise in a renewal. `is_renewed` says
    /// that the parcel has a renewal anyway.
    async fn send_totals(
        &self,
        keeper: &Keeper,
        report: &mut Report,
        is_renewed: bool,
    ) -> Result<LeaseReportStatus, Error> {
        let tally = Arc::clone(&report.tally);
        let status = LeaseReportStatus::default();
        if !is_renewed && !keeper.has_ended() {
            // These totals were meant for a batch, and can wait for the next renewal.
            return Ok(status);
        }
        let is_only_way = !is_renewed && tally.has_pool && tally.increments().is_some();
        if is_only_way || (self.takes_totals(&tally) && tally.has_news()) {
            match self.send_report(keeper, report).await {
                Err(error) if error.is_denied() => {
                    // A request whose answer was lost in the outage may have counted these totals already.
                    if self.are_repeats_safe() && keeper.client.may_be_starting(&error) {
                        return Err(Error::NO_ANSWER);
                    }
                    *self.reads_sender.lock() = Some(false);
                },
                answer => return answer,
            }
        }
        report.seal();
        if !is_renewed && tally.increments().is_some() {
            renew(keeper, &[tally]).await?;
        }
        report.acknowledge(&status);
        Ok(status)
    }

    /// Sends one report. If the server may read no totals, it also carries the increments.
    async fn send_report(
        &self,
        keeper: &Keeper,
        report: &mut Report,
    ) -> Result<LeaseReportStatus, Error> {
        if !report.is_wanted() {
            return Err(Error::NO_ANSWER);
        }
        let mut spec = report.seal();
        let tally = &report.tally;
        let has_totals = spec.sender.as_ref().is_some_and(|it| it.totals.is_some());
        let may_leave = spec.then.is_some() || spec.result != ReportResult::Ok;
        let needs_counts = may_leave || report.purpose == Purpose::Totals;
        let carries_counts = spec.rotation.is_some() || (tally.has_pool && needs_counts);
        let increments = tally.increments().filter(|_| has_totals && carries_counts);
        match (&mut spec.rotation, increments) {
            (Some(offer), Some(counts)) => offer.traffic = counts,
            (None, Some(_)) => spec.traffic = increments,
            (_, None) => {},
        }
        let client = &keeper.client;
        let is_offer = spec.rotation.is_some();
        let request = client.post(
            &keeper.name,
            "report",
            report_body(spec),
            report.is_dry_run(),
        );
        let answer: LeaseReport = client.within(TIMEOUT, request).await?;
        let status = answer.status.unwrap_or_default();
        if !report.is_dry_run() {
            *self.reads_sender.lock() = Some(status.sequence.is_some());
        }
        // The server takes the counts in an offer only if that offer ends the binding. If a repeated offer finds the binding
        // ended, its first attempt has ended it, and was counted.
        let have_counted = match &status.rotation {
            Some(rotation) => rotation.outcome != RotationOutcome::Kept,
            None => !is_offer || report.is_repeat(),
        };
        if let Some(counts) = increments.filter(|_| status.sequence.is_none() && have_counted) {
            tally.subtract(counts);
        }
        report.acknowledge(&status);
        Ok(status)
    }
}

/// Sends a renewal with the increments of these tallies.
async fn renew(keeper: &Keeper, tallies: &[Arc<Tally>]) -> Result<LeaseRenewalStatus, Error> {
    let parts: Vec<_> = tallies.iter().map(|it| it.increments()).collect();
    let client = &keeper.client;
    let counts = sum(parts.iter().flatten().copied());
    let request = client.renew_with_counts(&keeper.name, counts);
    let status = client.within(TIMEOUT_AFTER_FAILURE, request).await?;
    for (tally, part) in tallies.iter().zip(parts) {
        tally.subtract(part.unwrap_or_default());
    }
    Ok(status)
}
