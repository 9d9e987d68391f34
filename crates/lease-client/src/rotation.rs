//! Offers the exit of a lease with `spec.crawl`. No lease does that by itself.

use std::time::Duration;

use crawl_api::lease_report::LeaseReportSpec;
use crawl_api::rotation::{Rotation, RotationOutcome, RotationRequest};

use crate::keeper::{Keeper, RETRY, state_of};
use crate::pace_reports::build_report;
use crate::{Error, Grant, HeldLease, LeaseState};

/// Requests may be waiting for the answer to an offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);

impl HeldLease {
    /// Shows what [`Self::offer_exit`] would do now. Requests may go on meanwhile.
    pub async fn preview_offer(
        &self,
        grant: &Grant,
        only_if_needed: bool,
    ) -> Result<Rotation, Error> {
        self.preview_offer_with(grant, plain_request(only_if_needed))
            .await
    }

    /// Shows what [`Self::offer_exit_with`] would do now.
    pub async fn preview_offer_with(
        &self,
        grant: &Grant,
        request: RotationRequest,
    ) -> Result<Rotation, Error> {
        let spec = LeaseReportSpec {
            binding: Some(grant.binding.clone()),
            rotation: Some(request),
            ..LeaseReportSpec::default()
        };
        let status = self
            .keeper
            .client
            .post_report(self.name(), spec, true)
            .await?;
        Ok(status.rotation.unwrap_or_default())
    }

    /// Lets the server exchange the exit, or give it to a waiting lease, in which case this lease is lost. With
    /// `only_if_needed`, that happens only if others wait or the proxy is surplus.
    ///
    /// This needs [`Grant::can_rotate`]. Send no request through the lease meanwhile, and do not drop the future.
    pub async fn offer_exit(&self, grant: &Grant, only_if_needed: bool) -> Result<Rotation, Error> {
        self.offer_exit_with(grant, plain_request(only_if_needed))
            .await
    }

    /// Like [`Self::offer_exit`], for a caller that also sets `slow` or `can_retry`. The lease fills in its traffic and its idle time.
    pub async fn offer_exit_with(
        &self,
        grant: &Grant,
        mut request: RotationRequest,
    ) -> Result<Rotation, Error> {
        let keeper = &self.keeper;
        request.traffic = keeper.traffic.take().unwrap_or_default();
        let offer = Box::pin(keeper.offer_exit(grant, request));
        let answer = keeper.client.within(OFFER_TIMEOUT, offer).await;
        if !answer
            .as_ref()
            .is_ok_and(|it| it.outcome != RotationOutcome::Kept)
        {
            keeper.traffic.add(request.traffic);
        }
        if let Some(pacer) = grant.pacer().filter(|_| answer.is_err()) {
            pacer.doubt_share();
            pacer.retry_report_after(None, RETRY.base);
        }
        answer
    }
}

fn plain_request(only_if_needed: bool) -> RotationRequest {
    let mut request = RotationRequest::default();
    request.only_if_needed = only_if_needed;
    request
}

impl Keeper {
    async fn offer_exit(
        &self,
        grant: &Grant,
        mut request: RotationRequest,
    ) -> Result<Rotation, Error> {
        let _only_report = self.reporting.lock().await;
        // The watch has to wait, because only the answer has the new exit's password and first turn.
        let mut left = self.left_bindings.lock().await;
        if grant.pacer().is_some_and(|it| it.has_unreported_refusal()) {
            return Ok(Rotation::default());
        }
        let sent = self.client.clock.elapsed();
        let last_start = grant.pacer().and_then(|it| it.last_start()).unwrap_or(sent);
        request.idle_milliseconds = sent
            .saturating_sub(last_start)
            .as_millis()
            .try_into()
            .unwrap_or(u32::MAX);
        let pacer = grant.pacer().filter(|it| it.has_something_to_report());
        let mut spec = pacer
            .map(|it| build_report(&it.begin_report()))
            .unwrap_or_default();
        spec.rotation = Some(request);
        let status = self.send(grant, spec).await?;
        let mut rotation = status.rotation.unwrap_or_default();
        if let Some((next, mut lease)) = rotation.lease.take().zip(self.crawl_lease.clone()) {
            lease.typed.status = Some(*next);
            let next = Grant::new(&self.client, &lease, lease.proxy_url()?)?;
            if let Some(pacer) = next.pacer() {
                pacer.continue_from(last_start);
            }
            left.push(grant.binding.clone());
            self.restart_ttl(sent);
            self.update(|_| Some(state_of(&lease, next)));
        } else if rotation.outcome == RotationOutcome::GaveWay {
            self.update(|_| Some(LeaseState::Lost("it has given way".to_owned())));
        } else if let Some(pacer) = pacer {
            pacer.adopt(status.pace);
        }
        Ok(rotation)
    }
}
