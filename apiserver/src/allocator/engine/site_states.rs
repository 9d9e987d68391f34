//! Gathers what the `ProxySite` objects show: the limits of each site, the pools that it keeps refusing, and its failing
//! hosts.

use std::collections::HashMap;

use super::State;
use crate::allocator::limits::sites::{SiteKey, SiteState};

impl State {
    /// Forgets the sites that have no limit, closed pool or failing host any more, and returns the state of the others.
    pub(crate) fn site_states(&mut self) -> Vec<(SiteKey, SiteState)> {
        // Closed pools reopen and bad results expire without any report, so this call also catches up with both.
        self.move_waiters();
        for namespace in self.proxies.bad_exits().namespaces() {
            self.forget_old_results(&namespace);
        }
        let mut states: HashMap<_, _> = self.sites.states(self.now).into_iter().collect();
        let now = self.now.as_secs_f64();
        for (site, closures) in self.closed_pools.closures(now, self.patience_seconds()) {
            let state = states
                .entry(site)
                .or_insert_with_key(|site| self.state_without_limit(site));
            state.closed_pools = closures;
        }
        for (site, hosts) in self.failing_hosts() {
            let state = states
                .entry(site)
                .or_insert_with_key(|site| self.state_without_limit(site));
            state.failing_hosts = hosts;
        }
        states.into_iter().collect()
    }

    /// The state of a site that has no rate, ceiling or block: only its numbers of leases.
    fn state_without_limit(&self, site: &SiteKey) -> SiteState {
        let leases: Vec<_> = self
            .leases
            .for_target(&site.domain)
            .filter(|it| it.proxy.is_some() && it.key.namespace == site.namespace)
            .collect();
        SiteState {
            leases: leases.len(),
            unpaced_leases: leases.iter().filter(|it| !it.keeps_pace).count(),
            ..SiteState::default()
        }
    }
}
