//! Chooses the best lease for a connection, and decides whether a route should have more leases to choose from.
//!
//! A *route* is the set of leases that the connections of one user name use. It *spreads* if it has several equal leases,
//! and a *spare* lease is one that it takes only to spread further. A *detour* is a session's extra lease for a site that
//! its own exit may not be used for. A *turn* is the moment at which a lease's pace allows a request. A *reported crawl* is
//! a route without session and site whose clients use `/turn`.
//!
//! A learned rate and `maxLeasesPerTarget` apply only to the site that a lease was taken for. So they cover neither the
//! other hosts of a page, nor a connection that has to use the lease of another site in a full pool.

use std::time::Duration;

use super::connections::API_TIMEOUT;
use super::lease::{Lease, LeaseId, OfferStep};
use super::request::{Connection, Purpose, Step};
use super::route::Route;
use super::state::State;
use crate::destination::Destination;

/// The time after a connection in which its route asks for spare leases. It is also a new page's longest wait for one.
const GROWTH_TIME: Duration = Duration::from_secs(1);
/// The longer wait that a retry accepts in order to avoid one doubt about an exit (see [`count_doubts`]).
const RETRY_PATIENCE: Duration = Duration::from_secs(5);
/// The wait that is expected for a place on a lease.
const PLACE_WAIT: Duration = Duration::from_secs(1);
/// The doubts about a lease that backs off. They put it after all leases that work, even if those have been tried.
const DOUBTS_OF_BACKOFF: u32 = 5;
/// The time after a refusal in which other exits are preferred, until the retry has shown whether the exit was at fault.
const DOUBT_TIME: Duration = Duration::from_secs(1);

/// How well a lease suits a connection, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fitness {
    Good,
    /// The lease works, but was taken for another site, so `maxLeasesPerTarget` counts it for that site.
    Borrowed,
    /// It has offered its exit to the server and may have lost it already, so connections wait for the answer.
    Offered,
    /// It is about to be released for somebody who waits, or to offer its exit.
    Paused,
    /// Its proxy is unhealthy or being drained. This and the worse ones are *last resorts*, which serve while no other is
    /// free.
    Draining,
    /// The server has granted a failed exit in order to test it. It has not worked yet, and the connection could not be
    /// retried.
    OnTrial,
    /// Its proxy has recently failed to reach this destination.
    Avoided,
    /// The last attempt to connect to its proxy has failed.
    Failed,
}

impl Fitness {
    pub(super) fn is_good(self) -> bool {
        self <= Self::Borrowed
    }
}

/// Returns how well a lease suits a connection to this destination. Returns `None` if the lease must not carry the
/// connection at all.
pub(super) fn compute_fitness(
    route: &Route,
    lease: &Lease,
    to: &Destination,
    now: Duration,
) -> Option<Fitness> {
    let is_for_other_site = lease.only_site().is_some_and(|site| site != to.domain)
        || (!lease.is_for_site_of(to) && route.needs_lease_for(&to.domain));
    let is_in_cooldown = lease.cooldown_end(Some(&to.domain), now).is_some()
        || lease.cooldown_end(route.site.as_deref(), now).is_some();
    let is_excluded = lease.is_retired || is_for_other_site || is_in_cooldown;
    if is_excluded || !(lease.status.allows)(&to.host) {
        None
    } else if lease.offer == Some(OfferStep::Sent) {
        Some(Fitness::Offered)
    } else if lease.has_failed {
        Some(Fitness::Failed)
    } else if route.avoids(&lease.exit.proxy.uid, Some(&to.target), now) {
        Some(Fitness::Avoided)
    } else if lease.status.is_draining {
        Some(Fitness::Draining)
    } else if lease.paused_at.is_some() || lease.is_emptying() {
        Some(Fitness::Paused)
    } else {
        Some(Fitness::Good)
    }
}

/// The best lease of a route for a connection.
#[derive(Clone, Copy)]
pub(super) struct Choice<'a> {
    pub(super) id: LeaseId,
    pub(super) lease: &'a Lease,
    pub(super) fitness: Fitness,
    /// Whether the connection's crawl may send a further request through it.
    pub(super) has_place: bool,
}

