//! `proxyleases/report`: the holder reports the result of a request through its proxy.
//!
//! If a site refused the exit, the exit rests: a `ProxyCooldown` is stored before the response. The `ProxyEndpoint` shows
//! the time of the last response that came through the proxy.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::{
    CommitHook, RequestCtx, SubresourceStrategy, SubresourceWrite, TxnExtras,
};
use aggregated_api::store::Revision;
use async_trait::async_trait;
use crawl_api::lease::{LEASE_GROUP, LeasePhase, ProxyLease};
use crawl_api::lease_report::{
    AfterReport, LeaseBinding, LeaseReport, LeaseReportSpec, LeaseReportStatus, ReportResult,
};
use crawl_api::rotation::{RotationOutcome, RotationRequest};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use super::binding::Binding;
use super::past_bindings::MAX_REPORT_DELAY;
use super::renew::count_on_commit;
use super::status::{self, EndReason, REASON_RELEASED, REASON_REPLACED};
use super::{LeaseStrategy, failure, fallback, pace, response_metadata, rotation};
use crate::allocator::ban_history::BanKind;
use crate::allocator::cooldown_api::{MAX_REPORTED_TARGETS, RefusalReport};
use crate::allocator::sites::Verdict;
use crate::allocator::{Allocator, BadResult, joined};
use crate::binding_log::{BindingLog, EndedBinding, ROTATED};
use crate::metrics::Metrics;
use crate::proxy_traffic::counted_result;
use crate::resources::{proxycooldowns, references, target_domain};

pub(super) struct Report(pub(super) Arc<LeaseStrategy>);

#[async_trait]
impl SubresourceStrategy<ProxyLease> for Report {
    type Body = LeaseReport;
    const NAME: &'static str = "report";
    const KIND: &'static str = "LeaseReport";

