//! What the pace and the limits of a site mean for the choice of a lease.
//!
//! A connection first gets a lease, and then waits there for its turn. So the plan keeps no time itself. It only estimates
//! when the next turn of each lease comes.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::PoolRef;
use lease_client::Outlook;

use super::choice::{choose_for_retry, compute_fitness};
use super::lease::LeaseId;
use super::request::Connection;
use super::route::{LimitedSites, Visit};
use super::state::State;
use crate::destination::Destination;

impl State {
    /// Forgets the limited sites of pools without a route, and returns the other pools whose sites are known.
    pub(crate) fn retain_pools_in_use(&mut self) -> Vec<Option<PoolRef>> {
        let has_route = |pool: &_| self.route_ids.keys().any(|key| key.selection.pool == *pool);
        self.limited_sites.retain(|pool, _| has_route(pool));
        self.limited_sites.keys().cloned().collect()
    }

    pub(crate) fn limited_sites(&self, pool: Option<&PoolRef>) -> Option<&LimitedSites> {
        self.limited_sites.get(&pool.cloned())
    }

    pub(crate) fn set_limited_sites(&mut self, pool: Option<PoolRef>, sites: LimitedSites) {
        for route in self
            .routes
            .values_mut()
            .filter(|it| it.key.selection.pool == pool)
        {
            route.limited_sites = Arc::clone(&sites);
        }
        self.limited_sites.insert(pool, sites);
    }

    /// A client has reported a response. Returns whether the one before it was a refusal.
    pub(crate) fn record_response(&mut self, id: LeaseId, refused_at: Option<Duration>) -> bool {
        let Some((route, lease)) = self.leases.get_mut(&id) else {
            return false;
        };
        if let Some(route) = self.routes.get_mut(route) {
            route.may_have_logged_in |= refused_at.is_none();
        }
        std::mem::replace(&mut lease.refused_at, refused_at).is_some()
    }

    pub(crate) fn may_have_logged_in(&self, visit: &Visit) -> bool {
        self.routes
            .get(&visit.route)
            .is_none_or(|route| route.may_have_logged_in)
    }

    /// Whether the lease of a visit may carry a connection to this destination.
    pub(crate) fn may_carry(&self, visit: &Visit, to: &Destination, now: Duration) -> bool {
        let known = self
            .routes
            .get(&visit.route)
            .zip(self.leases.get(&visit.lease));
        known.is_some_and(|(route, (_, lease))| compute_fitness(route, lease, to, now).is_some())
    }

    pub(crate) fn update_pace(&mut self, id: LeaseId, pace: Option<Outlook>) {
        let Some((route, lease)) = self.leases.get_mut(&id) else {
            return;
        };
        lease.pace = pace;
        if let Some(route) = self.routes.get_mut(route) {
            let mut leases = route.leases.iter().filter_map(|id| self.leases.get(id));
            route.is_paced = leases.any(|(_, lease)| lease.pace.is_some());
            if route.is_paced {
                route.borrowed.clear();
            }
        }
    }

    /// Whether a connection that waits for its turn should ask for a lease again: because its exit may not be used any more,
    /// or because another exit has a turn before its own can have any.
    pub(crate) fn should_choose_again(
        &self,
        visit: &Visit,
        connection: Connection<'_>,
        now: Duration,
    ) -> bool {
        let (to, tried) = (connection.to, connection.tried.unwrap_or_default());
        let (Some(route), Some((_, lease))) =
            (self.routes.get(&visit.route), self.leases.get(&visit.lease))
        else {
            return true;
        };
        if compute_fitness(route, lease, to, now).is_none() {
            return true;
        }
        let stopped_until = lease.pace.map(|pace| pace.stopped_until);
        let stopped_for = stopped_until.unwrap_or_default().saturating_sub(now);
        self.settings.spreads(&route.key)
            && choose_for_retry(self, route, to, tried, now).is_some_and(|best| {
                best.id != visit.lease
                    && best.fitness.is_good()
                    && best.lease.wait_for_turn(to, now) <= stopped_for
            })
    }
}
