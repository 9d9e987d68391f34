//! Applies a report to everything except its lease. The report is added to the statistics, and a refusal in it may
//! have three effects:
//!
//! - The exit *pauses* for some seconds, if its holder follows the pace that the server tells it.
//! - The exit gets a cooldown.
//! - The pool is *closed* for the site, so that leases go to a fallback pool.
//!
//! Each report is about one *binding*: one assignment of a proxy to a lease. A report can be repeated, so
//! [`Progress`] remembers which steps are done.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::ApiError;
use aggregated_api::registry::RequestCtx;
use crawl_api::lease_report::{LeaseReportStatus, ReportResult};
use crawl_api::pace::Pace;

use super::LeaseStrategy;
use super::meaning::{Event, ParsedReport};
use super::recent_reports::{Progress, Stage};
use crate::allocator::ban_history::BanKind;
use crate::allocator::cooldown_api::{MAX_REPORTED_TARGETS, RefusalReport};
use crate::allocator::sites::Verdict;
use crate::objects::cooldown_fields;
use crate::objects::lease::binding::{Binding, MAX_REPORT_DELAY};
use crate::resources::proxycooldowns;

/// What the server has concluded from a report. It is kept, so that a repeat of the report gets the same answer.
#[derive(Default)]
pub(super) struct Effect {
    /// What follows from its refusal for the exit: a pause, a cooldown, or nothing.
    pub(super) verdict: Verdict,
    /// Whether the report is a refusal in a closed pool.
    pub(super) is_pool_closed: bool,
    /// Whether the server has acted on the report. The response shows this as `status.counted`.
    is_accepted: bool,
    /// The refusal for which the exit gets a cooldown.
    cooldown_cause: Option<Box<RefusalReport>>,
}

impl LeaseStrategy {
    /// Adds a report to the statistics, stores the cooldown that it causes, and returns the status for the response.
    /// It skips the steps that `progress` shows as done. `binding` is `None` if the server does not know it.
    pub(super) async fn apply_report(
        &self,
        ctx: &RequestCtx,
        report: &mut ParsedReport,
        binding: Option<&Binding>,
        progress: &mut Progress,
    ) -> Result<LeaseReportStatus, ApiError> {
        let mut status = LeaseReportStatus {
            sequence: report.spec.sender.as_ref().map(|it| it.sequence),
            ..LeaseReportStatus::default()
        };
        let now = ctx.clock.elapsed();
        let is_recent = |end: Duration| now.saturating_sub(end) <= MAX_REPORT_DELAY;
        let Some(binding) = binding.filter(|it| it.ended_at.is_none_or(is_recent)) else {
            ctx.warn("the report does not count: the lease has not had this proxy in the last ten minutes");
            return Ok(status);
        };
        if ctx.dry_run {
            status.counted = true;
            return Ok(status);
        }
        if let Some(sender) = &report.spec.sender {
            let growth_of_totals = self.count_totals(binding, sender);
            report.counts = growth_of_totals.or(report.counts);
            if sender.last {
                self.usage.store_last_counts(&binding.lease).await;
            }
        }
        let site = Arc::clone(report.target.as_ref().unwrap_or(&binding.target));
        if progress.stage == Stage::New {
            let (effect, pace) = self.evaluate(ctx, report, binding, &site)?;
            progress.effect = effect;
            status.pace = pace;
            progress.stage = Stage::Evaluated;
        } else {
            report.turn_into_ban_if_proven(progress.effect.verdict);
            if report.spec.pace.is_some() {
                status.pace = self.allocator.pace(&binding.lease.uid);
            }
        }
        let effect = &mut progress.effect;
        if progress.stage == Stage::Evaluated {
            effect.is_accepted = match &effect.cooldown_cause {
                Some(refusal) => self.store_refusal(ctx, refusal).await?,
                None => true,
            };
            if site == binding.target {
                effect.is_pool_closed = self.observe_report(binding, report);
            }
            progress.stage = Stage::Applied;
        }
        let cooldown_end = effect
            .cooldown_cause
            .as_ref()
            .and_then(|it| self.allocator.rest_end(it));
        status.rest_until = cooldown_end.map(|end| cooldown_fields::wall_time(end, &*ctx.clock));
        status.counted = effect.is_accepted;
        Ok(status)
    }