    async fn plan(
        &self,
        ctx: &RequestCtx,
        lease: ProxyLease,
        body: &LeaseReport,
    ) -> Result<SubresourceWrite<ProxyLease, LeaseReport>, ApiError> {
        let Self(strategy) = self;
        let spec = &body.spec;
        strategy.check_holder(ctx, &lease, "report on").await?;
        let target = validate(spec, &lease.name_any())?;
        let error = pace::validate_report(&lease, spec, target.as_deref());
        if let Some(error) = error.or_else(|| rotation::validate_report(&lease, spec)) {
            return Err(invalid(&lease.name_any(), error));
        }
        let named = spec.binding.as_ref();
        let present = Binding::of(&lease, &*ctx.clock)
            .filter(|present| named.is_none_or(|named| present.is(named)));
        if named.is_none() && present.is_none() {
            strategy.check_bound(&lease, "reported on")?;
        }
        let is_present = present.is_some();
        let binding = present.or_else(|| strategy.past_binding(&lease, named));

        let (mut result, verdict) = strategy
            .count_report(ctx, spec, target.clone(), binding.as_ref())
            .await?;
        let judged = LeaseReportSpec {
            result: judged(spec, verdict),
            ..spec.clone()
        };
        let of_site = binding
            .as_ref()
            .filter(|it| !ctx.dry_run && target.is_none_or(|site| site == it.target));
        let is_pool_closed = of_site.is_some_and(|it| strategy.observe_report(it, &judged));
        let counts = count_on_commit(strategy, binding.as_ref(), spec.traffic);
        let accepted = AcceptedReport {
            allocator: strategy.allocator.clone(),
            metrics: Arc::clone(&strategy.metrics),
            log: Arc::clone(strategy.past_bindings.log()),
            binding: binding.filter(|_| is_present),
            at: ctx.now,
            report: judged,
        };
        let asked = spec.then.unwrap_or(AfterReport::Keep);
        let moves =
            asked == AfterReport::Keep && strategy.moves(&lease, spec, verdict, is_pool_closed);
        let then = if moves { AfterReport::Replace } else { asked };
        let can_change = is_present && strategy.check_bound(&lease, "released").is_ok();
        let before = (status::phase(&lease), lease.binding());
        let (mut lease, extras) = match spec.rotation {
            Some(asked) if can_change => {
                self.rotate(ctx, lease, asked, accepted, &mut result)
                    .await?
            },
            None if can_change && then != AfterReport::Keep => {
                strategy.give_up_proxy(ctx, lease, then, accepted).await?
            },
            Some(_) | None => (lease, TxnExtras::with_hook(accepted)),
        };
        let is_changed = before != (status::phase(&lease), lease.binding())
            || (can_change && spec.pace.is_some() && strategy.update_share(&mut lease));
        let phase = status::phase(&lease);
        result.phase = Some(phase);
        if phase == LeasePhase::Bound {
            let status = lease.status.as_ref();
            result.proxy_url = status.and_then(|status| status.proxy_url.clone());
        } else {
            result.pace = None;
        }
        let body = LeaseReport {
            metadata: response_metadata(&lease),
            status: Some(result),
            ..body.clone()
        };
        Ok(SubresourceWrite {
            parent: is_changed.then_some(lease),
            extras: joined(counts, extras),
            body,
        })
    }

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
        let target = validate(spec, name)?;
        let status = strategy.count_report(ctx, spec, target.clone(), Some(&binding));
        let (status, _) = status.await?;
        if !ctx.dry_run && target.is_none_or(|site| site == binding.target) {
            strategy.observe_report(&binding, spec);
        }
        if let Some(counts) = spec.traffic.filter(|_| !ctx.dry_run) {
            strategy.count_traffic(&binding, counts);
        }
        if !ctx.dry_run && !pace::is_routine(spec) {
            strategy.metrics.count_report(spec);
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
    /// Carries out `spec.rotation`, and writes the answer into `result`.
    async fn rotate(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        asked: RotationRequest,
        report: AcceptedReport,
        result: &mut LeaseReportStatus,
    ) -> Result<(ProxyLease, TxnExtras), ApiError> {
        let Self(strategy) = self;
        let ended = EndedBinding::of(&lease, ROTATED, Some(&ctx.user.name), ctx.now);
        let traffic = count_on_commit(strategy, report.binding.as_ref(), Some(asked.traffic));
        let (rotation, exchange) = strategy.rotate(ctx, &mut lease, asked).await?;
        let outcome = result.rotation.insert(rotation).outcome;
        let (lease, extras) = if let Some(exchange) = exchange {
            result.pace = lease.status.as_ref().and_then(|it| it.pace.clone());
            let extras = joined(TxnExtras::with_hook(report), exchange);
            (
                lease,
                strategy.past_bindings.log().log_on_commit(ended, extras),
            )
        } else if outcome == RotationOutcome::GaveWay {
            strategy
                .give_up_proxy(ctx, lease, AfterReport::Release, report)
                .await?
        } else {
            return Ok((lease, TxnExtras::with_hook(report)));
        };
        Ok((lease, joined(traffic, extras)))
    }
}

fn invalid(lease: &str, error: FieldError) -> ApiError {
    ApiError::invalid(LEASE_GROUP, Report::KIND, lease, &[error])
}

/// What a report counts as. An unexplained refusal that has outlasted the pauses is a ban.
fn judged(spec: &LeaseReportSpec, verdict: Verdict) -> ReportResult {
    let is_ban = verdict == Verdict::Cooldown && pace::is_unexplained(spec);
    if is_ban && !pace::looks_like_rate_limit(spec) {
        ReportResult::Banned
    } else {
        spec.result
    }
}

/// Why a lease leaves its exit after `Replace`. A crawl asks for that only if requests fail.
fn bad_result(lease: &ProxyLease, spec: &LeaseReportSpec) -> BadResult {
    if spec.failure.is_some() || spec.result == ReportResult::Error || lease.spec.crawl.is_some() {
        BadResult::Failed
    } else {
        BadResult::Rejected
    }
}

/// Returns the registrable domain of `spec.target`.
fn validate(spec: &LeaseReportSpec, lease: &str) -> Result<Option<Arc<str>>, ApiError> {
    if let Some(binding) = &spec.binding
        && let Some(error) =
            references::validate_proxy_uid("spec.binding.proxyUID", &binding.proxy_uid)
    {
        return Err(invalid(lease, error));
    }
    if let Some(error) = failure::validate_report(spec) {
        return Err(invalid(lease, error));
    }
    if spec.fallback_worked == Some(true) && spec.result != ReportResult::Ok {
        return Err(invalid(
            lease,
            FieldError::forbidden("spec.fallbackWorked", "needs the result OK"),
        ));
    }
    if fallback::is_plain(spec) && spec.result != ReportResult::Banned {
        return Err(invalid(
            lease,
            FieldError::forbidden("spec.onlyBans", "needs the result Banned"),
        ));
    }
    let Some(target) = &spec.target else {
        return Ok(None);
    };
    let domain = target_domain::registrable(target).map_err(|error| {
        let error = FieldError::invalid("spec.target", target, &error.to_string());
        invalid(lease, error)
    });
    domain.map(|domain| Some(domain.into()))
}

impl LeaseStrategy {
    /// An earlier binding of a lease, or of a deleted one with the same name and holder.
    fn past_binding(&self, lease: &ProxyLease, named: Option<&LeaseBinding>) -> Option<Binding> {
        let namespace = lease.namespace().unwrap_or_default();
        let past = self
            .past_bindings
            .get(&namespace, &lease.name_any(), named)?;
        let holder = status::holder(lease).map(|holder| holder.username.as_str());
        (holder == Some(&*past.holder)).then_some(past)
    }

