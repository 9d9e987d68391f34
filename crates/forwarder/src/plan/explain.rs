//! Writes the debug log of the plan, which decides about leases: each action with its reason, and each answer of the
//! server.
//!
//! A *route* is the set of leases that the connections of one user name use, and a *request* is its attempt to get one
//! more.
//!
//! Everything here only reads the state, and returns at once if the debug level is off.

use std::fmt::Display;
use std::time::Duration;

use tracing::field::display;
use tracing::{Level, debug, enabled};

use super::action::Action;
use super::choice::{Fitness, choose_for_retry, lacks_untried_exit};
use super::lease::LeaseId;
use super::request::{Connection, ConnectionId, Purpose, Step, WaiterId};
use super::route::{RequestId, RouteId};
use super::state::State;
use crate::refusal::ForwarderRefusal;

impl State {
    /// Logs an action that is about to be applied.
    pub(super) fn log_action(&self, action: &Action, now: Duration) {
        if !enabled!(Level::DEBUG) {
            return;
        }
        match action {
            Action::Serve(route, id) => self.log_end_of_wait(*route, *id, now),
            Action::Refuse(route, id, refusal) => self.log_refusal(*route, *id, refusal, now),
            Action::Ask(_, purpose, to) => {
                let why = describe_purpose(*purpose);
                debug!(site = %to.domain, "needs a lease, because {why}");
            },
            Action::LeaveLine(id) => {
                self.log_request(
                    *id,
                    "lets a request leave the line, because few others are at the server",
                );
            },
            Action::AskAgainWithTarget(id) => {
                self.log_request(
                    *id,
                    "asks again with a target, because the proxies take no lease without one",
                );
            },
            Action::AskAgain(id) => {
                self.log_request(*id, "asks again, because the quota may have room now");
            },
            Action::Queue(id) => {
                self.log_request(
                    *id,
                    "lets a lease wait in the server's queue, because it has got no proxy at once",
                );
            },
            Action::Check(WaiterId::Own(id)) => {
                self.log_request(*id, "asks the server why a lease still waits");
            },
            Action::Check(waiter) => {
                debug!(
                    "asks the server why {} still waits",
                    self.describe_waiter(waiter)
                );
            },
            Action::Borrow(id, lenders) => {
                let names: Vec<_> = self
                    .leases_in(lenders)
                    .map(|(_, it)| it.exit.lease.as_str())
                    .collect();

                self.log_request(
                    *id,
                    format_args!(
                        "borrows the leases {} of other sites, because it gets none for this one",
                        names.join(", ")
                    ),
                );
            },
            Action::Cancel(id, why) => {
                self.log_request(*id, format_args!("stops asking for a lease, because {why}"));
            },
            Action::Pause(id, waiter) => {
                let waiter = self.describe_waiter(waiter);
                self.log_lease(
                    *id,
                    format_args!(
                        "lets new connections avoid the lease, because {waiter} waits for its slot"
                    ),
                );
            },
            Action::Resume(id) => {
                self.log_lease(
                    *id,
                    "uses the lease again, because its pause has ended or nobody needs its slot",
                );
            },
            Action::GiveWay(id, waiter, why) => {
                let waiter = self.describe_waiter(waiter);
                self.log_lease(
                    *id,
                    format_args!(
                        "releases the lease, because {waiter} waits for its slot and {why}"
                    ),
                );
            },
            Action::Offer(offer, why) => {
                let what = if offer.is_dry_run {
                    "asks what the lease would get for its exit"
                } else {
                    "offers the exit of the lease"
                };
                self.log_lease(offer.lease, format_args!("{what}, because {why}"));
            },
            Action::Stay(id, _) => {
                self.log_lease(
                    *id,
                    "keeps the exit of the lease, because its connections have not ended in time",
                );
            },
            Action::Retire(id, why) => self.log_retirement(*id, why),
            Action::Release(id, why) => {
                self.log_lease(*id, format_args!("releases the lease, because {why}"));
            },
            Action::Forget(id) => {
                let site = self.routes.get(id).and_then(|it| it.site.as_deref());
                debug!(
                    site = site.map(display),
                    "forgets a route, because it has had no connection for --release-after"
                );
            },
        }
    }

    /// Logs something about a lease that the plan still has. A session's lease without a target has no site.
    pub(super) fn log_lease(&self, id: LeaseId, text: impl Display) {
        if !enabled!(Level::DEBUG) {
            return;
        }
        if let Some((_, lease)) = self.leases.get(&id) {
            let site = lease.site.as_deref().map(display);
            debug!(lease = %lease.exit.lease, site, proxy = %lease.exit.proxy.name, "{text}");
        }
    }

