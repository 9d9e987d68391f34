//! [`plan`] says what to do next, and [`State::settle`] applies its actions until there are none.
//!
//! An *action* changes the state, and may cause an *effect*, which is the I/O that the caller has to do. A *route* is the
//! set of leases that the connections of one user name use, and a *request* is its attempt to get one more. A *spare* lease
//! only spreads the connections over more exits, and a *detour* is a session's extra lease for a site that its own exit may
//! not be used for.

use std::time::Duration;

use crawl_api::lease::ProxyLeaseSpec;

use super::action::{Action, Offer};
use super::answers::LINGER;
use super::choice::{choose, choose_for_retry};
use super::connections::plan_connections;
use super::events::Admission;
use super::lease::{LeaseId, OfferStep};
use super::order::LeaseOrder;
use super::request::{ConnectionId, Purpose, Request, Step, Wait, WaiterId};
use super::requests::plan_requests;
use super::room::{NEEDED_PAUSE, plan_room};
use super::rotation::plan_rotation;
use super::route::{RequestId, RouteId};
use super::state::State;
use super::upkeep::plan_upkeep;
use crate::destination::Destination;
use crate::refusal::ForwarderRefusal;
use crate::retry::LeaseBackoff;

/// The most rounds in one call of [`State::settle`], so that it does not hold up connections. Its next call goes on.
const MAX_ROUNDS: usize = 64;
/// The shortest `waitSeconds` of a lease in the server's queue, so that a stream of connections can share it.
const MIN_QUEUE_SECONDS: i32 = 60;
/// The shortest time between two dry runs for the leases of other clients.
const OTHER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The time until a lease whose pause was in vain may be paused again.
const PAUSE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a session asks for a detour at once, without trying its own exit first.
const REMEMBER_DETOUR: Duration = Duration::from_mins(1);
/// How many sessions without a route keep their last exit, so that a move can be announced.
const MAX_PAST_SESSIONS: usize = 10_000;

/// What the caller of [`State::settle`] has to do.
#[derive(Debug)]
pub(crate) enum Effect {
    Serve(ConnectionId, Admission),
    Refuse(ConnectionId, ForwarderRefusal),
    /// Create a lease, and then call [`State::record_grant`] or [`State::record_refusal`].
    Create(RequestId, Box<LeaseOrder>),
    /// Make a dry run, and then call [`State::record_check`].
    Check(WaiterId, Box<ProxyLeaseSpec>),
    /// Send the offer, and then call [`State::record_answer`].
    Offer(Offer),
    /// Stop the create of a request, and delete its lease.
    Cancel(RequestId),
    /// Release the lease. `gives_way` says that somebody waits for its slot.
    Release {
        lease: LeaseId,
        gives_way: bool,
    },
}

/// Returns the most urgent actions. Those of later phases are left for the next round, which sees the effects of these.
///
/// Connections are refused only after everything else has been tried.
pub(super) fn plan(state: &State, now: Duration) -> Vec<Action> {
    let (refusals, mut actions): (Vec<_>, Vec<_>) = plan_connections(state, now)
        .into_iter()
        .partition(|action| matches!(action, Action::Refuse(..)));
    if actions.is_empty() {
        actions = plan_requests(state, now);
    }
    if actions.is_empty() {
        actions = plan_room(state, now);
    }
    if actions.is_empty() {
        actions = refusals;
    }
    if actions.is_empty() {
        actions = plan_upkeep(state, now);
    }
    if actions.is_empty() {
        actions = plan_rotation(state, now);
    }
    actions
}

impl State {
    /// Applies the plan until nothing is left to do at this time.
    pub(crate) fn settle(&mut self, now: Duration) -> Vec<Effect> {
        self.failed_proxies.retain(|_, until| now < *until);
        self.forget_ended_crawls(now);
        let mut effects = Vec::new();
        for _ in 0..MAX_ROUNDS {
            let actions = plan(self, now);
            if actions.is_empty() {
                break;
            }
            for action in actions {
                self.log_action(&action, now);
                effects.extend(self.apply(action, now));
            }
        }
        effects
    }