    /// Lets the exit rest if the site refused it. `target` is a registrable domain; by default that of the lease.
    /// `binding` is `None` if it is unknown.
    async fn count_report(
        &self,
        ctx: &RequestCtx,
        spec: &LeaseReportSpec,
        target: Option<Arc<str>>,
        binding: Option<&Binding>,
    ) -> Result<(LeaseReportStatus, Verdict), ApiError> {
        let now = ctx.clock.elapsed();
        let is_recent = |binding: &&Binding| {
            binding
                .ended_at
                .is_none_or(|end| now.saturating_sub(end) <= MAX_REPORT_DELAY)
        };
        let Some(binding) = binding.filter(is_recent) else {
            ctx.warn("the report does not count: the lease has not had this proxy in the last ten minutes");
            return Ok((LeaseReportStatus::default(), Verdict::default()));
        };
        let target = target.unwrap_or_else(|| Arc::clone(&binding.target));
        if !ctx.dry_run {
            self.note_report(binding, spec, &target);
        }
        let paced = self.count_pace(ctx, spec, binding)?;
        let verdict = paced.as_ref().map(|it| it.verdict).unwrap_or_default();
        let result = judged(spec, verdict);
        if !ctx.dry_run && !pace::is_routine(spec) {
            let is_no_request = result == ReportResult::Ok && !pace::shows_acceptance(spec);
            let counted = spec.block.as_ref().map_or(result, |_| counted_result(spec));
            self.count_request(
                binding,
                &target,
                counted,
                is_no_request || spec.in_traffic == Some(true),
            );
        }
        let is_paused = paced.is_some() && verdict != Verdict::Cooldown;
        let pace = paced.and_then(|paced| paced.pace);
        let refusal = match result {
            ReportResult::RateLimited if is_paused || spec.block.is_some() => None,
            ReportResult::RateLimited => Some(BanKind::RateLimited),
            ReportResult::Banned => Some(BanKind::Banned),
            ReportResult::Ok | ReportResult::Error => None,
        };
        if refusal == Some(BanKind::Banned) && !ctx.dry_run && self.is_gateway(binding) {
            self.replace_session_exit(binding);
        }
        let exit = self
            .allocator
            .counted_exit(&binding.proxy_uid, &binding.exit);
        // The growing cooldowns of trials would delay the return to the pool.
        let refusal = refusal.filter(|it| {
            *it != BanKind::Banned
                || target != binding.target
                || !self.is_pool_refused(binding, fallback::is_plain(spec))
        });
        let Some(refusal) = refusal.filter(|_| !ctx.dry_run && !self.is_gateway(binding)) else {
            if spec.result == ReportResult::Ok && pace::has_response(spec) && !ctx.dry_run {
                let namespace = &binding.lease.namespace;
                self.allocator
                    .report_target_success(&exit, &target, namespace);
                if pace::shows_acceptance(spec) {
                    self.allocator
                        .report_acceptance(&binding.proxy_uid, &target, namespace);
                }
            }
            let status = LeaseReportStatus {
                counted: true,
                pace,
                ..LeaseReportStatus::default()
            };
            return Ok((status, verdict));
        };
        let report = RefusalReport {
            refusal,
            exit,
            target,
            proxy_namespace: Arc::clone(&binding.proxy_namespace),
            lease_namespace: Arc::clone(&binding.lease.namespace),
            used_until: binding.ended_at.unwrap_or(now),
            retry_after: Duration::from_secs(spec.retry_after_seconds.unwrap_or(0).into()),
            banned_proxy: (!pace::looks_like_rate_limit(spec))
                .then(|| Arc::clone(&binding.proxy_uid)),
        };
        let counted = self.store_refusal(ctx, &report).await?;
        let rest_end = self.allocator.rest_end(&report);
        let status = LeaseReportStatus {
            counted,
            rest_until: rest_end.map(|end| proxycooldowns::fields::wall_time(end, &*ctx.clock)),
            pace,
            ..LeaseReportStatus::default()
        };
        Ok((status, verdict))
    }

    /// Whether the proxy is a gateway. A ban concerns one of its many exits, so the others do not rest.
    fn is_gateway(&self, binding: &Binding) -> bool {
        let proxy = self.allocator.proxy(&binding.proxy_uid);
        proxy.is_some_and(|proxy| proxy.is_gateway())
    }

