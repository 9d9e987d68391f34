//! Records in the state what happens outside the plan: connections begin and end, and the server answers.
//!
//! A *route* is the set of leases that the connections of one user name use, and a *request* is its attempt to get one
//! more. A *visit* is a route's use of one exit for one site. A *path* is the way from one proxy to one destination. A
//! *spare* lease only spreads the connections over more exits, and a *detour* is a session's extra lease for a site that
//! its own exit may not be used for.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial::{LeaseDenial, Reason};
use crawl_api::lease::{PoolRef, ProxyLeaseSpec};
use crawl_api::target;

use super::choice::{
    choose_for_retry, count_present_need, expects_spare_lease, is_growth_due, is_held_back,
    lacks_untried_exit,
};
use super::lease::{ExitIdentity, ExitStatus, Lease, LeaseId, SiteCooldown};
use super::request::{
    Connection, ConnectionId, OtherWaiter, Purpose, Request, Step, Wait, WaiterId,
    WaitingConnection,
};
use super::route::{FailedPath, RequestId, Route, RouteId, RouteKey, Visit, VisitRecord};
use super::speed::VisitTimes;
use super::state::State;
use crate::destination::Destination;
use crate::refusal::{ForwarderRefusal, RefusalKind};

/// The number of pairs of site and exit that a route remembers for reports.
const MAX_VISITS: usize = 1024;
/// The number of failed paths that a route remembers.
const MAX_FAILED_PATHS: usize = 128;
/// How long a failed proxy or path is avoided. By then the probes of a dead proxy have usually failed, too.
const AVOID_FOR: Duration = Duration::from_mins(1);
/// How long a route does not ask for spare leases after it has been denied one, or has had to give one up.
pub(super) const GROWTH_PAUSE: Duration = Duration::from_secs(5);
/// How long a request goes on without a connection, if the next connection will probably need it.
pub(super) const LINGER: Duration = Duration::from_secs(5);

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

/// What we know of the leases that wait for a pool in other namespaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    NobodyWaits,
    TenantsWait,
    /// We are not allowed to see it.
    Hidden,
}

