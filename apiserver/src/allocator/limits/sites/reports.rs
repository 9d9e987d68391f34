//! Counts the report of a holder. Times are seconds of the monotonic clock.
//!
//! A report changes three things, in this order: the holder, the totals of the *scopes* (what the namespaces of the
//! lease and of its proxy know about the site), and each host that it is about. The holder comes first, because the
//! hosts need to know which pace the report confirms. The caller then answers with [`Site::tell`].

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::{HostReport, PaceReport};

use super::exit::Stretch;
use super::holder::{Holder, SiteLease};
use super::host::{HostState, Refusal, Reporter, Verdict};
use super::shares::HeldRate;
use super::site::Site;
use crate::allocator::limits::recent_requests::{Batch, Requests};

/// What a report has caused.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) verdict: Verdict,
    /// The hosts whose learned rate has changed.
    pub(super) changes: Vec<HostState>,
}

impl Site {
    /// Counts a report. An exit that is still refused after `patience` seconds may count as banned.
    pub(super) fn observe(
        &mut self,
        uid: &Arc<str>,
        report: &PaceReport,
        refusal: Option<Refusal>,
        now: f64,
        patience: f64,
    ) -> Observed {
        let mut observed = Observed::default();
        let Some((lease, told_at)) = self.update_holder(uid, report, now) else {
            return observed;
        };
        self.count(&lease, report.successes, refusal.is_some(), now);
        let (Some(scope), Some(exit)) = (self.scopes.get_mut(&lease.namespace), &lease.exit) else {
            return observed;
        };
        // A report that does not tell hosts apart counts for the host of the lease.
        let whole = HostReport {
            name: (*scope.host_of_lease(&lease.host, lease.is_whole_domain)).into(),
            successes: report.successes,
            milliseconds: report.milliseconds,
            held_back: report.held_back,
            ..HostReport::default()
        };
        let reports: Vec<&HostReport> = if report.hosts.is_empty() {
            vec![&whole]
        } else {
            report.hosts.iter().collect()
        };
        // The refusal belongs to the host that is marked as refused, or else to the first one.
        let refused_position = reports.iter().position(|host| host.refused).unwrap_or(0);
        let from = Reporter {
            uid,
            exit,
            told_at,
            rotates: lease.rotates,
        };
        for (position, counts) in reports.iter().enumerate() {
            let host_refusal = if position == refused_position {
                refusal
            } else {
                None
            };
            let Some((name, host)) =
                scope.host_for_report(&counts.name, host_refusal.is_some(), now)
            else {
                continue;
            };
            let rate_before = host.learner.learned().rate;
            let verdict = host.observe(from, counts, host_refusal, now, patience);
            if host_refusal.is_some() {
                observed.verdict = verdict;
            }
            if host.learner.learned().rate != rate_before {
                observed.changes.push(host.state(&name, now));
            }
        }
        observed
    }

    /// Counts requests in the scopes that bind their lease.
    pub(super) fn count(&mut self, lease: &SiteLease, successes: u32, is_refusal: bool, now: f64) {
        for (_, scope) in self.scopes.iter_mut().filter(|(name, _)| lease.is_in(name)) {
            scope.count(successes, is_refusal, now);
        }
    }

    /// Updates what a holder holds and uses from its report. Returns the lease, and when its holder was told the pace
    /// that it keeps.
    fn update_holder(
        &mut self,
        uid: &str,
        report: &PaceReport,
        now: f64,
    ) -> Option<(SiteLease, f64)> {
        // The cached divisions must lose the old claim before the holder changes, and get the new one afterwards.
        self.remove_claim(uid);
        let holder = self.holders.get_mut(uid)?;
        let told_at = confirm_pace(holder, report);
        let kept = report.requests_per_second.map(|rate| rate.0);
        let seconds = covered_seconds(holder, report, now);
        // Each success and each tunnel has used one *turn*: the permission to send one request.
        let turns = report.successes.saturating_add(report.tunnels.unwrap_or(0));
        let sent = Stretch::default().plus(turns.into(), seconds);
        holder.is_unpaced |= report.tunnels.is_some();
        holder.last_request = None;
        holder.overdue = 0.0;
        holder.demand.update(sent, report.held_back, kept);
        if !report.hosts.is_empty() {
            let used = report
                .hosts
                .iter()
                .filter(|it| it.successes > 0 || it.held_back);
            holder.hosts = Some(used.map(|host| host.name.clone()).collect());
        }
        let lease = holder.lease.clone();
        let batch = Batch {
            requests: Requests {
                pages: turns.into(),
                ..Requests::default()
            },
            start: holder.last_batch.map_or(now - seconds, |last| last.end),
            end: now,
        };
        for (_, scope) in self.scopes.iter_mut().filter(|(name, _)| lease.is_in(name)) {
            // Each scope returns the same batch, corrected so that its length is not zero.
            holder.last_batch = Some(scope.speed.add(batch));
        }
        self.add_claim(uid);
        Some((lease, told_at))
    }
}

/// Updates the rate that a holder holds from its report. Returns when it was told the pace that the report confirms,
/// or minus infinity if it confirms none.
///
/// A report confirms the last pace by repeating its serial number. Only then is an earlier, higher rate given up.
fn confirm_pace(holder: &mut Holder, report: &PaceReport) -> f64 {
    let held = |rate: Option<f64>| rate.map_or(HeldRate::Unlimited, HeldRate::Rate);
    if let Some((pace, told_at)) = &holder.told
        && Some(pace.serial) == report.serial
    {
        let told_at = *told_at;
        holder.held = held(holder.told_rate());
        return told_at;
    }
    // The first report after a restart says which rate the earlier process has given.
    if matches!(holder.held, HeldRate::AtMost(_)) {
        holder.held = held(report.requests_per_second.map(|rate| rate.0));
    }
    f64::NEG_INFINITY
}

/// The seconds that a report covers. A report of tunnels that names no time covers the time since the last pace.
fn covered_seconds(holder: &Holder, report: &PaceReport, now: f64) -> f64 {
    if report.milliseconds == 0
        && report.tunnels.is_some()
        && let Some((_, told_at)) = &holder.told
    {
        return now - told_at;
    }
    Duration::from_millis(report.milliseconds).as_secs_f64()
}
