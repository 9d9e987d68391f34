//! Handles `spec.rotation` of a report, with which a holder *offers* the exit of its lease back. The lease then keeps
//! its exit, *exchanges* it for another one in the same transaction, or *gives way*: it ends, so that a waiting lease
//! gets the exit.

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{RequestCtx, TxnExtras};
use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_report::{
    AfterReport, LeaseBinding, LeaseReportSpec, LeaseReportStatus, ReportResult, RequestCounts,
};
use crawl_api::rotation::{Rotation, RotationOutcome, RotationRequest};

use super::LeaseStrategy;
use super::credentials::create_response;
use super::recent_reports::Stage;
use crate::allocator::Move;
use crate::allocator::disposition::LeaseDisposition;
use crate::objects::lease::{fields, outage, status};
use crate::resources::check_proxies_listed;

/// Refuses `spec.crawl` without a target, or together with a session.
pub(super) fn validate_spec(spec: &ProxyLeaseSpec) -> Option<FieldError> {
    let detail = match (&spec.crawl, &spec.target, &spec.session) {
        (None, _, _) | (Some(_), Some(_), None) => return None,
        (Some(_), None, _) => "needs spec.target",
        (Some(_), Some(_), Some(_)) => {
            "a session keeps its exit: leave out spec.crawl or spec.session"
        },
    };
    Some(FieldError::forbidden("spec.crawl", detail))
}

/// Refuses an offer that the lease cannot make, or that contradicts other fields of the report.
pub(super) fn validate_report(lease: &ProxyLease, report: &LeaseReportSpec) -> Option<FieldError> {
    let detail = if report.rotation.is_none() {
        return None;
    } else if lease.spec.crawl.is_none() {
        "needs a lease with spec.crawl"
    } else if report.result != ReportResult::Ok {
        "needs the result OK: report a refusal or an error by itself"
    } else if report.then.is_some_and(|then| then != AfterReport::Keep) {
        "decides what happens to the lease: leave out spec.then"
    } else {
        return None;
    };
    Some(FieldError::forbidden("spec.rotation", detail))
}

impl LeaseStrategy {
    /// Answers the offer of an exit, whose requests since the last renewal are `recent`. After an exchange, `lease` has
    /// its new proxy, and must be written with the returned extras.
    pub(super) async fn rotate(
        &self,
        ctx: &RequestCtx,
        lease: &mut ProxyLease,
        offer: RotationRequest,
        recent: RequestCounts,
    ) -> Result<(Rotation, Option<TxnExtras>), ApiError> {
        check_proxies_listed(&self.cluster)?;
        self.update_fallback_pools(ctx, lease).await;
        let key = fields::key(lease);
        let constraints =
            status::constraints(&key.namespace, lease).map_err(ApiError::bad_request)?;
        let mut rotation = Rotation::default();
        let mut extras = None;
        let free_exits = self.allocator.free_exits(&key.uid, &constraints);
        rotation.free_exits = free_exits.try_into().unwrap_or(u32::MAX);
        match self
            .allocator
            .rotate(&key.uid, &constraints, offer, recent, ctx.dry_run)
            .await?
        {
            Move::Stay(wait) => {
                rotation.retry_after_milliseconds = wait.as_millis().try_into().unwrap_or(u32::MAX);
            },
            Move::GiveWay => rotation.outcome = RotationOutcome::GaveWay,
            // A dry run gets no new slot.
            Move::Exchange(None) => rotation.outcome = RotationOutcome::Exchanged,
            Move::Exchange(Some(exchange)) => {
                let (slot, writes) = *exchange;
                self.past_bindings.add_exchanged(lease);
                status::set_disposition(lease, &LeaseDisposition::Keep, ctx.now);
                status::set_bound_after_wait(lease, &slot, ctx.now);
                outage::update(lease, &self.cluster);
                show_exchange(
                    ctx,
                    lease,
                    create_response(lease, &slot.proxy),
                    &mut rotation,
                );
                extras = Some(writes);
            },
        }
        Ok((rotation, extras))
    }

    /// Answers a repeated offer from what the lease has now. `result.binding` is its present proxy, `offered` is the
    /// one that it offered, and `stage_on_arrival` says how far the original report has got. Only the offer that has
    /// caused an exchange gets the new exit, because an offer must not be a way to read a password.
    pub(super) async fn recall_rotation(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        offered: Option<&LeaseBinding>,
        stage_on_arrival: Stage,
        result: &mut LeaseReportStatus,
    ) -> Result<(), ApiError> {
        let mut rotation = Rotation::default();
        match result.binding.as_ref() {
            None if status::has_ended(lease) => rotation.outcome = RotationOutcome::GaveWay,
            // The lease has kept its exit, which is the default outcome.
            present if present == offered => {},
            Some(_) if stage_on_arrival == Stage::Left => {
                let with_password = self.repeated_response(lease).await?;
                show_exchange(ctx, lease, with_password, &mut rotation);
                result.pace = lease.status.as_ref().and_then(|it| it.pace.clone());
            },
            Some(_) | None => return Ok(()),
        }
        result.rotation = Some(rotation);
        Ok(())
    }
}

/// Writes an exchange into the answer. Only the holder gets the password of the new exit.
fn show_exchange(
    ctx: &RequestCtx,
    lease: &ProxyLease,
    with_password: Option<Box<ProxyLease>>,
    rotation: &mut Rotation,
) {
    let shown = match with_password {
        Some(response) if status::is_held_by(lease, &ctx.user.name) => response.status,
        Some(_) | None => lease.status.clone(),
    };
    rotation.outcome = RotationOutcome::Exchanged;
    rotation.lease = shown.map(Box::new);
}
