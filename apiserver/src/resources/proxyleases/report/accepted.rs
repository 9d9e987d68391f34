//! The commit hook of a report. It marks the report as answered, and counts it in the metrics and in the log of
//! *bindings*. A binding is one assignment of a proxy to a lease.
//!
//! The hook holds the lock on the report's progress, so a repeat of the report waits until the hook has run or is
//! dropped. If it is dropped, the stage stays as it is, and the next attempt makes a new hook.

use std::sync::Arc;

use aggregated_api::registry::CommitHook;
use aggregated_api::store::Revision;
use jiff::Timestamp;

use crate::objects::lease::binding::Binding;
use crate::resources::proxyleases::LeaseStrategy;
use crate::resources::proxyleases::meaning::{Event, ParsedReport};
use crate::resources::proxyleases::recent_reports::{LockedProgress, Stage};

/// Counts a report when the request succeeds. A dry run drops it.
pub(super) struct AcceptedReport {
    pub(super) strategy: Arc<LeaseStrategy>,
    /// `None` if the report is about an earlier proxy of the lease.
    pub(super) binding: Option<Binding>,
    pub(super) at: Timestamp,
    pub(super) report: ParsedReport,
    pub(super) progress: LockedProgress,
    /// The stage that the report has after the commit. It is [`Stage::Left`] if the report takes the proxy from the lease.
    pub(super) final_stage: Stage,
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
        // The binding ends with this report, so the running totals in it are the last that its log line can get.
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
