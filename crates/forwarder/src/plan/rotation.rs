//! Decides when a lease *offers* its exit to the server. The server then exchanges it for another exit, gives it to a
//! waiting lease, or lets the lease keep it. That spreads a crawl over the whole pool.
//!
//! A *route* is the set of leases that the connections of one user name use. A *visit* is the time that a lease spends on
//! one exit, and a *turn* is the moment at which its pace allows a request. A *spare* lease is one that its route could do
//! without.
//!
//! Only a lease without connections can leave its exit. So the lease first asks in a dry run. If the server would take the
//! exit, the lease is *emptied*: new connections avoid it until it is idle, and it then makes the real offer. A lease whose
//! exit the site has refused keeps that exit until the server has judged the refusal.

use std::time::Duration;

use crawl_api::rotation::{Rotation, RotationOutcome, RotationRequest};

use super::action::{Action, Offer, Why};
use super::lease::{Lease, LeaseId, OfferStep};
use super::room::is_spare;
use super::route::Route;
use super::state::State;
use crate::retry::{Attempt, Kind};

/// A lease wants another exit once it has had `VISIT_CONNECTIONS` connections and `SHORTEST_VISIT` has passed.
const VISIT_CONNECTIONS: u64 = 10;
const SHORTEST_VISIT: Duration = Duration::from_secs(5);
/// The time after which it wants another exit, however few connections it has had.
const LONGEST_VISIT: Duration = Duration::from_mins(1);
/// The time that a lease stays on its exit before it may ask for another one, if it was requested as a spare. This is less
/// than `SHORTEST_VISIT`, because the leases for a burst of connections are granted together, but must change their exits
/// one after the other.
const SHORTEST_VISIT_OF_SPARE: Duration = Duration::from_secs(3);
/// The wait for its next turn above which a lease wants another exit, if connections wait for the pace.
const LONG_WAIT: Duration = Duration::from_millis(500);
/// While exchanges succeed, a route wants other exits when fewer than one lease in `READY_SHARE` could send at once, even
/// before anybody waits. An exchange takes up to a quarter of a second, and connections that come meanwhile would have to
/// take a late turn.
const READY_SHARE: usize = 4;
/// The time after the beginning or end of a connection in which offers may begin.
const ACTIVE_TIME: Duration = Duration::from_secs(1);
/// The time that the connections of a lease get to end, after the last one has had its turn.
const EMPTYING_TIME: Duration = Duration::from_secs(5);
/// The time that a client gets to report its last connection, while the lease can still pause the exit.
const REPORT_TIME: Duration = Duration::from_millis(100);
/// The shortest and the longest wait for the next offer of a route, after a lease has kept its exit.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// The most exits that a route offers at a time, while exchanges succeed. They travel together, in up to four batches a
/// second, so this is enough for the hundred exchanges a second that the server makes.
const MAX_OFFERS: usize = 32;
/// The shortest `--wait` with which a route gives its last exit to a waiting lease. With less, it would refuse connections
/// before it got another one.
const MIN_WAIT_TO_GIVE_WAY: Duration = Duration::from_secs(15);

/// Returns at most one action for each route, which continues an offer or begins one.
pub(super) fn plan_rotation(state: &State, now: Duration) -> Vec<Action> {
    state
        .routes
        .values()
        .filter_map(|route| {
            continue_offer(state, route, now).or_else(|| begin_offer(state, route, now))
        })
        .collect()
}

/// Whether a lease has no connection, and awaits no report about its last one. A client of `/turn` has reported by then.
fn is_idle(route: &Route, lease: &Lease, now: Duration) -> bool {
    lease
        .idle_for(now)
        .is_some_and(|idle| idle >= REPORT_TIME || route.is_reported_crawl())
}

/// Whether a lease must keep its exit until the server has judged a refusal. A slow exit may be left after a timeout, and
/// has to be kept only if a refusal has made it pause.
fn must_stay(lease: &Lease) -> bool {
    if lease.times.is_slow {
        lease.pace.is_some_and(|pace| pace.is_refused)
    } else {
        lease.is_refused()
    }
}

/// Builds the body of an offer. With `only_if_needed`, the lease itself has no wish for another exit.
fn build_request(
    state: &State,
    route: &Route,
    lease: &Lease,
    only_if_needed: bool,
) -> RotationRequest {
    let mut leases = state.leases_in(&route.leases);
    let mut request = RotationRequest::default();
    request.only_if_needed = only_if_needed;
    request.slow = lease.times.is_slow;
    request.can_retry = lease.has_worked && leases.all(|(_, it)| !it.had_single_attempt);
    request
}

