//! Updates the state in memory from the store: at start, and after writes that failed or whose outcome is unknown.
//!
//! The *grants record* of a proxy stores its limits and the serial number of its last lease. Every grant and release
//! writes it together with the lease, so both are read again if such a write fails.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::State;
use crate::allocator::index::record_write::{Binding, Effect};
use crate::allocator::limits::sites::HeldRate;
use crate::allocator::model::constraints::LeaseConstraints;
use crate::allocator::model::disposition::LeaseDisposition;
use crate::allocator::model::grants_record::GrantsRecord;
use crate::allocator::model::lease::{LeaseKey, StoredLease, StoredState, TrackedLease};
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::model::token_floors::TokenFloors;

/// Proxies and leases that must be read from the store again.
#[derive(Debug)]
pub struct Resync {
    /// Uids of proxies, each with the leases of its failed writes.
    pub proxies: Vec<(Arc<str>, Vec<LeaseKey>)>,
    pub leases: BTreeSet<LeaseKey>,
}

/// Where the store has a lease, as seen from the proxy whose write has failed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoredPlace {
    ThisProxy,
    OtherProxy,
    Queue,
    /// The lease has ended, or was never stored.
    Nowhere,
}

impl StoredPlace {
    fn of(lease: Option<&StoredLease>, proxy_uid: &str) -> Self {
        match lease.map(|lease| &lease.state) {
            Some(StoredState::Bound(on)) if **on == *proxy_uid => Self::ThisProxy,
            Some(StoredState::Bound(_)) => Self::OtherProxy,
            Some(StoredState::Pending(..)) => Self::Queue,
            Some(StoredState::Ended) | None => Self::Nowhere,
        }
    }
}

impl State {
    pub(crate) fn start_restore(&mut self) {
        self.is_restoring = true;
    }

    pub(crate) fn set_token_floors(&mut self, floors: TokenFloors) {
        self.token_floors = floors;
    }

    pub(crate) fn finish_restore(&mut self) {
        self.is_restoring = false;
        // The waiting leases chose their pools before any member was known that a selector matches.
        self.move_waiters();
        self.proxies.set_capacity_freed();
    }

    pub(crate) fn restore_record(
        &mut self,
        proxy_uid: &Arc<str>,
        record: GrantsRecord,
        version: u64,
    ) {
        let id = self.proxies.get_or_insert(proxy_uid);
        self.proxies.set_record(id, record, version);
    }

    pub(crate) fn request_resync(&mut self, key: LeaseKey) {
        self.work.resync_leases.insert(key);
    }

    pub(crate) fn take_resync(&mut self) -> Resync {
        let ids = std::mem::take(&mut self.work.resync_proxies);
        let proxies = ids
            .iter()
            .filter_map(|id| self.proxies.get(*id))
            .map(|proxy| (Arc::clone(proxy.uid()), proxy.record().uncertain_leases()))
            .collect();
        let leases = std::mem::take(&mut self.work.resync_leases);
        Resync { proxies, leases }
    }

    /// Replaces the grants record of a proxy after failed writes, and corrects their leases. `record` comes with its
    /// version, and is `None` if the store has none. `leases` are those that the store has.
    pub(crate) fn resync_proxy(
        &mut self,
        id: ProxyId,
        record: Option<(GrantsRecord, u64)>,
        leases: &[StoredLease],
        now: Duration,
    ) {
        let Some(proxy) = self
            .proxies
            .get(id)
            .filter(|proxy| proxy.record().is_resync_due())
        else {
            return;
        };
        let uid = Arc::clone(proxy.uid());
        let (record, version) = record.unwrap_or_default();
        let Some(failed) = self.proxies.set_record(id, record, version) else {
            return;
        };

        let stored: HashMap<_, _> = leases.iter().map(|lease| (&lease.key, lease)).collect();
        // The leases that the store has on another proxy than memory does, or back in the queue.
        let mut moved = Vec::new();
        for effect in failed.effects {
            let stored_lease = effect.lease().and_then(|key| stored.get(key).copied());
            let has_moved = self.correct_failed_write(id, &uid, effect, stored_lease);
            if has_moved {
                moved.extend(stored_lease);
            }
        }
        for lease in moved {
            self.sync_lease(lease.clone(), now);
        }
        // Writes that failed before the previous resync may have been committed late, so their leases are updated too.
        for key in &failed.earlier {
            match stored.get(key) {
                Some(lease) => self.sync_lease((*lease).clone(), now),
                None => self.observe_missing_lease(key),
            }
        }
        self.mark_endpoint_urgent(id);
    }

