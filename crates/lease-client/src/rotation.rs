//! Lets a lease with `spec.crawl` *offer* its exit to the server, which exchanges it for another one, gives it to a waiting
//! lease, or lets the lease keep it. The program decides when, because no lease does that by itself.
//!
//! The `Keeper` is the background task of the lease, and a *binding* is one assignment of a proxy to it.

use std::pin::pin;
use std::time::Duration;

use crawl_api::lease_report::{LeaseReportSpec, LeaseReportStatus};
use crawl_api::rotation::{Rotation, RotationOutcome, RotationRequest};

use crate::keeper::{Keeper, RETRY, state_of};
use crate::outbox::{Purpose, Report};
use crate::{Error, Grant, HeldLease, LeaseState};

/// The time in which an offer must leave. The lease is idle meanwhile, so after this time the offer is taken back.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which an offer whose answer was lost is repeated. Then the lease goes on with its old exit.
const OFFER_TIMEOUT: Duration = Duration::from_secs(20);

impl HeldLease {
    /// Shows what [`Self::offer_exit`] would do now. Requests may go on meanwhile, and the answer may take a second.
    pub async fn preview_offer(
        &self,
        grant: &Grant,
        request: RotationRequest,
    ) -> Result<Rotation, Error> {
        let report = build_report(grant, Purpose::DryRun, request);
        let status = self.keeper.send(report).await?;
        Ok(status.rotation.unwrap_or_default())
    }

    /// Lets the server exchange the exit, or give it to a waiting lease, in which case this lease is lost. With
    /// `only_if_needed`, that happens only if others wait or the proxy is surplus.
    ///
    /// This needs [`Grant::can_rotate`]. Send no request through the lease meanwhile, and do not drop the future. The offers of a
    /// client travel together, up to four times a second, so let its leases offer at the same time.
    ///
    /// The lease fills in `idle_milliseconds`.
    pub async fn offer_exit(
        &self,
        grant: &Grant,
        request: RotationRequest,
    ) -> Result<Rotation, Error> {
        Box::pin(self.keeper.offer_exit(grant, request)).await
    }
}

fn build_report(grant: &Grant, purpose: Purpose, request: RotationRequest) -> Report {
    let spec = LeaseReportSpec {
        rotation: Some(request),
        ..LeaseReportSpec::default()
    };
    Report::new(grant, purpose, spec)
}

impl Keeper {
    /// Sends an offer, and publishes the state that follows from the answer.
    async fn offer_exit(&self, grant: &Grant, request: RotationRequest) -> Result<Rotation, Error> {
        // This lock makes the lease's watch wait. Only the answer to the offer has the new exit's password and the time of
        // its first request.
        let mut left_bindings = self.left_bindings.lock().await;
        // The lease has left this exit already. The default answer has the outcome `Kept`, because nothing was exchanged.
        if self.grant().is_none_or(|it| it.binding != grant.binding) {
            return Ok(Rotation::default());
        }
        let began = self.client.clock.elapsed();
        let status = self.send_offer(grant, request).await?;
        let mut rotation = status.rotation.unwrap_or_default();
        if rotation.outcome == RotationOutcome::Kept
            && status.binding.is_some_and(|it| it != grant.binding)
        {
            // An earlier attempt has exchanged the exit, but the server has forgotten that. The watch will bring the new exit.
            rotation.outcome = RotationOutcome::Exchanged;
        }
        // If the answer has the status of the lease with its new exit, the grant is built from that, without a further
        // request.
        if let Some((new_status, mut lease)) = rotation.lease.take().zip(self.crawl_lease.clone()) {
            lease.typed.status = Some(*new_status);
            let new_grant = Grant::new(&self.client, &lease, lease.proxy_url()?)?;
            if let Some(pacer) = new_grant.pacer() {
                let last_start = grant.pacer().and_then(|it| it.last_start());
                pacer.continue_from(last_start.unwrap_or(began));
            }
            // The watch may still show the old binding, and has to ignore it.
            left_bindings.push(grant.binding.clone());
            self.restart_ttl(began);
            self.term.lock().set_reserve(lease.outage_seconds());
            self.update(|_| Some(state_of(&lease, new_grant)));
        } else if rotation.outcome == RotationOutcome::GaveWay {
            self.update(|_| Some(LeaseState::Lost("it has given way".to_owned())));
        } else if rotation.outcome != RotationOutcome::Kept {
            // The exit is gone, but the answer has no new one. The lease is Pending until the watch brings it.
            self.give_up(&grant.binding);
        }
        Ok(rotation)
    }

    /// Hands an offer to the next batch, and waits for the answer. An offer that cannot leave in time is taken back.
    async fn send_offer(
        &self,
        grant: &Grant,
        request: RotationRequest,
    ) -> Result<LeaseReportStatus, Error> {
        let (report, answer) = build_report(grant, Purpose::Offer, request).awaited();
        self.post(report);
        let mut answer = pin!(self.client.within(OFFER_TIMEOUT, answer));
        let answer = tokio::select! {
            answer = &mut answer => answer,
            () = self.client.clock.sleep(DEPARTURE_TIMEOUT) => {
                let is_withdrawn = self.withdraw_offer();
                if is_withdrawn {
                    // The server has never seen the offer, so the lease keeps its exit.
                    return Ok(LeaseReportStatus::default());
                }
                answer.await
            },
        };
        if let Some(pacer) = grant.pacer()
            && answer.as_ref().is_err_and(|it| !it.was_not_served())
        {
            // The offer may have been carried out, so the server has to confirm the lease's share of a ceiling.
            pacer.doubt_share();
            pacer.retry_report_after(None, RETRY.base);
        }
        answer
    }
}
