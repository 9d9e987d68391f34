//! Reads the status of a lease, and names the reasons for which a lease loses its proxy.
//!
//! It also exports the functions of two submodules: `changes` writes the status, and `stored` converts a lease for
//! the allocator.

mod changes;
mod stored;

use std::time::Duration;

use crawl_api::conditions;
pub use crawl_api::lease::{BOUND, DRAINING};
use crawl_api::lease::{Holder, LeasePhase, ProxyLease, REASON_ACCESS_LOST};
use jiff::Timestamp;

pub(crate) use self::changes::set_proxy_details;
pub use self::changes::{
    endpoint, extend, set_bound, set_bound_after_wait, set_disposition, set_ended, set_granted,
    set_pending, set_replaced, set_session,
};
pub use self::stored::stored_lease;
use super::fields;
use crate::allocator::constraints::{Candidates, LeaseConstraints};

/// The lease has given up its proxy, and waits for another one.
pub(crate) const REASON_REPLACED: &str = "Replaced";
const REASON_WAIT_TIMED_OUT: &str = "WaitTimedOut";
const REASON_NOT_RENEWED: &str = "NotRenewed";
/// The lease still existed at the deadline of a drain.
pub const REASON_DRAIN_TIMED_OUT: &str = "DrainTimedOut";
/// The lease was deleted, or a report has ended it.
pub const REASON_RELEASED: &str = "Released";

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

/// The pool of its proxy, or else the pool that the lease asks for. `status.pool` is empty if the proxy is in no pool,
/// and missing in waiting leases and in stored ones of releases before 0.4.0.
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
