//! Records in the state what the server says about our own leases: grants, refusals, cooldowns, replacements and
//! losses.
//!
//! A *route* is the set of leases that the connections of one user name use, and a *request* is its attempt to get one
//! more. A *spare* lease only spreads the connections over more exits, and a route *grows* by asking for one. A
//! *detour* is a session's extra lease for a site that its own exit may not be used for. The *line* ([`super::line`])
//! limits how many requests are at the server at a time.
//!
//! A route lists the IDs of its requests and leases. The helpers at the end of this file, and `record_grant`, keep
//! those lists in step with the state's maps.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::ProxyLeaseSpec;
use crawl_api::lease::denial::Reason;
use crawl_api::target;

use super::choice::is_held_back;
use super::lease::{ExitIdentity, ExitStatus, Lease, LeaseId, SiteCooldown};
use super::request::{Purpose, Request, Step, Wait, WaiterId};
use super::route::{RequestId, RouteId, Visit};
use super::speed::StayTimes;
use super::state::State;
use crate::refusal::ForwarderRefusal;

/// How long a route does not ask for spare leases after it has been denied one, or has had to give one up.
pub(super) const GROWTH_PAUSE: Duration = Duration::from_secs(5);
/// How long a request goes on without a connection, if the next connection will probably need it.
pub(super) const LINGER: Duration = Duration::from_secs(5);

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
        // The line reads the request, so it is updated before the request is removed.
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
            pause_ends_at: None,
            is_detour: request.purpose == Purpose::Detour && !serves_all,
            backoff: request.backoff,
            replaces: request.replaces,
            has_worked: false,
            has_last_turn_failed: false,
            times: StayTimes::default(),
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
            has_download: false,
            open_connections: 0,
            total_connections: 0,
            last_connection: 0,
            granted_at: now,
            used_at: now,
        };
        if request.purpose == Purpose::Spare {
            // The pool had room, so the route may go on growing, unless it has got a bad proxy.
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
        // The log and the line read the step at which the request was refused, so they come before it becomes `Denied`.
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
            // No connection waits for a spare lease, so the refusal is not kept. A request that stays is queued next.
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

    pub(crate) fn update_download(&mut self, id: LeaseId, has_download: bool, now: Duration) {
        let Some(lease) = self.lease_mut(id) else {
            return;
        };
        if lease.has_download && !has_download {
            lease.used_at = now;
        }
        lease.has_download = has_download;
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

    /// Records that a lease has given up its exit, and waits for another one with this spec. Returns the request that
    /// stands for the waiting lease. Returns `None` if the lease was not ours any more, or if its route has had no
    /// connection that a replacement would serve. The caller must then release the lease.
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
            for crawl in route.crawls.values_mut() {
                crawl.login.leave(id);
            }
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
