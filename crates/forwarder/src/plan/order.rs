//! Describes the lease that a request asks the server for.
//!
//! A *route* is the set of leases that the connections of one user name use, and a *request* is its attempt to get one
//! more. A *shared* route serves one site for all clients without session and site. A *spare* lease only spreads the
//! connections over more exits, and a *detour* is a session's extra lease for a site that its own exit may not be used
//! for.

use std::time::Duration;

use crawl_api::lease::ProxyLeaseSpec;

use super::choice::is_held_back;
use super::request::Purpose;
use super::route::{RequestId, Route};
use super::state::State;
use crate::destination::Destination;

/// A lease to create.
#[derive(Clone, Debug)]
pub(crate) struct LeaseOrder {
    pub(crate) spec: ProxyLeaseSpec,
    /// Whether nobody waits for this lease. A denial must then not count as demand and make the pool grow.
    pub(crate) is_spare: bool,
    /// The uid of the proxy that its session had last, so that other forwarders know which slot it waits for.
    pub(crate) session_proxy: Option<String>,
    /// The uids of proxies that the server would grant, although they have failed. The lease should ask for another one.
    pub(crate) unwanted_proxies: Vec<String>,
}

impl State {
    /// Returns the spec of a new lease, from the forwarder's settings and the route's user name.
    pub(super) fn build_spec(
        &self,
        route: &Route,
        purpose: Purpose,
        to: &Destination,
    ) -> ProxyLeaseSpec {
        let selection = route.key.selection.clone();
        let mut spec = self.settings.lease.clone();
        spec.wait_seconds = 0;
        if !self.settings.keeps_selector(&selection) {
            spec.selector = None;
        }
        if selection.pool.is_some() || !selection.labels.is_empty() {
            spec.pool_ref = selection.pool;
        }
        if !selection.labels.is_empty() {
            spec.selector.get_or_insert_default().match_labels = Some(selection.labels);
        }
        // A session's main lease does not take its first host as the target, because a browser begins with its own services.
        spec.target = if route.key.is_shared() || purpose == Purpose::Detour {
            Some(to.host.clone())
        } else {
            selection.site
        };
        let is_required = self.settings.requires_own_exit(route);
        // The server gives a session its dead proxy again until the probes fail, and `Replace` would move the session for
        // good. So the substitute for a proxy that has failed is a lease without the session.
        let is_substitute = !is_required && self.has_failed_lease(route);
        if selection.session.is_some() && !is_substitute {
            spec.session = selection.session;
            spec.session_waits = if is_required { None } else { Some(true) };
        } else {
            spec.session = None;
            spec.session_policy = None;
            spec.session_ttl_seconds = None;
            spec.session_waits = None;
        }
        if let Some(prefix) = &self.settings.crawl_prefix
            && self.settings.spreads(&route.key)
            && purpose != Purpose::Detour
        {
            let crawl = spec.crawl.get_or_insert_default();
            crawl.id = format!("{prefix}-{}", route.id.0);
            crawl.needed_leases = self.settings.leases_without_extras().try_into().ok();
        }
        spec
    }

    /// Whether a route still uses a lease whose proxy has failed, while the server takes that proxy for healthy.
    fn has_failed_lease(&self, route: &Route) -> bool {
        self.leases_in(&route.leases)
            .any(|(_, lease)| lease.has_failed && !lease.is_retired && !lease.status.is_draining)
    }

    /// Returns the lease to create for a request. Unless `wait_seconds` is 0, it waits in the server's queue.
    pub(super) fn build_order(
        &self,
        id: RequestId,
        wait_seconds: i32,
        now: Duration,
    ) -> Option<LeaseOrder> {
        let request = self.requests.get(&id)?;
        let route = self.routes.get(&request.route)?;
        // The first lease of a route takes any proxy, because a failed one is better than none.
        let is_choosy = !route.leases.is_empty() && request.spec.session.is_none();
        let unwanted_proxies = if is_choosy {
            self.failed_proxies.keys().cloned().collect()
        } else {
            Vec::new()
        };
        // A spare lease counts as demand if it enters the queue, or if connections wait for the pace and it is no extra one.
        let is_extra = route.leases.len() >= self.settings.leases_without_extras();
        let is_demand = request.purpose != Purpose::Spare
            || wait_seconds != 0
            || (!is_extra && is_held_back(self, route, now));
        Some(LeaseOrder {
            spec: ProxyLeaseSpec {
                wait_seconds,
                ..request.spec.clone()
            },
            is_spare: !is_demand,
            session_proxy: request.wait.session_proxy.clone(),
            unwanted_proxies,
        })
    }
}
