//! Moves a session whose connections keep failing, if another exit opens a tunnel while its own does not.
//!
//! This test is called a *comparison*. Some clients compare exits themselves, by sending a request without their login
//! through each exit. The forwarder does it only for the other clients. A `Visit` is the session's use of its exit for one
//! site, and a *streak* is a run of failures without a success in between.
//!
//! The comparison needs a second lease, so without a free slot the session keeps its exit.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::SessionPolicy;
use lease_client::{AfterReport, LeaseReportSpec, ProxyLeaseSpec};

use super::control_connect::{opens_tunnel, probe_target};
use super::exit::{Exit, TunnelRecord};
use super::leases::await_replacement;
use super::shared::Fleet;
use crate::destination::Destination;
use crate::plan::Visit;
use crate::retry::PATIENCE;

const HTTP_PORT: u16 = 80;
/// The explanation for the user if a session has to stay on an exit that fails.
pub(super) const KEPT_BAD_EXIT: &str =
    "its exit fails while another one works, and --session-policy required forbids a move";

/// Records the result of a session's connection, and starts a comparison if its connections have failed for long enough.
/// `failed_from` is the start of the connection if it has failed, and `None` if it has worked.
pub(super) fn watch_tunnels(
    fleet: &Arc<Fleet>,
    visit: &Arc<Visit>,
    exit: &Arc<Exit>,
    failed_from: Option<Duration>,
) {
    if exit.spec.session.is_none() || exit.turns.lock().can_send_control {
        return;
    }
    let mut record = exit.tunnels.lock();
    let Some(began_at) = failed_from else {
        *record = TunnelRecord::default();
        return;
    };
    let now = fleet.clock.elapsed().as_secs_f64();
    record.streak.add(began_at.as_secs_f64());
    if record.streak.is_due(now, PATIENCE) {
        record.streak.note_comparison(now);
        tokio::spawn(move_if_better(
            Arc::clone(fleet),
            Arc::clone(visit),
            Arc::clone(exit),
        ));
    }
}

/// Compares the exits, and moves the session if the other one is better and its policy allows that.
async fn move_if_better(fleet: Arc<Fleet>, visit: Arc<Visit>, exit: Arc<Exit>) {
    let has_better_exit = Box::pin(finds_better_exit(&fleet, &exit, &visit.to)).await;
    let should_move = has_better_exit && exit.tunnels.lock().streak.is_failing();
    let is_required = exit.spec.session_policy == Some(SessionPolicy::Required);
    exit.tunnels.lock().keeps_bad_exit = should_move && is_required;
    if !should_move {
        return;
    }
    let session = exit.spec.session.as_deref().unwrap_or_default();
    if is_required {
        let text = format!("session {session:?} waits: {KEPT_BAD_EXIT}");
        return fleet.log.warn(&text, &text);
    }
    let spec = LeaseReportSpec {
        then: Some(AfterReport::Replace),
        ..LeaseReportSpec::default()
    };
    let grant = exit.grant();
    // If this report is lost, the next comparison sends another one.
    let reported = exit.lease.report(&grant, spec).await;
    if reported.is_ok() {
        let text = format!(
            "session {session:?} moves, because its exit at proxy {} opens no tunnel while another one does",
            grant.proxy.name
        );
        fleet.log.warn(&text, &text);
        await_replacement(&fleet, visit.lease);
    }
}

/// Whether a second lease opens a tunnel that the session's exit does not. The other exit is tested first, so that the
/// end of an outage cannot make it look better.
async fn finds_better_exit(fleet: &Fleet, exit: &Exit, failed: &Destination) -> bool {
    let spec = ProxyLeaseSpec {
        session: None,
        session_policy: None,
        session_ttl_seconds: None,
        session_waits: None,
        keeps_pace: Some(false),
        wait_seconds: 0,
        ..exit.spec.clone()
    };
    let Ok(lease) = fleet.leases.hold(spec).await else {
        return false;
    };
    let Ok(other_grant) = lease.proxy().await else {
        return false;
    };
    let session_grant = exit.grant();
    // Many proxies open no tunnel to a site without TLS.
    let site = Some(failed).filter(|it| it.target.port() != HTTP_PORT);
    let probe = probe_target(&session_grant);
    for to in site.into_iter().chain(&probe) {
        let config = &fleet.config;
        if opens_tunnel(config, &other_grant, to).await
            && !opens_tunnel(config, &session_grant, to).await
        {
            return true;
        }
    }
    false
}
