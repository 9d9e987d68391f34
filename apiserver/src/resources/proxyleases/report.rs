//! `proxyleases/report`: the holder reports the result of a request through its proxy.
//!
//! If a site has refused the exit, a `ProxyCooldown` may be stored before the response. The `ProxyEndpoint` shows the
//! time of the last response that came through the proxy.
//!
//! A report takes four steps:
//!
//! 1. [`meaning`](super::meaning) parses it.
//! 2. [`reported_binding`](super::reported_binding) finds its *binding*: the assignment of a proxy to the lease that
//!    it is about.
//! 3. [`effect`](super::effect) counts it, and starts cooldowns.
//! 4. If the lease then gives up its proxy, [`consequences`] says what happens to the exit and the session.
//!
//! A client that names itself as the *sender* may repeat a report, and [`Stage`] says how far the original has got.
//! An *offer* is a report with `spec.rotation`, which asks to exchange the exit. A lease is *suspended* while its
//! holder lacks a permission.

use std::sync::Arc;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{
    CommitHook, RequestCtx, SubresourceStrategy, SubresourceWrite, TxnExtras,
};
use aggregated_api::store::Revision;
use async_trait::async_trait;
use crawl_api::lease::{LEASE_GROUP, LeasePhase, ProxyLease};
use crawl_api::lease_report::{
    AfterReport, LeaseReport, LeaseReportSpec, LeaseReportStatus, ReportResult,
};
use crawl_api::rotation::{RotationOutcome, RotationRequest};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use super::consequences::{
    self, Consequences, Departure, ExitFate, LeaseKind, ProxyKind, SessionFate,
};
use super::meaning::{Event, ParsedReport};
use super::recent_reports::{LockedProgress, Stage};
use super::renew::count_on_commit;
use super::reported_binding::ReportedBinding;
use super::suspension::Suspension;
use super::{LeaseStrategy, failure, pace, response_metadata, rotation};
use crate::allocator::joined;
use crate::binding_log::{EndedBinding, ROTATED};
use crate::objects::lease::binding::Binding;
use crate::objects::lease::fields;
use crate::objects::lease::status::{self, EndReason, REASON_RELEASED, REASON_REPLACED};
use crate::objects::target_domain;
use crate::resources::references;

pub(super) struct Report(pub(super) Arc<LeaseStrategy>);

#[async_trait]
impl SubresourceStrategy<ProxyLease> for Report {
    type Body = LeaseReport;
    const NAME: &'static str = "report";
    const KIND: &'static str = "LeaseReport";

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

        // Change the lease as the report asks, unless the report has been answered before.
        let phase_before = status::phase(&lease);
        let binding_before = lease.binding();
        let is_present = reported.is_present();
        let mut extras = TxnExtras::default();
        if progress.stage < Stage::Answered {
            let counting = count_on_commit(strategy, reported.known(), report.spec.traffic);
            // The lock on `progress` moves into the hook, so a repeat keeps waiting until the write has ended.
            let accepted = AcceptedReport {
                strategy: Arc::clone(strategy),
                binding: reported.into_latest(),
                at: ctx.now,
                report,
                progress,
                final_stage: Stage::Answered,
            };
            let change = if is_present {
                self.change_lease(ctx, &mut lease, accepted, suspension, &mut result)
                    .await?
            } else {
                TxnExtras::with_hook(accepted)
            };
            extras = joined(counting, change);
        }

