//! Reads and writes the status of a lease.
//!
//! A lease's *token* is the serial number under which it got its proxy, so a lease that has one has had a proxy
//! before. The *disposition* of a proxy says whether its leases stay, are warned, or must end.

use std::time::Duration;

use crawl_api::conditions::{self, ConditionUpdate, api_time};
use crawl_api::lease::denial::{Reason, SITE_BLOCKED};
pub use crawl_api::lease::{BOUND, DRAINING};
use crawl_api::lease::{
    Holder, LeasePhase, LeasedEndpoint, LeasedProxy, ProxyLease, ProxyLeaseStatus,
    REASON_ACCESS_LOST, SESSION_MOVED, session_moved,
};
use crawl_api::progress::Progress;
use jiff::Timestamp;

use super::fields;
use crate::allocator::Slot;
use crate::allocator::constraints::{Candidates, LeaseConstraints};
use crate::allocator::disposition::LeaseDisposition;
use crate::allocator::lease::{StoredLease, StoredState};
use crate::allocator::proxy_info::{ProxyInfo, UNKNOWN_EXIT};
use crate::allocator::session_choice::SessionGrant;
use crate::objects::target_domain;

const REASON_GRANTED: &str = "Granted";
const REASON_WAITING: &str = "Waiting";
pub(crate) const REASON_REPLACED: &str = "Replaced";
const REASON_WAIT_TIMED_OUT: &str = "WaitTimedOut";
const REASON_NOT_RENEWED: &str = "NotRenewed";
/// The lease still existed at the deadline of a drain.
pub const REASON_DRAIN_TIMED_OUT: &str = "DrainTimedOut";
/// The `Proxy` was deleted.
pub const REASON_PROXY_GONE: &str = "ProxyGone";
pub const REASON_RELEASED: &str = "Released";

/// Ends the message of the condition `Bound`. It is short, because it is stored with every lease and sent to every watcher.
const PASSWORD_HINT: &str =
    "; only create -o yaml and the subresource credentials show its password";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndReason<'a> {
    /// It was not renewed in time.
    Expired,
    /// No proxy became free within `waitSeconds`.
    WaitTimedOut,
    /// lease-apiserver ended it early. The condition `Bound` gets this reason.
    Revoked(&'static str),
    /// Its holder may no longer have it. The text says which permission is missing.
    AccessLost(&'a str),
    /// It was deleted, and finalizers delay the deletion of the object.
    Released,
}

impl EndReason<'_> {
    /// The reason of the condition `Bound`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Expired => REASON_NOT_RENEWED,
            Self::WaitTimedOut => REASON_WAIT_TIMED_OUT,
            Self::Revoked(reason) => reason,
            Self::AccessLost(_) => REASON_ACCESS_LOST,
            Self::Released => REASON_RELEASED,
        }
    }
}