    /// Adds a new report to the statistics, and decides whether it causes a cooldown. Also returns the holder's next
    /// pace.
    fn evaluate(
        &self,
        ctx: &RequestCtx,
        report: &mut ParsedReport,
        binding: &Binding,
        site: &Arc<str>,
    ) -> Result<(Effect, Option<Pace>), ApiError> {
        // Count the successes first. Otherwise they would make an exit good again that this report has just marked as bad.
        self.note_report(binding, report, site);
        let paced = self.count_pace(report, binding)?;
        let verdict = paced.as_ref().map(|it| it.verdict).unwrap_or_default();
        report.turn_into_ban_if_proven(verdict);
        let spec = &report.spec;
        let namespace = &binding.lease.namespace;
        if report.is_request() {
            self.count_request(binding, site, report);
        }
        if spec.result == ReportResult::Ok && report.has_response() {
            self.allocator
                .report_target_success(&self.counted_exit(binding), site, namespace);
        }
        let is_paused = paced.is_some() && verdict != Verdict::Cooldown;
        let cooldown_kind = match report.event {
            // A gateway gets no cooldown. Only the session changes its exit there.
            Event::Ban { .. } if self.is_gateway(binding) => {
                self.replace_session_exit(binding);
                None
            },
            // While leases only try whether a closed pool works again, a ban starts no cooldown. Each one would be longer
            // than the last, and would delay the return to the pool.
            Event::Ban { client } => {
                let is_in_refused_pool =
                    *site == binding.target && self.is_pool_refused(binding, client);
                (!is_in_refused_pool).then_some(BanKind::Banned)
            },
            Event::Refusal { .. } => {
                let needs_cooldown =
                    !is_paused && spec.block.is_none() && !self.is_gateway(binding);
                needs_cooldown.then_some(BanKind::RateLimited)
            },
            Event::Page => {
                self.allocator
                    .report_acceptance(&binding.proxy_uid, site, namespace);
                None
            },
            Event::Routine | Event::Failure | Event::Response | Event::Error => None,
        };
        let cooldown_cause = cooldown_kind.map(|kind| RefusalReport {
            refusal: kind,
            exit: self.counted_exit(binding),
            target: Arc::clone(site),
            proxy_namespace: Arc::clone(&binding.proxy_namespace),
            lease_namespace: Arc::clone(namespace),
            used_until: binding.ended_at.unwrap_or_else(|| ctx.clock.elapsed()),
            retry_after: Duration::from_secs(spec.retry_after_seconds.unwrap_or(0).into()),
            banned_proxy: (!report.says_rate_limit).then(|| Arc::clone(&binding.proxy_uid)),
        });
        let effect = Effect {
            verdict,
            cooldown_cause: cooldown_cause.map(Box::new),
            ..Effect::default()
        };
        Ok((effect, paced.and_then(|it| it.pace)))
    }

    /// Whether the proxy of a binding is a gateway. A gateway gets no cooldown, because a ban concerns only one of its
    /// many exits.
    pub(super) fn is_gateway(&self, binding: &Binding) -> bool {
        let proxy = self.allocator.proxy(&binding.proxy_uid);
        proxy.is_some_and(|proxy| proxy.is_gateway())
    }

    /// The exit that a report about a binding concerns. That is a whole /64 if the pool says so.
    pub(super) fn counted_exit(&self, binding: &Binding) -> Arc<str> {
        self.allocator
            .counted_exit(&binding.proxy_uid, &binding.exit)
    }

    /// Makes the next lease of the binding's session get another exit.
    pub(super) fn replace_session_exit(&self, binding: &Binding) {
        if let Some(session) = &binding.session {
            self.allocator
                .replace_session_exit(session, &binding.exit, binding.vendor_session);
        }
    }

    /// Starts the cooldown for a refusal, and stores it. Returns whether the report is accepted.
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
        let mut object = cooldown_fields::object(&cooldown, &*ctx.clock);
        cooldown_fields::name_proxy(&mut object, &cooldown.key.namespace, &self.allocator);
        proxycooldowns::write(&self.cooldowns, &object).await?;
        pending.finish();
        Ok(true)
    }
}
