//! Records in the state that connections begin, fail, succeed and end.
//!
//! A *route* is the set of leases that the connections of one user name use. A *visit* is a route's use of one exit for
//! one site. A *path* is the way from one proxy to one destination. A *spare* lease only spreads the connections over
//! more exits, and a *detour* is a session's extra lease for a site that its own exit may not be used for.
//!
//! Each connection begins with [`State::add_connection`]. It is *admitted* to a lease there, or waits until the plan
//! admits or refuses it. An admission counts the connection as open, both on its lease and on its visit, so exactly one
//! call of [`State::end_connection`] must follow it.

use std::sync::Arc;
use std::time::Duration;

use super::choice::{
    choose_for_retry, choose_kept, count_present_need, expects_spare_lease, is_growth_due,
    lacks_untried_exit,
};
use super::lease::{ExitIdentity, LeaseId};
use super::request::{Connection, ConnectionId, WaitingConnection};
use super::route::{FailedPath, Route, RouteId, RouteKey, Visit, VisitRecord};
use super::state::State;
use crate::destination::Destination;
use crate::refusal::{ForwarderRefusal, RefusalKind};

/// The number of pairs of site and exit that a route remembers for reports.
const MAX_VISITS: usize = 1024;
/// The number of failed paths that a route remembers.
const MAX_FAILED_PATHS: usize = 128;
/// How long a failed proxy or path is avoided. By then the probes of a dead proxy have usually failed, too.
const AVOID_FOR: Duration = Duration::from_mins(1);

/// The lease that a connection has got. The caller must call [`State::end_connection`] when the connection ends.
#[derive(Debug)]
pub(crate) struct Admission {
    pub(crate) visit: Arc<Visit>,
    /// The exit that the session had before, if this connection has another one.
    pub(crate) moved_from: Option<Arc<ExitIdentity>>,
    /// The exit has recently failed, so [`State::record_success`] should follow if it works now.
    pub(crate) has_failed_before: bool,
}

/// What happens to a new connection.
pub(crate) enum Arrival {
    /// The connection has got a lease at once. `needs_plan` says that the plan should run, because the route wants to grow.
    Admitted {
        admission: Admission,
        needs_plan: bool,
    },
    /// The plan will serve or refuse the connection.
    Waits(RouteId, ConnectionId),
}

/// A lease that a new connection can have without waiting for the plan.
struct ReadyLease {
    id: LeaseId,
    /// Whether the connection's route should ask for a spare lease.
    route_grows: bool,
}

impl State {
    /// Gives a connection a good lease of its route at once, or lets it wait for the plan.
    pub(crate) fn add_connection(
        &mut self,
        key: &RouteKey,
        connection: Connection<'_>,
        now: Duration,
    ) -> Result<Arrival, ForwarderRefusal> {
        let route_id = self.find_or_add_route(key, now)?;
        // This comes before the choice, which depends on the sites and the need that it records.
        self.count_arrival(route_id, connection, now);
        if let Some(ready) = self.find_ready_lease(route_id, connection, now)
            && let Some(admission) = self.admit(route_id, ready.id, connection, now)
        {
            return Ok(Arrival::Admitted {
                admission,
                needs_plan: ready.route_grows,
            });
        }
        self.log_wait(route_id, connection, now);
        let id = ConnectionId {
            is_new_page: connection.tried.is_none_or(<[LeaseId]>::is_empty),
            number: self.next_number(),
        };
        let waiting = WaitingConnection {
            to: connection.to.clone(),
            client_port: connection.client_port,
            retry: connection.retry,
            tried: connection.tried.map(<[LeaseId]>::to_vec),
            preferred_exit: connection.preferred_exit.map(str::to_owned),
            can_retry: connection.can_retry,
            crawl: connection.crawl.cloned(),
            since: now,
        };
        self.waiting.insert((route_id, id), waiting);
        Ok(Arrival::Waits(route_id, id))
    }

    /// Returns the best lease for a new connection, if that is a good one and no better one is worth a wait.
    fn find_ready_lease(
        &self,
        route_id: RouteId,
        connection: Connection<'_>,
        now: Duration,
    ) -> Option<ReadyLease> {
        let route = self.routes.get(&route_id)?;
        let choice = choose_for_retry(self, route, connection, now)?;
        // A place that has just become free belongs to the request that has waited for it.
        let has_queue = connection
            .crawl
            .is_some_and(|crawl| self.is_crawl_waiting(route_id, crawl));
        if !choice.fitness.is_good() || !choice.has_place || has_queue {
            return None;
        }
        if choose_kept(self, route, connection, now).is_some() {
            return Some(ReadyLease {
                id: choice.id,
                route_grows: false,
            });
        }
        let tried = connection.tried.unwrap_or_default();
        if lacks_untried_exit(self, route, tried) {
            return None;
        }
        // Without rotation, the second connection to a site does not wait for the second lease. Many sites get no third.
        let connections_before_wait = if self.settings.rotates || !tried.is_empty() {
            1
        } else {
            2
        };
        let route_grows = is_growth_due(self, route, now);
        // Nearly always a route neither grows nor has a request, and then nothing more has to be looked at.
        let waits_for_spare = (route_grows || !route.requests.is_empty())
            && choice.lease.total_connections >= connections_before_wait
            && expects_spare_lease(self, route, tried.contains(&choice.id), now);
        if waits_for_spare {
            return None;
        }
        Some(ReadyLease {
            id: choice.id,
            route_grows,
        })
    }

