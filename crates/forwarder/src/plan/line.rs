//! Limits how many requests for leases are at the server at a time.
//!
//! In a crawl of many sites, each site has its own *route*, which is its set of leases. The requests for their first leases
//! wait in a *line* in the forwarder, and only a few of them are at the server. So the crawl slows down with a slow API,
//! instead of sending more requests than the API can answer in time.
//!
//! In a full pool, the requests at the head of the line wait in the server's queue. The Python client instead waits until
//! it has released a lease itself, which saves one API call for each lease. But with the queue, the forwarder need not count
//! the pool's slots, and other clients and the autoscaler see it wait.
//!
//! A *create* is the API call that creates a lease. A route may *borrow* the leases of other sites if it gets none itself.
//!
//! The answers also show which limit holds a crawl back, such as a full pool or a slow API. This module names that
//! `Bottleneck` for the log of the client.

use std::collections::HashMap;
use std::time::Duration;

use crawl_api::lease::denial::{EndedBy, LeaseDenial};

use super::action::Action;
use super::lease::Bottleneck;
use super::request::{Line, Purpose, Request, Step};
use super::route::{RequestId, Route, RouteId, RouteKey};
use super::state::State;
use crate::refusal::ForwarderRefusal;

/// The most lease requests for one pool that are at the server at a time. Smaller crawls need no line.
pub(super) const MAX_UNDER_WAY: usize = 32;
/// The time after a denial for which a pool counts as full.
const FULL_TIME: Duration = Duration::from_secs(10);
/// The time for the answer to a create above which the API counts as the limit of a crawl.
const SLOW_ANSWER: Duration = Duration::from_secs(1);

/// Whether the pool would deny a lease for any site, until some lease is released.
fn is_pool_full(denial: &LeaseDenial) -> bool {
    let depends_on_site = denial
        .reasons
        .iter()
        .any(|it| matches!(it.ended_by(), EndedBy::Time | EndedBy::ReleaseForTarget));
    denial.is_ended_by(EndedBy::ReleaseInPool) && !depends_on_site
}

/// Returns the server's answer that the pool is full, unless that is older than [`FULL_TIME`].
fn recent_denial(line: &Line, now: Duration) -> Option<&ForwarderRefusal> {
    let (refusal, at) = line.full.as_ref()?;
    (now < *at + FULL_TIME).then_some(refusal)
}

/// Whether a request counts towards [`MAX_UNDER_WAY`], because it waits only for the API or for a slot. A request that waits
/// for a cooldown must not hold up the line.
fn is_under_way(request: &Request) -> bool {
    let wait = &request.wait;
    request.step == Step::Asking
        || wait.is_for_quota()
        || wait.denial.as_ref().is_some_and(is_pool_full)
}

/// Lets the oldest requests leave the line, until each pool has [`MAX_UNDER_WAY`] at the server.
pub(super) fn plan_line(state: &State) -> Vec<Action> {
    let selection = |it: &Request| Some(&state.routes.get(&it.route)?.key.selection);
    let mut under_way: HashMap<_, usize> = HashMap::new();
    for request in state.requests.values().filter(|it| is_under_way(it)) {
        *under_way.entry(selection(request)).or_default() += 1;
    }
    let mut actions = Vec::new();
    for (id, request) in &state.requests {
        if request.step == Step::InLine {
            let count = under_way.entry(selection(request)).or_default();
            *count += 1;
            if *count <= MAX_UNDER_WAY {
                actions.push(Action::LeaveLine(*id));
            }
        }
    }
    actions
}

impl State {
    /// Whether there are enough routes without session and site to need a line.
    pub(super) fn has_many_sites(&self) -> bool {
        self.routes.len() - self.sessions > MAX_UNDER_WAY
    }

    /// Returns what the server would answer to a create of this route, if its pool is known to be full. A route that may
    /// borrow has to ask all the same, because only the server knows whether its site is blocked.
    pub(super) fn known_denial(&self, route: &Route, now: Duration) -> Option<&ForwarderRefusal> {
        let refusal = recent_denial(self.lines.get(&route.key.selection)?, now)?;
        let may_queue = route.is_reported_crawl() && !self.settings.wait.is_zero();
        (may_queue && self.has_many_sites()).then_some(refusal)
    }

