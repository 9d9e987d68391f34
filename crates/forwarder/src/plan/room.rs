//! Decides which of our leases *gives way*, which means that it is released so that a *waiter* gets its slot. The waiter is
//! one of our own requests for a lease, or another client.
//!
//! A *route* is the set of leases that the connections of one user name use. A *spare* lease is one without which its route
//! can still serve all connections. Spare leases give way to everybody. The others give way when they are idle. A busy one
//! gives way only to this or another forwarder, which will give the slot back. It is first *paused*: new connections avoid
//! it, so that it becomes idle. A lease that is not spare is *needed*. A *shared* route serves one site for all clients
//! without session and site, and can *borrow* the leases of other shared routes.
//!
//! A lease with a download gives way last, and only so that our own connections do not wait for it.

use std::collections::BTreeSet;
use std::time::Duration;

use crawl_api::lease::denial::{EndedBy, Reason};
use crawl_api::lease::{PoolRef, ProxyLeaseSpec};
use crawl_api::target;

use super::action::{Action, Why};
use super::lease::{Lease, LeaseId};
use super::request::{Purpose, Request, Wait, WaiterId};
use super::route::{RequestId, Route, RouteId};
use super::state::State;

/// The time without connections after which a needed lease gives way to a forwarder.
const MIN_IDLE: Duration = Duration::from_millis(200);
/// The time without connections after which a needed lease gives way to other clients, which may never give the slot back.
const MIN_IDLE_FOR_OTHERS: Duration = Duration::from_secs(5);
/// The shortest time for which a lease in use is held before it is paused for a waiter.
const MIN_HOLD_TIME: Duration = Duration::from_millis(500);
/// The shortest `--wait` with which a busy lease gives way. With less, its route would refuse connections before it got the
/// slot back.
const MIN_WAIT_TO_SHARE_SLOT: Duration = Duration::from_secs(5);
/// The length of a pause after which a spare lease is released, even if connections are still open.
const SPARE_PAUSE: Duration = Duration::from_secs(1);
/// The length of a pause after which a needed lease is used again, if its connections have not ended.
pub(super) const NEEDED_PAUSE: Duration = Duration::from_secs(3);
/// The time for which we believe that a session waits for the proxy that it had last. Somebody else may have moved it.
const TRUST_SESSION_PROXY: Duration = Duration::from_secs(8);

/// Somebody who waits, in one form for all kinds.
struct Waiter<'a> {
    id: WaiterId,
    pool: Option<&'a PoolRef>,
    /// This is `None` for the leases of other namespaces, which we cannot see.
    spec: Option<&'a ProxyLeaseSpec>,
    /// The registrable domain of its target.
    site: Option<&'a str>,
    route: Option<RouteId>,
    /// Whether it belongs to a forwarder, which gives the slot back when we wait for it.
    returns_slots: bool,
    /// Whether our own connections need its lease.
    is_needed_here: bool,
    wait: &'a Wait,
}

/// What it costs us if a lease gives way, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cost {
    IdleSpare,
    /// It is idle, and its shared route has no other lease of its own.
    IdleShared,
    BusySpare,
    /// Its site has to use the leases of other sites afterwards.
    BusyBorrower,
    IdleNeeded,
    BusyNeeded,
    /// A crawl keeps it, and may lose its login.
    IdleKept,
}

impl Cost {
    fn describe(self) -> Why {
        match self {
            Self::IdleSpare | Self::BusySpare => "its site has another lease",
            Self::BusyBorrower => "its site can use the leases of other sites",
            Self::IdleShared | Self::IdleNeeded | Self::IdleKept => "it has no connection",
            Self::BusyNeeded => "it is the waiter's turn",
        }
    }
}

/// Orders the leases that could give way. The least one is the best, and an earlier field counts before all later ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReleaseRank {
    /// If we are not sure which exit a session waits for, we try one proxy after the other.
    search_order: usize,
    session_had_other_proxy: bool,
    has_download: bool,
    cost: Cost,
    /// The number of leases on its proxy that were released for this waiter already.
    earlier_releases: usize,
    is_not_paused: bool,
    is_for_other_site: bool,
    open_connections: usize,
    granted_at: Duration,
}

/// How a route could do without a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Alternative {
    OwnLease,
    BorrowedLease,
}

impl<'a> Waiter<'a> {
    fn new(id: WaiterId, spec: &'a ProxyLeaseSpec, returns_slots: bool, wait: &'a Wait) -> Self {
        Self {
            id,
            pool: spec.pool_ref.as_ref(),
            spec: Some(spec),
            site: spec.target.as_deref().map(target::domain_of),
            route: None,
            returns_slots,
            is_needed_here: false,
            wait,
        }
    }