    /// Changes the state as an action says, and returns its effect. Returns `None` if the action needs no I/O, or if
    /// its lease, request or route is gone.
    fn apply(&mut self, action: Action, now: Duration) -> Option<Effect> {
        match action {
            Action::Serve(route, id) => self.serve(route, id, now),
            Action::Refuse(route, id, refusal) => {
                self.remove_waiting(route, id);
                self.keep_place(route, now + LINGER);
                Some(Effect::Refuse(id, refusal))
            },
            Action::Ask(route, purpose, to) => self.ask(route, purpose, to, now),
            Action::LeaveLine(id) => self.leave_line(id, now),
            Action::AskAgain(id) => self.send_create(id, now),
            Action::AskAgainWithTarget(id) => {
                let request = self.requests.get_mut(&id)?;
                request.spec.target = Some(request.to.host.clone());
                request.refusal = None;
                request.wait.denial = None;
                self.send_create(id, now)
            },
            Action::Queue(id) => {
                self.requests.get_mut(&id)?.step = Step::Queued;
                let wait_seconds = self.settings.lease.wait_seconds.max(MIN_QUEUE_SECONDS);
                self.order_lease(id, wait_seconds, now)
            },
            Action::Check(waiter) => self.check(waiter, now),
            Action::Borrow(id, lenders) => {
                let route = self.remove_request(id)?.route;
                self.pause_growth(route, now);
                self.routes.get_mut(&route)?.borrowed = lenders;
                Some(Effect::Cancel(id))
            },
            Action::Cancel(id, _) => self.remove_request(id).map(|_| Effect::Cancel(id)),
            Action::Pause(id, _) => {
                self.lease_mut(id)?.paused_at = Some(now);
                None
            },
            Action::Resume(id) => {
                let lease = self.lease_mut(id)?;
                let paused_at = lease.paused_at.take()?;
                if now >= paused_at + NEEDED_PAUSE {
                    lease.next_pause = now + PAUSE_INTERVAL;
                }
                None
            },
            Action::GiveWay(id, waiter, _) => {
                let (route, lease) = self.remove_lease(id)?;
                self.pause_growth(route, now);
                if let Some(wait) = self.wait_mut(&waiter) {
                    wait.freed_proxies.push(lease.exit.proxy.uid.clone());
                    wait.freed_at = Some(now);
                }
                Some(Effect::Release {
                    lease: id,
                    gives_way: true,
                })
            },
            Action::Offer(offer, _) => {
                let step = if offer.is_dry_run {
                    OfferStep::DryRun
                } else {
                    OfferStep::Sent
                };
                self.lease_mut(offer.lease)?.offer = Some(step);
                Some(Effect::Offer(offer))
            },
            Action::Stay(id, time) => {
                let lease = self.lease_mut(id)?;
                lease.offer = None;
                lease.next_offer = now + time;
                None
            },
            Action::Retire(id, _) => {
                self.lease_mut(id)?.is_retired = true;
                None
            },
            Action::Release(id, _) => self.remove_lease(id).map(|_| Effect::Release {
                lease: id,
                gives_way: false,
            }),
            Action::Forget(id) => {
                self.forget(id, now);
                None
            },
        }
    }

    /// Gives a waiting connection the best lease of its route.
    fn serve(&mut self, route: RouteId, id: ConnectionId, now: Duration) -> Option<Effect> {
        // If there is no lease after all, the connection must stay among those that wait.
        let wanted = self.waiting.get(&(route, id))?.connection();
        let lease = choose_for_retry(self, self.routes.get(&route)?, wanted, now)?.id;
        let waiting = self.waiting.remove(&(route, id))?;
        let admission = self.admit(route, lease, waiting.connection(), now)?;
        self.note_wait_for_place(route, lease, waiting.connection(), now);
        Some(Effect::Serve(id, admission))
    }