    /// Counts a new connection for its route, and records how many leases the route needs now.
    fn count_arrival(&mut self, route_id: RouteId, connection: Connection<'_>, now: Duration) {
        if let Some(crawl) = connection.crawl {
            self.note_crawl(route_id, crawl, now);
        }
        let route = self.routes.get(&route_id);
        let need = route.map_or(0, |route| count_present_need(self, route, now));
        let Some(route) = self.routes.get_mut(&route_id) else {
            return;
        };
        // This only bounds the memory. A site that is still in use comes back with its next turn.
        if route.reported_sites.len() > MAX_VISITS {
            route.reported_sites.clear();
        }
        // Only a request to `/turn` has a list of tried leases.
        if connection.tried.is_some() {
            route.reported_sites.insert(connection.to.domain.clone());
        }
        // We do not see the responses of a client that does not use `/turn`, so any of them may be a login.
        if route.reported_sites.is_empty() {
            route.may_have_logged_in = true;
        }
        if connection.retry.is_none() {
            route.total_connections += 1;
        }
        route.used_at = now;
        if route.kept_lease_for(connection).is_some() {
            route.record_need(1, now);
        } else {
            let tried = connection.tried.unwrap_or_default();
            // A retry needs one lease more than its page has tried.
            route.record_need(need.max(tried.len() + 1), now);
        }
    }

    fn find_or_add_route(
        &mut self,
        key: &RouteKey,
        now: Duration,
    ) -> Result<RouteId, ForwarderRefusal> {
        if let Some(id) = self.route_ids.get(key) {
            return Ok(*id);
        }
        let max = self.settings.max_sessions;
        if !key.is_shared() && self.sessions >= max {
            return Err(RefusalKind::TooManySessions.because(format!(
                "{max} sessions are in use: wait until one is idle, or raise --max-sessions"
            )));
        }
        if !key.is_shared() {
            self.sessions += 1;
        }
        let id = RouteId(self.next_number());
        let key = Arc::new(key.clone());
        let mut route = Route::new(id, Arc::clone(&key), now);
        route.session_exit = self.past_sessions.remove(&key).map(|(exit, _)| exit);
        route.may_have_logged_in = route.session_exit.is_some();
        let limited = self.limited_sites.get(&key.selection.pool);
        route.limited_sites = limited.cloned().unwrap_or_default();
        self.routes.insert(id, route);
        self.route_ids.insert(key, id);
        Ok(id)
    }

    /// Counts a connection on a lease, and remembers it for reports.
    pub(super) fn admit(
        &mut self,
        route_id: RouteId,
        lease_id: LeaseId,
        connection: Connection<'_>,
        now: Duration,
    ) -> Option<Admission> {
        let number = self.next_number();
        let to = connection.to;
        let route = self.routes.get_mut(&route_id)?;
        let (_, lease) = self.leases.get_mut(&lease_id)?;
        lease.open_connections += 1;
        lease.total_connections += 1;
        lease.last_connection = number;
        lease.reserve_turn(to, now);
        let mut moved_from = None;
        if route.has_session() {
            // This has to come before the new visit is recorded.
            moved_from = find_left_exit(route, &lease.exit, to);
            if !lease.is_detour {
                route.session_exit = Some(Arc::clone(&lease.exit));
            }
        }
        if let Some(options) = connection.crawl {
            let may_keep = !options.rotates && route.may_keep(lease_id);
            let crawl = route.crawls.entry(Arc::clone(&options.name)).or_default();
            crawl.take_place(lease_id);
            if may_keep {
                crawl.login.note_start(lease_id);
            }
        }
        let visit = record_visit(route, lease_id, &lease.exit, connection, now);
        self.client_ports
            .insert(connection.client_port, Arc::clone(&visit));
        Some(Admission {
            has_failed_before: lease.has_failed
                || route.avoids(&visit.exit.proxy.uid, Some(&to.target), now),
            visit,
            moved_from,
        })
    }

    /// Removes a connection from those that wait, for example because its client has hung up.
    pub(crate) fn remove_waiting(&mut self, route: RouteId, id: ConnectionId) {
        self.waiting.remove(&(route, id));
    }