/// Sends the offer of a lease that has become idle after its dry run, or ends the offer if that takes too long.
fn continue_offer(state: &State, route: &Route, now: Duration) -> Option<Action> {
    state.leases_in(&route.leases).find_map(|(id, lease)| {
        let OfferStep::Emptying {
            until,
            only_if_needed,
        } = lease.offer?
        else {
            return None;
        };
        if is_idle(route, lease, now) {
            let only_if_needed = only_if_needed || must_stay(lease);
            let offer = Offer {
                route: route.id,
                lease: id,
                request: build_request(state, route, lease, only_if_needed),
                is_dry_run: false,
            };
            return Some(Action::Offer(
                offer,
                "the server would take it, and the connections have ended",
            ));
        }
        // A route's last lease waits longer for its next offer, because emptying it holds up new connections.
        let time = if is_spare(state, id, route, now) {
            SHORTEST_VISIT
        } else {
            LONGEST_VISIT
        };
        (now >= until).then_some(Action::Stay(id, time))
    })
}

/// Whether connections wait for the pace of a route's exits, or soon will, and the route can get no further lease for them.
fn needs_fresh_exits(state: &State, route: &Route, now: Duration) -> bool {
    let leases = || state.leases_in(&route.leases).map(|(_, lease)| lease);
    // A further lease is cheaper than an exchange for each page.
    let most_leases = route.available_exits.min(state.settings.leases_with_extras);
    let can_grow =
        route.next_growth.is_none() && route.leases.len() + route.requests.len() < most_leases;
    let is_ready = |lease: &&Lease| {
        lease.offer.is_none() && lease.pace.is_none_or(|pace| pace.next_turn <= now)
    };
    let ready = leases().filter(is_ready).count();
    let is_short = route.finds_exits && ready < route.leases.len() / READY_SHARE;
    let is_waiting = leases()
        .filter_map(|lease| lease.pace)
        .filter(|pace| !pace.is_shared_by_exits)
        .any(|pace| is_short || now + pace.interval < pace.next_turn);
    is_waiting && !can_grow
}

/// Whether a lease is in a state in which it may begin an offer.
fn can_offer(route: &Route, lease: &Lease, now: Duration) -> bool {
    let can_exchange = lease.status.can_rotate && lease.is_healthy() && lease.is_in_contact;
    let is_free = lease.offer.is_none() && now >= lease.next_offer;
    let is_active = now < route.used_at.max(lease.used_at) + ACTIVE_TIME;
    can_exchange && is_free && is_active
}

/// Chooses the lease of a route that offers its exit next, if any is due.
fn begin_offer(state: &State, route: &Route, now: Duration) -> Option<Action> {
    let leases = || state.leases_in(&route.leases);
    let most_offers = if route.finds_exits {
        (route.leases.len() / 2).clamp(1, MAX_OFFERS)
    } else {
        1
    };
    let offering = leases().filter(|(_, it)| it.offer.is_some()).count();
    let emptying = leases().filter(|(_, it)| it.is_emptying()).count();
    if now < route.next_offer || offering - emptying >= most_offers {
        return None;
    }
    let needs_fresh_exits = needs_fresh_exits(state, route, now);
    // Whether an exchange would save the lease a long wait for its next turn.
    let skips_wait = |lease: &Lease| {
        let is_far = lease.pace.is_some_and(|it| it.next_turn > now + LONG_WAIT);
        let is_between_uses = is_idle(route, lease, now) && lease.total_connections > 0;
        needs_fresh_exits && is_far && is_between_uses
    };
    // Choose the lease.
    let due = leases().filter(|(_, lease)| {
        let shortest_visit = if lease.began_as_spare {
            SHORTEST_VISIT_OF_SPARE
        } else {
            SHORTEST_VISIT
        };
        let has_room = offering < most_offers || is_idle(route, lease, now);
        let has_stayed_enough = now >= lease.granted_at + shortest_visit || skips_wait(lease);
        can_offer(route, lease, now) && has_room && has_stayed_enough
    });
    // Leases that would skip a wait come first, and then the one whose offer is most overdue.
    let (id, lease) = due.min_by_key(|(_, lease)| (!skips_wait(lease), lease.next_offer))?;
    // Decide whether it wants another exit itself, or offers its exit only in case others need it.
    let is_spare = is_spare(state, id, route, now);
    let holds_up_nobody = is_spare || lease.open_connections <= 1;
    let is_used_up = (lease.total_connections >= VISIT_CONNECTIONS && holds_up_nobody)
        || now >= lease.granted_at + LONGEST_VISIT;
    let wish: Option<Why> = if lease.times.is_slow {
        Some("its pages are slow")
    } else if skips_wait(lease) {
        Some("connections wait for the pace, and its next turn is far away")
    } else if is_used_up {
        Some("it has used this exit enough")
    } else {
        None
    };
    let only_if_needed = wish.is_none() || must_stay(lease) || state.settings.leases_per_site == 1;
    let offer = Offer {
        route: route.id,
        lease: id,
        request: build_request(state, route, lease, only_if_needed),
        is_dry_run: !(is_spare && skips_wait(lease)),
    };
    Some(Action::Offer(
        offer,
        wish.unwrap_or("others may need the exit"),
    ))
}