/// Orders the leases for a connection. The least one is the best, and an earlier field counts before all later ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    fitness: Fitness,
    /// The wait for a place and a turn, and [`RETRY_PATIENCE`] for each doubt about the exit.
    wait: Duration,
    /// Whether another crawl keeps it, and so has no other lease.
    is_kept: bool,
    /// Whether its exit has just been refused.
    is_in_doubt: bool,
    /// Whether it is the main lease of a route that does not spread, which comes after a detour for the site.
    is_main: bool,
    /// The number of its open connections.
    load: usize,
    /// Decides between leases that are equal in all else, by their age or by their last use.
    order: u64,
}

/// Orders the leases of a route that spreads. The least one is the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// It is a good lease on the exit that the connection prefers.
    Preferred,
    Ranked(Rank),
}

/// Returns the best lease of a route for a new connection.
///
/// A route that spreads its connections takes the lease whose pace allows the connection first. Among equal ones it takes
/// the least busy one, and then the one that it has not used for the longest time. With rotation it does not matter how
/// busy they are. A session stays on its detour for a site, and other routes use their latest lease.
pub(super) fn choose<'a>(
    state: &'a State,
    route: &'a Route,
    to: &Destination,
    now: Duration,
) -> Option<Choice<'a>> {
    let any_port = 0;
    choose_for_retry(state, route, Connection::new(to, any_port), now)
}

/// Returns the best lease for a connection whose page may already have failed through some leases.
pub(super) fn choose_for_retry<'a>(
    state: &'a State,
    route: &'a Route,
    connection: Connection<'_>,
    now: Duration,
) -> Option<Choice<'a>> {
    if let Some(kept) = choose_kept(state, route, connection, now) {
        return Some(kept);
    }
    let choice_of = |(id, lease): (LeaseId, &'a Lease), at_best: Fitness| {
        Some(Choice {
            id,
            lease,
            fitness: compute_fitness_for(route, lease, connection, now)?.max(at_best),
            has_place: route.has_place(id, lease, connection, now),
        })
    };
    let own = state
        .leases_in(&route.leases)
        .filter_map(|lease| choice_of(lease, Fitness::Good));
    let borrowed = state
        .leases_in(&route.borrowed)
        .filter_map(|lease| choice_of(lease, Fitness::Borrowed));
    let choices = own.chain(borrowed);
    if state.settings.spreads(&route.key) {
        choices.min_by_key(|choice| rank_for_spreading(state, route, choice, connection, now))
    } else {
        choices.min_by_key(rank_for_staying)
    }
}

/// Returns the lease that the crawl of a connection keeps, unless the connection cannot use it. The crawl stays even on a
/// proxy that the server calls unhealthy, because all proxies of its vendor may be down for a moment.
pub(super) fn choose_kept<'a>(
    state: &'a State,
    route: &Route,
    connection: Connection<'_>,
    now: Duration,
) -> Option<Choice<'a>> {
    let id = route.kept_lease_for(connection)?;
    let (_, lease) = state.leases.get(&id)?;
    let fitness = match compute_fitness(route, lease, connection.to, now)? {
        Fitness::Offered => Fitness::Offered,
        // A client of `/turn` compares exits before it moves, whereas no other client could leave a dead proxy.
        Fitness::Avoided | Fitness::Failed if connection.tried.is_none() => return None,
        Fitness::Good
        | Fitness::Borrowed
        | Fitness::Paused
        | Fitness::Draining
        | Fitness::OnTrial
        | Fitness::Avoided
        | Fitness::Failed => Fitness::Good,
    };
    Some(Choice {
        id,
        lease,
        fitness,
        has_place: route.has_place(id, lease, connection, now),
    })
}

/// Like [`compute_fitness`], but it also keeps a connection that cannot be retried away from an exit that is on trial.
fn compute_fitness_for(
    route: &Route,
    lease: &Lease,
    connection: Connection<'_>,
    now: Duration,
) -> Option<Fitness> {
    let fitness = compute_fitness(route, lease, connection.to, now)?;
    let is_untested = lease.status.is_on_trial && !lease.has_worked;
    if is_untested && !connection.can_retry && fitness != Fitness::Offered {
        return Some(fitness.max(Fitness::OnTrial));
    }
    Some(fitness)
}

/// Ranks a lease of a route that does not spread. A detour comes before the main lease, and a later lease before an
/// earlier one.
fn rank_for_staying(choice: &Choice<'_>) -> Rank {
    Rank {
        fitness: choice.fitness,
        wait: Duration::ZERO,
        is_kept: false,
        is_in_doubt: false,
        is_main: !choice.lease.is_detour,
        load: 0,
        order: u64::MAX - choice.id.0,
    }
}

