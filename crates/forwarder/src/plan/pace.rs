//! Keeps the pace of each lease, and tells a waiting connection what holds it back and whether it should choose again.
//!
//! A *turn* is the moment at which the pace of a lease allows a request, and an `Outlook` says when the next one comes.
//! A *page* is one URL that a client loads through `/turn`. A *route* is the set of leases that the connections of one
//! user name use, and a `Visit` is its use of one exit for one site.
//!
//! A connection first gets a lease, and then waits there for its turn. So the plan keeps no time itself. It only
//! estimates when the next turn of each lease comes.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::MAX_PAUSE;
use lease_client::Outlook;

use super::choice::{choose_for_retry, choose_kept, compute_fitness};
use super::lease::{Bottleneck, ExitIdentity, LeaseId};
use super::login::Login;
use super::request::Connection;
use super::room::is_for_release;
use super::route::{RouteId, RouteKey, Visit};
use super::state::State;
use crate::destination::Destination;
use crate::refusal::ForwarderRefusal;

/// The last part of an exit's pause, which is no obstacle. A page spends this time waiting for its turn on the exit, so that
/// the pacer counts it as held back.
const SHORT_PAUSE: Duration = Duration::from_secs(3);

/// Why a page can have no turn soon.
pub(crate) enum Obstacle {
    /// The best lease backs off after failures of its proxy. The duration is the time that is left.
    Backoff(Duration, Arc<ExitIdentity>),
    /// The best lease pauses after a refusal. The duration is the time that is left.
    Pause(Duration, Arc<ExitIdentity>),
    /// There is no lease, because others have the proxies.
    Full(ForwarderRefusal),
    /// There is no lease, for another reason.
    Denied(ForwarderRefusal),
}

impl State {
    /// Returns why a page can have no turn soon, or `None` if it should line up for one.
    pub(crate) fn find_obstacle(
        &self,
        key: &RouteKey,
        connection: Connection<'_>,
        now: Duration,
    ) -> Option<Obstacle> {
        let route = self.routes.get(self.route_ids.get(key)?)?;
        let Some(best) = choose_for_retry(self, route, connection, now) else {
            let request = self.requests_of(route).find(|it| it.refusal.is_some())?;
            let refusal = request.refusal.clone()?;
            return Some(if is_for_release(&request.wait) {
                Obstacle::Full(refusal)
            } else {
                Obstacle::Denied(refusal)
            });
        };
        let backoff = best.lease.backoff_left(now);
        if !backoff.is_zero() {
            return Some(Obstacle::Backoff(backoff, Arc::clone(&best.lease.exit)));
        }
        let stopped_until = best.lease.pace?.stopped_until;
        if stopped_until < now + SHORT_PAUSE {
            return None;
        }
        let pause = stopped_until.saturating_sub(now + SHORT_PAUSE);
        (pause < MAX_PAUSE).then(|| Obstacle::Pause(pause, Arc::clone(&best.lease.exit)))
    }

    /// Notes for the client's log that a connection which has waited has got the last place on a lease that works.
    pub(super) fn note_wait_for_place(
        &mut self,
        route: RouteId,
        id: LeaseId,
        connection: Connection<'_>,
        now: Duration,
    ) {
        let Some((route, (_, lease))) = self.routes.get(&route).zip(self.leases.get_mut(&id))
        else {
            return;
        };
        // Under a pace, more places would only make the queue of the lease longer.
        if lease.is_working()
            && lease.pace.is_none()
            && !route.has_place(id, lease, connection, now)
        {
            lease.waited_for.get_or_insert(Bottleneck::RequestsPerProxy);
        }
    }