    fn of_request(id: RequestId, request: &'a Request) -> Self {
        let returns_slots = true;
        Self {
            route: Some(request.route),
            is_needed_here: request.purpose != Purpose::Spare,
            ..Self::new(
                WaiterId::Own(id),
                &request.spec,
                returns_slots,
                &request.wait,
            )
        }
    }

    /// Whether it has a session, and waits for that session's exit.
    fn needs_own_exit(&self) -> bool {
        self.wait
            .denial
            .as_ref()
            .is_some_and(|denial| denial.has(Reason::OtherExit))
    }

    /// Whether it waits for the exit of its session, and had another proxy than this lease has.
    fn had_other_proxy(&self, lease: &Lease) -> bool {
        let last_proxy = self.wait.session_proxy.as_ref();
        self.needs_own_exit() && last_proxy.is_some_and(|uid| *uid != lease.exit.proxy.uid)
    }

    fn has_site_of(&self, lease: &Lease) -> bool {
        self.site.is_some() && self.site == lease.site.as_deref()
    }
}

/// Whether the release of some lease could end the wait.
pub(super) fn is_for_release(wait: &Wait) -> bool {
    let mut reasons = wait.denial.iter().flat_map(|denial| &denial.reasons);
    reasons.any(|reason| match reason.ended_by() {
        EndedBy::ReleaseInPool | EndedBy::ReleaseForTarget | EndedBy::AnyRelease => true,
        EndedBy::Time | EndedBy::Recovery | EndedBy::Repair | EndedBy::Nothing => false,
    })
}

/// Everybody who waits for a release, the oldest first.
fn list_waiters(state: &State) -> Vec<Waiter<'_>> {
    let own = state
        .requests
        .iter()
        .map(|(id, request)| Waiter::of_request(*id, request));
    let others = state.other_waiters.iter().map(|(name, other)| {
        let id = WaiterId::Other(name.clone());
        Waiter::new(id, &other.spec, other.returns_slots, &other.wait)
    });
    let tenants = state.waiting_tenants.iter().map(|(pool, wait)| Waiter {
        id: WaiterId::Tenants(pool.clone()),
        pool: Some(pool),
        spec: None,
        site: None,
        route: None,
        returns_slots: false,
        is_needed_here: false,
        wait,
    });
    let all = own.chain(others).chain(tenants);
    let mut waiters: Vec<_> = all.filter(|waiter| is_for_release(waiter.wait)).collect();
    waiters.sort_by_key(|waiter| waiter.wait.since);
    waiters
}

/// Finds one lease for each waiter, and releases or pauses it. Paused leases that nobody needs any more are used again.
pub(super) fn plan_room(state: &State, now: Duration) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut claimed = BTreeSet::new();
    for waiter in list_waiters(state) {
        if waiter.wait.expects_slot(now) || claimed.len() == state.leases.len() {
            continue;
        }
        let Some((id, lease, cost)) = find_cheapest(state, &waiter, &claimed, now) else {
            continue;
        };
        claimed.insert(id);
        let has_had_time = lease.paused_at.is_some_and(|at| now >= at + SPARE_PAUSE);
        match cost {
            Cost::IdleSpare | Cost::IdleShared | Cost::IdleNeeded | Cost::IdleKept => {
                actions.push(Action::GiveWay(id, waiter.id, cost.describe()));
            },
            Cost::BusySpare | Cost::BusyBorrower if has_had_time => {
                actions.push(Action::GiveWay(id, waiter.id, cost.describe()));
            },
            Cost::BusySpare | Cost::BusyBorrower | Cost::BusyNeeded => {
                if lease.paused_at.is_none() {
                    actions.push(Action::Pause(id, waiter.id));
                }
            },
        }
    }
    let unclaimed = state
        .all_leases()
        .filter(|(id, _, lease)| lease.paused_at.is_some() && !claimed.contains(id));
    actions.extend(unclaimed.map(|(id, ..)| Action::Resume(id)));
    actions
}

/// Whether an idle lease of a shared route can give way to this request.
pub(super) fn has_idle_shared_lease(
    state: &State,
    id: RequestId,
    request: &Request,
    now: Duration,
) -> bool {
    let waiter = Waiter::of_request(id, request);
    let cheapest = find_cheapest(state, &waiter, &BTreeSet::new(), now);
    cheapest.is_some_and(|(.., cost)| cost <= Cost::IdleShared)
}

/// Whether the route of a lease has another one that can carry its connections.
pub(super) fn is_spare(state: &State, id: LeaseId, route: &Route, now: Duration) -> bool {
    find_alternative(state, id, route, &BTreeSet::new(), now) == Some(Alternative::OwnLease)
}

