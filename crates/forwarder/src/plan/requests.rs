//! Decides the next step of each request for a lease, and when to ask the server why somebody is still waiting.
//!
//! A *route* is the set of leases that the connections of one user name use, and a *request* is its attempt to get one
//! more. A *shared* route serves one site for all clients without session and site. A *spare* lease only spreads the
//! connections over more exits. A *check* is a dry run that fetches the present reasons for a wait.

use std::time::Duration;

use crawl_api::lease::denial::{EndedBy, Reason};

use super::action::Action;
use super::choice::{Fitness, choose, compute_fitness, is_growth_due};
use super::connections::{SHORT_WAIT, is_for};
use super::lease::LeaseId;
use super::line::plan_line;
use super::request::{OtherWaiter, Purpose, Request, Step, Wait, WaiterId};
use super::room::{has_idle_shared_lease, is_candidate};
use super::route::{RequestId, Route};
use super::state::State;
use crate::refusal::RefusalKind;

/// The time for which a final refusal also answers later connections, so that they cause no requests to the API.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(1);
/// The usual time that the server needs to process a release, or to bind a lease for which a proxy is free.
const SERVER_DELAY: Duration = Duration::from_millis(200);
/// The shortest and the longest time between two checks of a wait.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Within these bounds, the interval is the age of the wait divided by this number.
const AGE_PER_CHECK_INTERVAL: u32 = 8;
/// The time that each waiter adds to the shortest interval, so that the checks do not grow with the number of waiters.
const CHECK_INTERVAL_PER_WAITER: Duration = Duration::from_millis(500);
/// How long a shared route waits for a lease of its own while the pool or the quota is full, but a slot may soon become free.
/// After this time, its connections borrow the leases of other routes.
const BORROW_AFTER: Duration = Duration::from_secs(1);
/// The time for which a spare lease stays in the queue after the last connection of its route.
const SHARE_WAIT: Duration = Duration::from_secs(10);

/// Returns the next steps of all requests, the requests for spare leases, and the check of another client's wait.
pub(super) fn plan_requests(state: &State, now: Duration) -> Vec<Action> {
    let mut actions = Vec::new();
    // The requests are sorted by age.
    let mut is_first_for_quota = true;
    for (id, request) in &state.requests {
        if let Some(route) = state.routes.get(&request.route) {
            actions.extend(plan_step(
                state,
                route,
                *id,
                request,
                is_first_for_quota,
                now,
            ));
        }
        if request.wait.is_for_quota() {
            is_first_for_quota = false;
        }
    }
    actions.extend(
        state
            .routes
            .values()
            .filter_map(|route| plan_growth(state, route, now)),
    );
    actions.extend(plan_line(state));
    actions.extend(plan_other_check(state, now));
    actions
}

/// Asks for a spare lease if the route should grow. It is for the latest destination that the route has visited, or else
/// for that of its oldest waiting connection.
fn plan_growth(state: &State, route: &Route, now: Duration) -> Option<Action> {
    if !is_growth_due(state, route, now) {
        return None;
    }
    let to = match route.visits.front() {
        Some(record) => &record.visit.to,
        None => &state.waiting_in(route.id).next()?.to,
    };
    Some(Action::Ask(route.id, Purpose::Spare, to.clone()))
}

/// Returns the next step of one request. `is_first_for_quota` says that no older request waits for a quota.
fn plan_step(
    state: &State,
    route: &Route,
    id: RequestId,
    request: &Request,
    is_first_for_quota: bool,
    now: Duration,
) -> Option<Action> {
    if request.purpose == Purpose::Spare {
        return plan_spare_step(route, id, request, now);
    }
    let wait = &request.wait;
    if request.step == Step::Denied && needs_target(request) {
        return Some(Action::AskAgainWithTarget(id));
    }
    if let Some(lenders) = find_lenders(state, route, id, request, now) {
        return Some(Action::Borrow(id, lenders));
    }
    // With `--wait=0`, a lease enters the queue only for a slot that we have freed, or to replace a lease with a bad proxy.
    let has_reason_to_queue =
        !state.settings.wait.is_zero() || wait.expects_slot(now) || !route.leases.is_empty();
    let stays_out_of_queue = request.step == Step::Denied && !has_reason_to_queue;
    if request.is_hopeless(state.settings.wait) || stays_out_of_queue {
        let why = "its refusal will not end within --wait";
        let since_answer = now.saturating_sub(wait.answered_at);
        return (since_answer >= REFUSAL_LIFETIME).then_some(Action::Cancel(id, why));
    }
    match request.step {
        Step::InLine | Step::Denied | Step::Queued if !is_wanted(state, route, request, now) => {
            Some(Action::Cancel(id, "no connection needs it any more"))
        },
        Step::InLine | Step::Asking => None,
        Step::Denied if wait.is_for_quota() => {
            may_fit_quota(wait, is_first_for_quota, now).then_some(Action::AskAgain(id))
        },
        Step::Denied => Some(Action::Queue(id)),
        Step::Queued => {
            let has_answer = request.refusal.is_some();
            let due = check_time(wait, has_answer, state.requests.len())?;
            (due <= now).then_some(Action::Check(WaiterId::Own(id)))
        },
    }
}

