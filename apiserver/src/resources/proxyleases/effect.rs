//! Applies a report to everything except its lease. The report is added to the statistics, and a refusal in it may
//! have three effects:
//!
//! - The exit *pauses* for some seconds, if its holder follows the pace that the server tells it.
//! - The exit gets a cooldown.
//! - The pool is *closed* for the site, so that leases go to a fallback pool.
//!
//! Each report is about one *binding*: one assignment of a proxy to a lease. A report can be repeated, so
//! [`Progress`] remembers which steps are done. This file moves it from `New` to `Evaluated`, when the report is
//! counted, and on to `Applied`, when its cooldown is stored.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::ApiError;
use aggregated_api::registry::RequestCtx;
use crawl_api::lease_report::{LeaseReportStatus, ReportResult};
use crawl_api::pace::Pace;

use super::LeaseStrategy;
use super::meaning::{ClientKind, Event, ParsedReport};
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

/// Whether reports about a binding still count: it has not ended, or only recently.
fn accepts_reports(binding: &Binding, now: Duration) -> bool {
    binding
        .ended_at
        .is_none_or(|end| now.saturating_sub(end) <= MAX_REPORT_DELAY)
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
        let Some(binding) = binding.filter(|binding| accepts_reports(binding, now)) else {
            ctx.warn("the report does not count: the lease has not had this proxy in the last ten minutes");
            return Ok(status);
        };
        if ctx.dry_run {
            status.counted = true;
            return Ok(status);
        }
        self.count_sender_totals(report, binding).await;

        let site = Arc::clone(report.target.as_ref().unwrap_or(&binding.target));
        if progress.stage == Stage::New {
            self.make_room_for_report(&binding.lease.namespace).await;
            let (effect, pace) = self.evaluate(ctx, report, binding, &site)?;
            progress.effect = effect;
            status.pace = pace;
            progress.stage = Stage::Evaluated;
        } else {
            // This is a repeat, which gets the verdict of the original and the present pace.
            report.turn_into_ban_if_proven(progress.effect.verdict);
            if report.spec.pace.is_some() {
                status.pace = self.allocator.pace(&binding.lease.uid);
            }
        }

        let effect = &mut progress.effect;
        // If the cooldown cannot be stored, the stage stays `Evaluated`, and a repeat begins again here.
        if progress.stage == Stage::Evaluated {
            effect.is_accepted = match &effect.cooldown_cause {
                Some(refusal) => self.store_refusal(ctx, refusal).await?,
                None => true,
            };
            // A report about another site than the lease's target says nothing about closing its pool.
            if site == binding.target {
                effect.is_pool_closed = self.observe_report(binding, report);
            }
            progress.stage = Stage::Applied;
        }

        // The API calls the end of the cooldown `restUntil`.
        if let Some(refusal) = &effect.cooldown_cause
            && let Some(cooldown_end) = self.allocator.rest_end(refusal)
        {
            status.rest_until = Some(cooldown_fields::wall_time(cooldown_end, &*ctx.clock));
        }
        status.counted = effect.is_accepted;
        Ok(status)
    }

    /// Frees memory for what a report may teach. The report counts even if there is none to free.
    async fn make_room_for_report(&self, namespace: &str) {
        let margin = 0;
        if let Err(error) = self.context.make_room(namespace, margin).await {
            tracing::debug!(%error, namespace, "the memory of a namespace cannot be freed");
        }
    }

    /// Counts the running totals that a report carries, if any, and puts their growth into `report.counts`. A repeat
    /// may do this too, because its totals have not grown.
    async fn count_sender_totals(&self, report: &mut ParsedReport, binding: &Binding) {
        let Some(sender) = &report.spec.sender else {
            return;
        };
        if let Some(growth) = self.count_totals(binding, sender) {
            report.counts = Some(growth);
        }
        if sender.last {
            self.usage.store_last_counts(&binding.lease).await;
        }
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
        let pace_outcome = self.count_pace(report, binding)?;
        let verdict = pace_outcome
            .as_ref()
            .map(|outcome| outcome.verdict)
            .unwrap_or_default();
        // From here on, a refusal that pauses have not ended is counted and handled as a ban.
        report.turn_into_ban_if_proven(verdict);
        if report.is_request() {
            self.count_request(binding, site, report);
        }
        self.pass_on_success(report, binding, site);

        let cooldown_kind = match report.event {
            Event::Ban { client } => self.handle_ban(binding, site, client),
            Event::Refusal { .. } => {
                // A holder that keeps pace is told to pause instead. A block page is no rate limit, and causes a
                // cooldown only once it has turned into a ban.
                let only_pauses = pace_outcome.is_some() && verdict != Verdict::Cooldown;
                let is_block_page = report.spec.block.is_some();
                if only_pauses || is_block_page || self.is_gateway(binding) {
                    None
                } else {
                    Some(BanKind::RateLimited)
                }
            },
            Event::Page | Event::Routine | Event::Failure | Event::Response | Event::Error => None,
        };
        let cooldown_cause =
            cooldown_kind.map(|kind| self.describe_refusal(ctx, kind, report, binding, site));
        let effect = Effect {
            verdict,
            cooldown_cause: cooldown_cause.map(Box::new),
            ..Effect::default()
        };
        Ok((effect, pace_outcome.and_then(|outcome| outcome.pace)))
    }

    /// Tells the allocator if the report shows that the site answers the exit, or even serves it good pages.
    fn pass_on_success(&self, report: &ParsedReport, binding: &Binding, site: &Arc<str>) {
        let namespace = &binding.lease.namespace;
        if report.spec.result == ReportResult::Ok && report.has_response() {
            self.allocator
                .report_target_success(&self.counted_exit(binding), site, namespace);
        }
        if report.event == Event::Page {
            self.allocator
                .report_acceptance(&binding.proxy_uid, site, namespace);
        }
    }

    /// Returns the kind of cooldown that a ban causes, if any. At a gateway it gives the session another exit instead.
    fn handle_ban(
        &self,
        binding: &Binding,
        site: &Arc<str>,
        client: ClientKind,
    ) -> Option<BanKind> {
        if self.is_gateway(binding) {
            self.replace_session_exit(binding);
            return None;
        }
        // While leases only try whether a closed pool works again, a ban starts no cooldown. Each one would be longer
        // than the last, and would delay the return to the pool.
        if *site == binding.target && self.is_pool_refused(binding, client) {
            return None;
        }
        Some(BanKind::Banned)
    }

    /// Collects what the allocator needs to start the cooldown for a report.
    fn describe_refusal(
        &self,
        ctx: &RequestCtx,
        kind: BanKind,
        report: &ParsedReport,
        binding: &Binding,
        site: &Arc<str>,
    ) -> RefusalReport {
        let retry_after_seconds = report.spec.retry_after_seconds.unwrap_or(0);
        let banned_proxy = if report.says_rate_limit {
            None
        } else {
            Some(Arc::clone(&binding.proxy_uid))
        };
        RefusalReport {
            refusal: kind,
            exit: self.counted_exit(binding),
            target: Arc::clone(site),
            proxy_namespace: Arc::clone(&binding.proxy_namespace),
            lease_namespace: Arc::clone(&binding.lease.namespace),
            used_until: binding.ended_at.unwrap_or_else(|| ctx.clock.elapsed()),
            retry_after: Duration::from_secs(retry_after_seconds.into()),
            banned_proxy,
        }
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
        if !self.context.has_room_for_cooldown(&report.lease_namespace) {
            ctx.warn(
                "the report starts no cooldown, because the namespace has nearly filled its share of \
                 lease-apiserver's memory: delete leases or cooldowns, or ask an administrator to raise \
                 --max-leases-per-namespace",
            );
            return Ok(false);
        }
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
