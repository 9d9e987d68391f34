//! Decides what happens when a crawl offers the exit of a lease back.
//!
//! A *crawl* is the set of leases that one process rotates through a pool for one site. Those beyond its need are
//! *extra*. The first of these cases that applies decides:
//!
//! 1. The lease *gives way*, which means that it ends: a waiting crawler has fewer exits, or another pool should
//!    serve the site.
//! 2. It leaves a *surplus* proxy, which its pool no longer needs.
//! 3. It *exchanges* its exit for the next one, if a suitable one is free and could send in time.
//! 4. It keeps its exit.
//!
//! [`super::exchange`] carries out a move to another proxy. A *visit* is the time that a lease spends on one exit.
//!
//! An exit is *bad* if it was last found banned, refused, failing or slow for the site. A proxy is *rotatable* if it is not
//! a gateway, its health does not flap, and no session has its exit.

use std::time::Duration;

use crawl_api::lease_report::RequestCounts;
use crawl_api::rotation::RotationRequest;

use super::choice::{Choice, Ground};
use super::exit_order::GoodResult;
use super::grants::Slot;
use super::{State, WritePending};
use crate::allocator::index::proxy_index::choice::{Candidate, Search};
use crate::allocator::index::record_write::RecordWrite;
use crate::allocator::limits::bad_exits::BadResult;
use crate::allocator::limits::sites::RefusalState;
use crate::allocator::model::proxy_info::{Lifecycle, ProxyId};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::LeaseFacts;

/// A crawl that finds no other exit should ask again after this time.
const ASK_AGAIN: Duration = Duration::from_secs(2);
/// An exit is ready if its next request may start within this time.
const NEARLY_READY: Duration = Duration::from_millis(250);

/// What happens to a lease whose exit a crawl has offered. `T` stands for the next proxy.
#[derive(Debug)]
pub enum Move<T> {
    /// The crawl should ask for no exchange during this time.
    Stay(Duration),
    Exchange(T),
    /// The caller must end the lease.
    GiveWay,
}

impl<T> Move<T> {
    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Move<U> {
        match self {
            Self::Stay(wait) => Move::Stay(wait),
            Self::Exchange(next) => Move::Exchange(convert(next)),
            Self::GiveWay => Move::GiveWay,
        }
    }
}

