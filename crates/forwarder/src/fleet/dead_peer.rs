//! Gives a session another ID when the peer behind its ID has died, but the gateway still works.
//!
//! The Python client does the same in `_crawling/dead_peer.py`.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::SessionPolicy;
use crawl_api::lease::denial::Reason;
use lease_client::{AfterReport, LeaseReportSpec, ProxyLeaseSpec};

use super::control_connect::control_connect;
use super::exit::{Exit, PeerRecord};
use super::leases::await_replacement;
use super::shared::Fleet;
use crate::plan::LeaseId;
use crate::refusal::Refusal;

/// The peer is tested when all connections have failed for so long, and then again at this interval.
const TEST_INTERVAL: Duration = Duration::from_mins(1);
/// Why the connections of a session go on failing.
pub(super) const KEPT_PEER: &str =
    "its peer at the gateway is dead, and --session-policy required forbids a new ID";

/// Gets the result of each connection. `failed_from` is its start, if it has failed.
pub(super) fn watch_peer(
    fleet: &Arc<Fleet>,
    id: LeaseId,
    exit: &Arc<Exit>,
    failed_from: Option<Duration>,
) {
    let mut peer = exit.peer.lock();
    let Some(began_at) = failed_from.filter(|_| exit.grant().has_vendor_session) else {
        *peer = PeerRecord::default();
        return;
    };
    let (now, since) = (
        fleet.clock.elapsed(),
        *peer.failing_since.get_or_insert(began_at),
    );
    if now >= since.max(peer.tested_at) + TEST_INTERVAL {
        peer.tested_at = now;
        tokio::spawn(test(Arc::clone(fleet), id, Arc::clone(exit), since));
    }
}

async fn test(fleet: Arc<Fleet>, id: LeaseId, exit: Arc<Exit>, since: Duration) {
    let grant = exit.grant();
    // By then, the probes would have found a gateway that is down.
    let has_lasted = fleet.clock.elapsed() >= since + 2 * TEST_INTERVAL;
    // The gateway may come back between the first two tests.
    let is_dead = !control_connect(&fleet.config, &grant).await
        && (Box::pin(works_with_other_id(&fleet, &exit)).await).unwrap_or(has_lasted)
        && !control_connect(&fleet.config, &grant).await
        && exit.peer.lock().failing_since == Some(since);
    let is_required = exit.spec.session_policy == Some(SessionPolicy::Required);
    exit.peer.lock().is_kept = is_dead && is_required;
    if !is_dead {
        return;
    }
    let session = exit.spec.session.as_deref().unwrap_or_default();
    if is_required {
        let text = format!("session {session:?} waits: {KEPT_PEER}");
        return fleet.log.warn(&text, &text);
    }
    let spec = LeaseReportSpec {
        then: Some(AfterReport::Replace),
        ..LeaseReportSpec::default()
    };
    // If this report is lost, the next test sends another one.
    if exit.lease.report(&grant, spec).await.is_ok() {
        let text = format!(
            "session {session:?} gets a new ID, and so another address, because its peer at the gateway {} is dead",
            grant.proxy.name
        );
        fleet.log.warn(&text, &text);
        await_replacement(&fleet, id);
    }
}

/// Takes a lease without the session for a moment. Returns `None` if it can get none on this gateway.
async fn works_with_other_id(fleet: &Fleet, exit: &Exit) -> Option<bool> {
    let spec = ProxyLeaseSpec {
        session: None,
        session_policy: None,
        session_ttl_seconds: None,
        session_waits: None,
        keeps_pace: Some(false),
        wait_seconds: 0,
        ..exit.spec.clone()
    };
    let lease = match fleet.leases.hold(spec).await {
        Ok(lease) => lease,
        Err(error) => {
            let denial = Refusal::from(error).denial?;
            return denial.has(Reason::Unhealthy).then_some(false);
        },
    };
    let other = lease.proxy().await.ok()?;
    if other.endpoint != exit.grant().endpoint {
        return None;
    }
    Some(control_connect(&fleet.config, &other).await)
}
