//! Gives up the leases and routes that are no longer needed.
//!
//! A *route* is the set of leases that the connections of one user name use. A lease is *retired* if it gets no new
//! connections, and is released when its last one has ended. It is *spare* if its route could do without it.

use std::time::Duration;

use super::action::{Action, Why};
use super::choice::count_recent_need;
use super::lease::{Lease, LeaseId};
use super::room::is_spare;
use super::route::Route;
use super::state::State;

/// The time without connections after which a lease on a draining or failed proxy is released, so that a drain can end.
const RELEASE_UNHEALTHY_AFTER: Duration = Duration::from_secs(1);
/// The age at which a spare lease ends if we cannot see who waits for its pool. The server then serves the waiters before
/// our next create.
const HIDDEN_POOL_SPARE_AGE: Duration = Duration::from_secs(10);

pub(super) fn plan_upkeep(state: &State, now: Duration) -> Vec<Action> {
    let mut actions = Vec::new();
    for route in state.routes.values() {
        let is_awaited = state.waiting_in(route.id).next().is_some();
        // The release of one lease may make the next one necessary, so each round changes only one lease of a route.
        let mut leases = state.leases_in(&route.leases);
        let change = leases.find_map(|(id, lease)| {
            if stays_for_login(state, route, id, lease, now) {
                return None;
            }
            if let Some(why) = reason_to_release(state, lease, is_awaited, now) {
                return Some(Action::Release(id, why));
            }
            reason_to_retire(state, route, id, lease, now).map(|why| Action::Retire(id, why))
        });
        actions.extend(change);
        if !is_awaited && is_unused(state, route, now) {
            actions.push(Action::Forget(route.id));
        }
    }
    actions
}

/// Whether a lease stays because a crawl keeps it. That crawl may have ended, so it holds up a drain only while the lease is
/// in use.
fn stays_for_login(
    state: &State,
    route: &Route,
    id: LeaseId,
    lease: &Lease,
    now: Duration,
) -> bool {
    let is_unused = lease
        .idle_for(now)
        .is_some_and(|idle| idle >= state.settings.release_after);
    let is_usable = !lease.is_retired && lease.cooldown_end(route.site.as_deref(), now).is_none();
    route.is_kept(id) && is_usable && (lease.is_healthy() || !is_unused)
}

/// Returns why an idle lease is released now, if it is. `is_awaited` says that connections of its route are waiting.
fn reason_to_release(state: &State, lease: &Lease, is_awaited: bool, now: Duration) -> Option<Why> {
    let idle = lease.idle_for(now)?;
    if lease.has_download && !lease.status.is_draining {
        return None;
    }
    if lease.is_retired {
        return Some("it gets no new connections, and its last one has ended");
    }
    if !lease.is_in_contact {
        return None; // During an outage of the API there would be no other lease.
    }
    if lease.is_healthy() {
        let is_unused = idle >= state.settings.release_after;
        return is_unused.then_some("it has had no connection for --release-after");
    }
    let is_unused = idle >= RELEASE_UNHEALTHY_AFTER && !is_awaited;
    is_unused.then_some("it has no connection, and its proxy is failing or being drained")
}

/// Returns why a lease should get no new connections, or `None` if it stays in use.
fn reason_to_retire(
    state: &State,
    route: &Route,
    id: LeaseId,
    lease: &Lease,
    now: Duration,
) -> Option<Why> {
    if lease.is_retired {
        return None;
    }
    let site = lease.only_site().or(route.site.as_deref());
    if lease.cooldown_end(site, now).is_some() {
        return Some("its exit is in cooldown for the site");
    }
    if !lease.is_healthy() {
        let has_successor = state
            .leases_in(&route.leases)
            .any(|(_, other)| other.is_healthy() && other.only_site() == lease.only_site());
        return has_successor
            .then_some("its proxy is failing or being drained, and another lease works");
    }
    let healthy = state
        .leases_in(&route.leases)
        .filter(|(_, it)| it.is_healthy());
    // Connections alternate between the leases, so a route with more than it needs would have none that stays idle for long.
    let is_idle = lease.open_connections == 0 && !lease.has_download;
    let can_leave = lease.status.can_rotate && lease.is_in_contact && is_idle;
    if can_leave && healthy.count() > count_recent_need(state, route, now) {
        return is_spare(state, id, route, now)
            .then_some("its site has more leases than it has recently needed");
    }
    let pool = route.key.selection.pool.as_ref();
    let may_block_unseen_waiters =
        pool.is_some_and(|pool| state.hidden_pools.contains(pool)) && !route.is_reported_crawl();
    let is_old = now >= lease.granted_at + HIDDEN_POOL_SPARE_AGE;
    let makes_room = may_block_unseen_waiters && is_old && is_spare(state, id, route, now);
    makes_room.then_some("it is a spare one, and we may not see who waits for its pool")
}

/// Whether a route can be forgotten. A route outlives its last connection by `--release-after`, because a report may
/// follow.
fn is_unused(state: &State, route: &Route, now: Duration) -> bool {
    route.leases.is_empty()
        && route.requests.is_empty()
        && route.crawls.is_empty()
        && route.visits.iter().all(|record| {
            let used_at = record.began_at.max(record.ended_at);
            record.open_connections == 0 && now >= used_at + state.settings.release_after
        })
}
