//! Writes the status of a lease, in memory. The caller stores the lease.
//!
//! | what has happened | function | phase afterwards |
//! |---|---|---|
//! | a new lease has to wait | [`set_pending`] | `Pending` |
//! | a new lease gets a slot | [`set_granted`] | `Bound` |
//! | a waiting or rotating lease gets a slot | [`set_bound_after_wait`] | `Bound` |
//! | a dry run shows a proxy, and has no slot | [`set_bound`], then [`set_session`] | `Bound` |
//! | the lease gives up its proxy, and waits again | [`set_replaced`] | `Pending` |
//! | the lease ends | [`set_ended`] | `Expired` or `Revoked` |
//!
//! The other functions leave the phase as it is. A lease's *token* is the serial number under which it got its proxy.
//! The *disposition* of a proxy says whether its leases stay, are warned, or must end.

use std::time::Duration;

use crawl_api::conditions::{self, ConditionUpdate, api_time};
use crawl_api::lease::denial::{Reason, SITE_BLOCKED};
use crawl_api::lease::{
    BOUND, DRAINING, Holder, LeasePhase, LeasedEndpoint, LeasedProxy, ProxyLease, ProxyLeaseStatus,
    SESSION_MOVED, session_moved,
};
use crawl_api::progress::Progress;
use jiff::Timestamp;

use super::{EndReason, REASON_REPLACED, add, holder};
use crate::allocator::Slot;
use crate::allocator::disposition::LeaseDisposition;
use crate::allocator::proxy_info::{ProxyInfo, UNKNOWN_EXIT};
use crate::allocator::session_choice::SessionGrant;
use crate::objects::lease::fields;
use crate::objects::target_domain;

const REASON_GRANTED: &str = "Granted";
const REASON_WAITING: &str = "Waiting";

/// Ends the message of the condition `Bound`. It is short, because it is stored with every lease and sent to every watcher.
const PASSWORD_HINT: &str =
    "; only create -o yaml and the subresource credentials show its password";

/// Sets the status of a lease that has given up its proxy and waits for another one. `why` is a clause that ends the
/// message, such as "because its pool is closed".
pub fn set_replaced(lease: &mut ProxyLease, why: &str, now: Timestamp) {
    let old = lease.status.take().unwrap_or_default();
    // All that describes the old proxy is dropped, and the phase gets its default, `Pending`.
    let mut status = ProxyLeaseStatus {
        holder: old.holder,
        target: old.target,
        fallback_pools: old.fallback_pools,
        last_token: old.last_token,
        conditions: old.conditions,
        ..ProxyLeaseStatus::default()
    };
    for outdated in [DRAINING, SESSION_MOVED] {
        conditions::remove(&mut status.conditions, outdated);
    }
    let text = format!("waiting for another proxy, {why}");
    let bound = ConditionUpdate::new(BOUND, false, REASON_REPLACED, text);
    set_bound_condition(&mut status, bound, now);
    lease.status = Some(status);
}

/// Sets the status of a lease that waits for a proxy.
pub fn set_pending(lease: &mut ProxyLease, holder: Holder, now: Timestamp) {
    let mut status = ProxyLeaseStatus {
        holder: Some(holder),
        fallback_pools: lease
            .status
            .take()
            .map(|it| it.fallback_pools)
            .unwrap_or_default(),
        target: target_domain::of(&lease.spec),
        ..ProxyLeaseStatus::default()
    };
    let text = "waiting for a proxy to become free";
    let bound = ConditionUpdate::new(BOUND, false, REASON_WAITING, text);
    set_bound_condition(&mut status, bound, now);
    lease.status = Some(status);
}

