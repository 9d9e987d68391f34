//! Decides about the connections that wait: each is served, is refused, goes on waiting, or causes a request for a lease.
//!
//! A *route* is the set of leases that the connections of one user name use, and a *request* is its attempt to get one
//! more. A *last resort* is a lease that can carry a connection although something is wrong with its proxy. A *detour* is a
//! session's extra lease for a site that its own exit may not be used for, and a *spare* lease is one that only spreads the
//! connections over more exits.

use std::time::Duration;

use crawl_api::lease::denial::{LeaseDenial, Reason};
use crawl_api::target;

use super::action::Action;
use super::choice::{
    Choice, Fitness, choose_for_retry, choose_kept, compute_fitness, expects_spare_lease,
    lacks_untried_exit,
};
use super::lease::{Lease, LeaseId};
use super::request::{Purpose, Request, RetryCause, Step, WaitingConnection};
use super::route::Route;
use super::state::State;
use crate::destination::Destination;
use crate::refusal::{ForwarderRefusal, RefusalKind};

/// The shortest wait for the first answer of the API, if the connection has no last resort.
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait for the first answer of the API if the connection has a last resort. A retry waits as long for another exit.
pub(super) const SHORT_WAIT: Duration = Duration::from_secs(3);
/// A route stops asking for further leases for a connection once it has this number that are of no use to the connection.
/// It keeps the useless leases meanwhile, so that the server grants other exits.
const MAX_USELESS_LEASES: usize = 3;

/// What happens to a connection that waits.
enum ConnectionVerdict {
    Serve,
    /// Serves it, and decides anew about the other connections of its route.
    ServeAlone,
    Wait,
    Ask(Purpose),
    Refuse(ForwarderRefusal),
}

/// Returns the actions for all waiting connections. Once an action changes a route, its other connections wait for the next
/// round.
pub(super) fn plan_connections(state: &State, now: Duration) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut changed_route = None;
    for (&(route_id, id), connection) in &state.waiting {
        // The connections are sorted by their routes, so it is enough to remember the last route that has changed.
        if changed_route == Some(route_id) {
            continue;
        }
        let Some(route) = state.routes.get(&route_id) else {
            continue;
        };
        match judge(state, route, connection, now) {
            ConnectionVerdict::Serve => actions.push(Action::Serve(route_id, id)),
            ConnectionVerdict::ServeAlone => {
                actions.push(Action::Serve(route_id, id));
                changed_route = Some(route_id);
            },
            ConnectionVerdict::Wait => {},
            ConnectionVerdict::Ask(purpose) => {
                actions.push(Action::Ask(route_id, purpose, connection.to.clone()));
                changed_route = Some(route_id);
            },
            ConnectionVerdict::Refuse(refusal) => {
                actions.push(Action::Refuse(route_id, id, refusal));
            },
        }
    }
    actions
}

/// Decides about one waiting connection.
fn judge(
    state: &State,
    route: &Route,
    connection: &WaitingConnection,
    now: Duration,
) -> ConnectionVerdict {
    let to = &connection.to;
    let waited = now.saturating_sub(connection.since);
    let Some(best) = choose_for_retry(state, route, connection.connection(), now) else {
        return judge_without_lease(state, route, to, waited, now);
    };
    let is_kept = choose_kept(state, route, connection.connection(), now).is_some();
    let verdict = if is_kept && best.fitness.is_good() {
        ConnectionVerdict::Serve
    } else {
        judge_with_lease(state, route, connection, best, now)
    };
    match verdict {
        ConnectionVerdict::Serve | ConnectionVerdict::ServeAlone if !best.has_place => {
            ConnectionVerdict::Wait
        },
        // It may take the last place.
        ConnectionVerdict::Serve if connection.crawl.is_some() => ConnectionVerdict::ServeAlone,
        ConnectionVerdict::Serve
        | ConnectionVerdict::ServeAlone
        | ConnectionVerdict::Wait
        | ConnectionVerdict::Ask(_)
        | ConnectionVerdict::Refuse(_) => verdict,
    }
}

/// Decides whether a connection takes the best lease of its route, or tries to get a better one.
fn judge_with_lease(
    state: &State,
    route: &Route,
    connection: &WaitingConnection,
    best: Choice<'_>,
    now: Duration,
) -> ConnectionVerdict {
    let to = &connection.to;
    let waited = now.saturating_sub(connection.since);
    // If the connection's page has failed through all leases, it waits a little for one that it has not tried.
    let tried = connection.tried.as_deref().unwrap_or_default();
    let needs_untried = waited < SHORT_WAIT && lacks_untried_exit(state, route, tried);
    if !needs_untried
        && let Some(verdict) = judge_by_best_lease(state, route, best, tried, waited, now)
    {
        return verdict;
    }
    // The best lease is only a last resort, so the connection gets it only if no new lease comes soon.
    match find_request(state, route, to, now) {
        Some(request) if needs_untried || prefers_to_wait(state, connection, request, now) => {
            ConnectionVerdict::Wait
        },
        None if may_ask_for_lease(state, route, to, now) => {
            ConnectionVerdict::Ask(purpose_for(state, route, to, now))
        },
        Some(_) | None => ConnectionVerdict::Serve,
    }
}