/// Returns the next step of a request for a spare lease, for which no connection waits.
fn plan_spare_step(
    route: &Route,
    id: RequestId,
    request: &Request,
    now: Duration,
) -> Option<Action> {
    match request.step {
        Step::Denied => Some(Action::Queue(id)),
        Step::Queued if now >= route.used_at + SHARE_WAIT => Some(Action::Cancel(
            id,
            "it is a spare one, and the site has had no new connection for a while",
        )),
        Step::InLine | Step::Asking | Step::Queued => None,
    }
}

/// Whether a request was denied for its lack of a target. A proxy with `allowedTargets` takes no lease without one.
fn needs_target(request: &Request) -> bool {
    let denial = request.wait.denial.as_ref();
    request.spec.target.is_none() && denial.is_some_and(|it| it.has(Reason::TargetNotAllowed))
}

/// Whether a request that a quota has denied should ask again now.
fn may_fit_quota(wait: &Wait, is_first_for_quota: bool, now: Duration) -> bool {
    // If a lease was released for the request, it asks once more when the server has had time to process that.
    if let Some(freed_at) = wait.freed_at {
        let processed_at = freed_at + SERVER_DELAY;
        if wait.answered_at < processed_at && now >= processed_at {
            return true;
        }
    }
    // A lease that waits counts towards the quota, too. So only the oldest request keeps trying, and the others follow it.
    is_first_for_quota && now.saturating_sub(wait.answered_at) >= 2 * SERVER_DELAY
}

/// Whether the route still needs the lease that it has asked for.
fn is_wanted(state: &State, route: &Route, request: &Request, now: Duration) -> bool {
    let mut waiting = state.waiting_in(route.id);
    if waiting.any(|connection| is_for(state, route, request, &connection.to, now)) {
        return true;
    }
    match choose(state, route, &request.to, now).map(|choice| choice.fitness) {
        // The server may have a proxy for a replacement at once. If it has none, the route's other leases will do.
        Some(Fitness::Good | Fitness::Borrowed | Fitness::Offered | Fitness::Paused) => {
            request.purpose == Purpose::Replacement
                && request.refusal.is_none()
                && now < request.wanted_until
        },
        Some(Fitness::Draining | Fitness::Failed) => true,
        Some(Fitness::OnTrial | Fitness::Avoided) | None => now < request.wanted_until,
    }
}

/// Returns the leases that a route should borrow, if any. A shared route that can get no lease uses those of other shared
/// routes. Otherwise idle keep-alive connections to some sites would lock out all further sites.
fn find_lenders(
    state: &State,
    route: &Route,
    id: RequestId,
    request: &Request,
    now: Duration,
) -> Option<Vec<LeaseId>> {
    let wait = &request.wait;
    let is_full = wait.is_ended_by(EndedBy::ReleaseInPool) || wait.is_for_quota();
    let has_no_api = match &request.refusal {
        Some(refusal) => refusal.kind == RefusalKind::LeaseAPIUnavailable,
        None => now >= wait.since + SHORT_WAIT && !route.may_be_blocked,
    };
    if !route.may_borrow() || !(is_full || has_no_api) {
        return None;
    }
    let may_get_slot = || wait.expects_slot(now) || has_idle_shared_lease(state, id, request, now);
    if is_full && now < wait.since + BORROW_AFTER && may_get_slot() {
        return None;
    }
    let mut lenders: Vec<_> = state
        .all_leases()
        .filter(|(_, owner, lease)| {
            owner.id != route.id
                && owner.key.selection == route.key.selection
                && compute_fitness(route, lease, &request.to, now) == Some(Fitness::Good)
        })
        .collect();
    lenders.sort_by_key(|(.., lease)| (lease.open_connections, lease.last_connection));
    let least_busy: Vec<_> = lenders
        .into_iter()
        .map(|(id, ..)| id)
        .take(state.settings.leases_per_site)
        .collect();
    (!least_busy.is_empty()).then_some(least_busy)
}

/// Returns the time of the next check of a wait, or `None` while a check is under way.
fn check_time(wait: &Wait, has_answer: bool, waiters: usize) -> Option<Duration> {
    let interval = if has_answer {
        let age = wait.answered_at.saturating_sub(wait.since);
        let shortest_for_all_waiters =
            CHECK_INTERVAL_PER_WAITER.saturating_mul(waiters.try_into().unwrap_or(u32::MAX));
        (age / AGE_PER_CHECK_INTERVAL)
            .clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)
            .max(shortest_for_all_waiters)
    } else {
        SERVER_DELAY
    };
    (!wait.is_checking).then_some(wait.answered_at + interval)
}

/// Of the other clients that wait in a pool where we hold leases, checks the one whose reasons are most overdue.
fn plan_other_check(state: &State, now: Duration) -> Option<Action> {
    if now < state.next_other_check {
        return None;
    }
    let concerns_us = |other: &OtherWaiter| {
        let pool = other.spec.pool_ref.as_ref();
        state
            .all_leases()
            .any(|(_, route, lease)| is_candidate(state, pool, route, lease))
    };
    let overdue = state.other_waiters.iter().filter_map(|(name, other)| {
        let has_answer = other.wait.answered_at > other.wait.since;
        let due_at = check_time(&other.wait, has_answer, state.other_waiters.len())?;
        (due_at <= now && concerns_us(other)).then_some((due_at, name))
    });
    let (_, name) = overdue.min()?;
    Some(Action::Check(WaiterId::Other(name.clone())))
}