    pub(super) fn log_retirement(&self, id: LeaseId, why: &str) {
        self.log_lease(
            id,
            format_args!("gives the lease no new connections, because {why}"),
        );
    }

    /// Logs something about a request for a lease, with the reasons in the server's latest refusal.
    pub(super) fn log_request(&self, id: RequestId, text: impl Display) {
        if !enabled!(Level::DEBUG) {
            return;
        }
        if let Some(request) = self.requests.get(&id) {
            let refusal = request.refusal.as_ref().map(ForwarderRefusal::reason);
            debug!(site = %request.to.domain, refusal, "{text}");
        }
    }

    /// Logs why a request has got no lease. The reason may also be known from another request.
    pub(super) fn log_denial(&self, id: RequestId, refusal: &ForwarderRefusal) {
        if let Some(request) = self.requests.get(&id) {
            let source = if request.step == Step::InLine {
                "would get no lease, as other requests show"
            } else {
                "has got no lease"
            };
            debug!(site = %request.to.domain, refusal = refusal.reason(), "{source}");
        }
    }

    /// Logs why a new connection gets no lease at once.
    pub(super) fn log_wait(&self, route: RouteId, connection: Connection<'_>, now: Duration) {
        if !enabled!(Level::DEBUG) {
            return;
        }
        let Some(route) = self.routes.get(&route) else {
            return;
        };
        let best = choose_for_retry(self, route, connection, now);
        let tried = connection.tried.unwrap_or_default();
        let why = match best {
            None => "no lease may carry it yet",
            Some(best) if !best.has_place => "its crawl has enough requests on this lease",
            Some(_) if lacks_untried_exit(self, route, tried) => {
                "its page has failed through all leases"
            },
            Some(best) => {
                describe_problem(best.fitness).unwrap_or("a lease of another exit is on its way")
            },
        };
        let lease = best.map(|it| display(&it.lease.exit.lease));
        debug!(lease, site = %connection.to.domain, "a connection waits, because {why}");
    }

    fn log_end_of_wait(&self, route: RouteId, id: ConnectionId, now: Duration) {
        let Some((route, waiting)) = self.routes.get(&route).zip(self.waiting.get(&(route, id)))
        else {
            return;
        };
        let Some(best) = choose_for_retry(self, route, waiting.connection(), now) else {
            return;
        };
        let lease = &best.lease.exit.lease;
        let site = &waiting.to.domain;
        let waited = now.saturating_sub(waiting.since);
        if let Some(problem) = describe_problem(best.fitness) {
            debug!(%lease, %site, "gives a connection a lease after {waited:.1?}, although {problem}");
        } else {
            debug!(%lease, %site, "gives a connection a lease after {waited:.1?}");
        }
    }

    fn log_refusal(
        &self,
        route: RouteId,
        id: ConnectionId,
        refusal: &ForwarderRefusal,
        now: Duration,
    ) {
        if let Some(waiting) = self.waiting.get(&(route, id)) {
            let waited = now.saturating_sub(waiting.since);
            debug!(
                site = %waiting.to.domain,
                refusal = refusal.reason(),
                "refuses a connection after {waited:.1?}, because it can get no lease in time"
            );
        }
    }

    fn describe_waiter(&self, waiter: &WaiterId) -> String {
        match waiter {
            WaiterId::Own(id) => {
                let site = self
                    .requests
                    .get(id)
                    .map_or("another site", |it| &it.to.domain);
                format!("our request for {site}")
            },
            WaiterId::Other(name) => format!("the lease {name} of another client"),
            WaiterId::Tenants(pool) => format!("another namespace in pool {}", pool.name),
        }
    }
}

fn describe_purpose(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Needed => "a connection has none that serves it well",
        Purpose::Detour => "the session's lease may not be used for this site",
        Purpose::Replacement => "a lease has given up its exit",
        Purpose::Spare => "the connections would spread over more exits",
    }
}

/// Returns what is wrong with the best lease for a connection, or `None` if that is a good one.
fn describe_problem(fitness: Fitness) -> Option<&'static str> {
    Some(match fitness {
        Fitness::Good | Fitness::Borrowed => return None,
        Fitness::Offered => "the best lease has offered its exit",
        Fitness::Paused => "the best lease is about to give way or to offer its exit",
        Fitness::Draining => "the proxy of the best lease is unhealthy or being drained",
        Fitness::OnTrial => "the exit of the best lease has recently failed",
        Fitness::Avoided => "the proxy of the best lease has recently failed to reach this host",
        Fitness::Failed => "the last connection to the proxy of the best lease has failed",
    })
}