/// Sets the status of a lease that has a proxy. `token` is `None` in a dry run.
pub fn set_bound(
    lease: &mut ProxyLease,
    proxy: &ProxyInfo,
    token: Option<i64>,
    holder: Holder,
    now: Timestamp,
) {
    let expires_at = add(now, fields::ttl(&lease.spec));
    let mut status = lease.status.take().unwrap_or_default();
    status.phase = LeasePhase::Bound;
    status.target = target_domain::of(&lease.spec);
    status.proxy = Some(LeasedProxy {
        namespace: proxy.namespace.to_string(),
        name: proxy.name.to_string(),
        uid: proxy.uid.to_string(),
    });
    // The API shows an empty name for a proxy that is in no pool.
    status.pool = Some(
        proxy
            .pool
            .as_ref()
            .map(|pool| pool.name.to_string())
            .unwrap_or_default(),
    );
    status.endpoint = endpoint(proxy);
    status.proxy_url = proxy.endpoint.as_ref().map(ToString::to_string);
    status.exit_ip = proxy.exit_ip.as_ref().map(ToString::to_string);
    status.fixed_exit = (proxy.exit_ip.is_none() && !proxy.is_gateway()).then_some(true);
    status.acquired_at = Some(api_time(now));
    status.renewed_at = None;
    status.expires_at = Some(api_time(expires_at));
    status.outage_seconds = None;
    status.last_token = token;
    status.holder = Some(holder);
    set_proxy_details(&mut status, proxy, now);
    lease.status = Some(status);
}

/// Shows on a bound lease what can change while it keeps its proxy: whether the proxy has a password, and its lists of
/// allowed and denied targets.
/// Holders cannot read the Proxy, and need the lists if they visit other hosts than their target.
pub(crate) fn set_proxy_details(status: &mut ProxyLeaseStatus, proxy: &ProxyInfo, now: Timestamp) {
    let mut text = format!("holds a slot of proxy {}/{}", proxy.namespace, proxy.name);
    if proxy.auth.is_some() {
        text.push_str(PASSWORD_HINT);
    }
    let bound = ConditionUpdate::new(BOUND, true, REASON_GRANTED, text);
    set_bound_condition(status, bound, now);
    status.allowed_targets.clone_from(&proxy.allowed_targets);
    status.denied_targets.clone_from(&proxy.denied_targets);
    status.probe_target = proxy.allowed_probe_target().map(Into::into);
}

/// Sets the status of a lease that waited and now has a proxy.
pub fn set_bound_after_wait(lease: &mut ProxyLease, slot: &Slot, now: Timestamp) {
    let holder = holder(lease).cloned().unwrap_or_default();
    set_granted(lease, slot, holder, now);
}

/// Sets the status of a lease that has got a slot.
pub fn set_granted(lease: &mut ProxyLease, slot: &Slot, holder: Holder, now: Timestamp) {
    set_bound(lease, &slot.proxy, Some(slot.token), holder, now);
    set_session(lease, &slot.session, now);
    let status = lease.status.get_or_insert_default();
    status.pace.clone_from(&slot.pace);
    status.share_of_ceiling = slot.share_of_ceiling;
    status.host_has_worked = slot.host_has_worked.then_some(true);
    status.on_trial = slot.is_on_trial.then_some(true);
}

/// Sets the session at a gateway, and the condition `SessionMoved` if the session has another exit than before.
pub fn set_session(lease: &mut ProxyLease, session: &SessionGrant, now: Timestamp) {
    let name = lease.spec.session.as_deref().unwrap_or_default();
    let status = lease.status.get_or_insert_default();
    status.vendor_session = session.vendor_session;
    let Some(moved) = &session.moved else {
        return;
    };
    let from = if moved.from.starts_with(UNKNOWN_EXIT) {
        "the earlier exit"
    } else {
        &moved.from
    };
    let text = match moved.reason {
        session_moved::EXIT_UNAVAILABLE => {
            format!("{from} cannot be used now; a later lease of session {name:?} returns to it")
        },
        session_moved::EXIT_REPLACED => {
            format!("a holder wanted another exit than {from} for session {name:?}")
        },
        _ => format!("no proxy has {from} any more; session {name:?} keeps the new exit"),
    };
    let statement = ConditionUpdate::new(SESSION_MOVED, true, moved.reason, text);
    set_condition(status, statement, now);
}

pub fn endpoint(proxy: &ProxyInfo) -> Option<LeasedEndpoint> {
    proxy.endpoint.as_ref().map(|endpoint| LeasedEndpoint {
        scheme: endpoint.scheme,
        host: endpoint.host.clone(),
        port: endpoint.port,
    })
}

