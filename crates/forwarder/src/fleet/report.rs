//! Handles `/report` and `/rotate`, with which a client reports a ban or a rate limit, or asks for another exit.
//!
//! A report is about a *visit*, which is the use of one exit for one site. The lease of that visit may have ended or
//! changed its exit since. The *present* lease is the one that has the visit's exit now, if there is any.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crawl_api::lease_report::LeaseReportStatus;
use crawl_api::pace::{MAX_PAUSE, PaceReport};
use crawl_api::target;
use lease_client::{AfterReport, LeaseReportSpec, Pacer, RateRefusal, ReportResult, RequestCounts};
use serde_json::{Value, json};

use super::admission::choose_exit;
use super::exit::Exit;
use super::leases::{await_replacement, to_monotonic};
use super::shared::{Fleet, Table};
use super::usage::Caller;
use crate::plan::{Connection, LeaseId, ReportedConnection, SiteCooldown, Visit};
use crate::refusal::ForwarderRefusal;

/// What a client has sent to `/report` or `/rotate`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    /// The report for the lease API. Its target is a host.
    pub(crate) spec: LeaseReportSpec,
    /// The value of one of the headers that name an exit.
    pub(crate) exit: Option<String>,
    /// The local port of the client's connection that the report is about.
    pub(crate) port: Option<u16>,
    /// Whether it has come to `/rotate`, and so is about the exit and not about a site.
    pub(crate) is_rotation: bool,
}

/// The lease that has the exit of a visit now.
struct PresentLease {
    id: LeaseId,
    exit: Arc<Exit>,
}

/// What has come of a report at the server.
struct Outcome {
    status: LeaseReportStatus,
    /// Whether the site's connections have to leave the exit.
    leaves_exit: bool,
}

/// Keeps a lease from being released while its report is on its way.
struct Reporting<'a> {
    fleet: &'a Fleet,
    lease: LeaseId,
}

impl Drop for Reporting<'_> {
    fn drop(&mut self) {
        self.fleet
            .update(|table, _| table.state.end_report(self.lease));
    }
}

/// Passes a report on to the server, and returns the body of the response for the client. If the API does not take the
/// report, nothing changes, except that an exit pauses anyway.
pub(crate) async fn report(
    fleet: &Arc<Fleet>,
    mut caller: Caller,
    report: Report,
) -> Result<Value, ForwarderRefusal> {
    fleet.settings.normalize(&mut caller.selection.pool);
    // Find the visit that the report is about, and the lease that has its exit now.
    let reported = ReportedConnection {
        domain: report.spec.target.as_deref().map(target::domain_of),
        exit: report.exit.as_deref(),
        client_port: report.port,
        is_rotation: report.is_rotation,
    };
    let (visit, domain, would_return) = {
        let state = &fleet.table.lock().state;
        let (visit, domain) = state.find_reported(caller.selection, reported)?;
        let would_return = state.would_return_to(&visit);
        (visit, domain, would_return)
    };
    // Only a lease that has the exit can move its session. If the lease was released for somebody else, get a new one.
    let _usage = if report.is_rotation && would_return {
        let connection = Connection::new(&visit.to, caller.port);
        Some(Box::pin(choose_exit(fleet, &visit.key, connection)).await?)
    } else {
        None
    };
    let (present, visited_exit) = {
        let mut table = fleet.table.lock();
        let present = find_present_lease(&table, &visit);
        if let Some(lease) = &present {
            table.state.begin_report(lease.id);
        }
        (present, table.exits.get(&visit.lease).cloned())
    };
    let _reporting = present.as_ref().map(|it| Reporting {
        fleet,
        lease: it.id,
    });
    // Send the report to the server.
    let result = report.spec.result;
    let spec = LeaseReportSpec {
        target: report.spec.target.or_else(|| domain.clone()),
        binding: Some(visit.exit.binding.clone()),
        only_bans: (result == ReportResult::Banned).then_some(true),
        ..report.spec
    };
    let Outcome {
        status,
        leaves_exit,
    } = match &present {
        Some(lease) => report_present_exit(fleet, lease, domain.as_deref(), spec).await?,
        None => report_past_exit(fleet, &visit, domain.as_deref(), spec).await?,
    };
    // Apply the server's answer: remember the cooldown, which ends at `rest_until`, and leave the exit.
    fleet.monitor.count_report(result);
    if let Some(until) = &status.rest_until {
        let cooldown = SiteCooldown {
            site: domain.clone(),
            until: to_monotonic(fleet, until.0),
        };
        fleet.update(|table, _| table.state.record_cooldown(&visit, &cooldown));
    }
    if leaves_exit {
        if let Some(lease) = &present {
            await_replacement(fleet, lease.id);
            lease.exit.close_tunnels(domain.as_deref());
        }
        if let Some(exit) = visited_exit {
            exit.close_tunnels(domain.as_deref());
        }
        // The forwarder has one thread, so the tunnels close before the client gets its answer and tries again.
        tokio::task::yield_now().await;
    }
    Ok(json!({
        "exit": visit.exit.name(),
        "exitIP": visit.exit.ip,
        "target": domain,
        "counted": status.counted,
        "restUntil": status.rest_until,
    }))
}