/// Whether a lease is on a proxy that a lease for this pool could get. Without a pool, that is any proxy of our namespace.
pub(super) fn is_candidate(
    state: &State,
    pool: Option<&PoolRef>,
    route: &Route,
    lease: &Lease,
) -> bool {
    if let (Some(wanted), Some(own)) = (pool, &route.key.selection.pool) {
        return wanted == own;
    }
    let namespace = pool.and_then(|pool| pool.namespace.as_ref());
    *namespace.unwrap_or(&state.settings.namespace) == lease.exit.proxy.namespace
}

/// Returns the lease that should give way to this waiter. Those in `claimed` already give way to older waiters.
fn find_cheapest<'a>(
    state: &'a State,
    waiter: &Waiter<'_>,
    claimed: &BTreeSet<LeaseId>,
    now: Duration,
) -> Option<(LeaseId, &'a Lease, Cost)> {
    let in_the_way = state.all_leases().filter(|(id, route, lease)| {
        !claimed.contains(id) && is_in_the_way(state, waiter, route, lease, now)
    });
    let costs = in_the_way.filter_map(|(id, route, lease)| {
        if route.is_kept(id) {
            let is_idle_enough = lease.idle_for(now)? >= min_idle_of_kept(state, waiter, route, id);
            return is_idle_enough.then_some((id, lease, Cost::IdleKept));
        }
        let alternative = find_alternative(state, id, route, claimed, now);
        let cost = compute_cost(state, waiter, route, lease, alternative, now)?;
        Some((id, lease, cost))
    });
    costs.min_by_key(|(_, lease, cost)| {
        let earlier_releases = waiter
            .wait
            .freed_proxies
            .iter()
            .filter(|uid| **uid == lease.exit.proxy.uid)
            .count();
        ReleaseRank {
            search_order: if waiter.needs_own_exit() {
                earlier_releases
            } else {
                0
            },
            session_had_other_proxy: waiter.had_other_proxy(lease),
            has_download: lease.has_download,
            cost: *cost,
            earlier_releases,
            is_not_paused: lease.paused_at.is_none(),
            is_for_other_site: !waiter.has_site_of(lease),
            open_connections: lease.open_connections,
            granted_at: lease.granted_at,
        }
    })
}

/// Returns the time without connections after which a lease that a crawl keeps gives way to this waiter.
fn min_idle_of_kept(state: &State, waiter: &Waiter<'_>, route: &Route, id: LeaseId) -> Duration {
    let waiting_route = waiter.route.and_then(|id| state.routes.get(&id));
    let Some(waiting_route) = waiting_route.filter(|_| waiter.is_needed_here) else {
        return state.settings.release_after;
    };
    // A program should not wait for a lease that it holds idle itself.
    let mut keepers = route.keepers_of(id);
    if keepers.all(|name| waiting_route.crawls.contains_key(name)) {
        MIN_IDLE
    } else {
        MIN_IDLE_FOR_OTHERS
    }
}

/// Whether the waiter may get a proxy if this lease ends.
fn is_in_the_way(
    state: &State,
    waiter: &Waiter<'_>,
    route: &Route,
    lease: &Lease,
    now: Duration,
) -> bool {
    let is_own = waiter.route == Some(route.id);
    if !lease.is_in_contact || (lease.has_download && !waiter.is_needed_here) {
        return false;
    }
    let is_other_client = waiter.route.is_none();
    if is_other_client && is_shared_out_by_server(route, lease, now) {
        return false;
    }
    if waiter.wait.is_for_quota() {
        // Any lease of another route frees the quota. A session's main lease may also make room for the session's extra
        // lease for one site.
        return !is_own || (route.site.is_none() && lease.is_healthy());
    }
    holds_wanted_slot(waiter, route, lease)
        && !is_proxy_unwanted(state, waiter, lease, now)
        && can_use_proxy(state, waiter, route, lease, now)
}

/// Whether a lease belongs to an active crawl that uses `/turn`. Such a crawl keeps offering its exits to the server,
/// which itself passes them on to other clients.
fn is_shared_out_by_server(route: &Route, lease: &Lease, now: Duration) -> bool {
    let is_in_use = lease
        .idle_for(now)
        .is_none_or(|idle| idle < MIN_IDLE_FOR_OTHERS);
    route.is_reported_crawl() && lease.status.can_rotate && is_in_use
}

/// Whether a lease counts towards the limit that makes the waiter wait. A route gives up a lease for its own request only
/// if that is for another site, which needs a lease of its own.
fn holds_wanted_slot(waiter: &Waiter<'_>, route: &Route, lease: &Lease) -> bool {
    let is_same_site = waiter.has_site_of(lease);
    let counts_towards_limit = waiter.wait.is_ended_by(EndedBy::ReleaseInPool)
        || (waiter.wait.is_ended_by(EndedBy::ReleaseForTarget) && is_same_site);
    if !counts_towards_limit {
        return false;
    }
    if waiter.route != Some(route.id) {
        return true;
    }
    !is_same_site && waiter.site.is_some_and(|site| route.needs_lease_for(site))
}

