//! Decides when a lease *offers* its exit to the server. The server then exchanges it for another exit, gives it to a
//! waiting lease, or lets the lease keep it. That spreads a crawl over the whole pool.
//!
//! A *route* is the set of leases that the connections of one user name use. A *stay* is the time that a lease spends on
//! one exit, and a *turn* is the moment at which its pace allows a request. A *spare* lease is one that its route could do
//! without.
//!
//! Only a lease without connections and downloads can leave its exit. So the lease first asks in a dry run. If the server would take the
//! exit, the lease is *emptied*: new connections avoid it until it is idle, and it then makes the real offer. A lease whose
//! exit the site has refused keeps that exit until the server has judged the refusal.
//!
//! So an offer has these steps: `begin_offer` makes the dry run, `record_answer` starts the emptying, `continue_offer`
//! makes the real offer, and `record_answer` ends it. Each step is noted in `Lease::offer`. An offer with
//! `only_if_needed` lets the server take the exit only for others. Without it, the lease has a *wish* for another exit.

use std::time::Duration;

use crawl_api::rotation::{Rotation, RotationOutcome, RotationRequest};

use super::action::{Action, Offer, Why};
use super::choice::lacks_places;
use super::lease::{Lease, LeaseId, OfferStep};
use super::room::is_spare;
use super::route::Route;
use super::state::State;

/// A lease wants another exit once it has had `STAY_CONNECTIONS` connections and `SHORTEST_STAY` has passed.
const STAY_CONNECTIONS: u64 = 10;
const SHORTEST_STAY: Duration = Duration::from_secs(5);
/// The time after which it wants another exit, however few connections it has had.
const LONGEST_STAY: Duration = Duration::from_mins(1);
/// The time that a lease stays on its exit before it may ask for another one, if it was requested as a spare. This is less
/// than `SHORTEST_STAY`, because the leases for a burst of connections are granted together, but must change their exits
/// one after the other.
const SHORTEST_STAY_OF_SPARE: Duration = Duration::from_secs(3);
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

/// Why a lease wants another exit for its own sake.
#[derive(Clone, Copy)]
enum Wish {
    SlowPages,
    LongWait,
    UsedUp,
}

impl Wish {
    fn describe(self) -> Why {
        match self {
            Self::SlowPages => "its pages are slow",
            Self::LongWait => "connections wait for the pace, and its next turn is far away",
            Self::UsedUp => "it has used this exit enough",
        }
    }
}

/// A lease that may begin an offer now.
struct Candidate<'a> {
    id: LeaseId,
    lease: &'a Lease,
    /// Whether an exchange would save the route's connections a long wait for the lease's next turn.
    skips_wait: bool,
}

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

/// Whether a lease has neither a connection nor a download, and awaits no report about its last connection. A client of
/// `/turn` has reported by then.
fn is_idle(route: &Route, lease: &Lease, now: Duration) -> bool {
    let is_reported = |idle| idle >= REPORT_TIME || route.is_reported_crawl();
    !lease.has_download && lease.idle_for(now).is_some_and(is_reported)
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
    RotationRequest {
        only_if_needed,
        slow: lease.times.is_slow,
        can_retry: lease.has_worked && leases.all(|(_, it)| !it.had_single_attempt),
        ..RotationRequest::default()
    }
}

/// Sends the offer of a lease that has become idle after its dry run, or ends the offer if that takes too long.
fn continue_offer(state: &State, route: &Route, now: Duration) -> Option<Action> {
    state.leases_in(&route.leases).find_map(|(id, lease)| {
        let Some(OfferStep::Emptying {
            until,
            only_if_needed,
        }) = lease.offer
        else {
            return None;
        };
        if route.is_kept(id) {
            // The login has come after the dry run.
            return Some(Action::Stay(id, SHORTEST_STAY));
        }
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
            SHORTEST_STAY
        } else {
            LONGEST_STAY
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
    if can_grow {
        return false;
    }
    let can_send_now = |lease: &&Lease| {
        lease.offer.is_none() && lease.pace.is_none_or(|pace| pace.next_turn <= now)
    };
    let ready = leases().filter(can_send_now).count();
    let will_soon_wait = route.finds_exits && ready < route.leases.len() / READY_SHARE;
    // Another exit helps only against a pace that each exit has for itself.
    let mut own_paces = leases()
        .filter_map(|lease| lease.pace)
        .filter(|pace| !pace.is_shared_by_exits);
    let has_common_queue = route.is_paced && lacks_places(state, route, now);
    own_paces.any(|pace| {
        let has_queue = has_common_queue || now + pace.interval < pace.next_turn;
        has_queue || will_soon_wait
    })
}

/// Whether a lease is in a state in which it may begin an offer.
fn can_offer(route: &Route, lease: &Lease, now: Duration) -> bool {
    let can_exchange = lease.status.can_rotate && lease.is_healthy() && lease.is_in_contact;
    let is_free = lease.offer.is_none() && now >= lease.next_offer;
    let is_active = now < route.used_at.max(lease.used_at) + ACTIVE_TIME;
    can_exchange && is_free && is_active
}

/// Lets a lease of a route begin an offer, if one is due. A lease without a wish offers its exit in case others need it.
fn begin_offer(state: &State, route: &Route, now: Duration) -> Option<Action> {
    let candidate = choose_candidate(state, route, now)?;
    let lease = candidate.lease;
    let is_spare = is_spare(state, candidate.id, route, now);
    let wish = find_wish(&candidate, is_spare, now);
    let only_if_needed = wish.is_none() || must_stay(lease) || state.settings.leases_per_site == 1;
    // A lease that would skip a wait is idle. If it is spare too, it needs no dry run.
    let offers_at_once = is_spare && candidate.skips_wait;
    let offer = Offer {
        route: route.id,
        lease: candidate.id,
        request: build_request(state, route, lease, only_if_needed),
        is_dry_run: !offers_at_once,
    };
    let why = wish.map_or("others may need the exit", Wish::describe);
    Some(Action::Offer(offer, why))
}

/// Chooses the lease of a route that offers its exit next.
fn choose_candidate<'a>(
    state: &'a State,
    route: &'a Route,
    now: Duration,
) -> Option<Candidate<'a>> {
    let leases = || state.leases_in(&route.leases);
    let most_offers = if route.finds_exits {
        (route.leases.len() / 2).clamp(1, MAX_OFFERS)
    } else {
        1
    };
    let offering = leases().filter(|(_, it)| it.offer.is_some()).count();
    let emptying = leases().filter(|(_, it)| it.is_emptying()).count();
    let awaiting_answer = offering - emptying;
    if now < route.next_offer || awaiting_answer >= most_offers {
        return None;
    }
    let wants_exchanges = needs_fresh_exits(state, route, now);
    let due = leases().filter_map(|(id, lease)| {
        // A lease that has to be emptied first must also count the others that are being emptied.
        let has_room = offering < most_offers || is_idle(route, lease, now);
        if !has_room || !can_offer(route, lease, now) || route.is_kept(id) {
            return None;
        }
        // New connections would wait for the end of a download while the last lease of their route is emptied.
        if lease.has_download && !is_spare(state, id, route, now) {
            return None;
        }
        let skips_wait = wants_exchanges && is_far_from_next_turn(route, lease, now);
        let is_due = skips_wait || has_stayed_enough(lease, now);
        is_due.then_some(Candidate {
            id,
            lease,
            skips_wait,
        })
    });
    // Leases that would skip a wait come first, and then the one whose offer is most overdue.
    due.min_by_key(|it| (!it.skips_wait, it.lease.next_offer))
}

