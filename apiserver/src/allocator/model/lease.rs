//! Leases in the allocator: new ones, stored ones, and those in memory.
//!
//! A lease is *bound* while it holds a slot of a proxy. Each such assignment is a *binding*, and its serial number is
//! the *fencing token*. A *disposition* says whether the leases of a proxy stay, are warned, or must end.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::Rate;
use jiff::Timestamp;

use super::constraints::{CrawlKey, LeaseConstraints, SessionKey};
use super::disposition::LeaseDisposition;
use super::proxy_info::ProxyId;
use super::request::LeaseRequest;

/// Identifies one `ProxyLease` object.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LeaseKey {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    pub uid: Arc<str>,
}

/// Idempotency key of a create with `generateName` and `spec.requestID`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RequestKey {
    pub namespace: Arc<str>,
    pub user: Arc<str>,
    pub id: Arc<str>,
}

/// A lease that is being created.
#[derive(Clone, Debug)]
pub struct NewLease {
    pub key: LeaseKey,
    pub ttl: Duration,
    /// The lease ends with this pod.
    pub pod_uid: Option<Arc<str>>,
    pub request: Option<RequestKey>,
    /// Number of ended or deleted leases of its namespace that finalizers keep.
    pub terminating: usize,
    /// How long the lease may wait for a slot. If it is zero and no slot is free, the create is denied.
    pub wait: Duration,
    /// Whether its holder follows the rate that the server tells it.
    pub keeps_pace: bool,
}

/// A lease as it was read from the store.
#[derive(Clone, Debug)]
pub struct StoredLease {
    pub key: LeaseKey,
    pub state: StoredState,
    /// The fencing token of its last binding.
    pub token: Option<i64>,
    /// The registrable domain of `host`.
    pub target: Option<Arc<str>>,
    /// The host that the lease names.
    pub host: Option<Arc<str>>,
    pub ttl: Duration,
    pub renewed_at: Option<Timestamp>,
    pub pod_uid: Option<Arc<str>>,
    pub request: Option<RequestKey>,
    pub session: Option<Arc<SessionKey>>,
    pub keeps_pace: bool,
    pub crawl: Option<Arc<CrawlKey>>,
    /// Its selector within its pool as JSON, only for display.
    pub selector: Option<Arc<str>>,
    pub share_of_ceiling: Option<Rate>,
    /// The disposition that its conditions were written for.
    pub shown_disposition: LeaseDisposition,
}

#[derive(Clone, Debug)]
pub enum StoredState {
    /// Holds a slot of the proxy with this uid.
    Bound(Arc<str>),
    /// Waits for a slot. The duration is the longest wait.
    Pending(LeaseConstraints, Duration),
    /// Expired, revoked or being deleted.
    Ended,
}

/// A lease in memory, which has not ended. Its times are those of the monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackedLease {
    pub key: LeaseKey,
    /// The proxy whose slot it holds; `None` while it waits for one.
    pub proxy: Option<ProxyId>,
    /// The fencing token of its last binding.
    pub token: Option<i64>,
    /// Whether the store has the lease. Until it does, the lease cannot expire.
    pub committed: bool,
    /// Whether the write that ends the lease is pending or may have failed.
    pub releasing: bool,
    /// The registrable domain of `host`.
    pub target: Option<Arc<str>>,
    /// The host that the lease names.
    pub host: Option<Arc<str>>,
    /// When the lease ends unless it is renewed, or when it has waited for too long.
    pub expires_at: Duration,
    /// When the lease ends because its proxy is drained.
    pub drain_deadline: Option<Duration>,
    pub ttl: Duration,
    /// `status.renewedAt` of the object from which `expires_at` was computed.
    pub renewed_at: Option<Timestamp>,
    pub pod_uid: Option<Arc<str>>,
    pub request: Option<RequestKey>,
    pub session: Option<Arc<SessionKey>>,
    pub keeps_pace: bool,
    pub crawl: Option<Arc<CrawlKey>>,
    /// Its selector within its pool as JSON, only for display.
    pub selector: Option<Arc<str>>,
    /// Its share of the site's ceiling, as its object had it when it was last read from the store.
    pub share_of_ceiling: Option<Rate>,
    /// The disposition that the conditions of its object were written for.
    pub shown_disposition: LeaseDisposition,
}

impl std::fmt::Display for LeaseKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl NewLease {
    /// The lease before it is stored, without a proxy.
    pub(crate) fn tracked(&self, request: &LeaseRequest, expires_at: Duration) -> TrackedLease {
        TrackedLease {
            key: self.key.clone(),
            proxy: None,
            token: None,
            committed: false,
            releasing: false,
            target: request.target.clone(),
            host: request.host.clone(),
            expires_at,
            drain_deadline: None,
            ttl: self.ttl,
            renewed_at: None,
            pod_uid: self.pod_uid.clone(),
            request: self.request.clone(),
            session: request.session_key(),
            keeps_pace: self.keeps_pace,
            crawl: request.crawl.clone(),
            selector: request.selector.as_ref().and_then(|it| it.to_show()),
            share_of_ceiling: None,
            shown_disposition: LeaseDisposition::Keep,
        }
    }
}

impl TrackedLease {
    /// When the lease ends unless it is renewed.
    pub fn ends_at(&self) -> Duration {
        self.drain_deadline
            .map_or(self.expires_at, |deadline| deadline.min(self.expires_at))
    }

    /// Whether the write that gives it a slot is pending or may have failed.
    pub(crate) fn is_grant_pending(&self) -> bool {
        !self.committed && self.proxy.is_some()
    }
}
