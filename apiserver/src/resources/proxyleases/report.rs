//! `proxyleases/report`: the holder reports the result of a request through its proxy.
//!
//! If a site has refused the exit, a `ProxyCooldown` may be stored before the response. The `ProxyEndpoint` shows the
//! time of the last response that came through the proxy.
//!
//! A report takes four steps:
//!
//! 1. [`validation`] checks it, and [`meaning`](super::meaning) parses it.
//! 2. [`reported_binding`](super::reported_binding) finds its *binding*: the assignment of a proxy to the lease that
//!    it is about.
//! 3. [`effect`](super::effect) counts it, and starts cooldowns.
//! 4. [`lease_change`] takes the proxy from the lease or exchanges it, if the report calls for that.
//!
//! Step 3 acts at once. Step 4 only plans a write, which aggregated-api commits afterwards. The hook
//! [`AcceptedReport`] then marks the report as answered. After a write conflict, `plan` runs again.
//!
//! A client that names itself as the *sender* may repeat a report, and [`Stage`] says how far the original has got.
//! An *offer* is a report with `spec.rotation`, which asks to exchange the exit. A lease is *suspended* while its
//! holder lacks a permission.

mod accepted;
mod lease_change;
mod validation;

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{RequestCtx, SubresourceStrategy, SubresourceWrite, TxnExtras};
use async_trait::async_trait;
use crawl_api::lease::{LeasePhase, ProxyLease};
use crawl_api::lease_report::{AfterReport, LeaseReport, LeaseReportSpec, LeaseReportStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use self::accepted::AcceptedReport;
use self::validation::{validate, validate_for_lease};
use super::meaning::ParsedReport;
use super::recent_reports::Stage;
use super::reported_binding::ReportedBinding;
use super::{LeaseStrategy, response_metadata};
use crate::objects::lease::status;

pub(super) struct Report(pub(super) Arc<LeaseStrategy>);

#[async_trait]
impl SubresourceStrategy<ProxyLease> for Report {
    type Body = LeaseReport;
    const NAME: &'static str = "report";
    const KIND: &'static str = "LeaseReport";

    /// Takes a report through the four steps, and plans the write of its lease.
    async fn plan(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        body: &LeaseReport,
    ) -> Result<SubresourceWrite<ProxyLease, LeaseReport>, ApiError> {
        let Self(strategy) = self;
        let spec = &body.spec;
        strategy.check_holder(ctx, &lease, "report on").await?;
        let target = validate_for_lease(spec, &lease)?;
        let mut report = ParsedReport::new(spec, target);
        let suspension = strategy.review_access(ctx, &mut lease).await?;
        let mut reported = strategy.find_binding(ctx, &lease, spec.binding.as_ref())?;

        // A repeat of a report waits here for the original, and then skips the steps that are done.
        let mut progress = strategy
            .recent_reports
            .lock(ctx, spec.sender.as_ref(), reported.known())
            .await;
        let stage_on_arrival = progress.stage;
        if stage_on_arrival != Stage::New {
            (lease, reported) = strategy
                .catch_up_with_original(ctx, lease, reported)
                .await?;
        }
        if let Some(suspension) = &suspension
            && asks_for_other_proxy(spec, &reported, stage_on_arrival)
        {
            return Err(strategy.suspended_report(&lease, spec, suspension));
        }
        let mut result = strategy
            .apply_report(ctx, &mut report, reported.known(), &mut progress)
            .await?;

        // Change the lease as the report asks, unless the report has been answered before. Phase and binding are noted
        // first, to see afterwards whether the lease must be stored.
        let phase_before = status::phase(&lease);
        let binding_before = lease.binding();
        let is_present = reported.is_present();
        let mut extras = TxnExtras::default();
        if progress.stage < Stage::Answered {
            // The lock on `progress` moves into the hook, so a repeat keeps waiting until the write has ended.
            let accepted = AcceptedReport {
                strategy: Arc::clone(strategy),
                binding: reported.into_latest(),
                at: ctx.now,
                report,
                progress,
                final_stage: Stage::Answered,
            };
            extras = if is_present {
                self.change_lease(ctx, &mut lease, accepted, suspension, &mut result)
                    .await?
            } else {
                TxnExtras::with_hook(accepted)
            };
        }

        if spec.sender.is_some() {
            self.tell_sender_its_proxy(ctx, &lease, spec, stage_on_arrival, &mut result)
                .await?;
        }
        // Most reports change nothing in the lease, which is then not written.
        let must_store =
            if status::phase(&lease) != phase_before || lease.binding() != binding_before {
                true
            } else if is_present && spec.pace.is_some() {
                // The new pace may have changed the lease's share of its site's ceiling.
                strategy.update_share(&mut lease)
            } else {
                false
            };
        Ok(SubresourceWrite {
            body: response(&lease, body, result),
            parent: must_store.then_some(lease),
            extras,
        })
    }

    /// Counts a report whose lease has been deleted, if the server still remembers its binding.
    async fn respond_without_parent(
        &self,
        ctx: &RequestCtx,
        name: &str,
        body: &LeaseReport,
    ) -> Result<Option<LeaseReport>, ApiError> {
        let Self(strategy) = self;
        let spec = &body.spec;
        let named = spec.binding.as_ref();
        let Some(binding) = strategy.past_bindings.get(&ctx.namespace, name, named) else {
            return Ok(None);
        };
        let holder = Some(&*binding.holder);
        strategy.check_user(ctx, name, holder, "report on").await?;
        let mut report = ParsedReport::new(spec, validate(spec, name)?);
        let mut progress = strategy
            .recent_reports
            .lock(ctx, spec.sender.as_ref(), Some(&binding))
            .await;
        let status = strategy
            .apply_report(ctx, &mut report, Some(&binding), &mut progress)
            .await?;
        // There is no lease to write, so this does at once what `plan` leaves to its commit hooks.
        if !ctx.dry_run && progress.stage < Stage::Answered {
            progress.stage = Stage::Answered;
            if report.is_request() {
                strategy.metrics.count_report(spec);
            }
        }
        Ok(Some(LeaseReport {
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                namespace: Some(ctx.namespace.clone()),
                uid: Some(binding.lease.uid.to_string()),
                ..ObjectMeta::default()
            },
            status: Some(status),
            ..body.clone()
        }))
    }
}

