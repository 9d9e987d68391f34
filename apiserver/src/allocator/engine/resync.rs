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

impl State {
    pub(crate) fn start_restore(&mut self) {
        self.is_restoring = true;
    }

    pub(crate) fn set_token_floors(&mut self, floors: TokenFloors) {
        self.token_floors = floors;
    }

    pub(crate) fn finish_restore(&mut self) {
        self.is_restoring = false;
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
            let Some(key) = effect.lease() else {
                continue;
            };
            if let Effect::Arrive(arrival) = &effect {
                self.proxies.unreserve_slot(id, &arrival.request);
                let lease = stored.get(key).copied();
                self.rejoin_site(&key.uid, lease.and_then(|it| it.share_of_ceiling));
                moved.extend(lease.filter(
                    |it| matches!(&it.state, StoredState::Bound(proxy_uid) if *proxy_uid == uid),
                ));
                continue;
            }
            match stored.get(key).map(|lease| &lease.state) {
                Some(StoredState::Bound(on)) if *on == uid => self.keep_slot(id, key),
                // The lease has moved to another proxy.
                Some(StoredState::Bound(_)) if matches!(effect, Effect::Release(_)) => {
                    if !self.has_left(&key.uid, id) {
                        moved.extend(stored.get(key).copied());
                    }
                },
                Some(StoredState::Pending(..)) => {
                    match effect {
                        Effect::Bind(binding) => self.undo_binding(*binding),
                        // The lease gave up its proxy and waits for another one.
                        Effect::Release(key) => {
                            self.forget_lease(&key.uid);
                            moved.extend(stored.get(&key).copied());
                        },
                        Effect::Grant(_) | Effect::Arrive(_) | Effect::Limits => {},
                    }
                },
                Some(StoredState::Bound(_) | StoredState::Ended) | None => {
                    self.forget_lease(&key.uid);
                },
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
            share_of_ceiling,
            shown_disposition,
        } = stored;
        let uid = Arc::clone(&key.uid);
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
            share_of_ceiling,
            shown_disposition,
        };
        match state {
            StoredState::Ended => self.observe_missing_lease(&lease.key),
            StoredState::Pending(constraints, wait) => {
                if known.is_none_or(|lease| !lease.committed) {
                    let lease = TrackedLease {
                        expires_at: now + wait,
                        shown_disposition: LeaseDisposition::Keep,
                        ..lease
                    };
                    self.enqueue(lease, LeaseRequest::of(&constraints));
                } else {
                    self.leases
                        .update(&uid, |known| known.pod_uid = lease.pod_uid);
                    // The transaction that binds it may have failed before it was sent.
                    self.unreserve(&uid);
                }
            },
            StoredState::Bound(proxy) => {
                let proxy = self.proxies.get_or_insert(&proxy);
                let mut lease = TrackedLease {
                    proxy: Some(proxy),
                    ..lease
                };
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
                    let batches = &mut self.recent_requests.last_batches;
                    batches.entry(Arc::clone(&uid)).or_default();
                }
                self.leases.insert(lease);
                self.join_site(&uid, HeldRate::restored(share_of_ceiling));
                self.work.conditions.insert(proxy);
            },
        }
    }

    /// Forgets a lease that has ended or that the store does not have, unless its grant is still being written.
    pub(crate) fn observe_missing_lease(&mut self, key: &LeaseKey) {
        let known = self.leases.get(&key.uid);
        if known.is_some_and(|lease| !lease.is_grant_pending()) {
            self.forget_lease(&key.uid);
        }
    }
}