    /// Keeps the requests of a route in the line until this time, because a client of `/turn` asks again after `--wait`.
    /// Otherwise the requests at the head of a long line would all be cancelled just before their grants.
    pub(super) fn keep_place(&mut self, route: RouteId, until: Duration) {
        let asks_again = self
            .routes
            .get(&route)
            .is_some_and(Route::is_reported_crawl);
        if asks_again && self.has_many_sites() {
            for request in self.requests.values_mut().filter(|it| it.route == route) {
                request.wanted_until = until;
            }
        }
    }

    /// Whether the route has asked for a lease, and the server has not answered yet.
    pub(crate) fn awaits_server(&self, key: &RouteKey) -> bool {
        let route = self.route_ids.get(key).and_then(|id| self.routes.get(id));
        route.is_some_and(|route| {
            self.requests_of(route).any(|request| {
                matches!(request.step, Step::InLine | Step::Asking)
                    && self.refusal_for(route, request).is_none()
            })
        })
    }

    /// Returns why a request has no lease yet. A request in the line has not asked the server, so it has the refusal of one
    /// that is ahead of it.
    pub(super) fn refusal_for<'a>(
        &'a self,
        route: &Route,
        request: &'a Request,
    ) -> Option<&'a ForwarderRefusal> {
        if request.step != Step::InLine {
            return request.refusal.as_ref();
        }
        let is_ahead = |other: &&Request| {
            let owner = self.routes.get(&other.route);
            is_under_way(other) && owner.is_some_and(|it| it.key.selection == route.key.selection)
        };
        self.requests
            .values()
            .filter(is_ahead)
            .find_map(|it| it.refusal.as_ref())
    }

    /// Records whether the server's answer to a request shows a full pool or a slow API. Without a refusal, the answer is a
    /// grant. Returns the limit that has delayed the request, if any.
    pub(super) fn update_line(
        &mut self,
        id: RequestId,
        refusal: Option<&ForwarderRefusal>,
        now: Duration,
    ) -> Option<Bottleneck> {
        let request = self.requests.get(&id)?;
        let key = &self.routes.get(&request.route)?.key;
        if !key.is_shared() {
            // A route with a session or a site has no line, so there is nothing to record.
            return bottleneck_of(request);
        }
        if request.purpose != Purpose::Needed {
            return None;
        }
        let line = self.lines.entry(key.selection.clone()).or_default();
        if request.step == Step::Asking {
            record_create(line, request, refusal, now);
        }
        // The leases that wait for a full pool can use up a quota, which is then not the real limit.
        let fills_quota = request.wait.is_for_quota() && recent_denial(line, now).is_some();
        if line.is_api_slow {
            Some(Bottleneck::LeaseApi)
        } else if fills_quota {
            Some(Bottleneck::Slots)
        } else {
            // Without a session, leases rotate and soon free an exit, so maxLeasesPerTarget is not worth naming.
            bottleneck_of(request).filter(|it| *it != Bottleneck::LeasesPerTarget)
        }
    }
}

/// Records how long the answer to the create of a request has taken, and whether it says that the pool is full.
fn record_create(
    line: &mut Line,
    request: &Request,
    refusal: Option<&ForwarderRefusal>,
    now: Duration,
) {
    line.is_api_slow = now >= request.asked_at + SLOW_ANSWER;
    if let Some(refusal) = refusal
        && refusal.denial.as_ref().is_some_and(is_pool_full)
    {
        line.full = Some((refusal.clone(), now));
    }
}

/// Returns the quota or the pool's setting that has made the server deny this lease.
fn bottleneck_of(request: &Request) -> Option<Bottleneck> {
    let denial = request.wait.denial.as_ref()?;
    if is_pool_full(denial) {
        Some(Bottleneck::Slots)
    } else if request.wait.is_for_quota() {
        request.refusal.clone().map(Bottleneck::Quota)
    } else {
        let is_site_full = denial.is_ended_by(EndedBy::ReleaseForTarget);
        is_site_full.then_some(Bottleneck::LeasesPerTarget)
    }
}