/// Whether a lease has been used, is idle now, and has a long wait for its next turn.
fn is_far_from_next_turn(route: &Route, lease: &Lease, now: Duration) -> bool {
    let is_far = lease.pace.is_some_and(|it| it.next_turn > now + LONG_WAIT);
    is_far && is_idle(route, lease, now) && lease.total_connections > 0
}

/// Whether a lease has been on its exit for the shortest time of a stay.
fn has_stayed_enough(lease: &Lease, now: Duration) -> bool {
    let shortest_stay = if lease.began_as_spare {
        SHORTEST_STAY_OF_SPARE
    } else {
        SHORTEST_STAY
    };
    now >= lease.granted_at + shortest_stay
}

/// Returns why a lease wants another exit, if it does.
fn find_wish(candidate: &Candidate<'_>, is_spare: bool, now: Duration) -> Option<Wish> {
    let lease = candidate.lease;
    let holds_up_nobody = is_spare || lease.open_connections <= 1;
    let has_had_connections = lease.total_connections >= STAY_CONNECTIONS && holds_up_nobody;
    if lease.times.is_slow {
        Some(Wish::SlowPages)
    } else if candidate.skips_wait {
        Some(Wish::LongWait)
    } else if has_had_connections || now >= lease.granted_at + LONGEST_STAY {
        Some(Wish::UsedUp)
    } else {
        None
    }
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
    /// Records the server's answer to an offer, if there was one. If the lease has left its exit, the caller must also
    /// call [`Self::record_replacement`] or [`Self::record_loss`], before or afterwards.
    pub(crate) fn record_answer(&mut self, offer: Offer, answer: Option<&Rotation>, now: Duration) {
        self.log_lease(offer.lease, describe_answer(offer, answer));
        let Some(route) = self.routes.get_mut(&offer.route) else {
            return;
        };
        // Remember what the answer says about the pool.
        let free_exits = answer.and_then(|it| it.free_exits.try_into().ok());
        route.available_exits = route.leases.len() + free_exits.unwrap_or(0);
        let outcome = answer.map(|it| it.outcome);
        let has_other_exit = outcome == Some(RotationOutcome::Exchanged);
        // Only an offer that has asked for another exit shows whether the pool has one.
        if !offer.request.only_if_needed {
            route.finds_exits = has_other_exit;
        }
        // After a dry run, a route can still decline to give its last exit to a waiting lease.
        let wait = self.settings.wait;
        let declines = offer.is_dry_run && route.leases.len() <= 1 && wait < MIN_WAIT_TO_GIVE_WAY;
        let gives_way = outcome == Some(RotationOutcome::GaveWay) && !declines;
        let keeps_exit = !has_other_exit && !gives_way;
        if keeps_exit {
            let pause = answer.map(|it| Duration::from_millis(it.retry_after_milliseconds.into()));
            route.next_offer = now + pause.unwrap_or(MAX_PAUSE).clamp(MIN_PAUSE, MAX_PAUSE);
            if let Some(lease) = self.lease_mut(offer.lease) {
                lease.offer = None;
                lease.next_offer = now + SHORTEST_STAY;
            }
        } else if offer.is_dry_run {
            // The server would take the exit, so the lease is emptied for the real offer.
            if let Some(lease) = self.lease_mut(offer.lease) {
                let last_turn = lease.pace.unwrap_or_default().next_turn;
                lease.offer = Some(OfferStep::Emptying {
                    until: last_turn.clamp(now, now + wait) + EMPTYING_TIME,
                    only_if_needed: offer.request.only_if_needed,
                });
                lease.next_offer = now + SHORTEST_STAY;
            }
        } else {
            // The lease has left its exit.
            for record in &mut route.visits {
                if record.visit.lease == offer.lease {
                    record.has_rotated = true;
                }
            }
        }
    }
}
