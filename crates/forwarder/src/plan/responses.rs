//! Records in the state how requests through a lease have ended. The choice of a lease and its rotation depend on that.
//!
//! A *route* is the set of leases that the connections of one user name use. A *turn* is the permission to send one
//! request, and a *page* is one URL with all attempts at it. The *backoff* of a lease is its wait after failures of its
//! proxy.

use std::time::Duration;

use super::lease::LeaseId;
use super::route::{Route, Visit};
use super::state::State;
use crate::retry::{Attempt, Kind, LeaseBackoff};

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
        lease.has_last_turn_failed = attempt.kind != Kind::Ok;
        if !can_retry {
            lease.had_single_attempt = true;
        }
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

    /// Records a response that a client has reported. `refused_at` is its time if it was a refusal.
    pub(crate) fn record_response(&mut self, id: LeaseId, refused_at: Option<Duration>) {
        let Some((route_id, lease)) = self.leases.get_mut(&id) else {
            return;
        };
        if refused_at.is_none()
            && let Some(route) = self.routes.get_mut(route_id)
        {
            route.may_have_logged_in = true;
        }
        lease.refused_at = refused_at;
    }

    /// Records that a page has come through this lease.
    pub(crate) fn record_page(&mut self, id: LeaseId) {
        if let Some(lease) = self.lease_mut(id) {
            lease.has_worked = true;
        }
    }

    /// Returns whether this success is the first to be announced for the lease's route, and marks it as announced. Only a
    /// route that has had several connections announces one, because only such a route may ask for further leases.
    pub(crate) fn take_first_success(&mut self, id: LeaseId) -> bool {
        let route = self
            .leases
            .get(&id)
            .and_then(|(route, _)| self.routes.get_mut(route));
        let Some(route) = route.filter(|it| it.total_connections > 1) else {
            return false;
        };
        let is_first = !route.has_reported_success;
        route.has_reported_success = true;
        is_first
    }

    /// Whether the route of this visit may have a login that is tied to its exit.
    pub(crate) fn may_have_logged_in(&self, visit: &Visit) -> bool {
        self.routes
            .get(&visit.route)
            .is_none_or(|route| route.may_have_logged_in)
    }

    /// Ends the backoff of the lease or request that has replaced this lease, because a page has been loaded through the
    /// old lease after all.
    pub(crate) fn end_inherited_backoff(&mut self, id: LeaseId) {
        let mut leases = self.leases.values_mut().map(|(_, lease)| lease);
        let mut requests = self.requests.values_mut();
        if let Some(lease) = leases.find(|it| it.replaces == Some(id)) {
            lease.backoff.reset();
        } else if let Some(request) = requests.find(|it| it.replaces == Some(id)) {
            request.backoff.reset();
        }
    }

    pub(crate) fn backoff_mut(&mut self, id: LeaseId) -> Option<&mut LeaseBackoff> {
        Some(&mut self.lease_mut(id)?.backoff)
    }
}