/// `time` plus a duration, or the latest possible time.
pub fn add(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

pub fn phase(lease: &ProxyLease) -> LeasePhase {
    lease
        .status
        .as_ref()
        .map(|status| status.phase)
        .unwrap_or_default()
}

pub fn has_ended(lease: &ProxyLease) -> bool {
    match phase(lease) {
        LeasePhase::Pending | LeasePhase::Bound => false,
        LeasePhase::Expired | LeasePhase::Revoked => true,
    }
}

/// Whether the lease has a proxy now. A lease that is being deleted has none, whatever its phase is.
pub(crate) fn has_proxy(lease: &ProxyLease) -> bool {
    phase(lease) == LeasePhase::Bound && lease.metadata.deletion_timestamp.is_none()
}

pub fn holder(lease: &ProxyLease) -> Option<&Holder> {
    lease.status.as_ref()?.holder.as_ref()
}

pub(crate) fn is_held_by(lease: &ProxyLease, user: &str) -> bool {
    holder(lease).is_some_and(|holder| holder.username == user)
}

/// The message of the condition `Bound`, if the lease was revoked because its holder has lost a permission.
pub(crate) fn why_access_was_lost(lease: &ProxyLease) -> Option<&str> {
    let bound = conditions::find(&lease.status.as_ref()?.conditions, BOUND)?;
    (bound.reason == REASON_ACCESS_LOST).then_some(&*bound.message)
}

pub fn renewed_at(lease: &ProxyLease) -> Option<Timestamp> {
    let renewed = lease.status.as_ref()?.renewed_at.as_ref()?;
    Some(renewed.0)
}

/// Whether the condition `Draining` is shown.
pub fn is_draining(lease: &ProxyLease) -> bool {
    lease
        .status
        .as_ref()
        .is_some_and(|status| conditions::find(&status.conditions, DRAINING).is_some())
}

/// The pool of its proxy. Leases of earlier releases have no `status.pool`.
pub fn pool(lease: &ProxyLease) -> Option<&str> {
    lease
        .status
        .as_ref()
        .and_then(|status| status.pool.as_deref())
        .filter(|name| !name.is_empty())
        .or_else(|| Some(&lease.spec.pool_ref.as_ref()?.name))
}

/// Which proxies a lease accepts. If it has or uses fallback pools, the constraints list its own pool and those pools,
/// and their candidates are the members of the pool that serves the lease now.
pub(crate) fn constraints(namespace: &str, lease: &ProxyLease) -> Result<LeaseConstraints, String> {
    let mut constraints = fields::constraints(namespace, &lease.spec)?;
    let Candidates::Pool(own) = &constraints.candidates else {
        return Ok(constraints);
    };
    let (Some(status), Some(serving)) = (&lease.status, pool(lease)) else {
        return Ok(constraints);
    };
    if *own.name == *serving && status.fallback_pools.is_empty() {
        return Ok(constraints);
    }
    let fallback_pools = status.fallback_pools.iter().map(|name| own.sibling(name));
    constraints.pools.push(own.clone());
    constraints.pools.extend(fallback_pools);
    Ok(constraints.in_pool(&own.sibling(serving)))
}

/// Whether the lease has a proxy, or has had one.
fn has_had_proxy(lease: &ProxyLease) -> bool {
    lease
        .status
        .as_ref()
        .is_some_and(|status| status.last_token.is_some())
}

/// The constraints with which a lease would wait for a proxy. They are `None` if its selector is invalid.
fn waiting_constraints(namespace: &str, lease: &ProxyLease) -> Option<LeaseConstraints> {
    let mut waiting = constraints(namespace, lease).ok()?;
    // A lease that waits after `Replace` wants another exit than that of its session.
    if let Some(session) = &mut waiting.session
        && has_had_proxy(lease)
    {
        session.waits = false;
    }
    Some(waiting)
}

/// Whether a lease has a proxy, waits for one with these `constraints`, or has ended.
fn stored_state(lease: &ProxyLease, constraints: Option<LeaseConstraints>) -> StoredState {
    if lease.metadata.deletion_timestamp.is_some() {
        return StoredState::Ended;
    }
    let proxy = lease
        .status
        .as_ref()
        .and_then(|status| status.proxy.as_ref());
    match phase(lease) {
        LeasePhase::Bound => match proxy {
            Some(proxy) => StoredState::Bound(proxy.uid.as_str().into()),
            None => StoredState::Ended,
        },
        LeasePhase::Pending => match constraints {
            Some(constraints) => StoredState::Pending(constraints, max_wait(lease)),
            None => StoredState::Ended,
        },
        LeasePhase::Expired | LeasePhase::Revoked => StoredState::Ended,
    }
}

/// Converts a lease that was read from the store for the allocator.
pub fn stored_lease(lease: &ProxyLease) -> StoredLease {
    let namespace = lease.metadata.namespace.as_deref().unwrap_or_default();
    let status = lease.status.as_ref();
    let constraints = waiting_constraints(namespace, lease);
    let session = constraints.as_ref().and_then(LeaseConstraints::session_key);
    let state = stored_state(lease, constraints);
    let holder = holder(lease);
    let target = status.and_then(|status| status.target.clone());
    let shown_disposition = if is_draining(lease) {
        // The conditions do not have the whole disposition. This value differs from every real one, so the
        // controller writes the conditions again.
        LeaseDisposition::Drain {
            deadline: Timestamp::MIN,
        }
    } else {
        LeaseDisposition::Keep
    };
    StoredLease {
        key: fields::key(lease),
        state,
        token: status.and_then(|status| status.last_token),
        target: target
            .or_else(|| target_domain::of(&lease.spec))
            .map(Into::into),
        host: target_domain::host_of(&lease.spec).map(Into::into),
        ttl: fields::ttl(&lease.spec),
        renewed_at: renewed_at(lease),
        pod_uid: holder
            .and_then(|holder| holder.pod_uid.as_deref())
            .map(Into::into),
        request: fields::request_key(lease, holder.map_or("", |holder| &holder.username)),
        session,
        keeps_pace: fields::keeps_pace(&lease.spec),
        crawl: fields::crawl(namespace, &lease.spec),
        share_of_ceiling: status.and_then(|status| status.share_of_ceiling),
        shown_disposition,
    }
}

/// How long a lease may wait for a proxy. A lease that has had a proxy before may wait at least for its ttl.
fn max_wait(lease: &ProxyLease) -> Duration {
    let requested = fields::max_wait(&lease.spec);
    if has_had_proxy(lease) {
        requested.max(fields::ttl(&lease.spec))
    } else {
        requested
    }
}

/// Sets the status of a lease that has given up its proxy and waits for another one. `why` is a clause that ends the
/// message, such as "because its pool is closed".
pub fn set_replaced(lease: &mut ProxyLease, why: &str, now: Timestamp) {
    let old = lease.status.take().unwrap_or_default();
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
