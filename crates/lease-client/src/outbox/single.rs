//! Sends the reports and renewals of a lease as single requests, if the server is older than 0.5.0 or the role allows no
//! batch.
//!
//! A *parcel* is what one lease has to send. Each report has a *sender*, with a sequence number and the *totals*, which are
//! the running counts of the requests through one proxy. An old server reads no sender. For it, the counts travel as
//! *increments* since the last delivery, in renewals and in the reports after which the lease may lose its proxy.

use std::sync::Arc;

use crawl_api::lease::LeaseRenewalStatus;
use crawl_api::lease_report::{
    LeaseReport, LeaseReportSpec, LeaseReportStatus, ReportResult, RequestCounts,
};
use crawl_api::rotation::RotationOutcome;
use parking_lot::Mutex;

use super::parcel::{Parcel, ParcelAnswers};
use super::report::{Purpose, Report};
use super::{TIMEOUT, TIMEOUT_AFTER_FAILURE};
use crate::Error;
use crate::client::report_body;
use crate::keeper::Keeper;
use crate::tally::{Tally, sum};

/// Sends single requests, and remembers what the server supports.
#[derive(Default)]
pub(super) struct Singles {
    server: Mutex<ServerKind>,
}

/// What is known about the server that gets the reports.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ServerKind {
    #[default]
    Unknown,
    /// It reads the sender of a report.
    ReadsSender,
    /// It is old, or the reports with totals are denied.
    NeedsIncrements,
}

impl Singles {
    /// Learns from a batch that has succeeded. A server that accepts batches also reads the sender.
    pub(super) fn record_accepted_batch(&self) {
        *self.server.lock() = ServerKind::ReadsSender;
    }

    /// Learns from a batch that was refused with this status code, unless the server is known to read the sender.
    pub(super) fn record_refused_batch(&self, code: u16) {
        let mut server = self.server.lock();
        if *server == ServerKind::ReadsSender {
            return;
        }
        // A role that forbids batches says nothing about the server's version. Any other refusal comes from an old server.
        *server = if code == 403 {
            ServerKind::Unknown
        } else {
            ServerKind::NeedsIncrements
        };
    }

    /// Whether a repeated report counts only once, which needs a server that reads the sender.
    pub(super) fn are_repeats_safe(&self) -> bool {
        *self.server.lock() != ServerKind::NeedsIncrements
    }

    /// Whether the server takes totals. While that is unknown, we try it if the server has named the proxy's pool. A
    /// server before 0.4.0 names none, and would count a report with only totals as a page.
    fn takes_totals(&self, tally: &Tally) -> bool {
        let server = *self.server.lock();
        match server {
            ServerKind::Unknown => tally.has_pool,
            ServerKind::ReadsSender => true,
            ServerKind::NeedsIncrements => false,
        }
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
            // This comes after the reports, whose answers may have shown what the server takes.
            let mut tallies = keeper.tallies.lock().clone();
            tallies.retain(|it| !self.takes_totals(it));
            answers.renewal = Some(renew(keeper, &tallies).await);
        }
        answers
    }

    /// Delivers the totals in a report if the server takes them from there, and otherwise in a renewal. `is_renewed` says
    /// that the parcel has a renewal anyway.
    ///
    /// A report is tried first if the server may read it. If it is denied, or was not tried, the counts travel as
    /// increments: in the renewal of the parcel, or for an ended lease in an extra one.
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
        let has_last_increments = !is_renewed && tally.has_pool && tally.increments().is_some();
        if has_last_increments || (self.takes_totals(&tally) && tally.has_news()) {
            match self.send_report(keeper, report).await {
                Err(error) if error.is_denied() => {
                    // A request whose answer was lost in the outage may have counted these totals already.
                    if self.are_repeats_safe() && keeper.client.may_be_starting(&error) {
                        return Err(Error::NO_ANSWER);
                    }
                    *self.server.lock() = ServerKind::NeedsIncrements;
                },
                answer => return answer,
            }
        }
        // No report has delivered the totals, so a renewal carries them. Sealing and acknowledging the unsent report
        // records that no last totals are owed any more.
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
        let increments = add_increments(&mut spec, report);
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
        let has_read_sender = status.sequence.is_some();
        if !report.is_dry_run() {
            *self.server.lock() = if has_read_sender {
                ServerKind::ReadsSender
            } else {
                ServerKind::NeedsIncrements
            };
        }
        // The server takes the counts in an offer only if that offer ends the binding. If a repeated offer finds the binding
        // ended, its first attempt has ended it, and was counted.
        let have_counted = match &status.rotation {
            Some(rotation) => rotation.outcome != RotationOutcome::Kept,
            None => !is_offer || report.is_repeat(),
        };
        // A server that has read the sender has used the totals, and disregarded the increments.
        if let Some(counts) = increments
            && have_counted
            && !has_read_sender
        {
            report.tally.subtract(counts);
        }
        report.acknowledge(&status);
        Ok(status)
    }
}

/// Writes the increments into the `spec` of a report that has to carry them, and returns them.
fn add_increments(spec: &mut LeaseReportSpec, report: &Report) -> Option<RequestCounts> {
    let has_totals = spec.sender.as_ref().is_some_and(|it| it.totals.is_some());
    if !has_totals {
        return None;
    }
    let increments = report.tally.increments()?;
    if let Some(offer) = &mut spec.rotation {
        offer.traffic = increments;
        return Some(increments);
    }
    let may_lose_proxy = spec.then.is_some() || spec.result != ReportResult::Ok;
    let needs_counts = may_lose_proxy || report.purpose == Purpose::Totals;
    // Only servers since 0.4.0, which name the pool, read the counts in a report.
    if report.tally.has_pool && needs_counts {
        spec.traffic = Some(increments);
        return Some(increments);
    }
    None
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
