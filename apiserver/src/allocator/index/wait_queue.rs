//! Leases that wait for a proxy, oldest first.
//!
//! When a slot becomes free, it is reserved for the oldest lease that accepts the proxy, so that new leases cannot take
//! it. A controller then binds the lease to the slot. Leases that choose from the same proxies share a [`Queue`], which
//! is skipped while none of these proxies has a free slot. A waiter is *unserved* until a slot is reserved for it.
//!
//! Each waiter is in one of three states, which decides the maps of [`WaitQueue`] that have it:
//!
//! - Unserved: `waiters`, `positions` and `queues`.
//! - Reserved: `waiters` and `positions`, and `session_slots` if it has a session.
//! - Paused: only `paused`. It keeps its position, but is not found or counted.
//!
//! This file only records reservations. The caller must take and free the slots of the proxies.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

use crate::allocator::model::constraints::{Candidates, SchemeSet, SessionKey};
use crate::allocator::model::lease::LeaseKey;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;

/// The place of a lease in the order of all queues. It grows with each lease, and is negative for a lease that was
/// moved to the front.
pub(crate) type Position = i64;

#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) lease: LeaseKey,
    pub(crate) request: Arc<LeaseRequest>,
    pub(crate) reserved: Option<Reservation>,
}

/// The oldest of the unserved waiters that make the same request.
#[derive(Debug)]
pub(crate) struct FirstWaiter {
    pub(crate) position: Position,
    pub(crate) uid: Arc<str>,
    pub(crate) request: Arc<LeaseRequest>,
}

/// A slot that is kept for a waiting lease.
#[derive(Clone, Debug)]
pub(crate) struct Reservation {
    pub(crate) proxy: ProxyId,
    /// The exit that the proxy had when the slot was reserved.
    pub(crate) exit: Arc<str>,
    /// The leases on this exit that counted against `maxLeasesPerTarget`.
    pub(crate) earlier_leases: usize,
}

#[derive(Debug, Default)]
pub(crate) struct WaitQueue {
    waiters: BTreeMap<Position, Waiter>,
    /// Waiters without a reserved slot.
    queues: HashMap<QueueKey, Queue>,
    /// By uid of the lease.
    positions: HashMap<Arc<str>, Position>,
    /// The highest number that was given out. Its negative comes before all positions so far.
    last_position: Position,
    /// Waiters that must get no slot for now, by uid of the lease. They are in none of the other maps.
    paused: HashMap<Arc<str>, (Position, Waiter)>,
    /// Number of reserved slots of each session.
    session_slots: HashMap<SessionSlot, usize>,
}

/// The waiters of a queue have the same namespace, and choose from the same proxies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct QueueKey {
    pub(crate) candidates: Candidates,
    /// Those of the candidates that match the selector.
    pub(crate) selected: Candidates,
    pub(crate) schemes: SchemeSet,
    /// Namespace of the leases.
    pub(crate) namespace: Arc<str>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The positions of the waiters that make each request.
    by_request: HashMap<Arc<LeaseRequest>, BTreeSet<Position>>,
    /// The oldest waiter for each request. If no proxy is free for it, none is free for the others.
    first: BTreeMap<Position, Arc<LeaseRequest>>,
    /// Number of waiters.
    len: usize,
    /// Number of waiters of each session.
    sessions: HashMap<Arc<SessionKey>, usize>,
}

impl QueueKey {
    fn of(request: &LeaseRequest) -> Self {
        Self {
            candidates: request.candidates.clone(),
            selected: request.selected(),
            schemes: request.schemes,
            namespace: Arc::clone(&request.namespace),
        }
    }
}

impl Queue {
    /// Changes the positions of the waiters with this request. All changes go through here, because it keeps `first`,
    /// `len` and `sessions` in step with `by_request`.
    fn update(
        &mut self,
        request: &Arc<LeaseRequest>,
        change: impl FnOnce(&mut BTreeSet<Position>),
    ) {
        let positions = self.by_request.entry(Arc::clone(request)).or_default();
        if let Some(first) = positions.first() {
            self.first.remove(first);
        }
        let before = positions.len();
        change(positions);
        self.len = self.len + positions.len() - before;
        if let Some(session) = &request.session {
            let waiters = self.sessions.entry(Arc::clone(&session.key)).or_default();
            *waiters = *waiters + positions.len() - before;
            if *waiters == 0 {
                self.sessions.remove(&session.key);
            }
        }
        if let Some(first) = positions.first() {
            self.first.insert(*first, Arc::clone(request));
        } else {
            self.by_request.remove(request);
        }
    }
}

/// Identifies the slots that are reserved for one session, on one proxy and for one target.
type SessionSlot = (Arc<SessionKey>, ProxyId, Option<Arc<str>>);

fn session_slot(request: &LeaseRequest, proxy: ProxyId) -> Option<SessionSlot> {
    let session = request.session_key()?;
    Some((session, proxy, request.target.clone()))
}