/// Ranks a lease of a route that spreads its connections.
fn rank_for_spreading(
    state: &State,
    route: &Route,
    choice: &Choice<'_>,
    connection: Connection<'_>,
    now: Duration,
) -> Standing {
    let Choice {
        id,
        lease,
        fitness,
        has_place,
    } = *choice;
    if fitness.is_good() && connection.preferred_exit == Some(lease.exit.address()) {
        return Standing::Preferred;
    }
    let rotates = state.settings.rotates;
    let doubts = count_doubts(id, lease, connection.tried.unwrap_or_default(), now);
    let mut wait = lease.wait_for_turn(connection.to, now);
    if !has_place {
        wait += PLACE_WAIT;
    }
    let mut rank = Rank {
        fitness,
        wait: wait + RETRY_PATIENCE * doubts,
        is_kept: route.is_kept(id),
        is_in_doubt: lease.refused_at.is_some_and(|at| now < at + DOUBT_TIME),
        is_main: false,
        load: if rotates { 0 } else { lease.open_connections },
        order: lease.last_connection,
    };
    // Retries add leases to a route. A client that sends one request at a time must not alternate between them, because
    // it may have logged in. So it stays on the oldest one.
    let prefers_oldest = route.is_reported_crawl() && connection.tried.is_none() && !rotates;
    if prefers_oldest {
        rank.is_in_doubt = false;
        rank.order = id.0;
    }
    Standing::Ranked(rank)
}

/// Counts the reasons to doubt that a page will come through a lease, after it has failed through those in `tried`.
fn count_doubts(id: LeaseId, lease: &Lease, tried: &[LeaseId], now: Duration) -> u32 {
    if !lease.backoff_left(now).is_zero() {
        return DOUBTS_OF_BACKOFF;
    }
    let mut doubts = 0;
    if tried.contains(&id) {
        doubts += 1;
    }
    let is_likely_accepted = tried.last() != Some(&id) && lease.follows_refusal(now);
    if tried.is_empty() || is_likely_accepted {
        return doubts;
    }
    // For a retry, every lease is in doubt whose next request is not likely to be accepted.
    doubts += 1;
    if lease.is_refused() {
        doubts += 1;
    }
    // If a page keeps failing, many exits may be banned, and so may a new one.
    if tried.len() > 1 && !lease.has_worked {
        doubts += 1;
    }
    doubts
}

/// Whether a page has failed more than once, and through all leases of its route, while idle leases for other sites fill the
/// pool. No spare lease can come then, so the page asks for one as if it had none.
pub(super) fn lacks_untried_exit(state: &State, route: &Route, tried: &[LeaseId]) -> bool {
    let could_give_way = |(_, owner, lease): (LeaseId, &Route, &Lease)| {
        owner.id != route.id
            && owner.key.selection == route.key.selection
            && lease.open_connections == 0
    };
    let has_tried_all = tried.len() > 1 && route.leases.iter().all(|id| tried.contains(id));
    let gets_no_spare = route.key.is_shared() && route.next_growth.is_some();
    if !(has_tried_all && gets_no_spare) {
        return false;
    }
    let has_asked = state
        .requests_of(route)
        .any(|it| it.purpose == Purpose::Needed);
    has_asked || state.all_leases().any(could_give_way)
}

/// Whether connections wait for the pace of a route's exits, and a further exit would make them faster.
pub(super) fn is_held_back(state: &State, route: &Route, now: Duration) -> bool {
    let paces = || {
        state
            .leases_in(&route.leases)
            .filter(|(_, lease)| lease.is_healthy())
            .map(|(_, lease)| lease.pace.unwrap_or_default())
    };
    // Every healthy lease has to wait because of a limit on its own exit, and at least one has a queue of connections.
    route.is_paced
        && paces().all(|pace| now < pace.next_turn && !pace.is_shared_by_exits)
        && (lacks_places(state, route, now)
            || paces().any(|pace| now + pace.interval < pace.next_turn))
}

