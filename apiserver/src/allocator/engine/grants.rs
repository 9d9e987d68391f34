//! Grants and releases of slots. Each of them writes the proxy's *grants record*, which stores its limits and its last
//! *fencing token*: the serial number under which a lease got the proxy.
//!
//! Each takes effect in memory at once and returns a [`RecordWrite`], which the caller commits in the transaction that
//! writes the lease. Writes of one proxy do not wait for each other: each compares the version of the grants record
//! that the write before it will create. So if one fails, all later ones fail too. Then the proxy gets no leases until
//! none of its writes is pending and [`super::resync`] has read the record. Otherwise a late write could find the
//! version that it compares, although a newer write created it.

use std::sync::Arc;

use crawl_api::pace::{Pace, Rate};

use super::choice::LostSlot;
use super::decision::Decision;
use super::decision_log::log_step;
use super::session_choice::SessionGrant;
use super::{State, WritePending};
use crate::allocator::index::record_write::{Binding, Effect, RecordWrite};
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::index::wait_queue::Reservation;
use crate::allocator::limits::sites::HeldRate;
use crate::allocator::model::disposition::LeaseDisposition;
use crate::allocator::model::lease::{LeaseKey, NewLease, TrackedLease};
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules;

/// The right to use a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    pub proxy: ProxyInfo,
    /// Fencing token.
    pub token: i64,
    pub session: SessionGrant,
    pub pace: Option<Pace>,
    pub share_of_ceiling: Option<Rate>,
    /// Whether the host of the lease has recently served a page to its namespace.
    pub host_has_worked: bool,
    /// Whether the lease gets this exit although its latest result for the site was bad, to find out whether it has
    /// recovered.
    pub is_on_trial: bool,
}

/// The result of a request to create a lease, unless the lease is denied.
pub(crate) enum Create {
    New(Decision<Box<(Slot, RecordWrite)>>),
    /// The request repeats an earlier one, which has created the lease with this name.
    Exists(Arc<str>),
}

impl State {
    /// Carries out the decision for a new lease; `None` if it is denied.
    pub(crate) fn grant(
        &mut self,
        request: &LeaseRequest,
        new: &NewLease,
    ) -> Result<Option<Create>, WritePending> {
        // A repeated create must not take a second slot, and must not fail because the first one took the last slot.
        match self.leases.find_duplicate(new) {
            Some(first) if first.committed => {
                log_step(
                    &first.key,
                    "the lease exists already",
                    "a create repeats its name or requestID",
                );
                return Ok(Some(Create::Exists(Arc::clone(&first.key.name))));
            },
            Some(_) => return Err(WritePending),
            None => {},
        }
        let is_dry_run = false;
        let Some(decision) = self.decide(request, new, is_dry_run) else {
            return Ok(None);
        };
        let lease = new.tracked(request, self.now + new.ttl);
        Ok(Some(Create::New(match decision {
            Decision::Granted(id) => {
                self.require_secret(id)?;
                if !self.session_facts(request).shares_exit_of(id) {
                    self.proxies.count_paced_grant(request, self.now);
                }
                self.assign_session(request, id);
                let bound = TrackedLease {
                    proxy: Some(id),
                    ..lease
                };
                let granted = self.take_slot(id, bound, Effect::Grant(new.key.clone()));
                Decision::Granted(Box::new(granted.ok_or(WritePending)?))
            },
            Decision::Waits => {
                self.leases.insert(lease);
                Decision::Waits
            },
            Decision::QuotaExceeded(exceeded) => Decision::QuotaExceeded(exceeded),
        })))
    }

    /// Checks that a waiting lease may still use the proxy that is reserved for it. The caller must first free the
    /// reserved slot, so that the lease does not compete with itself. Fair shares and the spacing of grants were checked
    /// at the reservation, and do not apply again. Leases that came to the exit later do not displace this one.
    fn check_reservation(
        &mut self,
        request: &LeaseRequest,
        reservation: &Reservation,
    ) -> Result<(), LostSlot> {
        let id = reservation.proxy;
        let mut lease = self.session_facts(request);
        let tracked = self.proxies.get(id).ok_or(LostSlot::NoCandidate)?;
        if tracked.needs_resync() {
            return Err(LostSlot::Unsettled);
        }
        if !self.proxies.is_candidate(&request.candidates, id) {
            return Err(LostSlot::NoCandidate);
        }
        let proxy = self.proxies.facts(id).ok_or(LostSlot::NoCandidate)?;
        let has_same_exit = *proxy.exit == *reservation.exit;
        lease.earlier_leases = has_same_exit.then_some(reservation.earlier_leases);
        rules::check(&lease, &proxy).map_err(LostSlot::Excluded)
    }

    /// Gives a waiting lease the slot that is reserved for it; `None` if it has lost the reservation.
    pub(crate) fn bind(&mut self, uid: &str) -> Option<(Slot, RecordWrite)> {
        let reservation = self.waiting.get(uid)?.reserved.clone()?;
        let id = reservation.proxy;
        let waiting = self.leases.get(uid)?.clone();
        let (position, waiter) = self.waiting.take(uid)?;
        self.proxies.unreserve_slot(id, &waiter.request);
        let lost = self.check_reservation(&waiter.request, &reservation).err();
        self.log_binding(&waiter.lease, id, lost);
        if lost.is_some() {
            self.proxies.cancel_paced_grant(&waiter.request);
            self.waiting.restore(position, waiter);
            return None;
        }
        let bound = TrackedLease {
            proxy: Some(id),
            committed: false,
            expires_at: self.now + waiting.ttl,
            ..waiting.clone()
        };
        let binding = Binding {
            position,
            waiter,
            lease: waiting,
        };
        self.take_slot(id, bound, Effect::Bind(Box::new(binding)))
    }

