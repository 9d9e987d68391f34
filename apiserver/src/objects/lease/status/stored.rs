//! Converts a stored lease into what the allocator knows of it, after a restart or a write.
//!
//! A lease's *token* is the serial number under which it got its proxy. The lease keeps it when it gives the proxy up,
//! so a waiting lease that has one has had a proxy before. The *disposition* of a proxy says whether its leases stay,
//! are warned, or must end.

use std::time::Duration;

use crawl_api::lease::{LeasePhase, ProxyLease};
use jiff::Timestamp;

use super::{constraints, holder, is_draining, phase, renewed_at};
use crate::allocator::constraints::LeaseConstraints;
use crate::allocator::disposition::LeaseDisposition;
use crate::allocator::lease::{StoredLease, StoredState};
use crate::objects::lease::fields;
use crate::objects::target_domain;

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
        selector: fields::shown_selector(&lease.spec),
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