/// Decides about a connection by the best lease that its route has. Returns `None` if it should try to get a new lease.
fn judge_by_best_lease(
    state: &State,
    route: &Route,
    best: Choice<'_>,
    tried: &[LeaseId],
    waited: Duration,
    now: Duration,
) -> Option<ConnectionVerdict> {
    let settings = &state.settings;
    let verdict = match best.fitness {
        Fitness::Good | Fitness::Borrowed => {
            if !expects_spare_lease(state, route, tried.contains(&best.id), now) {
                ConnectionVerdict::Serve
            } else if best.lease.total_connections == 0 {
                // Each lease gets one connection, and the others wait for the spare lease.
                ConnectionVerdict::ServeAlone
            } else {
                ConnectionVerdict::Wait
            }
        },
        Fitness::Paused if waited >= settings.wait => ConnectionVerdict::Serve,
        Fitness::Paused | Fitness::Offered => ConnectionVerdict::Wait,
        Fitness::Draining | Fitness::OnTrial | Fitness::Avoided | Fitness::Failed => {
            if !settings.requires_own_exit(route) {
                return None;
            }
            ConnectionVerdict::Serve
        },
    };
    Some(verdict)
}

/// Decides about a connection that no lease of its route can carry.
fn judge_without_lease(
    state: &State,
    route: &Route,
    to: &Destination,
    waited: Duration,
    now: Duration,
) -> ConnectionVerdict {
    if let Some(refusal) = refuse_other_host(state, route, to, now) {
        return ConnectionVerdict::Refuse(refusal);
    }
    if let Some(request) = find_request(state, route, to, now) {
        return wait_or_refuse(state, route, request, waited, now);
    }
    if may_ask_for_lease(state, route, to, now) {
        return ConnectionVerdict::Ask(purpose_for(state, route, to, now));
    }
    ConnectionVerdict::Refuse(
        RefusalKind::NoProxyAvailable.because("each new lease has excluded this host"),
    )
}

/// Returns the request with which the route already asks for the lease that this destination needs.
fn find_request<'a>(
    state: &'a State,
    route: &'a Route,
    to: &Destination,
    now: Duration,
) -> Option<&'a Request> {
    state
        .requests_of(route)
        .find(|request| is_for(state, route, request, to, now))
}

fn may_ask_for_lease(state: &State, route: &Route, to: &Destination, now: Duration) -> bool {
    count_useless_leases(state, route, to, now) < MAX_USELESS_LEASES
}

/// Decides about a connection that no lease can carry, and whose route has asked for one.
fn wait_or_refuse(
    state: &State,
    route: &Route,
    request: &Request,
    waited: Duration,
    now: Duration,
) -> ConnectionVerdict {
    let settings = &state.settings;
    // A short --wait must not refuse a connection for which a lease has just been released.
    let extension = if request.wait.expects_slot(now) {
        SHORT_WAIT
    } else {
        Duration::ZERO
    };
    if waited < settings.wait + extension && !request.is_hopeless(settings.wait) {
        return ConnectionVerdict::Wait;
    }
    match state.refusal_for(route, request) {
        Some(refusal) => ConnectionVerdict::Refuse(refusal.clone()),
        None if waited >= settings.wait.max(API_TIMEOUT) => {
            let reason = if request.step == Step::InLine {
                "the lease API has not yet answered for the sites that came first"
            } else {
                "the lease API does not answer"
            };
            ConnectionVerdict::Refuse(RefusalKind::LeaseAPIUnavailable.because(reason))
        },
        None => ConnectionVerdict::Wait,
    }
}

/// Whether a connection that could use a last resort waits for a better lease instead.
fn prefers_to_wait(
    state: &State,
    connection: &WaitingConnection,
    request: &Request,
    now: Duration,
) -> bool {
    let wait = state.settings.wait;
    let asked_for = now.saturating_sub(request.wait.since);
    if request.refusal.is_none() {
        return asked_for < SHORT_WAIT;
    }
    let may_wait = !request.is_hopeless(wait) && now < connection.since + wait;
    match connection.retry {
        None => false,
        Some(RetryCause::ProxyFailed) => {
            may_wait && (asked_for < SHORT_WAIT || has_working_proxy(state, request))
        },
        Some(RetryCause::ProxyUnsuitable) => may_wait && asked_for < SHORT_WAIT,
    }
}