        if spec.sender.is_some() {
            self.tell_sender_its_proxy(ctx, &lease, spec, stage_on_arrival, &mut result)?;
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
        if !ctx.dry_run && progress.stage < Stage::Answered {
            progress.stage = Stage::Answered;
            if let Some(counts) = report.spec.traffic {
                strategy.count_traffic(&binding, counts);
            }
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
    /// Does what a report asks of a lease that still has its proxy. Returns what the write of the lease must contain.
    async fn change_lease(
        &self,
        ctx: &RequestCtx,
        lease: &mut ProxyLease,
        accepted: AcceptedReport,
        suspension: Option<Suspension>,
        result: &mut LeaseReportStatus,
    ) -> Result<TxnExtras, ApiError> {
        let Self(strategy) = self;
        let report = &accepted.report;
        let then = report.spec.then.unwrap_or(AfterReport::Keep);
        if suspension.is_some() && then != AfterReport::Release {
            // A suspended lease may give its proxy up, but gets no other one.
            if report.spec.rotation.is_some() {
                result.rotation = Some(Suspension::kept_exit());
            }
            return Ok(TxnExtras::with_hook(accepted));
        }
        if let Some(offer) = report.spec.rotation {
            return self.answer_offer(ctx, lease, offer, accepted, result).await;
        }
        let departure = match then {
            AfterReport::Release => Departure::Released,
            AfterReport::Replace => Departure::Replaced,
            AfterReport::Keep if strategy.should_move(lease, report, &accepted.progress.effect) => {
                Departure::Moved
            },
            AfterReport::Keep => return Ok(TxnExtras::with_hook(accepted)),
        };
        strategy
            .give_up_proxy(ctx, lease, departure, accepted)
            .await
    }

    /// Tells a sender which proxy the lease has now, because it may have missed the answer to an earlier report.
    fn tell_sender_its_proxy(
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
        let is_unanswered_offer = spec.rotation.is_some() && result.rotation.is_none();
        if is_unanswered_offer && !ctx.dry_run {
            let offered = spec.binding.as_ref();
            strategy.recall_rotation(ctx, lease, offered, stage_on_arrival, result)?;
        }
        Ok(())
    }

    /// Carries out `spec.rotation`, and writes the answer into `result`.
    async fn answer_offer(
        &self,
        ctx: &RequestCtx,
        lease: &mut ProxyLease,
        mut offer: RotationRequest,
        mut accepted: AcceptedReport,
        result: &mut LeaseReportStatus,
    ) -> Result<TxnExtras, ApiError> {
        let Self(strategy) = self;
        // The line for the log is prepared first, because an exchange overwrites the proxy in `lease`.
        let ended = EndedBinding::of(lease, ROTATED, Some(&ctx.user.name), ctx.now);
        let binding = accepted.binding.as_ref();
        let counting = count_on_commit(strategy, binding, Some(offer.traffic));
        // Running totals are counted already. The allocator still needs their growth to decide on the offer.
        if let Some(binding) = binding
            && accepted.report.has_totals()
        {
            offer.traffic = strategy.usage.since_renewal(binding).unwrap_or_default();
        }
        let (rotation, exchange) = strategy.rotate(ctx, lease, offer).await?;
        let outcome = rotation.outcome;
        result.rotation = Some(rotation);

        if let Some(exchange) = exchange {
            result.pace = lease.status.as_ref().and_then(|it| it.pace.clone());
            accepted.final_stage = Stage::Left;
            let last_counts = strategy.usage.keep_last_counts(&fields::key(lease));
            let writes = joined(
                TxnExtras::with_hook(accepted),
                joined(exchange, last_counts),
            );
            let logged = strategy.past_bindings.log().log_on_commit(ended, writes);
            return Ok(joined(counting, logged));
        }
        if outcome == RotationOutcome::GaveWay {
            let release = strategy
                .give_up_proxy(ctx, lease, Departure::GaveWay, accepted)
                .await?;
            return Ok(joined(counting, release));
        }
        // The lease keeps its exit.
        Ok(TxnExtras::with_hook(accepted))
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

fn invalid(lease_name: &str, error: FieldError) -> ApiError {
    ApiError::invalid(LEASE_GROUP, Report::KIND, lease_name, &[error])
}

/// Checks a report with [`validate`], and refuses the fields that this lease cannot use. Returns the registrable
/// domain of `spec.target`.
fn validate_for_lease(
    spec: &LeaseReportSpec,
    lease: &ProxyLease,
) -> Result<Option<Arc<str>>, ApiError> {
    let name = lease.name_any();
    let target = validate(spec, &name)?;
    let error = pace::validate_report(lease, spec, target.as_deref())
        .or_else(|| rotation::validate_report(lease, spec));
    match error {
        Some(error) => Err(invalid(&name, error)),
        None => Ok(target),
    }
}

/// Refuses fields that are invalid or contradict each other. Returns the registrable domain of `spec.target`.
fn validate(spec: &LeaseReportSpec, lease_name: &str) -> Result<Option<Arc<str>>, ApiError> {
    if let Some(binding) = &spec.binding
        && let Some(error) =
            references::validate_proxy_uid("spec.binding.proxyUID", &binding.proxy_uid)
    {
        return Err(invalid(lease_name, error));
    }
    if let Some(error) = failure::validate_report(spec) {
        return Err(invalid(lease_name, error));
    }
    if spec.fallback_worked == Some(true) && spec.result != ReportResult::Ok {
        return Err(invalid(
            lease_name,
            FieldError::forbidden("spec.fallbackWorked", "needs the result OK"),
        ));
    }
    if spec.sender.is_some() && spec.binding.is_none() {
        let detail = "a report with spec.sender must name the proxy that it is about";
        return Err(invalid(
            lease_name,
            FieldError::required("spec.binding", detail),
        ));
    }
    if spec.only_bans == Some(true) && spec.result != ReportResult::Banned {
        return Err(invalid(
            lease_name,
            FieldError::forbidden("spec.onlyBans", "needs the result Banned"),
        ));
    }
    let Some(target) = &spec.target else {
        return Ok(None);
    };
    let domain = target_domain::registrable(target).map_err(|error| {
        let error = FieldError::invalid("spec.target", target, &error.to_string());
        invalid(lease_name, error)
    })?;
    Ok(Some(domain.into()))
}

impl LeaseStrategy {
    /// Frees the slot of a lease, which then ends or waits for another proxy.
    async fn give_up_proxy(
        &self,
        ctx: &RequestCtx,
        lease: &mut ProxyLease,
        departure: Departure,
        mut accepted: AcceptedReport,
    ) -> Result<TxnExtras, ApiError> {
        accepted.final_stage = Stage::Left;
        let before = lease.clone();
        let cause = match departure {
            Departure::Replaced | Departure::Moved => {
                status::set_replaced(lease, "as the holder wanted", ctx.now);
                REASON_REPLACED
            },
            Departure::Released => {
                status::set_ended(lease, EndReason::Revoked(REASON_RELEASED), ctx.now);
                REASON_RELEASED
            },
            Departure::GaveWay => {
                status::set_ended(lease, EndReason::Revoked(REASON_RELEASED), ctx.now);
                ROTATED
            },
        };
        if ctx.dry_run {
            return Ok(TxnExtras::default());
        }
        // This comes before the slot is free, so that no waiting lease of the session gets the same exit as its new one.
        if let Some(binding) = &accepted.binding {
            let proxy_kind = ProxyKind::of(&before, self.is_gateway(binding));
            let lease_kind = self.lease_kind(&before, binding);
            let decided = consequences::decide(departure, &accepted.report, proxy_kind, lease_kind);
            self.carry_out(decided, binding);
        }
        let counting = TxnExtras::with_hook(accepted);
        self.leave_proxy(ctx, &before, lease, cause, counting).await
    }

    fn lease_kind(&self, lease: &ProxyLease, binding: &Binding) -> LeaseKind {
        if lease.spec.crawl.is_none() {
            LeaseKind::Single
        } else if self.allocator.host_has_worked(&binding.lease.uid) {
            LeaseKind::InWorkingCrawl
        } else {
            LeaseKind::InSearchingCrawl
        }
    }

    /// Marks the exit that a lease leaves, and changes the exit of its session, as `consequences` says.
    fn carry_out(&self, consequences: Consequences, binding: &Binding) {
        let Consequences { exit, session } = consequences;
        if let ExitFate::Avoided | ExitFate::AvoidedAndComesLast(_) = exit {
            let address = self.counted_exit(binding);
            self.allocator
                .avoid_exit(&binding.lease, &address, &binding.target);
        }
        if let ExitFate::ComesLast(result) | ExitFate::AvoidedAndComesLast(result) = exit {
            self.allocator.count_bad_result(&binding.lease.uid, result);
        }
        match session {
            SessionFate::KeepsExit => {},
            SessionFate::ChangesExit => self.replace_session_exit(binding),
            SessionFate::LeavesGateway => {
                self.replace_session_exit(binding);
                // Without the number of an address, the allocator replaces the gateway itself.
                self.replace_session_exit(&Binding {
                    vendor_session: None,
                    ..binding.clone()
                });
            },
        }
    }
}

/// Counts a report when the request succeeds. A dry run drops it.
struct AcceptedReport {
    strategy: Arc<LeaseStrategy>,
    /// `None` if the report is about an earlier proxy of the lease.
    binding: Option<Binding>,
    at: Timestamp,
    report: ParsedReport,
    progress: LockedProgress,
    /// The stage that the report has after the commit. It is [`Stage::Left`] if the report takes the proxy from the lease.
    final_stage: Stage,
}

impl CommitHook for AcceptedReport {
    fn committed(mut self: Box<Self>, _: Revision) {
        self.progress.stage = self.final_stage;
        let strategy = &self.strategy;
        let report = &self.report;
        if report.is_request() {
            strategy.metrics.count_report(&report.spec);
        }
        let Some(binding) = &self.binding else {
            return;
        };
        let log = strategy.past_bindings.log();
        // A report that only asks for another exit is no page, here as in the daily usage.
        if report.is_request() && report.event != Event::Response {
            log.count_report(binding, &report.spec);
        }
        if self.final_stage == Stage::Left && report.has_totals() {
            let are_last = true;
            log.note_totals(binding, are_last);
        }
        if report.has_response() {
            strategy
                .allocator
                .report_success(&binding.lease.uid, self.at);
        }
    }
}