/// Sets the status of a lease that has ended for this reason.
pub fn set_ended(lease: &mut ProxyLease, reason: EndReason<'_>, now: Timestamp) {
    let lost_access;
    let (phase, text) = match reason {
        EndReason::Expired => (LeasePhase::Expired, "the lease was not renewed in time"),
        EndReason::WaitTimedOut => (
            LeasePhase::Expired,
            "no proxy became free within waitSeconds",
        ),
        EndReason::Revoked(SITE_BLOCKED) => (LeasePhase::Revoked, Reason::SiteBlocked.meaning()),
        EndReason::Revoked(_) => (
            LeasePhase::Revoked,
            "lease-apiserver ended the lease early; create another one",
        ),
        EndReason::AccessLost(why) => {
            lost_access = format!("the lease was revoked, because {why}");
            (LeasePhase::Revoked, &*lost_access)
        },
        EndReason::Released => (
            LeasePhase::Revoked,
            "the lease was deleted; finalizers delay the deletion of the object",
        ),
    };
    let mut status = lease.status.take().unwrap_or_default();
    status.phase = phase;
    status.pace = None;
    status.share_of_ceiling = None;
    status.on_trial = None;
    status.outage_seconds = None;
    status.expires_at = status.expires_at.map(|end| end.min(api_time(now)));
    conditions::remove(&mut status.conditions, DRAINING);
    let bound = ConditionUpdate::new(BOUND, false, reason.name(), text);
    set_bound_condition(&mut status, bound, now);
    lease.status = Some(status);
}

/// Moves `expiresAt` to `end` if that is more than a second later. Returns whether it did.
pub fn extend(lease: &mut ProxyLease, end: Timestamp) -> bool {
    let status = lease.status.as_mut();
    let shown = status.and_then(|status| status.expires_at.as_mut());
    match shown {
        Some(shown) if add(shown.0, Duration::from_secs(1)) < end => {
            *shown = api_time(end);
            true
        },
        Some(_) | None => false,
    }
}

/// Sets or removes the condition `Draining`.
pub fn set_disposition(lease: &mut ProxyLease, disposition: &LeaseDisposition, now: Timestamp) {
    let mut status = lease.status.take().unwrap_or_default();
    match disposition {
        LeaseDisposition::Keep | LeaseDisposition::Revoke { .. } => {
            conditions::remove(&mut status.conditions, DRAINING);
        },
        LeaseDisposition::Warn { reason } => {
            let text = "the proxy is unhealthy; create another lease";
            let draining = ConditionUpdate::new(DRAINING, true, reason, text);
            set_condition(&mut status, draining, now);
        },
        LeaseDisposition::Drain { deadline } => {
            let deadline = api_time(*deadline);
            let text = format!(
                "the proxy is being drained; the lease ends at {} at the latest",
                deadline.0
            );
            status.expires_at = status.expires_at.map(|end| end.min(deadline));
            status.outage_seconds = None;
            let draining = ConditionUpdate::new(DRAINING, true, DRAINING, text);
            set_condition(&mut status, draining, now);
        },
    }
    lease.status = Some(status);
}

/// Sets the condition `Bound`, and those by which GitOps tools judge the lease. The phase must be set before.
fn set_bound_condition(status: &mut ProxyLeaseStatus, bound: ConditionUpdate, now: Timestamp) {
    let progress = match status.phase {
        LeasePhase::Bound => Progress::Done,
        LeasePhase::Pending => Progress::Reconciling(bound.reason.clone(), bound.message.clone()),
        LeasePhase::Expired | LeasePhase::Revoked => {
            Progress::Stalled(bound.reason.clone(), bound.message.clone())
        },
    };
    set_condition(status, bound, now);
    progress.set(&mut status.conditions, None, now);
}

fn set_condition(status: &mut ProxyLeaseStatus, condition: ConditionUpdate, now: Timestamp) {
    conditions::set(&mut status.conditions, condition, None, now);
}
