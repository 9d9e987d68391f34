//! Everything that the forwarder's decisions depend on, except the time.
//!
//! A *route* is the set of leases that the connections of one user name use, and a *request* is its attempt to get one
//! more. A *waiter* is anybody who waits for a proxy, and *tenants* are the other namespaces that use a pool. `Config`
//! describes the settings.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::{PoolRef, ProxyLeaseSpec, SessionPolicy};

use super::lease::{ExitIdentity, Lease, LeaseId};
use super::request::{ConnectionId, Line, OtherWaiter, Request, Wait, WaiterId, WaitingConnection};
use super::route::{LimitedSites, RequestId, Route, RouteId, RouteKey, Visit};
use crate::user::Selection;

/// The part of the configuration that decisions depend on.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The namespace of the leases.
    pub(crate) namespace: String,
    /// What leases ask for, before a user name has changed pool, session and target.
    pub(crate) lease: ProxyLeaseSpec,
    /// How long a connection may wait.
    pub(crate) wait: Duration,
    /// A lease without connections is released after this time.
    pub(crate) release_after: Duration,
    /// The most leases of a site, for clients with neither a session nor a site in their user name.
    pub(crate) leases_per_site: usize,
    /// The higher limit that applies while connections wait for the site's pace.
    pub(crate) leases_per_paced_site: usize,
    /// That limit including the *extra* leases, which take only free exits.
    pub(crate) leases_with_extras: usize,
    /// The random beginning of each `spec.crawl.id`. Without it, no lease offers its exit.
    pub(crate) crawl_prefix: Option<String>,
    /// The most routes with a session or a site.
    pub(crate) max_sessions: usize,
    /// Whether each connection without a session gets the next exit (`--rotate`). This is not the exchange of exits
    /// with the server, which `crawl_prefix` allows.
    pub(crate) rotates: bool,
}

impl Settings {
    /// Whether a route has several equal leases, and spreads its connections over them.
    pub(super) fn spreads(&self, key: &RouteKey) -> bool {
        key.is_shared() || (self.rotates && key.selection.session.is_none())
    }

    /// The most leases that a site gets, apart from the extra ones that take only free exits.
    pub(super) fn leases_without_extras(&self) -> usize {
        self.leases_per_paced_site.max(self.leases_per_site)
    }

    /// Whether the session of a route accepts no other exit than its own.
    pub(super) fn requires_own_exit(&self, route: &Route) -> bool {
        route.has_session() && self.lease.session_policy == Some(SessionPolicy::Required)
    }

    /// Whether the forwarder's selector applies to a user name. Only a pool of our own namespace can replace it, and only if the
    /// forwarder has no pool.
    pub(super) fn keeps_selector(&self, selection: &Selection) -> bool {
        let names_own_pool = (selection.pool.as_ref()).is_some_and(|pool| pool.namespace.is_none());
        selection.labels.is_empty() && (!names_own_pool || self.lease.pool_ref.is_some())
    }

    /// Whether the lease in `spec` can get none of a route's proxies, because the two select different values of a label.
    pub(super) fn has_other_labels(&self, spec: &ProxyLeaseSpec, key: &RouteKey) -> bool {
        fn labels_of(spec: &ProxyLeaseSpec) -> Option<&BTreeMap<String, String>> {
            spec.selector.as_ref()?.match_labels.as_ref()
        }
        let defaults = labels_of(&self.lease).filter(|_| self.keeps_selector(&key.selection));
        let own = defaults.unwrap_or(&key.selection.labels);
        let mut wanted = labels_of(spec).into_iter().flatten();
        wanted.any(|(label, value)| own.get(label).is_some_and(|own| own != value))
    }

    /// Leaves out our own namespace, so that both spellings of a pool are equal.
    pub(crate) fn normalize(&self, pool: &mut Option<PoolRef>) {
        if let Some(pool) = pool {
            pool.namespace.take_if(|name| *name == self.namespace);
        }
    }
}

/// The routes and their leases, and all who wait. The maps that decisions iterate over are sorted, so that equal states
/// lead to equal plans.
pub(crate) struct State {
    pub(super) settings: Settings,
    pub(super) routes: BTreeMap<RouteId, Route>,
    /// The ID of each of `routes`, by its key.
    pub(super) route_ids: HashMap<Arc<RouteKey>, RouteId>,
    /// The number of routes with a session or a site.
    pub(super) sessions: usize,
    /// Each lease, with the route that has asked for it.
    pub(super) leases: BTreeMap<LeaseId, (RouteId, Lease)>,
    pub(super) requests: BTreeMap<RequestId, Request>,
    /// What the requests have found out about each pool.
    pub(super) lines: HashMap<Selection, Line>,
    /// The connections that wait for a lease. Those of one route are adjacent, in the order in which they are served.
    pub(super) waiting: BTreeMap<(RouteId, ConnectionId), WaitingConnection>,
    /// The waiting leases of other clients, by their names.
    pub(super) other_waiters: BTreeMap<String, OtherWaiter>,
    /// The next dry run for one of `other_waiters` may begin at this time.
    pub(super) next_other_check: Duration,
    /// The pools for which leases of other namespaces wait.
    pub(super) waiting_tenants: Vec<(PoolRef, Wait)>,
    /// The pools in which we are not allowed to see who waits.
    pub(super) hidden_pools: Vec<PoolRef>,
    /// The sites with a ceiling or a block, for each pool that has a route.
    pub(super) limited_sites: HashMap<Option<PoolRef>, LimitedSites>,
    /// The uids of proxies that have failed, and until when new leases avoid them.
    pub(super) failed_proxies: BTreeMap<String, Duration>,
    /// The last exits of sessions whose routes were forgotten, and when that happened.
    pub(super) past_sessions: HashMap<Arc<RouteKey>, (Arc<ExitIdentity>, Duration)>,
    /// The exit and the site of the latest connection from each client port.
    pub(super) client_ports: HashMap<u16, Arc<Visit>>,
    last_number: u64,
}