    /// Returns which of our own limits has held back the turn that begins on this lease. A limit that has delayed the
    /// grant is returned only once. After that, the only possible one is the number of leases that a site may have.
    pub(crate) fn take_bottleneck(
        &mut self,
        visit: &Visit,
        has_waited_for_pace: bool,
    ) -> Option<Bottleneck> {
        let login = self.login_on(visit).map(Login::sends_credentials);
        let (route_id, lease) = self.leases.get_mut(&visit.lease)?;
        let route = self.routes.get(route_id)?;
        let waited_for = lease.waited_for.take();
        let is_held_by_exit =
            has_waited_for_pace && lease.pace.is_some_and(|it| !it.is_shared_by_exits);
        if let Some(sends_credentials) = login {
            // A pause after a single refusal does not show that more exits would be faster.
            let has_rate = lease.pace.is_some_and(|it| !it.interval.is_zero());
            let has_waited =
                (is_held_by_exit && has_rate) || waited_for == Some(Bottleneck::RequestsPerProxy);
            return (sends_credentials && has_waited).then_some(Bottleneck::Login);
        }
        if waited_for.is_some() {
            return waited_for;
        }
        let settings = &self.settings;
        // Only offers find the free exits for extra leases.
        let most_leases = if lease.status.can_rotate {
            settings.leases_with_extras
        } else {
            settings.leases_without_extras()
        };
        let lacks_leases =
            is_held_by_exit && route.key.is_shared() && route.leases.len() >= most_leases;
        lacks_leases.then_some(Bottleneck::LeasesPerSite)
    }

    /// Whether the lease of a visit may carry a connection to this destination.
    pub(crate) fn may_carry(&self, visit: &Visit, to: &Destination, now: Duration) -> bool {
        let route_and_lease = self
            .routes
            .get(&visit.route)
            .zip(self.leases.get(&visit.lease));
        route_and_lease
            .is_some_and(|(route, (_, lease))| compute_fitness(route, lease, to, now).is_some())
    }

    /// Records the pace of a lease. A route with a pace borrows no leases.
    pub(crate) fn update_pace(&mut self, id: LeaseId, pace: Option<Outlook>) {
        let Some((route_id, lease)) = self.leases.get_mut(&id) else {
            return;
        };
        lease.pace = pace;
        if let Some(pace) = pace.filter(|pace| pace.interval.is_zero()) {
            lease.pause_ends_at = Some(pace.stopped_until);
        }
        if let Some(route) = self.routes.get_mut(route_id) {
            let mut leases = route.leases.iter().filter_map(|id| self.leases.get(id));
            route.is_paced = leases.any(|(_, lease)| lease.pace.is_some());
            if route.is_paced {
                route.borrowed.clear();
            }
        }
    }

    /// Whether the crawl of a connection has begun to keep another lease than the one that the connection has got.
    pub(crate) fn has_login_elsewhere(
        &self,
        visit: &Visit,
        connection: Connection<'_>,
        now: Duration,
    ) -> bool {
        let route = self.routes.get(&visit.route);
        let kept = route.and_then(|route| choose_kept(self, route, connection, now));
        kept.is_some_and(|it| it.id != visit.lease)
    }

    /// Whether a connection that waits for its turn should ask for a lease again: because its exit may not be used any more,
    /// or because another exit has a turn before its own can have any.
    pub(crate) fn should_choose_again(
        &self,
        visit: &Visit,
        connection: Connection<'_>,
        now: Duration,
    ) -> bool {
        let to = connection.to;
        let Some(route) = self.routes.get(&visit.route) else {
            return true;
        };
        let Some((_, lease)) = self.leases.get(&visit.lease) else {
            return true;
        };
        if compute_fitness(route, lease, to, now).is_none()
            || self.has_login_elsewhere(visit, connection, now)
        {
            return true;
        }
        let stopped_until = lease.pace.map(|pace| pace.stopped_until);
        let stopped_for = stopped_until.unwrap_or_default().saturating_sub(now);
        self.settings.spreads(&route.key)
            && choose_for_retry(self, route, connection, now).is_some_and(|best| {
                best.id != visit.lease
                    && best.fitness.is_good()
                    && best.has_place
                    && best.lease.wait_for_turn(to, now) <= stopped_for
            })
    }
}