/// Whether a turn that may use any lease of its route waits for a place. It is then in the queue of no lease.
pub(super) fn lacks_places(state: &State, route: &Route, now: Duration) -> bool {
    state.waiting_in(route.id).any(|waiting| {
        let connection = waiting.connection();
        let is_full = |(id, lease)| !route.has_place(id, lease, connection, now);
        route.kept_lease_for(connection).is_none() && state.leases_in(&route.leases).any(is_full)
    })
}

/// How many leases a route needs for a new connection and its present ones. A lease that waits for its next turn is in use.
pub(super) fn count_present_need(state: &State, route: &Route, now: Duration) -> usize {
    let in_use = state.leases_in(&route.leases).map(|(_, lease)| {
        let awaits_turn = lease.pace.is_some_and(|pace| now < pace.next_turn);
        let at_least = usize::from(awaits_turn);
        lease.open_connections.max(at_least)
    });
    let most_leases = state.settings.leases_with_extras;
    let waiting = state.waiting_in(route.id).take(most_leases).count();
    most_leases.min(1 + in_use.sum::<usize>() + waiting)
}

/// The most leases that a route has needed at once during `--release-after`. With `--rotate`, or if its leases cannot
/// exchange their exits, it needs one for each connection that it has had.
pub(super) fn count_recent_need(state: &State, route: &Route, now: Duration) -> usize {
    let mut leases = state.leases_in(&route.leases);
    let has_fixed_exits =
        !route.is_reported_crawl() && !leases.any(|(_, lease)| lease.status.can_rotate);
    if state.settings.rotates || has_fixed_exits {
        return route.total_connections;
    }
    // Entry n says when the route last needed n + 1 leases, so the recent entries come first, and their number is the need.
    route
        .needed_at
        .partition_point(|at| now < *at + state.settings.release_after)
}

/// Returns how many leases a route should have. It gets those that it needs, up to a limit that depends on the pace of its
/// site.
fn count_wanted_leases(state: &State, route: &Route, now: Duration) -> usize {
    let settings = &state.settings;
    let has_limit_for_all_exits = || {
        state
            .leases_in(&route.leases)
            .any(|(_, lease)| lease.pace.is_some_and(|pace| pace.is_shared_by_exits))
    };
    let limit = if is_held_back(state, route, now) {
        let with_extras = route.available_exits.min(settings.leases_with_extras);
        settings.leases_without_extras().max(with_extras)
    } else if route.is_paced && !settings.rotates && has_limit_for_all_exits() {
        1
    } else if route.is_reported_crawl() {
        settings.leases_without_extras()
    } else {
        settings.leases_per_site
    };
    count_recent_need(state, route, now).min(limit)
}

/// Whether a route should ask for a spare lease now.
pub(super) fn is_growth_due(state: &State, route: &Route, now: Duration) -> bool {
    let may_ask = state.settings.spreads(&route.key)
        && route.requests.is_empty()
        && route.next_growth.is_none_or(|next| next <= now);
    if !may_ask {
        return false;
    }
    let working = || {
        state
            .leases_in(&route.leases)
            .filter(|(_, lease)| !lease.has_failed && !lease.status.is_draining)
    };
    if working().count() >= count_wanted_leases(state, route, now) {
        return false;
    }
    let can_serve = working().any(|(_, lease)| lease.is_healthy()) || !route.borrowed.is_empty();
    let is_active =
        now < route.used_at + GROWTH_TIME || state.waiting_in(route.id).next().is_some();
    let is_contested = state
        .waiting_tenants
        .iter()
        .any(|(pool, _)| route.key.selection.pool.as_ref() == Some(pool));
    can_serve && is_active && (route.is_reported_crawl() || !is_contested)
}

/// Whether a spare lease will probably arrive in a moment. Without waiting for it, a burst would use only the first exit.
/// A retry that would otherwise get the same lease again waits longer, because a slow server does not show that there is
/// no other exit.
pub(super) fn expects_spare_lease(
    state: &State,
    route: &Route,
    has_tried_best: bool,
    now: Duration,
) -> bool {
    let patience = if has_tried_best {
        API_TIMEOUT
    } else {
        GROWTH_TIME
    };
    let is_on_its_way = || {
        state.requests_of(route).any(|request| {
            request.purpose == Purpose::Spare
                && request.step == Step::Asking
                && now < request.wait.since + patience
        })
    };
    route.next_growth.is_none() && (is_on_its_way() || is_growth_due(state, route, now))
}
