//! A *binding* is one assignment of a proxy to a lease. A lease can have several, one after the other, and each
//! report is about one of them.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions;
use crawl_api::lease::{ProxyLease, ProxyLeaseStatus};
use crawl_api::lease_report::LeaseBinding;
use runtime_kit::clock::Clock;

use super::{fields, status};
use crate::allocator::constraints::{Candidates, LeaseConstraints, SessionKey};
use crate::allocator::cooldowns::ALL_TARGETS;
use crate::allocator::lease::LeaseKey;
use crate::allocator::pool_info::PoolKey;
use crate::allocator::proxy_info::exit_id;
use crate::objects::target_domain;

/// How long after the end of a binding its reports still count.
pub const MAX_REPORT_DELAY: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Binding {
    pub lease: LeaseKey,
    /// Name of the user who held the lease.
    pub holder: Arc<str>,
    pub proxy_uid: Arc<str>,
    pub proxy_namespace: Arc<str>,
    /// The name of the proxy's pool.
    pub pool: Option<Arc<str>>,
    /// Whether the lease has a fallback pool that comes after `pool`.
    pub can_fall_back: bool,
    /// The serial number of this binding among those of the proxy (its *fencing token*). With the uid of the proxy,
    /// it identifies the binding.
    pub token: i64,
    /// The exit that the proxy had, as the allocator identifies it.
    pub exit: Arc<str>,
    /// The registrable domain of the lease's target, or [`ALL_TARGETS`].
    pub target: Arc<str>,
    /// The host in the target of the lease.
    pub host: Option<Arc<str>>,
    pub session: Option<Arc<SessionKey>>,
    /// `status.vendorSession` of the lease.
    pub vendor_session: Option<i64>,
    /// Monotonic time at which the lease gave the proxy up; `None` if it still has it.
    pub ended_at: Option<Duration>,
}

impl Binding {
    /// The last binding of a lease; `None` if it has not had a proxy.
    pub fn of(lease: &ProxyLease, clock: &dyn Clock) -> Option<Self> {
        let status = lease.status.as_ref()?;
        let proxy = status.proxy.as_ref()?;
        let has_ended = status::has_ended(lease) || lease.metadata.deletion_timestamp.is_some();
        let ended_at = has_ended.then(|| end_of_binding(status, clock));
        let lease_key = fields::key(lease);
        let session = lease.spec.session.as_ref().and_then(|_| {
            let constraints = status::constraints(&lease_key.namespace, lease).ok();
            constraints.as_ref().and_then(LeaseConstraints::session_key)
        });
        Some(Self {
            lease: lease_key,
            session,
            vendor_session: status.vendor_session,
            holder: status::holder(lease)
                .map_or("", |holder| &holder.username)
                .into(),
            proxy_uid: proxy.uid.as_str().into(),
            proxy_namespace: proxy.namespace.as_str().into(),
            pool: status::pool(lease).map(Into::into),
            can_fall_back: status
                .fallback_pools
                .last()
                .is_some_and(|last| Some(&**last) != status::pool(lease)),
            token: status.last_token.unwrap_or_default(),
            exit: exit_id(status.exit_ip.as_deref(), &proxy.uid),
            target: status.target.as_deref().unwrap_or(ALL_TARGETS).into(),
            host: target_domain::host_of(&lease.spec).map(Into::into),
            ended_at,
        })
    }

    /// The pool of its proxy, or else all proxies of that namespace.
    pub(crate) fn candidates(&self) -> Candidates {
        let namespace = Arc::clone(&self.proxy_namespace);
        match self.pool.clone() {
            Some(name) => Candidates::Pool(PoolKey { namespace, name }),
            None => Candidates::Namespace(namespace),
        }
    }

    /// Whether this is the binding that a report names.
    pub fn is(&self, named: &LeaseBinding) -> bool {
        *self.proxy_uid == *named.proxy_uid && self.token == named.token
    }
}

/// The monotonic time at which the condition `Bound` of an ended lease has changed.
fn end_of_binding(status: &ProxyLeaseStatus, clock: &dyn Clock) -> Duration {
    let age = conditions::find(&status.conditions, status::BOUND)
        .map(|bound| clock.now().duration_since(bound.last_transition_time.0))
        .and_then(|age| Duration::try_from(age).ok())
        .unwrap_or_default();
    clock.elapsed().saturating_sub(age)
}