    /// Gives a lease a slot and the next fencing token in memory. Returns the slot, and the write that stores it.
    fn take_slot(
        &mut self,
        id: ProxyId,
        mut lease: TrackedLease,
        effect: Effect,
    ) -> Option<(Slot, RecordWrite)> {
        let proxy = self.proxies.get_mut(id)?;
        let info = proxy.info()?.clone();
        let token = proxy.next_token(self.token_floors);
        lease.token = Some(token);
        self.proxies
            .add_lease(id, lease.target.as_ref(), &lease.key.namespace);
        self.count_visit(id, lease.target.as_ref(), &lease.key.namespace);
        // These are read now, because the index takes the lease. Only a lease in the index can join its site.
        let session_key = lease.session.clone();
        let has_limit = lease.target.as_ref().is_some_and(|it| self.sites.has(it));
        let uid_if_limited = has_limit.then(|| Arc::clone(&lease.key.uid));
        let host_has_worked = self.host_has_worked(&lease);
        self.leases.insert(lease);
        let pace = match &uid_if_limited {
            Some(uid) => {
                self.join_site(uid, HeldRate::Rate(0.0));
                self.pace(uid)
            },
            None => None,
        };
        let write = self.write_record(id, effect)?;
        let (session, session_write) = match session_key {
            Some(key) => self.grant_to_session(&key, id),
            None => (SessionGrant::default(), None),
        };
        let slot = Slot {
            proxy: info,
            token,
            session,
            pace,
            share_of_ceiling: uid_if_limited.and_then(|uid| self.share_of_ceiling(&uid)),
            host_has_worked,
            is_on_trial: false,
        };
        let write = RecordWrite {
            session: session_write,
            ..write
        };
        Some((slot, write))
    }

    /// Frees the slot of a lease; `None` if it has none.
    pub(crate) fn release(&mut self, uid: &str) -> Result<Option<RecordWrite>, WritePending> {
        let Some(lease) = self.leases.get(uid) else {
            return Ok(None);
        };
        let Some(id) = lease.proxy else {
            return Ok(None);
        };
        let needs_resync = self.proxies.get(id).is_some_and(TrackedProxy::needs_resync);
        if needs_resync || lease.releasing {
            return Err(WritePending);
        }
        let lease = lease.clone();
        self.start_release(id, &lease);
        self.leases.update(uid, |lease| lease.releasing = true);
        Ok(self.write_record(id, Effect::Release(lease.key)))
    }

    /// Writes the limits of a `Proxy` into its grants record; `None` if they are there already.
    pub(crate) fn write_limits(&mut self, uid: &str) -> Result<Option<RecordWrite>, WritePending> {
        let Some(id) = self.proxies.id(uid) else {
            return Ok(None);
        };
        let Some(proxy) = self.proxies.get_mut(id) else {
            return Ok(None);
        };
        if proxy.needs_resync() {
            return Err(WritePending);
        }
        let has_changed = proxy.update_record();
        if !has_changed {
            return Ok(None);
        }
        Ok(self.write_record(id, Effect::Limits))
    }

    fn write_record(&mut self, id: ProxyId, effect: Effect) -> Option<RecordWrite> {
        Some(self.proxies.get_mut(id)?.start_write(id, effect))
    }

    /// Ends a write of a grants record. `committed` is false if the write failed or its outcome is unknown, and then
    /// the record and the lease are read again.
    pub(crate) fn finish_write(&mut self, id: ProxyId, effect: Effect, committed: bool) {
        if committed {
            self.proxies.finish_write(id, None);
            match effect {
                Effect::Grant(key) => self.confirm_lease(id, &key),
                Effect::Bind(binding) => self.confirm_lease(id, &binding.lease.key),
                Effect::Arrive(arrival) => self.finish_exchange(id, *arrival),
                Effect::Release(key) if self.has_left(&key.uid, id) => {},
                Effect::Release(key) => self.forget_lease(&key.uid),
                Effect::Limits => {},
            }
        } else {
            self.work.resync_leases.extend(effect.lease().cloned());
            self.proxies.finish_write(id, Some(effect));
        }
        if self
            .proxies
            .get(id)
            .is_some_and(|proxy| proxy.record().is_resync_due())
        {
            self.work.resync_proxies.insert(id);
        }
        self.mark_endpoint_outdated(id);
    }

    /// Whether a lease has moved from the proxy `id` to another one.
    pub(super) fn has_left(&self, uid: &str, id: ProxyId) -> bool {
        let proxy = self.leases.get(uid).and_then(|lease| lease.proxy);
        proxy.is_some_and(|present| present != id)
    }

    /// Records that the store has the lease. Its conditions must be written again if the proxy changed while the
    /// write was pending.
    pub(crate) fn confirm_lease(&mut self, id: ProxyId, key: &LeaseKey) {
        self.leases.set_committed(&key.uid);
        let proxy = self.proxies.get(id);
        if proxy.is_some_and(|proxy| *proxy.disposition() != LeaseDisposition::Keep) {
            self.work.conditions.insert(id);
        }
    }
}