fn find_present_lease(table: &Table, visit: &Visit) -> Option<PresentLease> {
    let id = table.state.find_present_lease(visit)?;
    let exit = Arc::clone(table.exits.get(&id)?);
    Some(PresentLease { id, exit })
}

/// Sends a report about an exit that one of our leases still has. After a rate limit, the exit pauses if it can.
async fn report_present_exit(
    fleet: &Fleet,
    present: &PresentLease,
    domain: Option<&str>,
    mut spec: LeaseReportSpec,
) -> Result<Outcome, ForwarderRefusal> {
    let exit = &present.exit;
    if matches!(
        spec.result,
        ReportResult::Banned | ReportResult::RateLimited
    ) {
        spec.in_traffic = Some(true);
        if !exit.sees_refusals.load(Ordering::Relaxed) {
            exit.count(RequestCounts {
                refusals: 1,
                ..RequestCounts::default()
            });
        }
    }
    if let Some(pacer) = domain.and_then(|domain| exit.pacer_for(domain))
        && spec.result == ReportResult::RateLimited
        && pacer.can_pause()
    {
        let refusal = RateRefusal::new(spec.http_status, spec.retry_after_seconds);
        return Ok(pause_exit(fleet, present.id, pacer, refusal).await);
    }
    let leaves_exit = spec.then == Some(AfterReport::Replace);
    let status = exit.lease.report(&exit.grant(), spec).await?;
    Ok(Outcome {
        status,
        leaves_exit,
    })
}

/// Pauses an exit after a rate limit, and waits for the server's answer to the pacer. The lease leaves the exit only if the
/// server starts a cooldown.
async fn pause_exit(fleet: &Fleet, lease: LeaseId, pacer: &Pacer, refusal: RateRefusal) -> Outcome {
    let is_new = pacer.record_refusal(pacer.latest_turn(), refusal);
    fleet.publish_pace(lease, pacer);
    let mut status = pacer.wait_for_answer().await;
    if !is_new {
        status.counted = false;
    }
    let leaves_exit = status.rest_until.is_some();
    Outcome {
        status,
        leaves_exit,
    }
}

/// Sends a report about an exit that none of our leases has any more. If the exit was only exchanged, a rate limit pauses
/// it as it would have before.
async fn report_past_exit(
    fleet: &Fleet,
    visit: &Visit,
    domain: Option<&str>,
    mut spec: LeaseReportSpec,
) -> Result<Outcome, ForwarderRefusal> {
    let visited_site = visit.site.as_deref().unwrap_or(&visit.to.domain);
    let has_pace = fleet.config.lease.keeps_pace != Some(false) && domain == Some(visited_site);
    let may_pause = has_pace && is_short_rate_limit(&spec);
    if may_pause && fleet.table.lock().state.has_rotated(visit) {
        spec.pace = Some(PaceReport::default());
        spec.then = None;
    }
    let leaves_exit = spec.then == Some(AfterReport::Replace);
    let status = fleet.leases.report(&visit.exit.lease, spec).await?;
    Ok(Outcome {
        status,
        leaves_exit,
    })
}

/// Whether the site asks for a wait that a pause of the exit can cover.
fn is_short_rate_limit(spec: &LeaseReportSpec) -> bool {
    let asked_seconds = u64::from(spec.retry_after_seconds.unwrap_or(0));
    spec.result == ReportResult::RateLimited && asked_seconds <= MAX_PAUSE.as_secs()
}
