//! Sends the reports that keep the pace of a held lease up to date. At most one is on its way.

use std::convert::Infallible;
use std::time::Duration;

use crawl_api::lease::LeasePhase;
use crawl_api::lease_report::{AfterReport, LeaseReportSpec, LeaseReportStatus};

use crate::keeper::{Keeper, RETRY, is_final};
use crate::pace::{Pacer, PendingReport, RateRefusal};
use crate::{Error, Grant};

/// A report that hangs must not hold up the later ones for long, even if the client has no request timeout.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

impl Keeper {
    /// Sends the reports for each proxy that the lease gets.
    pub(crate) async fn report_pace(&self) -> Infallible {
        let mut states = self.state.subscribe();
        loop {
            let grant = states.borrow_and_update().grant().cloned();
            if let Some(grant) = grant
                && let Some(pacer) = grant.pacer()
            {
                self.report_until_closed(&grant, pacer).await;
            }
            // We own the sender, so this does not fail.
            drop(states.changed().await);
        }
    }

    async fn report_until_closed(&self, grant: &Grant, pacer: &Pacer) {
        let mut failures = 0;
        while pacer.wait_for_report_time().await {
            let _only_report = self.reporting.lock().await;
            if pacer.is_closed() {
                return;
            }
            let mut report = pacer.begin_report();
            let exchange = Box::pin(self.exchange(grant, pacer, &report));
            let answer = self.client.within(REPORT_TIMEOUT, exchange).await;
            let has_proxy = match &answer {
                Ok(status) => {
                    failures = 0;
                    status.phase == Some(LeasePhase::Bound)
                },
                Err(error) => {
                    failures += 1;
                    pacer.retry_report_after(report.refusal, RETRY.delay(failures));
                    !is_gone(error)
                },
            };
            report.status = answer.unwrap_or_default();
            if !has_proxy {
                self.give_up(grant);
            }
        }
    }

    /// Sends a report, and adopts the pace in the answer. Gives up the exit if the refusals have outlasted the pauses.
    async fn exchange(
        &self,
        grant: &Grant,
        pacer: &Pacer,
        report: &PendingReport<'_>,
    ) -> Result<LeaseReportStatus, Error> {
        let status = self.send(grant, build_report(report)).await?;
        if status.phase != Some(LeasePhase::Bound) {
            return Ok(status);
        }
        pacer.adopt(status.pace.clone());
        if let Some(notice) = pacer.check_share(status.pace.as_ref()) {
            self.client.tell(notice);
        }
        let outlasting = report
            .refusal
            .filter(|refusal| status.rest_until.is_some() && !refusal.keeps_exit);
        let Some(refusal) = outlasting else {
            return Ok(status);
        };
        let replace = LeaseReportSpec {
            then: Some(AfterReport::Replace),
            ..refusal.to_report()
        };
        let replaced = self.send(grant, replace).await?;
        Ok(LeaseReportStatus {
            phase: replaced.phase,
            ..status
        })
    }

    /// Sends the last report before a release.
    pub(crate) async fn send_last_report(&self, grant: &Grant) -> Result<(), Error> {
        if let Some(pacer) = grant.pacer()
            && pacer.has_something_to_report()
        {
            self.send(grant, build_report(&pacer.begin_report()))
                .await?;
        }
        Ok(())
    }
}

pub(crate) fn build_report(report: &PendingReport<'_>) -> LeaseReportSpec {
    LeaseReportSpec {
        pace: Some(report.counts.clone()),
        ..report
            .refusal
            .map(RateRefusal::to_report)
            .unwrap_or_default()
    }
}

/// Whether the lease has ended. A report that is invalid says nothing about that.
fn is_gone(error: &Error) -> bool {
    let is_about_lease = |code| matches!(code, 404 | 410);
    is_final(error)
        && error
            .status()
            .is_some_and(|status| is_about_lease(status.code))
}