    /// The next lease of the same session gets another exit.
    fn replace_session_exit(&self, binding: &Binding) {
        if let Some(session) = &binding.session {
            let (exit, vendor_session) = (&binding.exit, binding.vendor_session);
            self.allocator
                .replace_session_exit(session, exit, vendor_session);
        }
    }

    /// Returns whether the report counts.
    async fn store_refusal(
        &self,
        ctx: &RequestCtx,
        report: &RefusalReport,
    ) -> Result<bool, ApiError> {
        let Some((cooldown, pending)) = self.allocator.report_refusal(report) else {
            if self.allocator.has_reported_too_many(report) {
                ctx.warn(format!(
                    "the report does not count, because the exit is in cooldown for {MAX_REPORTED_TARGETS} sites, which is \
                     the limit: replace its proxy, or create a ProxyCooldown without spec.target"
                ));
            }
            return Ok(false);
        };
        let namespace = &report.lease_namespace;
        if !cooldown.shared {
            self.metrics.count_throttled_report();
            ctx.warn(format!(
                "ReportsThrottled: the exit rests only for namespace {namespace}, because its reports have \
                 rested many exits of this pool within an hour"
            ));
        }
        let object = proxycooldowns::fields::object(&cooldown, &*ctx.clock);
        proxycooldowns::write(&self.cooldowns, &object).await?;
        pending.finish();
        Ok(true)
    }

    /// Frees the slot of a lease, which then ends or waits for another proxy.
    async fn give_up_proxy(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        then: AfterReport,
        report: AcceptedReport,
    ) -> Result<(ProxyLease, TxnExtras), ApiError> {
        let before = lease.clone();
        let cause = if then == AfterReport::Replace {
            status::set_replaced(&mut lease, "as the holder wanted", ctx.now);
            REASON_REPLACED
        } else {
            status::set_ended(&mut lease, EndReason::Revoked(REASON_RELEASED), ctx.now);
            report.report.rotation.map_or(REASON_RELEASED, |_| ROTATED)
        };
        if ctx.dry_run {
            return Ok((lease, TxnExtras::default()));
        }
        if let Some(binding) = Binding::of(&before, &*ctx.clock)
            && then == AfterReport::Replace
        {
            let is_gateway = self.is_gateway(&binding);
            // First, so that no waiting lease of the session gets the same exit as its new one. If the server moves the
            // lease by itself, the exit pauses or rests already. A crawl that has fallen back gets its least used exit anyway.
            let has_fallen_back =
                report.report.fallback_worked == Some(true) && lease.spec.crawl.is_some();
            let exit = self
                .allocator
                .counted_exit(&binding.proxy_uid, &binding.exit);
            let has_failure = report.report.failure.is_some();
            let is_given_up =
                !is_gateway && !has_fallen_back && report.report.then == Some(AfterReport::Replace);
            if is_given_up && !has_failure {
                self.allocator
                    .avoid_exit(&binding.lease, &exit, &binding.target);
            }
            // After a rate limit, the session returns to its exit when that has rested. At a gateway, no exit rests.
            let is_rate_limit = report.report.result == ReportResult::RateLimited
                && !pace::is_unexplained(&report.report);
            if has_failure || (is_given_up && !is_rate_limit) {
                let result = bad_result(&before, &report.report);
                self.allocator.count_bad_result(&binding.lease.uid, result);
            }
            if is_gateway || !is_rate_limit {
                self.replace_session_exit(&binding);
            }
            if is_gateway
                && lease
                    .status
                    .as_ref()
                    .is_some_and(|it| !it.fallback_pools.is_empty())
            {
                // The session gives up the gateway as well as its address there, so that it can change its pool.
                self.replace_session_exit(&Binding {
                    vendor_session: None,
                    ..binding
                });
            }
        }
        let extras = self
            .leave_proxy(ctx, (&before, &lease), cause, TxnExtras::with_hook(report))
            .await?;
        Ok((lease, extras))
    }
}

/// Counts a report when the request succeeds. A dry run drops it.
struct AcceptedReport {
    allocator: Allocator,
    metrics: Arc<Metrics>,
    log: Arc<BindingLog>,
    /// `None` if the report is about an earlier proxy of the lease.
    binding: Option<Binding>,
    at: Timestamp,
    report: LeaseReportSpec,
}

impl CommitHook for AcceptedReport {
    fn committed(self: Box<Self>, _: Revision) {
        let is_request = !pace::is_routine(&self.report);
        if is_request {
            self.metrics.count_report(&self.report);
        }
        let Some(binding) = &self.binding else {
            return;
        };
        if is_request {
            self.log.count_report(binding, &self.report);
        }
        if pace::has_response(&self.report) {
            self.allocator.report_success(&binding.lease.uid, self.at);
        }
    }
}