/// Connections.
impl State {
    /// Gives a connection a good lease of its route at once, or lets it wait for the plan.
    pub(crate) fn add_connection(
        &mut self,
        key: &RouteKey,
        connection: Connection<'_>,
        now: Duration,
    ) -> Result<Arrival, ForwarderRefusal> {
        let route_id = self.find_or_add_route(key, now)?;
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
        let id = ConnectionId(self.next_number());
        let waiting = WaitingConnection {
            to: connection.to.clone(),
            client_port: connection.client_port,
            retry: connection.retry,
            tried: connection.tried.map(<[LeaseId]>::to_vec),
            preferred_exit: connection.preferred_exit.map(str::to_owned),
            can_retry: connection.can_retry,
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
        let tried = connection.tried.unwrap_or_default();
        if !choice.fitness.is_good() || lacks_untried_exit(self, route, tried) {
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
            && expects_spare_lease(self, route, now);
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
        let route = self.routes.get(&route_id);
        let need = route.map_or(0, |route| count_present_need(self, route, now));
        let Some(route) = self.routes.get_mut(&route_id) else {
            return;
        };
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
        let tried = connection.tried.unwrap_or_default();
        route.record_need(need.max(tried.len() + 1), now);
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
        let visit = record_visit(route, lease_id, &lease.exit, to, now);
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
        let Some(lease) = self.lease_mut(visit.lease) else {
            return false;
        };
        lease.open_connections -= 1;
        lease.used_at = now;
        let may_leave = lease.is_retired || lease.paused_at.is_some() || lease.is_emptying();
        lease.open_connections == 0 && (may_leave || lease.pace.is_some())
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

/// Counts a connection for the visit of this lease and site, which is created if need be, and makes that the route's latest
/// visit.
fn record_visit(
    route: &mut Route,
    lease: LeaseId,
    exit: &Arc<ExitIdentity>,
    to: &Destination,
    now: Duration,
) -> Arc<Visit> {
    let position = route
        .visits
        .iter()
        .position(|record| record.visit.lease == lease && record.visit.to.domain == to.domain);
    let existing = position.and_then(|index| route.visits.remove(index));
    let mut record = existing.unwrap_or_else(|| VisitRecord {
        visit: Arc::new(Visit {
            route: route.id,
            key: Arc::clone(&route.key),
            site: route.site.clone(),
            lease,
            exit: Arc::clone(exit),
            to: to.clone(),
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

/// Answers of the server about our own leases.
impl State {
    /// Records that a request has got a proxy. Returns `None` if the request has been cancelled. The caller must then
    /// release the lease.
    pub(crate) fn record_grant(
        &mut self,
        id: RequestId,
        exit: Arc<ExitIdentity>,
        status: ExitStatus,
        now: Duration,
    ) -> Option<LeaseId> {
        let waited_for = self.update_line(id, None, now);
        let request = self.remove_request(id)?;
        let lease_id = LeaseId(self.next_number());
        let route = self.routes.get_mut(&request.route)?;
        route.may_be_blocked = false;
        let site = request.spec.target.as_deref().map(target::domain_of);
        let failed_until = self.failed_proxies.get(&exit.proxy.uid);
        // On the session's own exit, a lease for one site can serve the others too.
        let own_exit = route.session_exit.as_ref();
        let serves_all = route.site.is_none()
            && route.needs_lease_for(&request.to.domain)
            && own_exit.is_none_or(|own| own.is_same_exit(&exit));
        let lease = Lease {
            has_failed: failed_until.is_some_and(|until| now < *until),
            exit,
            status,
            site: site.map(str::to_owned),
            pace: None,
            is_detour: request.purpose == Purpose::Detour && !serves_all,
            backoff: request.backoff,
            replaces: request.replaces,
            has_worked: false,
            times: VisitTimes::default(),
            had_single_attempt: false,
            refused_at: None,
            began_as_spare: request.purpose == Purpose::Spare,
            waited_for,
            is_in_contact: true,
            is_retired: false,
            paused_at: None,
            next_pause: now,
            offer: None,
            next_offer: now,
            open_connections: 0,
            total_connections: 0,
            last_connection: 0,
            granted_at: now,
            used_at: now,
        };
        if request.purpose == Purpose::Spare {
            route.next_growth = (!lease.is_healthy()).then_some(now + GROWTH_PAUSE);
        } else if request.refusal.is_some() {
            // The pool is full. Connections that waited for a spare lease could lose this one too, and wait again.
            route.next_growth = Some(now + GROWTH_PAUSE);
        }
        route.leases.push(lease_id);
        if request.purpose == Purpose::Needed {
            route.record_need(route.leases.len(), now);
        }
        self.leases.insert(lease_id, (route.id, lease));
        self.log_lease(lease_id, "has got a lease");
        Some(lease_id)
    }

    /// Records that a request has got no lease, because its create was refused or its lease has stopped waiting.
    pub(crate) fn record_refusal(
        &mut self,
        id: RequestId,
        refusal: ForwarderRefusal,
        now: Duration,
    ) {
        self.log_denial(id, &refusal);
        self.update_line(id, Some(&refusal), now);
        let waits_for_share = self.waits_for_share(id, &refusal, now);
        let Some(request) = self.requests.get_mut(&id) else {
            return;
        };
        let route_id = request.route;
        if refusal.is_blocked()
            && let Some(route) = self.routes.get_mut(&route_id)
        {
            // The block of a site revokes its own leases, but not those that it has borrowed.
            route.borrowed.clear();
            route.may_be_blocked = true;
        }
        request.step = Step::Denied;
        if request.purpose == Purpose::Spare {
            if !waits_for_share {
                self.remove_request(id);
            }
            self.pause_growth(route_id, now);
            return;
        }
        request.wait.denial.clone_from(&refusal.denial);
        request.wait.answered_at = now;
        request.refusal = Some(refusal);
    }

    /// Whether a spare lease enters the queue of the server, which gives a crawl its share of the exits only there.
    fn waits_for_share(&self, id: RequestId, refusal: &ForwarderRefusal, now: Duration) -> bool {
        let route = self
            .requests
            .get(&id)
            .and_then(|it| self.routes.get(&it.route));
        let Some((route, denial)) = route.zip(refusal.denial.as_ref()) else {
            return false;
        };
        let lacks_share =
            route.is_reported_crawl() && route.leases.len() < self.settings.leases_without_extras();
        let is_full = denial.has(Reason::AtCapacity) || denial.has(Reason::AtTargetCapacity);
        lacks_share && is_full && is_held_back(self, route, now)
    }

    /// Records the result of a dry run that has asked why somebody waits. Without a refusal, the waiter would get a proxy now.
    pub(crate) fn record_check(
        &mut self,
        waiter: &WaiterId,
        refusal: Option<ForwarderRefusal>,
        now: Duration,
    ) {
        let Some(wait) = self.wait_mut(waiter) else {
            return;
        };
        wait.is_checking = false;
        wait.answered_at = now;
        let denial = refusal.as_ref().and_then(|refusal| refusal.denial.clone());
        if denial
            .as_ref()
            .is_some_and(|denial| denial.has(Reason::QuotaExceeded))
        {
            // The waiting lease has its place in the quota, but the dry run has none, so it has not looked at the proxies.
            let reasons = &mut wait.denial.get_or_insert_default().reasons;
            if !reasons.contains(&Reason::AtCapacity) {
                reasons.push(Reason::AtCapacity);
            }
            return;
        }
        wait.denial = Some(denial.unwrap_or_default());
        if let (WaiterId::Own(id), Some(refusal)) = (waiter, refusal)
            && let Some(request) = self.requests.get_mut(id)
        {
            request.refusal = Some(refusal);
        }
    }

    pub(crate) fn update_status(&mut self, id: LeaseId, status: ExitStatus) {
        if let Some(lease) = self.lease_mut(id) {
            lease.status = status;
        }
    }

    pub(crate) fn update_contact(&mut self, id: LeaseId, is_in_contact: bool) {
        if let Some(lease) = self.lease_mut(id) {
            lease.is_in_contact = is_in_contact;
        }
    }

    /// Records a cooldown that a report has started. The watch will show it too, but the next connection may come first.
    pub(crate) fn record_cooldown(&mut self, reported: &Visit, cooldown: &SiteCooldown) {
        let exit = &reported.exit;
        for (_, lease) in self.leases.values_mut() {
            if lease.exit.is_same_exit(exit) {
                lease.status.cooldowns.push(cooldown.clone());
            }
        }
        let Some(site) = &cooldown.site else {
            return;
        };
        // The sessions on this exit need a detour now, and should not first wait for a slot on the exit itself. The
        // reporter needs none if a lease of it is replaced.
        let reporter_leaves = !self.would_return_to(reported);
        for route in self.routes.values_mut() {
            if route.id == reported.route && reporter_leaves {
                continue;
            }
            let session_exit = route.session_exit.as_ref();
            if session_exit.is_some_and(|own| own.is_same_exit(exit)) {
                route.detour_sites.push((site.clone(), cooldown.until));
            }
        }
    }

    /// Records that a lease has given up its exit, and waits for another one with this spec. Returns the request that stands
    /// for the waiting lease, or `None` if the lease was not ours any more.
    pub(crate) fn record_replacement(
        &mut self,
        id: LeaseId,
        mut spec: ProxyLeaseSpec,
        now: Duration,
    ) -> Option<RequestId> {
        self.log_lease(id, "the lease has left its exit, and waits for another one");
        let (route_id, lease) = self.remove_lease(id)?;
        let route = self.routes.get_mut(&route_id)?;
        route.last_replaced = route.last_replaced.max(Some(id));
        // A session leaves an exit with all its leases.
        if route.has_session() && !lease.is_detour {
            self.retire_leases_on_exit(route_id, &lease.exit);
        }
        let route = self.routes.get(&route_id)?;
        let mut visits = route.visits.iter().map(|record| &record.visit.to);
        let to = visits.find(|to| lease.only_site().is_none_or(|site| site == to.domain))?;
        // The server ignores this field after `Replace`, and so must our dry runs.
        spec.session_waits = None;
        let request = Request {
            route: route_id,
            purpose: if lease.is_detour {
                Purpose::Detour
            } else {
                Purpose::Replacement
            },
            to: to.clone(),
            spec,
            step: Step::Queued,
            asked_at: now,
            refusal: None,
            wanted_until: now + LINGER,
            backoff: lease.backoff,
            replaces: Some(id),
            wait: Wait::new(now, None),
        };
        Some(self.add_request(request))
    }

    /// Gives the leases that a route has on this exit no new connections.
    fn retire_leases_on_exit(&mut self, route: RouteId, exit: &ExitIdentity) {
        let on_exit: Vec<_> = self
            .all_leases()
            .filter(|(_, owner, lease)| owner.id == route && lease.exit.is_same_exit(exit))
            .map(|(id, ..)| id)
            .collect();
        for id in on_exit {
            self.log_retirement(id, "its session has left this exit");
            if let Some(lease) = self.lease_mut(id) {
                lease.is_retired = true;
            }
        }
    }

    /// Records that a lease has expired, or was deleted or revoked.
    pub(crate) fn record_loss(&mut self, id: LeaseId) {
        self.log_lease(
            id,
            "the lease is lost, because it has expired, has given way, or was deleted or revoked",
        );
        if let Some((route, _)) = self.remove_lease(id)
            && let Some(route) = self.routes.get_mut(&route)
        {
            route.may_be_blocked = true;
        }
    }

    pub(super) fn add_request(&mut self, request: Request) -> RequestId {
        let id = RequestId(self.next_number());
        if let Some(route) = self.routes.get_mut(&request.route) {
            route.requests.push(id);
        }
        self.requests.insert(id, request);
        id
    }

    pub(super) fn remove_request(&mut self, id: RequestId) -> Option<Request> {
        let request = self.requests.remove(&id)?;
        if let Some(route) = self.routes.get_mut(&request.route) {
            route.requests.retain(|other| *other != id);
        }
        Some(request)
    }

    pub(super) fn remove_lease(&mut self, id: LeaseId) -> Option<(RouteId, Lease)> {
        for route in self.routes.values_mut() {
            route.leases.retain(|other| *other != id);
            route.borrowed.retain(|other| *other != id);
        }
        self.leases.remove(&id)
    }

    /// Keeps a route from asking for spare leases for [`GROWTH_PAUSE`].
    pub(super) fn pause_growth(&mut self, route: RouteId, now: Duration) {
        if let Some(route) = self.routes.get_mut(&route) {
            route.next_growth = Some(now + GROWTH_PAUSE);
        }
    }
}

/// The leases of other clients.
impl State {
    /// Records that another client's lease in our namespace waits for a proxy. We begin to act on it at the time `since`.
    pub(crate) fn add_other_waiter(
        &mut self,
        name: String,
        mut spec: ProxyLeaseSpec,
        returns_slots: bool,
        session_proxy: Option<String>,
        since: Duration,
    ) {
        self.settings.normalize(&mut spec.pool_ref);
        spec.target = spec.target.and_then(|text| target::host(&text).ok());
        // These fields have no effect on the choice of the proxy, and their values could make our dry run invalid.
        spec.wait_seconds = 0;
        spec.request_id = None;
        spec.ttl_seconds = self.settings.lease.ttl_seconds;
        self.other_waiters
            .entry(name)
            .or_insert_with(|| OtherWaiter {
                spec,
                returns_slots,
                wait: Wait::new(since, session_proxy),
            });
    }

    pub(crate) fn retain_other_waiters(&mut self, still_waits: impl Fn(&str) -> bool) {
        self.other_waiters.retain(|name, _| still_waits(name));
    }

    /// The number of leases in our namespace that wait for this pool, including ours.
    pub(crate) fn count_known_waiters(&self, pool: &PoolRef) -> usize {
        let own = self.requests.values().map(|request| &request.spec);
        let others = self.other_waiters.values().map(|other| &other.spec);
        own.chain(others)
            .filter(|spec| spec.pool_ref.as_ref() == Some(pool))
            .count()
    }

    /// Records whether other namespaces wait for a pool.
    pub(crate) fn record_demand(&mut self, pool: &PoolRef, demand: Demand, now: Duration) {
        self.hidden_pools.retain(|hidden| hidden != pool);
        if demand == Demand::Hidden {
            self.hidden_pools.push(pool.clone());
        }
        if demand != Demand::TenantsWait {
            self.waiting_tenants.retain(|(awaited, _)| awaited != pool);
        } else if self.wait_mut(&WaiterId::Tenants(pool.clone())).is_none() {
            let wait = Wait {
                denial: Some(LeaseDenial::new([Reason::AtCapacity], None)),
                ..Wait::new(now, None)
            };
            self.waiting_tenants.push((pool.clone(), wait));
        }
    }
}
