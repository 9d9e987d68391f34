//! Reserves free slots for the leases that wait. [`State::update`] does that after each change, and nothing else
//! does.
//!
//! Leases that choose from the same proxies wait in one *queue*. The oldest lease comes first, but in a shared pool,
//! a namespace that already has its fair *share* comes after all others.
//!
//! A *round* tries all waiting leases in that order, and begins when capacity was freed. `untried` holds the next lease
//! of each queue in the present round. A round can take several changes, because the work of each is limited. A lease
//! that joins a queue is noted in `arrived`, and is tried on its own unless a round will reach it.
//!
//! The last methods of this file add leases to the queues, pause them and remove them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::{State, decision_log};
use crate::allocator::index::wait_queue::{Position, QueueKey, Reservation};
use crate::allocator::model::lease::{LeaseKey, TrackedLease};
use crate::allocator::model::request::LeaseRequest;

/// How many proxies one change may look at to serve the waiting leases of a namespace. A controller continues, so that no
/// change holds the lock for long.
const MAX_EXAMINED: usize = 1024;

/// The order in which waiting leases are tried. The fields are compared from top to bottom, and the smallest comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServingOrder {
    /// Whether the namespace of the lease has its share of the pool.
    has_used_its_share: bool,
    position: Position,
}

/// What one call of [`State::serve_waiting`] keeps track of.
#[derive(Default)]
struct Serving {
    /// The number of proxies that were looked at for each namespace.
    examined: HashMap<Arc<str>, usize>,
    /// The leases that are left for a later call, because their namespace has reached [`MAX_EXAMINED`].
    postponed: BTreeMap<ServingOrder, QueueKey>,
    /// The leases for which the log says why no proxy is free. It does so only when they arrive, and not after each
    /// release.
    to_explain: Vec<Position>,
}

impl State {
    /// Makes a change at the monotonic time `now`, and gives what it has freed to waiting leases.
    pub(crate) fn update<R>(&mut self, now: Duration, change: impl FnOnce(&mut Self) -> R) -> R {
        self.now = now;
        let result = change(self);
        self.serve_waiting();
        result
    }

    /// Ends the cooldowns that are over, and offers released slots to the waiting leases. This must come before the
    /// decision about a new lease, so that it takes nothing from those that wait.
    pub(crate) fn catch_up(&mut self) {
        self.end_cooldowns(self.now);
        self.proxies.offer_released_slots();
    }

    /// Reserves free slots for waiting leases, oldest first. Those in namespaces that have less than their share come
    /// before all others.
    fn serve_waiting(&mut self) {
        if self.next_paced_grant.is_some_and(|next| next <= self.now) {
            self.next_paced_grant = None;
            self.proxies.set_capacity_freed();
        }
        let mut serving = Serving::default();
        if decision_log::is_enabled() {
            serving.to_explain.clone_from(&self.arrived);
        }
        // Each step continues the present round, or else begins a new one, or else tries a lease that has just arrived.
        while !self.is_restoring && self.waiting.has_unserved() {
            if let Some((order, queue)) = self.untried.pop_first() {
                self.try_next_of_queue(order, queue, &mut serving);
                continue;
            }
            // Everybody was tried. Begin again if capacity was freed, which also happens during this loop: a lease
            // that is served can change what others of its session accept.
            let is_capacity_freed = self.proxies.take_capacity_freed();
            if is_capacity_freed {
                self.untried = self.first_waiters();
                self.arrived.clear();
                serving.postponed.clear();
                continue;
            }
            // A lease that has just arrived may accept a free slot that no other one accepts. But it must not pass the
            // postponed ones.
            if self.arrived.is_empty() || !serving.postponed.is_empty() {
                break;
            }
            let position = self.arrived.remove(0);
            self.try_reserve(position, serving.to_explain.contains(&position));
        }
        self.untried.append(&mut serving.postponed);
        // Older leases are still untried, so those that have just arrived are tried in the next round.
        if !self.arrived.is_empty() {
            self.arrived.clear();
            self.proxies.set_capacity_freed();
        }
    }

    /// Tries the lease of a queue whose turn it is, and puts the next lease of that queue into `untried`.
    fn try_next_of_queue(&mut self, order: ServingOrder, queue: QueueKey, serving: &mut Serving) {
        let position = order.position;
        // Without a free slot, the whole queue leaves this round.
        if !self.proxies.has_free_slots(&queue) {
            return;
        }
        // The namespace may have reached its share since this lease was sorted. The lease then moves back.
        if !order.has_used_its_share
            && self
                .proxies
                .has_used_its_share(&queue.candidates, &queue.namespace)
        {
            let later = ServingOrder {
                has_used_its_share: true,
                position,
            };
            self.untried.insert(later, queue);
            return;
        }
        let examined = serving
            .examined
            .entry(Arc::clone(&queue.namespace))
            .or_default();
        if *examined >= MAX_EXAMINED {
            serving.postponed.insert(order, queue);
            return;
        }
        let before = self.proxies.examined();
        self.try_reserve(position, serving.to_explain.contains(&position));
        *examined += self.proxies.examined() - before;
        if let Some(next) = self.waiting.next_after(&queue, position) {
            let next_order = self.serving_order(&queue, next);
            self.untried.insert(next_order, queue);
        }
    }