    /// Begins a request for a lease. In a crawl of many sites it first waits in the line of [`super::line`].
    fn ask(
        &mut self,
        route_id: RouteId,
        purpose: Purpose,
        to: Destination,
        now: Duration,
    ) -> Option<Effect> {
        let route = self.routes.get(&route_id)?;
        let is_first_lease = purpose == Purpose::Needed && route.leases.is_empty();
        let joins_line = is_first_lease && route.key.is_shared() && self.has_many_sites();
        // Some detours are only for a site that needs a lease of its own, and can stay on the session's exit.
        let leaves_exit = purpose == Purpose::Detour && !route.needs_lease_for(&to.domain);
        // The request remembers the proxy that its session had last, so that `room` can release a lease on that proxy.
        let expected_exit = if leaves_exit {
            let mut visits = route.visits.iter().map(|record| &record.visit);
            let at_site = visits.find(|visit| visit.to.domain == to.domain);
            at_site.map(|visit| &visit.exit)
        } else {
            route.session_exit.as_ref()
        };
        let session_proxy = expected_exit.map(|exit| exit.proxy.uid.clone());
        let has_usable_lease = choose(self, route, &to, now).is_some();
        let request = Request {
            backoff: LeaseBackoff::default(),
            replaces: None,
            route: route_id,
            purpose,
            spec: self.build_spec(route, purpose, &to),
            to,
            step: Step::InLine,
            asked_at: now,
            refusal: None,
            wanted_until: if has_usable_lease { now + LINGER } else { now },
            wait: Wait::new(now, session_proxy),
        };
        if leaves_exit {
            // For a while, further connections to this site ask for a detour at once.
            let sites = &mut self.routes.get_mut(&route_id)?.detour_sites;
            sites.retain(|(site, until)| *site != request.to.domain && now < *until);
            sites.push((request.to.domain.clone(), now + REMEMBER_DETOUR));
        }
        let id = self.add_request(request);
        if joins_line {
            self.log_request(
                id,
                "lets a request wait in line, because the crawl has many sites",
            );
            return None;
        }
        self.leave_line(id, now)
    }

    /// Sends the first create of a request, unless its answer is known.
    fn leave_line(&mut self, id: RequestId, now: Duration) -> Option<Effect> {
        let route = self.routes.get(&self.requests.get(&id)?.route)?;
        // The server has no queue for a quota, so a new request lines up behind our older ones.
        let at_quota = self.requests.values().find(|it| it.wait.is_for_quota());
        let quota_refusal = at_quota.and_then(|it| it.refusal.as_ref());
        let known_refusal = quota_refusal.or_else(|| self.known_denial(route, now));
        if let Some(refusal) = known_refusal.cloned() {
            self.record_refusal(id, refusal, now);
            return None;
        }
        self.send_create(id, now)
    }

    /// Sends a create that does not wait for a proxy.
    fn send_create(&mut self, id: RequestId, now: Duration) -> Option<Effect> {
        let request = self.requests.get_mut(&id)?;
        request.step = Step::Asking;
        request.asked_at = now;
        let wait_seconds = 0;
        self.order_lease(id, wait_seconds, now)
    }

    /// Returns the effect that creates the lease of a request.
    fn order_lease(&self, id: RequestId, wait_seconds: i32, now: Duration) -> Option<Effect> {
        let order = self.build_order(id, wait_seconds, now)?;
        Some(Effect::Create(id, Box::new(order)))
    }

    /// Returns the effect that asks the server in a dry run why somebody still waits.
    fn check(&mut self, waiter: WaiterId, now: Duration) -> Option<Effect> {
        self.wait_mut(&waiter)?.is_checking = true;
        let spec = match &waiter {
            WaiterId::Own(id) => &self.requests.get(id)?.spec,
            WaiterId::Other(name) => {
                self.next_other_check = now + OTHER_CHECK_INTERVAL;
                &self.other_waiters.get(name)?.spec
            },
            WaiterId::Tenants(_) => return None,
        };
        let spec = ProxyLeaseSpec {
            wait_seconds: 0,
            ..spec.clone()
        };
        Some(Effect::Check(waiter, Box::new(spec)))
    }

    /// Removes a route, and remembers the exit of its session.
    fn forget(&mut self, id: RouteId, now: Duration) {
        let Some(route) = self.routes.remove(&id) else {
            return;
        };
        self.route_ids.remove(&route.key);
        let selection = &route.key.selection;
        if !self.route_ids.keys().any(|it| it.selection == *selection) {
            self.lines.remove(selection);
        }
        if !route.key.is_shared() {
            self.sessions -= 1;
        }
        if let Some(exit) = route.session_exit {
            if self.past_sessions.len() >= MAX_PAST_SESSIONS {
                let times = self.past_sessions.values().map(|(_, at)| *at);
                let oldest = times.min().unwrap_or(now);
                self.past_sessions.retain(|_, (_, at)| *at > oldest);
            }
            self.past_sessions.insert(route.key, (exit, now));
        }
    }
}
