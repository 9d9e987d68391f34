//! Keeps the *limited* sites of each pool, which are those with a ceiling or a block.
//!
//! A *route* is the set of leases that the connections of one user name use. Each route has a copy of its pool's set.
//! The pool `None` stands for leases that name no pool.

use std::sync::Arc;

use crawl_api::lease::PoolRef;

use super::route::LimitedSites;
use super::state::State;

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
}