impl State {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            routes: BTreeMap::new(),
            route_ids: HashMap::new(),
            sessions: 0,
            leases: BTreeMap::new(),
            requests: BTreeMap::new(),
            lines: HashMap::new(),
            waiting: BTreeMap::new(),
            other_waiters: BTreeMap::new(),
            next_other_check: Duration::ZERO,
            waiting_tenants: Vec::new(),
            hidden_pools: Vec::new(),
            limited_sites: HashMap::new(),
            failed_proxies: BTreeMap::new(),
            past_sessions: HashMap::new(),
            client_ports: HashMap::new(),
            last_number: 0,
        }
    }

    /// Returns a number that is greater than all earlier ones, for IDs and for the order of connections.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn lease_mut(&mut self, id: LeaseId) -> Option<&mut Lease> {
        self.leases.get_mut(&id).map(|(_, lease)| lease)
    }

    /// Returns the leases with these IDs, as far as they still exist.
    pub(super) fn leases_in<'a>(
        &'a self,
        ids: &'a [LeaseId],
    ) -> impl Iterator<Item = (LeaseId, &'a Lease)> {
        ids.iter()
            .filter_map(|id| Some((*id, &self.leases.get(id)?.1)))
    }

    /// All leases, each with the route that has asked for it.
    pub(super) fn all_leases(&self) -> impl Iterator<Item = (LeaseId, &Route, &Lease)> {
        self.leases
            .iter()
            .filter_map(|(id, (route, lease))| Some((*id, self.routes.get(route)?, lease)))
    }

    pub(super) fn requests_of<'a>(&'a self, route: &'a Route) -> impl Iterator<Item = &'a Request> {
        route.requests.iter().filter_map(|id| self.requests.get(id))
    }

    /// The waiting connections of a route, in the order in which they are served.
    pub(super) fn waiting_in(&self, route: RouteId) -> impl Iterator<Item = &WaitingConnection> {
        let all = (route, ConnectionId::MIN)..=(route, ConnectionId::MAX);
        self.waiting.range(all).map(|(_, connection)| connection)
    }

    pub(super) fn wait_mut(&mut self, waiter: &WaiterId) -> Option<&mut Wait> {
        match waiter {
            WaiterId::Own(id) => Some(&mut self.requests.get_mut(id)?.wait),
            WaiterId::Other(name) => Some(&mut self.other_waiters.get_mut(name)?.wait),
            WaiterId::Tenants(pool) => self
                .waiting_tenants
                .iter_mut()
                .find(|(awaited, _)| awaited == pool)
                .map(|(_, wait)| wait),
        }
    }

    /// Whether the next decision may be due soon, because somebody waits.
    pub(crate) fn has_waiters(&self) -> bool {
        let has_requests = !(self.requests.is_empty() && self.other_waiters.is_empty());
        has_requests
            || !self.waiting.is_empty()
            || self.leases.values().any(|(_, lease)| lease.is_emptying())
    }

    pub(crate) fn held_leases(&self) -> usize {
        self.leases.len()
    }

    pub(crate) fn waiting_connections(&self) -> usize {
        self.waiting.len()
    }

    /// The pools whose demand matters, because we hold several leases there or have recently given some up.
    pub(crate) fn pools_to_observe(&self) -> Vec<PoolRef> {
        let mut pools = self.count_spread_leases_by_pool();
        // A contested pool is observed however few leases we have there. It is removed here so that it is listed only once.
        let is_contested = |pool: &PoolRef| self.waiting_tenants.iter().any(|(own, _)| own == pool);
        pools.retain(|(pool, leases)| *leases > 1 && !is_contested(pool));
        let contested = self.waiting_tenants.iter().map(|(pool, _)| pool);
        pools
            .into_iter()
            .map(|(pool, _)| pool)
            .chain(contested)
            .cloned()
            .collect()
    }

    /// Counts for each pool the leases of the routes that spread their connections. A crawl whose clients take turns is
    /// left out, because the server shares out its leases itself.
    fn count_spread_leases_by_pool(&self) -> Vec<(&PoolRef, usize)> {
        let mut pools: Vec<(&PoolRef, usize)> = Vec::new();
        let routes = self.routes.values().filter(|it| !it.is_reported_crawl());
        for route in routes.filter(|route| self.settings.spreads(&route.key)) {
            let Some(pool) = &route.key.selection.pool else {
                continue;
            };
            match pools.iter_mut().find(|(counted, _)| *counted == pool) {
                Some((_, leases)) => *leases += route.leases.len(),
                None => pools.push((pool, route.leases.len())),
            }
        }
        pools
    }
}