/// Whether the waiter has no use for the proxy of a lease, because it is draining or failing, or is not that of its session.
fn is_proxy_unwanted(state: &State, waiter: &Waiter<'_>, lease: &Lease, now: Duration) -> bool {
    let wants_other_proxy =
        waiter.had_other_proxy(lease) && now < waiter.wait.since + TRUST_SESSION_PROXY;
    let waiting_route = waiter.route.and_then(|id| state.routes.get(&id));
    let is_avoided = waiting_route.is_some_and(|waiting| {
        lease.has_failed || waiting.avoids(&lease.exit.proxy.uid, None, now)
    });
    lease.status.is_draining || wants_other_proxy || is_avoided
}

/// Whether the server could give the proxy of a lease to the waiter, as far as pool, cooldowns and spec say.
fn can_use_proxy(
    state: &State,
    waiter: &Waiter<'_>,
    route: &Route,
    lease: &Lease,
    now: Duration,
) -> bool {
    let fits_spec = |spec: &ProxyLeaseSpec| {
        let host = spec.target.as_deref();
        spec.schemes.contains(&lease.status.scheme)
            && !state.settings.has_other_labels(spec, &route.key)
            && host.is_none_or(|host| (lease.status.allows)(host))
    };
    is_candidate(state, waiter.pool, route, lease)
        && lease.cooldown_end(waiter.site, now).is_none()
        && waiter.spec.is_none_or(fits_spec)
}

/// Returns how a route could do without this lease and those in `claimed`.
fn find_alternative(
    state: &State,
    id: LeaseId,
    route: &Route,
    claimed: &BTreeSet<LeaseId>,
    now: Duration,
) -> Option<Alternative> {
    if !state.settings.spreads(&route.key) || route.is_kept(id) {
        return None;
    }
    let stays = |other_id: LeaseId, other: &Lease| {
        let leaves = other_id == id || claimed.contains(&other_id);
        if leaves || !other.is_healthy() || other.is_detour {
            return false;
        }
        other.cooldown_end(route.site.as_deref(), now).is_none()
            && !route.avoids(&other.exit.proxy.uid, None, now)
    };
    let mut own = state.leases_in(&route.leases);
    if own.any(|(id, other)| stays(id, other)) {
        return Some(Alternative::OwnLease);
    }
    let can_borrow = route.may_borrow()
        && state.all_leases().any(|(id, owner, other)| {
            owner.key.selection == route.key.selection && stays(id, other)
        });
    can_borrow.then_some(Alternative::BorrowedLease)
}

/// Returns what it costs us if this lease gives way. Returns `None` if the lease does not give way to this waiter now.
fn compute_cost(
    state: &State,
    waiter: &Waiter<'_>,
    route: &Route,
    lease: &Lease,
    mut alternative: Option<Alternative>,
    now: Duration,
) -> Option<Cost> {
    // If the waiter is for the same site, borrowing is no alternative, because it would get around that site's limit.
    if alternative == Some(Alternative::BorrowedLease) && waiter.has_site_of(lease) {
        alternative = None;
    }
    if let Some(idle) = lease.idle_for(now) {
        if alternative == Some(Alternative::OwnLease) {
            return Some(Cost::IdleSpare);
        }
        let is_small_loss = waiter.returns_slots || alternative.is_some();
        let is_idle_enough = if is_small_loss {
            idle >= MIN_IDLE || lease.paused_at.is_some()
        } else {
            idle >= MIN_IDLE_FOR_OTHERS
        };
        if is_idle_enough {
            return Some(if route.key.is_shared() {
                Cost::IdleShared
            } else {
                Cost::IdleNeeded
            });
        }
    }
    // The lease has connections, or has had one so recently that it counts as busy.
    match alternative {
        // The waiter's session probably wants another proxy, so this lease's open tunnels are not put at risk for it.
        Some(_) if waiter.had_other_proxy(lease) => None,
        Some(Alternative::OwnLease) => Some(Cost::BusySpare),
        Some(Alternative::BorrowedLease) => Some(Cost::BusyBorrower),
        None => {
            let may_pause = match lease.paused_at {
                Some(at) => now < at + NEEDED_PAUSE,
                None => now >= (lease.granted_at + MIN_HOLD_TIME).max(lease.next_pause),
            };
            let can_share = waiter.returns_slots && state.settings.wait >= MIN_WAIT_TO_SHARE_SLOT;
            (can_share && may_pause && lease.is_healthy()).then_some(Cost::BusyNeeded)
        },
    }
}