    /// Corrects what a failed write of this proxy has done in memory. `stored` is the lease of that write, as the store
    /// has it. Returns whether the lease has moved, so that the caller must pass it to [`Self::sync_lease`].
    fn correct_failed_write(
        &mut self,
        id: ProxyId,
        proxy_uid: &str,
        effect: Effect,
        stored: Option<&StoredLease>,
    ) -> bool {
        let Some(key) = effect.lease() else {
            return false;
        };
        let place = StoredPlace::of(stored, proxy_uid);
        // An arriving lease still counts for its old proxy, and has only a reservation here.
        if let Effect::Arrive(arrival) = &effect {
            self.proxies.unreserve_slot(id, &arrival.request);
            self.rejoin_site(&key.uid, stored.and_then(|it| it.share_of_ceiling));
            return place == StoredPlace::ThisProxy;
        }
        let is_release = matches!(effect, Effect::Release(_));
        match place {
            StoredPlace::ThisProxy => {
                self.keep_slot(id, key);
                false
            },
            // The lease has moved to another proxy, which memory may know already.
            StoredPlace::OtherProxy if is_release => !self.has_left(&key.uid, id),
            // The lease gave up its proxy and waits for another one.
            StoredPlace::Queue if is_release => {
                self.forget_lease(&key.uid);
                true
            },
            StoredPlace::Queue => {
                if let Effect::Bind(binding) = effect {
                    self.undo_binding(*binding);
                }
                false
            },
            StoredPlace::OtherProxy | StoredPlace::Nowhere => {
                self.forget_lease(&key.uid);
                false
            },
        }
    }

    /// Lets a lease keep its slot, because the store has the lease on this proxy.
    fn keep_slot(&mut self, id: ProxyId, key: &LeaseKey) {
        let lease = self.leases.get(&key.uid);
        if lease.is_some_and(|lease| lease.releasing) {
            self.proxies.cancel_release(id, &key.namespace);
            self.leases
                .update(&key.uid, |lease| lease.releasing = false);
        }
        self.confirm_lease(id, key);
    }

    /// Puts a lease back into the queue, because the write that gave it a slot was not stored.
    fn undo_binding(&mut self, binding: Binding) {
        let Binding {
            position,
            waiter,
            lease,
        } = binding;
        self.forget_lease(&lease.key.uid);
        self.waiting.restore(position, waiter);
        self.leases.insert(lease);
    }

    /// Updates a lease from its stored state.
    pub(crate) fn sync_lease(&mut self, stored: StoredLease, now: Duration) {
        let known = self.leases.get(&stored.key.uid);
        // A lease whose grant is being written is updated when that write ends.
        if known.is_some_and(TrackedLease::is_grant_pending) {
            return;
        }
        let StoredLease {
            key,
            state,
            token,
            target,
            host,
            ttl,
            renewed_at,
            pod_uid,
            request,
            session,
            keeps_pace,
            crawl,
            selector,
            share_of_ceiling,
            shown_disposition,
        } = stored;
        let lease = TrackedLease {
            key,
            proxy: None,
            token,
            committed: true,
            releasing: false,
            target,
            host,
            expires_at: now + ttl,
            drain_deadline: None,
            ttl,
            renewed_at,
            pod_uid,
            request,
            session,
            keeps_pace,
            crawl,
            selector,
            share_of_ceiling,
            shown_disposition,
        };
        match state {
            StoredState::Ended => self.observe_missing_lease(&lease.key),
            StoredState::Pending(constraints, wait) => {
                self.sync_waiting_lease(lease, &constraints, now + wait);
            },
            StoredState::Bound(proxy_uid) => self.sync_bound_lease(lease, &proxy_uid),
        }
    }

    /// Updates a lease that waits according to the store. If it is new to the queue, it may wait until `waits_until`.
    fn sync_waiting_lease(
        &mut self,
        mut lease: TrackedLease,
        constraints: &LeaseConstraints,
        waits_until: Duration,
    ) {
        let uid = &lease.key.uid;
        let is_known = self.leases.get(uid).is_some_and(|known| known.committed);
        if is_known {
            let pod_uid = lease.pod_uid;
            self.leases.update(uid, |known| known.pod_uid = pod_uid);
            // The transaction that binds it may have failed before it was sent.
            self.unreserve(uid);
        } else {
            lease.expires_at = waits_until;
            lease.shown_disposition = LeaseDisposition::Keep;
            self.enqueue(lease, LeaseRequest::of(constraints));
        }
    }

    /// Updates a lease that has this proxy according to the store.
    fn sync_bound_lease(&mut self, mut lease: TrackedLease, proxy_uid: &Arc<str>) {
        let uid = Arc::clone(&lease.key.uid);
        let proxy = self.proxies.get_or_insert(proxy_uid);
        lease.proxy = Some(proxy);
        let known = self.leases.get(&uid);
        if let Some(known) = known.filter(|known| known.proxy == Some(proxy)) {
            lease.releasing = known.releasing;
            // The lease may have left the proxy and come back since it was read.
            lease.token = lease.token.max(known.token);
            lease.drain_deadline = known.drain_deadline;
            if known.renewed_at == lease.renewed_at {
                lease.expires_at = known.expires_at;
            }
        } else {
            self.forget_lease(&uid);
            self.proxies
                .add_lease(proxy, lease.target.as_ref(), &lease.key.namespace);
            // An empty entry says that it is unknown since when the next report of the lease counts.
            let batches = &mut self.recent_requests.last_batches;
            batches.entry(Arc::clone(&uid)).or_default();
        }
        let held = HeldRate::restored(lease.share_of_ceiling);
        self.leases.insert(lease);
        self.join_site(&uid, held);
        self.work.conditions.insert(proxy);
    }

    /// Forgets a lease that has ended or that the store does not have, unless its grant is still being written.
    pub(crate) fn observe_missing_lease(&mut self, key: &LeaseKey) {
        let known = self.leases.get(&key.uid);
        if known.is_some_and(|lease| !lease.is_grant_pending()) {
            self.forget_lease(&key.uid);
        }
    }
}