impl WaitQueue {
    /// Adds a lease at the end and returns its position. Returns `None` if it waits already; it keeps its position.
    pub(crate) fn push(&mut self, lease: LeaseKey, request: LeaseRequest) -> Option<Position> {
        if self.positions.contains_key(&lease.uid) {
            return None;
        }
        self.last_position += 1;
        let waiter = Waiter {
            lease,
            request: Arc::new(request),
            reserved: None,
        };
        self.restore(self.last_position, waiter);
        Some(self.last_position)
    }

    /// Puts a waiter back that was removed by [`WaitQueue::take`], without a reserved slot.
    pub(crate) fn restore(&mut self, position: Position, waiter: Waiter) {
        self.positions
            .insert(Arc::clone(&waiter.lease.uid), position);
        self.add_to_queue(&waiter.request, position);
        let waiter = Waiter {
            reserved: None,
            ..waiter
        };
        self.waiters.insert(position, waiter);
    }

    /// Moves a waiter before all others, so that it gets the next slot that it accepts.
    pub(crate) fn move_to_front(&mut self, uid: &str) {
        if let Some((_, waiter)) = self.take(uid) {
            self.last_position += 1;
            self.restore(-self.last_position, waiter);
        }
    }

    /// The oldest unserved waiter for each request, in the queues whose candidates are `wanted`. It takes at most
    /// `most_of_queue` from each queue.
    pub(crate) fn first_of_each_request(
        &self,
        most_of_queue: usize,
        mut wanted: impl FnMut(&Candidates) -> bool,
    ) -> Vec<FirstWaiter> {
        self.queues
            .iter()
            .filter(|(key, _)| wanted(&key.candidates))
            .flat_map(|(_, queue)| queue.first.iter().take(most_of_queue))
            .filter_map(|(position, request)| {
                Some(FirstWaiter {
                    position: *position,
                    uid: Arc::clone(&self.waiters.get(position)?.lease.uid),
                    request: Arc::clone(request),
                })
            })
            .collect()
    }

    /// The unserved waiters that have fallback pools, by uid.
    pub(crate) fn with_choice_of_pools(&self) -> Vec<(Arc<str>, Arc<LeaseRequest>)> {
        let waiters = self
            .waiters
            .values()
            .filter(|it| it.reserved.is_none() && !it.request.pools.is_empty());
        waiters
            .map(|it| (Arc::clone(&it.lease.uid), Arc::clone(&it.request)))
            .collect()
    }

    /// Removes a waiter for good, even a paused one.
    pub(crate) fn remove(&mut self, uid: &str) -> Option<Waiter> {
        let removed = self.take(uid).or_else(|| self.paused.remove(uid));
        removed.map(|(_, waiter)| waiter)
    }

    /// Passes over a waiter until [`WaitQueue::resume`].
    pub(crate) fn pause(&mut self, uid: &str) {
        if let Some((position, waiter)) = self.take(uid) {
            let uid = Arc::clone(&waiter.lease.uid);
            self.paused.insert(uid, (position, waiter));
        }
    }

    /// Gives a paused waiter its position back, and returns that.
    pub(crate) fn resume(&mut self, uid: &str) -> Option<Position> {
        let (position, waiter) = self.paused.remove(uid)?;
        self.restore(position, waiter);
        Some(position)
    }

    /// Removes a waiter and returns its position, for [`WaitQueue::restore`]. It does not find a paused one.
    pub(crate) fn take(&mut self, uid: &str) -> Option<(Position, Waiter)> {
        let position = self.positions.remove(uid)?;
        let waiter = self.waiters.remove(&position)?;
        self.remove_from_queue(&waiter.request, position);
        if let Some(Reservation { proxy, .. }) = waiter.reserved {
            self.forget_session_slot(&waiter.request, proxy);
        }
        Some((position, waiter))
    }

    pub(crate) fn get(&self, uid: &str) -> Option<&Waiter> {
        self.waiters.get(self.positions.get(uid)?)
    }

    pub(crate) fn len(&self) -> usize {
        self.waiters.len()
    }

    /// The leases that have a reserved slot, with its proxy.
    pub(crate) fn reserved(&self) -> impl Iterator<Item = (&LeaseRequest, ProxyId)> {
        self.waiters
            .values()
            .filter_map(|waiter| Some((&*waiter.request, waiter.reserved.as_ref()?.proxy)))
    }

    /// Whether any lease waits without a reserved slot.
    pub(crate) fn has_unserved(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Numbers of leases that wait for these proxies without a reserved slot, by request.
    pub(crate) fn unserved<'a>(
        &'a self,
        candidates: &'a Candidates,
    ) -> impl Iterator<Item = (&'a LeaseRequest, usize)> {
        self.queues_for(candidates)
            .flat_map(|queue| &queue.by_request)
            .map(|(request, positions)| (&**request, positions.len()))
    }

    /// Number of leases that wait for these proxies without a reserved slot.
    pub(crate) fn number_unserved(&self, candidates: &Candidates) -> usize {
        self.queues_for(candidates).map(|queue| queue.len).sum()
    }

