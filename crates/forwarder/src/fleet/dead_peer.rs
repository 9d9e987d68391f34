//! Gives a session another ID when the peer behind its ID has died, but the gateway still works.
//!
//! The Python client does the same in `_pool/dead_peer.py`.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::SessionPolicy;
use lease_client::{AfterReport, LeaseReportSpec, ProxyLeaseSpec};

use super::control_connect::control_connect;
use super::exit::{Exit, PeerRecord};
use super::leases::await_replacement;
use super::shared::Fleet;
use crate::plan::LeaseId;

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
    // The gateway may come back between the first two tests.
    let is_dead = !control_connect(&fleet.config, &grant).await
        && Box::pin(works_with_other_id(&fleet, &exit)).await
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

/// Takes a lease without the session for a moment. Without one on this gateway, nothing is proven.
async fn works_with_other_id(fleet: &Fleet, exit: &Exit) -> bool {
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
    let Ok(other) = lease.proxy().await else {
        return false;
    };
    other.endpoint == exit.grant().endpoint && control_connect(&fleet.config, &other).await
}