/// Says for the debug log how the server has answered an offer.
fn describe_answer(offer: Offer, answer: Option<&Rotation>) -> &'static str {
    let Some(answer) = answer else {
        return "the lease keeps its exit, because its offer has got no answer";
    };
    match (answer.outcome, offer.is_dry_run) {
        (RotationOutcome::Exchanged, true) => "the server would give the lease another exit",
        (RotationOutcome::Exchanged, false) => "the server has given the lease another exit",
        (RotationOutcome::GaveWay, true) => "the server would give the exit to a waiting lease",
        (RotationOutcome::GaveWay, false) => "the server has given the exit to a waiting lease",
        _ => "the server lets the lease keep its exit",
    }
}

impl State {
    /// Records the time of a turn's request, and whether a failure would have been repeated through another exit.
    pub(crate) fn record_attempt(
        &mut self,
        id: LeaseId,
        attempt: &Attempt,
        is_retry: bool,
        can_retry: bool,
    ) {
        let Some((route, lease)) = self.leases.get_mut(&id) else {
            return;
        };
        lease.had_single_attempt |= !can_retry;
        let Some(Route { page_times, .. }) = self.routes.get_mut(route) else {
            return;
        };
        let seconds = attempt.ended - attempt.started;
        if attempt.kind == Kind::Ok {
            page_times.add_page(&mut lease.times, seconds);
        } else if attempt.status.is_none() && !is_retry {
            page_times.add_loss(&mut lease.times, seconds);
        }
    }

    /// Records the server's answer to an offer, if there was one. If the lease has left its exit, the caller must also
    /// call [`Self::record_replacement`] or [`Self::record_loss`], before or afterwards.
    pub(crate) fn record_answer(&mut self, offer: Offer, answer: Option<&Rotation>, now: Duration) {
        self.log_lease(offer.lease, describe_answer(offer, answer));
        let Some(route) = self.routes.get_mut(&offer.route) else {
            return;
        };
        let free = answer.and_then(|it| it.free_exits.try_into().ok());
        route.available_exits = route.leases.len() + free.unwrap_or(0);
        let outcome = answer.map(|it| it.outcome);
        let wait = self.settings.wait;
        if !offer.request.only_if_needed {
            route.finds_exits = outcome == Some(RotationOutcome::Exchanged);
        }
        let may_give_way =
            !offer.is_dry_run || route.leases.len() > 1 || wait >= MIN_WAIT_TO_GIVE_WAY;
        let leaves = outcome == Some(RotationOutcome::Exchanged)
            || (outcome == Some(RotationOutcome::GaveWay) && may_give_way);
        if leaves && !offer.is_dry_run {
            for record in &mut route.visits {
                record.has_rotated |= record.visit.lease == offer.lease;
            }
        } else if let Some((_, lease)) = self.leases.get_mut(&offer.lease) {
            // After a successful dry run, the lease is emptied for the real offer. Otherwise its offer has ended.
            let last_turn = lease.pace.unwrap_or_default().next_turn;
            lease.offer = leaves.then_some(OfferStep::Emptying {
                until: last_turn.clamp(now, now + wait) + EMPTYING_TIME,
                only_if_needed: offer.request.only_if_needed,
            });
            lease.next_offer = now + SHORTEST_VISIT;
        }
        if !leaves {
            let pause = answer.map(|it| Duration::from_millis(it.retry_after_milliseconds.into()));
            route.next_offer = now + pause.unwrap_or(MAX_PAUSE).clamp(MIN_PAUSE, MAX_PAUSE);
        }
    }
}
