//! Plans what a report does to a lease that still has the reported proxy. There are three outcomes:
//!
//! - The lease keeps its proxy.
//! - It *exchanges* the proxy for another one in the same write. Only an *offer*, a report with `spec.rotation`, can
//!   cause that.
//! - It gives the proxy up, and then ends or waits. [`consequences`] says what happens to the exit and the session.
//!
//! The functions change `lease` in memory, and return the operations and commit hooks for its write. A *binding* is
//! one assignment of a proxy to a lease. Its line is logged when it ends, so all hooks that count requests must come
//! before the hook that logs.

use aggregated_api::error::ApiError;
use aggregated_api::registry::{RequestCtx, TxnExtras};
use crawl_api::lease::ProxyLease;
use crawl_api::lease_report::{AfterReport, LeaseReportStatus};
use crawl_api::rotation::{RotationOutcome, RotationRequest};

use super::Report;
use super::accepted::AcceptedReport;
use crate::allocator::joined;
use crate::binding_log::{EndedBinding, ROTATED};
use crate::objects::lease::binding::Binding;
use crate::objects::lease::fields;
use crate::objects::lease::status::{self, EndReason, REASON_RELEASED, REASON_REPLACED};
use crate::resources::proxyleases::LeaseStrategy;
use crate::resources::proxyleases::consequences::{
    self, Consequences, Departure, ExitFate, LeaseKind, ProxyKind, SessionFate,
};
use crate::resources::proxyleases::recent_reports::Stage;
use crate::resources::proxyleases::suspension::Suspension;

impl Report {
    /// Does what a report asks of a lease that still has its proxy. Returns what the write of the lease must contain.
    pub(super) async fn change_lease(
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

    /// Carries out `spec.rotation`, and writes the answer into `result`.
    async fn answer_offer(
        &self,
        ctx: &RequestCtx,
        lease: &mut ProxyLease,
        offer: RotationRequest,
        mut accepted: AcceptedReport,
        result: &mut LeaseReportStatus,
    ) -> Result<TxnExtras, ApiError> {
        let Self(strategy) = self;
        // The line for the log is prepared first, because an exchange overwrites the proxy in `lease`.
        let ended = EndedBinding::of(lease, ROTATED, Some(&ctx.user.name), ctx.now);
        // Running totals are counted already. The allocator still needs their growth to decide on the offer.
        let recent = match &accepted.binding {
            Some(binding) if accepted.report.has_totals() => strategy.usage.since_renewal(binding),
            Some(_) | None => None,
        };
        let (rotation, exchange) = strategy
            .rotate(ctx, lease, offer, recent.unwrap_or_default())
            .await?;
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
            return Ok(strategy.past_bindings.log().log_on_commit(ended, writes));
        }
        if outcome == RotationOutcome::GaveWay {
            return strategy
                .give_up_proxy(ctx, lease, Departure::GaveWay, accepted)
                .await;
        }
        Ok(TxnExtras::with_hook(accepted))
    }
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
