//! Sends the reports and renewals of a lease as single requests, if the role allows no batch.
//!
//! A *parcel* is what one lease has to send. Each report carries the *totals*, which are the running counts of the requests
//! through one proxy. If a role or a policy denies reports, renewals carry the *increments* since the last delivery.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crawl_api::lease::LeaseRenewalStatus;
use crawl_api::lease_report::{LeaseReport, LeaseReportStatus};

use super::parcel::{Parcel, ParcelAnswers};
use super::report::{Purpose, Report};
use super::{TIMEOUT, TIMEOUT_AFTER_FAILURE};
use crate::Error;
use crate::client::report_body;
use crate::keeper::Keeper;
use crate::tally::{Tally, sum};

/// Sends single requests.
#[derive(Default)]
pub(super) struct Singles {
    /// Whether a report of totals was denied, and no report or batch has been accepted since.
    totals_denied: AtomicBool,
}

impl Singles {
    /// Lets the totals travel in reports again, after the server has accepted a report or a batch.
    pub(super) fn forget_denial(&self) {
        self.totals_denied.store(false, Ordering::Relaxed);
    }

    fn are_totals_denied(&self) -> bool {
        self.totals_denied.load(Ordering::Relaxed)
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
            // This comes after the reports, whose answers may have shown that totals are denied.
            let tallies = if self.are_totals_denied() {
                keeper.tallies.lock().clone()
            } else {
                Vec::new()
            };
            answers.renewal = Some(renew(keeper, &tallies).await);
        }
        answers
    }

    /// Delivers the totals in a report. If that is denied, the counts travel as increments: in the renewal of the parcel,
    /// or for an ended lease in an extra one. `is_renewed` says that the parcel has a renewal.
    async fn send_totals(
        &self,
        keeper: &Keeper,
        report: &mut Report,
        is_renewed: bool,
    ) -> Result<LeaseReportStatus, Error> {
        let tally = Arc::clone(&report.tally);
        // The answer if no report is sent.
        let status = LeaseReportStatus::default();
        if !is_renewed && !keeper.has_ended() {
            // These totals were meant for a batch, and can wait for the next renewal.
            return Ok(status);
        }
        // An ended lease has no renewal left to carry its increments, so a report is tried first.
        let has_last_increments = !is_renewed && tally.increments().is_some();
        if has_last_increments || (!self.are_totals_denied() && tally.has_news()) {
            match self.send_report(keeper, report).await {
                Err(error) if error.is_denied() => {
                    // A request whose answer was lost in the outage may have counted these totals already.
                    if !self.are_totals_denied() && keeper.client.may_be_starting(&error) {
                        return Err(Error::NO_ANSWER);
                    }
                    self.totals_denied.store(true, Ordering::Relaxed);
                },
                answer => return answer,
            }
        }
        // The lease may end during the renewal, and then still has its last counts to deliver.
        let are_last = tally.owes_last();
        if !is_renewed && tally.increments().is_some() {
            renew(keeper, std::slice::from_ref(&tally)).await?;
        }
        if are_last {
            tally.waive_last();
        }
        Ok(status)
    }

    async fn send_report(
        &self,
        keeper: &Keeper,
        report: &mut Report,
    ) -> Result<LeaseReportStatus, Error> {
        if !report.is_wanted() {
            return Err(Error::NO_ANSWER);
        }
        let client = &keeper.client;
        let body = report_body(report.seal());
        let request = client.post(&keeper.name, "report", body, report.is_dry_run());
        let answer: LeaseReport = client.within(TIMEOUT, request).await?;
        if !report.is_dry_run() {
            self.forget_denial();
        }
        report.acknowledge();
        Ok(answer.status.unwrap_or_default())
    }
}

/// Sends a renewal with the increments of these tallies.
async fn renew(keeper: &Keeper, tallies: &[Arc<Tally>]) -> Result<LeaseRenewalStatus, Error> {
    let parts: Vec<_> = tallies.iter().map(|it| it.increments()).collect();
    let client = &keeper.client;
    let counts = sum(parts.iter().flatten().copied());
    let request = client.renew(&keeper.name, counts);
    let status = client.within(TIMEOUT_AFTER_FAILURE, request).await?;
    for (tally, part) in tallies.iter().zip(parts) {
        tally.subtract(part.unwrap_or_default());
    }
    Ok(status)
}