    /// The first waiting lease of each queue for whose proxies there are free slots. Those in namespaces that have less than
    /// their share come first.
    fn first_waiters(&self) -> BTreeMap<ServingOrder, QueueKey> {
        let mut first = BTreeMap::new();
        for (queue, position) in self.waiting.queues() {
            if self.proxies.has_free_slots(queue) {
                first.insert(self.serving_order(queue, position), queue.clone());
            }
        }
        first
    }

    fn serving_order(&self, queue: &QueueKey, position: Position) -> ServingOrder {
        ServingOrder {
            has_used_its_share: self
                .proxies
                .has_used_its_share(&queue.candidates, &queue.namespace),
            position,
        }
    }

    /// Whether [`Self::serve_waiting`] has stopped at its limit.
    pub(crate) fn has_untried_waiters(&self) -> bool {
        !self.untried.is_empty() && !self.is_restoring && self.waiting.has_unserved()
    }

    /// Reserves a slot for a waiting lease, if there is one that it accepts. Otherwise it logs why not, if `explains` is set.
    fn try_reserve(&mut self, position: Position, explains: bool) {
        let Some(request) = self.waiting.unserved_at(position) else {
            return;
        };
        self.proxies.count_inspected(1);
        let lease = self.lease_facts(&request);
        let Some(choice) = self.choose(&lease) else {
            if explains && let Some(key) = self.waiting.lease_at(position) {
                self.log_no_proxy(key, &lease, "it stays in the queue");
            }
            return;
        };
        let id = choice.proxy;
        let Some(proxy) = self.proxies.facts(id) else {
            return;
        };
        if let Some(key) = self.waiting.lease_at(position) {
            self.log_choice(
                key,
                &lease,
                choice,
                "a slot is reserved for the waiting lease",
            );
        }
        // The competitors are counted before the slot is reserved, so that the lease is not among them.
        let reservation = Reservation {
            proxy: id,
            exit: proxy.exit.into(),
            earlier_leases: lease.competitors(&proxy),
        };
        if !lease.shares_exit_of(id) {
            self.proxies.count_paced_grant(&request, self.now);
        }
        self.proxies.reserve_slot(id, &request);
        if let Some(lease) = self.waiting.reserve(position, reservation) {
            self.work.bindings.push_back(lease);
        }
        self.assign_session(&request, id);
    }

    /// Adds a lease that was stored as Pending to the queue.
    pub(crate) fn enqueue(&mut self, mut lease: TrackedLease, mut request: LeaseRequest) {
        if let Some(pool) = self.choose_pool(&request) {
            request = request.in_pool(pool);
            lease.session = request.session_key();
        }
        self.log_waiting(&lease.key, &request, lease.expires_at);
        let position = self.waiting.push(lease.key.clone(), request);
        self.arrived.extend(position);
        self.leases.insert(lease);
        self.proxies.offer_released_slots();
    }

    /// Removes a lease that waits.
    pub(crate) fn dequeue(&mut self, uid: &str) {
        self.unreserve(uid);
        if let Some(waiter) = self.waiting.remove(uid) {
            decision_log::log_step(
                &waiter.lease,
                "the lease leaves the queue without a proxy",
                "it has timed out, or was deleted or changed",
            );
            self.leases.remove(uid);
        }
    }

    /// Keeps a waiting lease from getting a slot until [`Self::resume_waiting`]. Its time keeps running.
    pub(crate) fn pause_waiting(&mut self, uid: &str) {
        self.unreserve(uid);
        self.waiting.pause(uid);
    }

    pub(crate) fn resume_waiting(&mut self, uid: &str) {
        if let Some(position) = self.waiting.resume(uid) {
            self.arrived.push(position);
            self.proxies.offer_released_slots();
        }
    }

    /// Frees the slot that is reserved for a waiting lease. The lease keeps its place in the queue.
    pub(super) fn unreserve(&mut self, uid: &str) {
        if let Some((id, request)) = self.waiting.unreserve(uid) {
            self.proxies.unreserve_slot(id, &request);
            self.proxies.cancel_paced_grant(&request);
        }
    }

    pub(crate) fn take_bindings(&mut self) -> Vec<LeaseKey> {
        self.work.bindings.drain(..).collect()
    }
}