/// A [`Move`] before it is carried out, with its cause in words for the debug log.
#[derive(Clone, Copy)]
enum Plan {
    Stay(Duration, &'static str),
    Exchange(Choice),
    GiveWay(&'static str),
}

/// The new slot of a lease, and the writes for its new proxy and its old one.
pub(crate) type Exchange = Box<(Slot, [RecordWrite; 2])>;

impl State {
    /// Decides what a lease gets for the exit that it offers, and carries that out in memory. A dry run changes
    /// nothing, and has no [`Exchange`]. `recent` are the lease's requests since its last renewal.
    pub(crate) fn rotate(
        &mut self,
        uid: &str,
        request: &LeaseRequest,
        offer: RotationRequest,
        recent: RequestCounts,
        is_dry_run: bool,
    ) -> Result<Move<Option<Exchange>>, WritePending> {
        let waiter = self.find_preferred_waiter(uid, request);
        let plan = if waiter.is_some() {
            Plan::GiveWay("a waiting lease has a better claim to the exit")
        } else if self.should_change_pool(request, recent) {
            Plan::GiveWay("another pool should serve the site now")
        } else {
            self.plan_exchange(uid, request, offer, is_dry_run)
        };
        if let Plan::Exchange(choice) = plan {
            self.require_secret(choice.proxy)?;
        }
        if !is_dry_run {
            self.log_plan(uid, plan, waiter.as_deref());
        }
        let decision = match plan {
            Plan::Stay(wait, _) => Move::Stay(wait),
            Plan::Exchange(choice) => Move::Exchange(choice.proxy),
            Plan::GiveWay(_) => Move::GiveWay,
        };
        if is_dry_run || matches!(decision, Move::Stay(_)) {
            return Ok(decision.map(|_| None));
        }
        if let Some(waiter) = waiter {
            self.waiting.move_to_front(&waiter);
        }
        // This concerns the present exit of the lease, so it must come before the exchange.
        self.record_end_of_visit(uid, request, offer, recent);
        let Move::Exchange(next) = decision else {
            return Ok(Move::GiveWay);
        };
        self.count_trial(uid, next);
        // Only a holder that can repeat a failed request is told that its new exit is on trial.
        let is_on_trial = offer.can_retry && self.bad_exit_key(uid, next).is_some();
        let exchange = self.exchange(uid, next, request, is_on_trial)?;
        Ok(Move::Exchange(Some(exchange)))
    }

    /// Records when a lease has last used the exit that it is about to leave, and how well that exit has worked.
    fn record_end_of_visit(
        &mut self,
        uid: &str,
        request: &LeaseRequest,
        offer: RotationRequest,
        recent: RequestCounts,
    ) {
        let idle = Duration::from_millis(offer.idle_milliseconds.into());
        let domain = request.target.as_deref().unwrap_or_default();
        self.sites
            .set_last_request(domain, uid, self.now.saturating_sub(idle));
        let pages = i64::from(recent.ok);
        let refusals = i64::from(recent.refusals);
        if offer.slow {
            self.count_bad_result(uid, BadResult::Slow);
        } else if pages > refusals {
            self.count_good_result(uid, GoodResult::WholeVisit);
        }
    }

    fn log_plan(&self, uid: &str, plan: Plan, waiter: Option<&str>) {
        match plan {
            Plan::Stay(_, why) => self.log_no_exchange(uid, None, "the lease keeps its proxy", why),
            Plan::GiveWay(why) => {
                self.log_no_exchange(uid, waiter, "the lease gives its proxy up", why);
            },
            // `plan_exchange` has logged it, because that needs the facts of the choice.
            Plan::Exchange(_) => {},
        }
    }

    /// The decision if nobody waits for the exit.
    fn plan_exchange(
        &mut self,
        uid: &str,
        request: &LeaseRequest,
        offer: RotationRequest,
        is_dry_run: bool,
    ) -> Plan {
        // The crawl gets no further lease, so neither its share of the pool nor the pacing of grants applies.
        let facts = self.session_facts(request);
        let Some(plan) = self.plan_next_exit(uid, &facts, offer) else {
            return Plan::Stay(ASK_AGAIN, "no better exit is free");
        };
        if !is_dry_run
            && let Plan::Exchange(choice) = plan
            && let Some(lease) = self.leases.get(uid)
        {
            self.log_choice(
                &lease.key,
                &facts,
                choice,
                "the lease moves to another proxy",
            );
        }
        plan
    }

    /// Plans whether a lease moves to another exit, and to which. It is `None` if no other exit can be had.
    fn plan_next_exit(
        &mut self,
        uid: &str,
        facts: &LeaseFacts<'_>,
        offer: RotationRequest,
    ) -> Option<Plan> {
        let request = facts.request;
        let spreads = self.proxies.spreads(request);
        self.forget_old_results(&request.namespace);
        let lease = self.leases.get(uid)?;
        let present = self.proxies.get(lease.proxy?)?;
        let is_gateway = present.info()?.is_gateway();
        let is_surplus = present.info()?.lifecycle == Lifecycle::Surplus;
        if self.leases.is_extra(lease) {
            if is_surplus {
                return Some(Plan::GiveWay(
                    "the crawl can do without it, and the pool no longer needs the proxy",
                ));
            }
            if self.room_for_extras(lease).is_none() {
                return Some(Plan::GiveWay(
                    "the crawl can do without it, and a quota is nearly used up",
                ));
            }
        }
        if is_surplus {
            let next = self.choose_rotatable(facts, |_| true)?;
            return Some(Plan::Exchange(Ground::InsteadOfSurplus.of(next)));
        }
        let can_rotate = spreads && !is_gateway;
        let domain = match request.target.as_deref() {
            Some(domain) if can_rotate => domain,
            Some(_) | None => {
                return Some(Plan::Stay(
                    ASK_AGAIN,
                    "a lease does not rotate without a target, at a gateway, or with leasePolicy Pack",
                ));
            },
        };
        if let Some(stay) = self.plan_to_stay_for_now(uid, &request.namespace, domain, offer) {
            return Some(stay);
        }
        let next = self.choose_for_exchange(uid, facts, offer)?;
        Some(match self.wait_for(uid, request, next.proxy) {
            Some(wait) => Plan::Stay(wait, "the next exit could not send yet"),
            None => Plan::Exchange(next),
        })
    }

    /// The plan for a lease that rotates, but should not exchange its exit just now; `None` if it may.
    fn plan_to_stay_for_now(
        &self,
        uid: &str,
        namespace: &str,
        domain: &str,
        offer: RotationRequest,
    ) -> Option<Plan> {
        if offer.only_if_needed {
            return Some(Plan::Stay(
                Duration::ZERO,
                "the crawl has offered it only if others need it",
            ));
        }
        if self.sites.makes_trial(domain, uid) {
            return Some(Plan::Stay(
                Duration::ZERO,
                "its exit is trying a higher rate",
            ));
        }
        if let Some(wait) = self.exchanges.wait(namespace, self.now) {
            return Some(Plan::Stay(
                wait,
                "its namespace has had its exchanges of this second",
            ));
        }
        None
    }

    /// The proxy to which a rotating lease moves. It gets a bad exit only to test whether that has recovered, or if its
    /// requests wait for a rate and no good exit could send at once.
    fn choose_for_exchange(
        &mut self,
        uid: &str,
        facts: &LeaseFacts<'_>,
        offer: RotationRequest,
    ) -> Option<Choice> {
        let request = facts.request;
        let present = self
            .proxies
            .candidate(request, self.leases.get(uid)?.proxy?)?;
        let on_present_exit = present.leases;
        let is_trial_due = offer.can_retry && !offer.slow && self.is_trial_due(request);
        let best = self.choose_next_in_turn(facts, on_present_exit, is_trial_due);
        // A lease that leaves a slow exit never moves to a bad one.
        if offer.slow {
            return best;
        }
        let domain = request.target.as_ref()?;
        if !self.sites.waits_for_rate(domain, uid, self.now) {
            return best;
        }
        let is_best_ready = best.is_some_and(|it| self.wait_for(uid, request, it.proxy).is_none());
        if is_best_ready {
            return best;
        }
        match self.choose_bad(facts) {
            Some(bad) if self.wait_for(uid, request, bad).is_none() => {
                Some(Ground::BadButReady.of(bad))
            },
            Some(_) | None => best,
        }
    }

    /// Chooses a refused exit whose next request will tell a rate limit from a ban, or else the trial of a bad exit, or
    /// else a good exit with fewer leases than `on_present_exit`.
    fn choose_next_in_turn(
        &mut self,
        facts: &LeaseFacts<'_>,
        on_present_exit: usize,
        is_trial_due: bool,
    ) -> Option<Choice> {
        if let Some(due) = self.choose_due(facts) {
            return Some(Ground::Due.of(due));
        }
        if is_trial_due && let Some(bad) = self.choose_bad(facts) {
            return Some(Ground::Trial.of(bad));
        }
        let spare = self.choose_rotatable(facts, |it| !it.is_bad && it.leases < on_present_exit)?;
        Some(Ground::BestRotatable.of(spare))
    }

    /// The best rotatable proxy that `is_wanted` accepts, and whose exit the site does not refuse.
    fn choose_rotatable(
        &mut self,
        facts: &LeaseFacts<'_>,
        is_wanted: impl Fn(Candidate<'_>) -> bool,
    ) -> Option<ProxyId> {
        let request = facts.request;
        let refusal_state =
            self.sites
                .refusal_states(&request.namespace, request.target.as_ref()?, self.now);
        self.proxies.choose(facts, Search::Short, |it| {
            it.is_rotatable && is_wanted(it) && refusal_state(it.exit) == RefusalState::Open
        })
    }

    /// How long it takes until the exit of a proxy is ready for a lease; `None` if it is ready now.
    fn wait_for(&self, uid: &str, request: &LeaseRequest, id: ProxyId) -> Option<Duration> {
        let domain = request.target.as_ref()?;
        let exit = self.proxies.get(id)?.exit();
        let wait = self.sites.wait_on(domain, uid, exit, self.now);
        wait.checked_sub(NEARLY_READY)
    }
}
