//! Records in the state which other clients wait for a proxy, so that [`super::room`] can release leases for them.
//!
//! The waiting leases of our own namespace are known one by one. Of other namespaces, the *tenants*, we know only
//! whether any of their leases waits for a pool.

use std::time::Duration;

use crawl_api::lease::denial::{LeaseDenial, Reason};
use crawl_api::lease::{PoolRef, ProxyLeaseSpec};
use crawl_api::target;

use super::request::{OtherWaiter, Wait, WaiterId};
use super::state::State;

/// What we know of the leases that wait for a pool in other namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    NobodyWaits,
    TenantsWait,
    /// We are not allowed to see it.
    Hidden,
}

impl State {
    /// Records that another client's lease in our namespace waits for a proxy. We begin to act on it at the time `since`.
    pub(crate) fn add_other_waiter(
        &mut self,
        name: String,
        mut spec: ProxyLeaseSpec,
        returns_slots: bool,
        session_proxy: Option<String>,
        since: Duration,
    ) {
        self.settings.normalize(&mut spec.pool_ref);
        spec.target = spec.target.and_then(|text| target::host(&text).ok());
        // These fields have no effect on the choice of the proxy, and their values could make our dry run invalid.
        spec.wait_seconds = 0;
        spec.request_id = None;
        spec.ttl_seconds = self.settings.lease.ttl_seconds;
        self.other_waiters
            .entry(name)
            .or_insert_with(|| OtherWaiter {
                spec,
                returns_slots,
                wait: Wait::new(since, session_proxy),
            });
    }

    pub(crate) fn retain_other_waiters(&mut self, still_waits: impl Fn(&str) -> bool) {
        self.other_waiters.retain(|name, _| still_waits(name));
    }

    /// The number of leases in our namespace that wait for this pool, including ours.
    pub(crate) fn count_known_waiters(&self, pool: &PoolRef) -> usize {
        let own = self.requests.values().map(|request| &request.spec);
        let others = self.other_waiters.values().map(|other| &other.spec);
        own.chain(others)
            .filter(|spec| spec.pool_ref.as_ref() == Some(pool))
            .count()
    }

    /// Records whether other namespaces wait for a pool.
    pub(crate) fn record_demand(&mut self, pool: &PoolRef, demand: Demand, now: Duration) {
        self.hidden_pools.retain(|hidden| hidden != pool);
        if demand == Demand::Hidden {
            self.hidden_pools.push(pool.clone());
        }
        if demand != Demand::TenantsWait {
            self.waiting_tenants.retain(|(awaited, _)| awaited != pool);
        } else if self.wait_mut(&WaiterId::Tenants(pool.clone())).is_none() {
            let wait = Wait {
                denial: Some(LeaseDenial::new([Reason::AtCapacity], None)),
                ..Wait::new(now, None)
            };
            self.waiting_tenants.push((pool.clone(), wait));
        }
    }
}