    /// Number of unserved leases that come before a new one with this request. Those with another
    /// selector are left out, because they may never want the same proxies.
    pub(crate) fn number_ahead_of(&self, request: &LeaseRequest) -> usize {
        let selected = request.selected();
        let ahead = self
            .queues
            .iter()
            .filter(|(key, _)| key.selected == request.candidates || key.selected == selected);
        ahead.map(|(_, queue)| queue.len).sum()
    }

    /// Whether a lease of this session waits without a reserved slot.
    pub(crate) fn has_unserved_session(&self, key: &SessionKey) -> bool {
        let mut queues = self.queues_for(&key.candidates);
        queues.any(|queue| queue.sessions.contains_key(key))
    }

    fn queues_for<'a>(&'a self, candidates: &'a Candidates) -> impl Iterator<Item = &'a Queue> {
        self.queues
            .iter()
            .filter_map(move |(key, queue)| (key.candidates == *candidates).then_some(queue))
    }

    /// The different selectors with which leases of a namespace wait.
    pub(crate) fn selectors(&self, namespace: &str) -> HashSet<&Candidates> {
        self.queues
            .keys()
            .filter(|key| *key.namespace == *namespace)
            .map(|key| &key.selected)
            .filter(|selected| selected.has_selector())
            .collect()
    }

    /// All queues, with the position of the first waiter.
    pub(crate) fn queues(&self) -> impl Iterator<Item = (&QueueKey, Position)> {
        self.queues
            .iter()
            .filter_map(|(key, queue)| Some((key, *queue.first.keys().next()?)))
    }

    /// The next waiter of a queue whose request differs from those of all waiters before it.
    pub(crate) fn next_after(&self, queue: &QueueKey, position: Position) -> Option<Position> {
        let first = &self.queues.get(queue)?.first;
        let after = (Bound::Excluded(position), Bound::Unbounded);
        first.range(after).next().map(|(position, _)| *position)
    }

    pub(crate) fn lease_at(&self, position: Position) -> Option<&LeaseKey> {
        self.waiters.get(&position).map(|waiter| &waiter.lease)
    }

    /// The request of a waiter, if it has no reserved slot.
    pub(crate) fn unserved_at(&self, position: Position) -> Option<Arc<LeaseRequest>> {
        let waiter = self
            .waiters
            .get(&position)
            .filter(|waiter| waiter.reserved.is_none())?;
        Some(Arc::clone(&waiter.request))
    }

    /// Records the slot that is reserved for a waiter, which must be unserved. Returns its lease.
    pub(crate) fn reserve(
        &mut self,
        position: Position,
        reservation: Reservation,
    ) -> Option<LeaseKey> {
        let waiter = self.waiters.get_mut(&position)?;
        let proxy = reservation.proxy;
        waiter.reserved = Some(reservation);
        let lease = waiter.lease.clone();
        let request = Arc::clone(&waiter.request);
        self.remove_from_queue(&request, position);
        if let Some(slot) = session_slot(&request, proxy) {
            *self.session_slots.entry(slot).or_default() += 1;
        }
        Some(lease)
    }

    /// Cancels the reservation of a waiter, which keeps its position.
    pub(crate) fn unreserve(&mut self, uid: &str) -> Option<(ProxyId, Arc<LeaseRequest>)> {
        let position = *self.positions.get(uid)?;
        let waiter = self.waiters.get_mut(&position)?;
        let proxy = waiter.reserved.take()?.proxy;
        let request = Arc::clone(&waiter.request);
        self.add_to_queue(&request, position);
        self.forget_session_slot(&request, proxy);
        Some((proxy, request))
    }

    /// Whether a slot of a proxy is reserved for another lease of the same session and target.
    pub(crate) fn has_session_slot(&self, request: &LeaseRequest, proxy: ProxyId) -> bool {
        session_slot(request, proxy).is_some_and(|slot| self.session_slots.contains_key(&slot))
    }

    fn forget_session_slot(&mut self, request: &LeaseRequest, proxy: ProxyId) {
        let Some(slot) = session_slot(request, proxy) else {
            return;
        };
        if let Some(count) = self.session_slots.get_mut(&slot) {
            *count -= 1;
            if *count == 0 {
                self.session_slots.remove(&slot);
            }
        }
    }

    fn add_to_queue(&mut self, request: &Arc<LeaseRequest>, position: Position) {
        let queue = self.queues.entry(QueueKey::of(request)).or_default();
        queue.update(request, |positions| {
            positions.insert(position);
        });
    }

    /// Takes a position out of its queue, if it is there, and drops the queue when that is empty.
    fn remove_from_queue(&mut self, request: &Arc<LeaseRequest>, position: Position) {
        let key = QueueKey::of(request);
        if let Some(queue) = self.queues.get_mut(&key) {
            queue.update(request, |positions| {
                positions.remove(&position);
            });
            if queue.first.is_empty() {
                self.queues.remove(&key);
            }
        }
    }
}
