//! Collects the facts that the rules need, and asks them whether a lease may use a proxy.

use std::time::Duration;

use super::ProxyIndex;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{self, Holdback, LeaseFacts, ProxyFacts, Reason};

impl ProxyIndex {
    /// What the rules need to know of a proxy; `None` if it was deleted.
    pub(crate) fn facts(&self, id: ProxyId) -> Option<ProxyFacts<'_>> {
        self.limits.facts(id, self.get(id)?)
    }

    /// Whether a lease that has no slot yet may use a proxy, or the first reason against it.
    pub(crate) fn check(&self, lease: &LeaseFacts<'_>, id: ProxyId) -> Result<(), Reason> {
        let mut proxy = self.facts(id).ok_or(Reason::Draining)?;
        // If the lease names a pool, its `Holdback` already has the share of that pool.
        let names_pool = matches!(lease.request.candidates, Candidates::Pool(_));
        if !names_pool && let Some(pool) = &proxy.info.pool {
            proxy.missing_slots = self.missing_slots(pool, &lease.request.namespace);
        }
        rules::check(lease, &proxy)
    }

    /// Computes the limits that apply to all proxies of a lease alike: the fair shares of other namespaces in a
    /// shared pool, and the spacing of new leases for a site that has banned most exits.
    pub(crate) fn holdback(&mut self, request: &LeaseRequest, now: Duration) -> Holdback {
        // Shares and pacing are counted in the group, which a new selector does not have yet.
        let selected = request.selected();
        if selected.has_selector() {
            self.add_group(&selected);
        }
        let pool = request.candidates.pool();
        Holdback {
            missing_slots: pool.map_or(0, |pool| self.missing_slots(pool, &request.namespace)),
            missing_exits: self.missing_exits(request),
            paced_until: self.next_paced_grant(request).filter(|next| *next > now),
        }
    }
}