impl Report {
    /// Tells a sender which proxy the lease has now, because it may have missed the answer to an earlier report.
    async fn tell_sender_its_proxy(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        spec: &LeaseReportSpec,
        stage_on_arrival: Stage,
        result: &mut LeaseReportStatus,
    ) -> Result<(), ApiError> {
        let Self(strategy) = self;
        result.binding = if status::has_proxy(lease) {
            lease.binding()
        } else {
            None
        };
        // An offer has no answer yet if step 4 was skipped: it is a repeat, or the lease has left the offered proxy.
        let is_unanswered_offer = spec.rotation.is_some() && result.rotation.is_none();
        if is_unanswered_offer && !ctx.dry_run {
            let offered = spec.binding.as_ref();
            strategy
                .recall_rotation(ctx, lease, offered, stage_on_arrival, result)
                .await?;
        }
        Ok(())
    }
}

/// The response repeats the request, and adds `result` and the present state of the lease.
fn response(
    lease: &ProxyLease,
    request: &LeaseReport,
    mut result: LeaseReportStatus,
) -> LeaseReport {
    let phase = status::phase(lease);
    result.phase = Some(phase);
    if phase == LeasePhase::Bound {
        result.proxy_url = lease.status.as_ref().and_then(|it| it.proxy_url.clone());
    } else {
        result.pace = None;
    }
    LeaseReport {
        metadata: response_metadata(lease),
        status: Some(result),
        ..request.clone()
    }
}

/// Whether the report would get another proxy or its password, which a suspended lease may not.
fn asks_for_other_proxy(
    spec: &LeaseReportSpec,
    reported: &ReportedBinding,
    stage_on_arrival: Stage,
) -> bool {
    let wants_replacement = reported.is_present() && spec.then == Some(AfterReport::Replace);
    // The repeat of an offer that has caused an exchange would get the password of the new exit.
    let repeats_exchange = stage_on_arrival == Stage::Left && spec.rotation.is_some();
    wants_replacement || repeats_exchange
}