/// Whether one of our leases is on a working proxy that this request could get.
fn has_working_proxy(state: &State, request: &Request) -> bool {
    state.all_leases().any(|(_, route, lease)| {
        let is_of_pool = route.key.selection.pool == request.spec.pool_ref
            && !state.settings.has_other_labels(&request.spec, &route.key);
        let works = lease.is_healthy() && !state.failed_proxies.contains_key(&lease.exit.proxy.uid);
        is_of_pool && works
    })
}

/// The healthy lease of a route that serves all its hosts, as far as cooldowns and target lists allow them.
fn main_lease<'a>(state: &'a State, route: &'a Route, now: Duration) -> Option<&'a Lease> {
    state
        .leases_in(&route.leases)
        .map(|(_, lease)| lease)
        .find(|lease| {
            lease.is_healthy()
                && !lease.is_detour
                && lease.cooldown_end(route.site.as_deref(), now).is_none()
        })
}

/// Returns the refusal for a host that the exit of a route with `site=` may not be used for. Such a route gets no second
/// lease, because all parts of a page must come through one exit.
fn refuse_other_host(
    state: &State,
    route: &Route,
    to: &Destination,
    now: Duration,
) -> Option<ForwarderRefusal> {
    let names_site = route.key.selection.site.is_some();
    if !names_site {
        return None;
    }
    let lease = main_lease(state, route, now)?;
    let host = &to.host;
    let proxy = &lease.exit.proxy.name;
    let is_allowed = (lease.status.allows)(host);
    if !is_allowed {
        let text =
            format!("the target lists of proxy {proxy}, which this site uses, exclude {host}");
        let denial = LeaseDenial::new([Reason::TargetNotAllowed], None);
        return Some(ForwarderRefusal::denied(denial, &text));
    }
    let cooldown_end = lease.cooldown_end(Some(&to.domain), now)?;
    let seconds = cooldown_end.saturating_sub(now).as_secs() + 1;
    let text = format!(
        "proxy {proxy}, which this site uses, is in cooldown for {host} for another {seconds} s"
    );
    let denial = LeaseDenial::new([Reason::InCooldown], Some(Duration::from_secs(seconds)));
    Some(ForwarderRefusal::denied(denial, &text))
}

/// The kind of lease that a route needs for a destination which none of its leases serves well.
fn purpose_for(state: &State, route: &Route, to: &Destination, now: Duration) -> Purpose {
    let had_detour = |(site, until): &(String, Duration)| *site == to.domain && now < *until;
    let needs_detour = route.site.is_none()
        && (main_lease(state, route, now).is_some() || route.detour_sites.iter().any(had_detour));
    let is_other_site = route.site.as_deref() != Some(&to.domain);
    if needs_detour || (is_other_site && route.needs_lease_for(&to.domain)) {
        Purpose::Detour
    } else {
        Purpose::Needed
    }
}

/// Whether a request is for the lease that a connection to this destination needs, so that the connection shares its outcome.
pub(super) fn is_for(
    state: &State,
    route: &Route,
    request: &Request,
    to: &Destination,
    now: Duration,
) -> bool {
    let refusal = request.refusal.as_ref();
    if route.key.selection.site.is_none() && refusal.is_some_and(ForwarderRefusal::is_about_host) {
        return request.to.host == to.host;
    }
    match request.purpose {
        Purpose::Spare => false,
        Purpose::Detour => request.to.domain == to.domain,
        Purpose::Needed | Purpose::Replacement => {
            if purpose_for(state, route, to, now) == Purpose::Needed {
                return true;
            }
            // A site that needs a lease of its own can share a request that has it as its target.
            let requested_site = request.spec.target.as_deref().map(target::domain_of);
            route.needs_lease_for(&to.domain) && requested_site == Some(&to.domain)
        },
    }
}

/// Counts the leases of a route that are of no use for this destination.
fn count_useless_leases(state: &State, route: &Route, to: &Destination, now: Duration) -> usize {
    // Draining leases do not count, because the server grants no further one on their proxies.
    state
        .leases_in(&route.leases)
        .map(|(_, lease)| lease)
        .filter(|lease| !lease.is_retired && !lease.status.is_draining)
        .filter(|lease| lease.only_site().is_none_or(|site| site == to.domain))
        .filter(|lease| match compute_fitness(route, lease, to, now) {
            Some(fitness) => fitness > Fitness::Draining,
            None => lease.site.as_deref() == Some(&to.domain) && !route.key.is_shared(),
        })
        .count()
}