    /// Records the end of a connection. Returns whether there is now something to decide.
    pub(crate) fn end_connection(&mut self, visit: &Arc<Visit>, now: Duration) -> bool {
        let route = self.routes.get_mut(&visit.route);
        let mut records = route.into_iter().flat_map(|route| &mut route.visits);
        if let Some(record) = records.find(|record| Arc::ptr_eq(&record.visit, visit)) {
            record.open_connections -= 1;
            record.ended_at = now;
        }
        if let Some(crawl) = self.crawl_mut(visit) {
            crawl.free_place(visit.lease, now);
        }
        let is_place_awaited =
            visit.crawl.is_some() && self.waiting_in(visit.route).next().is_some();
        let Some(lease) = self.lease_mut(visit.lease) else {
            return false;
        };
        lease.open_connections -= 1;
        lease.used_at = now;
        let may_leave = lease.is_retired || lease.paused_at.is_some() || lease.is_emptying();
        is_place_awaited || (lease.open_connections == 0 && (may_leave || lease.pace.is_some()))
    }

    /// Records that a proxy has failed. New connections then avoid its lease, and new leases avoid the proxy.
    pub(crate) fn record_proxy_failure(&mut self, visit: &Visit, now: Duration) {
        self.failed_proxies
            .insert(visit.exit.proxy.uid.clone(), now + AVOID_FOR);
        if let Some(lease) = self.lease_mut(visit.lease) {
            lease.has_failed = true;
        }
    }

    /// Records that a proxy has not reached a destination. Returns whether the connection should try another exit. A site
    /// that is down must not move a session to another exit, and neither must another host of a page with `site=`.
    pub(crate) fn record_path_failure(
        &mut self,
        visit: &Visit,
        to: &Destination,
        now: Duration,
    ) -> bool {
        let Some(route) = self.routes.get_mut(&visit.route) else {
            return false;
        };
        let is_own_site = route.site.as_deref() == Some(&to.domain);
        let may_move = !route.has_session() && (self.settings.rotates || is_own_site);
        if !may_move {
            return false;
        }
        route.failed_paths.retain(|path| now < path.until);
        route.failed_paths.truncate(MAX_FAILED_PATHS - 1);
        route.failed_paths.push_front(FailedPath {
            proxy_uid: visit.exit.proxy.uid.clone(),
            target: to.target.clone(),
            until: now + AVOID_FOR,
        });
        true
    }

    /// Records that a connection has succeeded, and forgets the earlier failures of its proxy and its path.
    pub(crate) fn record_success(&mut self, visit: &Visit, to: &Destination) {
        let uid = &visit.exit.proxy.uid;
        self.failed_proxies.remove(uid);
        if let Some(lease) = self.lease_mut(visit.lease) {
            lease.has_failed = false;
        }
        if let Some(route) = self.routes.get_mut(&visit.route) {
            let paths = &mut route.failed_paths;
            paths.retain(|path| path.proxy_uid != *uid || path.target != to.target);
        }
    }
}

/// Returns the exit at which a site last saw the session of a route, unless that is the same as `present`. For a new site,
/// the session's last exit counts.
fn find_left_exit(
    route: &Route,
    present: &ExitIdentity,
    to: &Destination,
) -> Option<Arc<ExitIdentity>> {
    let mut visits = route.visits.iter().map(|record| &record.visit);
    let earlier = match visits.find(|visit| visit.to.domain == to.domain) {
        Some(visit) => &visit.exit,
        None => route.session_exit.as_ref()?,
    };
    if earlier.is_same_exit(present) {
        return None;
    }
    Some(Arc::clone(earlier))
}

/// Counts a connection for the visit of this lease, site and crawl, which is created if need be, and makes that the route's latest
/// visit.
fn record_visit(
    route: &mut Route,
    lease: LeaseId,
    exit: &Arc<ExitIdentity>,
    connection: Connection<'_>,
    now: Duration,
) -> Arc<Visit> {
    let to = connection.to;
    let crawl = connection.crawl.map(|it| &it.name);
    let position = route.visits.iter().position(|VisitRecord { visit, .. }| {
        visit.lease == lease && visit.to.domain == to.domain && visit.crawl.as_ref() == crawl
    });
    let existing = position.and_then(|index| route.visits.remove(index));
    let mut record = existing.unwrap_or_else(|| VisitRecord {
        visit: Arc::new(Visit {
            route: route.id,
            key: Arc::clone(&route.key),
            site: route.site.clone(),
            lease,
            exit: Arc::clone(exit),
            to: to.clone(),
            crawl: crawl.cloned(),
        }),
        open_connections: 0,
        began_at: now,
        ended_at: now,
        has_rotated: false,
    });
    record.open_connections += 1;
    record.began_at = now;
    let visit = Arc::clone(&record.visit);
    route.visits.truncate(MAX_VISITS - 1);
    route.visits.push_front(record);
    visit
}
