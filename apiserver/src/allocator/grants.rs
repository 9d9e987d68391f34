//! Grants and releases of slots.
//!
//! Each takes effect in memory at once and returns a [`RecordWrite`], which the caller commits in the transaction that
//! writes the lease. Writes of one proxy do not wait for each other: each compares the version of the grants record
//! that the write before it will create. So if one fails, all later ones fail too. Then the proxy gets no leases until
//! none of its writes is pending and [`super::resync`] has read the record. Otherwise a late write could find the
//! version that it compares, although a newer write created it.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::{Compare, Op};

use super::constraints::LeaseConstraints;
use super::disposition::LeaseDisposition;
use super::grants_record;
use super::lease::{LeaseKey, NewLease, TrackedLease};
use super::proxy_info::{ProxyId, ProxyInfo};
use super::quotas::{self, ExceededQuota};
use super::record_write::{Binding, Effect, RecordWrite};
use super::session_choice::SessionGrant;
use super::state::State;
use super::tracked_proxy::TrackedProxy;
use super::wait_queue::Waiter;

/// The right to use a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    pub proxy: ProxyInfo,
    /// Fencing token.
    pub token: i64,
    pub session: SessionGrant,
}

pub(super) enum Decision {
    Granted(Box<Slot>, RecordWrite),
    NoFreeProxy,
    /// No proxy is free, and the lease will wait for one.
    Waits,
    /// The create repeats an earlier one, which created the lease of this name.
    Exists(Arc<str>),
    QuotaExceeded(ExceededQuota),
}

/// The result depends on a pending write. Try again when it has finished.
#[derive(Debug)]
pub(super) struct WritePending;

impl State {
    pub(super) fn grant(
        &mut self,
        constraints: &LeaseConstraints,
        new: &NewLease,
        now: Duration,
    ) -> Result<Decision, WritePending> {
        self.end_cooldowns(now);
        self.serve_waiting();
        // A repeated create must not take a second slot, and must not fail because the first one took the last slot.
        match self.leases.find_duplicate(new) {
            Some(first) if first.committed => {
                return Ok(Decision::Exists(Arc::clone(&first.key.name)));
            },
            Some(_) => return Err(WritePending),
            None => {},
        }
        if let Some(exceeded) = self.quotas.exceeded(&self.leases, new) {
            return Ok(Decision::QuotaExceeded(exceeded));
        }
        let lease = new.tracked(constraints, now + new.ttl);
        let Some(id) = self.choose(constraints) else {
            if new.wait.is_zero() || self.is_session_exit_gone(constraints) {
                return Ok(Decision::NoFreeProxy);
            }
            if quotas::exceeds_selectors(&self.waiting, constraints) {
                return Ok(Decision::QuotaExceeded(ExceededQuota::Selectors));
            }
            self.leases.insert(lease);
            return Ok(Decision::Waits);
        };
        self.proxies.count_paced_grant(constraints, self.now);
        self.assign_session(constraints, id);
        let lease = TrackedLease {
            proxy: Some(id),
            ..lease
        };
        let granted = self.take_slot(id, lease, Effect::Grant(new.key.clone()));
        let (slot, write) = granted.ok_or(WritePending)?;
        Ok(Decision::Granted(Box::new(slot), write))
    }

    /// The proxy that [`State::grant`] would choose.
    pub(super) fn preview_grant(
        &mut self,
        constraints: &LeaseConstraints,
        now: Duration,
    ) -> Option<ProxyInfo> {
        self.end_cooldowns(now);
        let id = self.choose(constraints)?;
        self.proxies.get(id)?.info.clone()
    }

    /// Gives a waiting lease the slot that is reserved for it; `None` if it has lost the reservation.
    pub(super) fn bind(&mut self, uid: &str, now: Duration) -> Option<(Slot, RecordWrite)> {
        let Waiter {
            reserved,
            constraints,
            ..
        } = self.waiting.get(uid)?;
        let id = (*reserved)?;
        let is_usable = |proxy: &TrackedProxy| {
            let info = proxy.info.as_ref();
            let fits = info.is_some_and(|info| proxy.used_slots() <= info.max_leases);
            let rests = self.proxies.cooldown_end(proxy, constraints).is_some();
            fits && proxy.is_accepting() && !proxy.needs_resync() && !rests
        };
        if !self.proxies.get(id).is_some_and(is_usable) {
            self.unreserve(uid);
            self.serve_waiting();
            return None;
        }
        let waiting = self.leases.get(uid)?.clone();
        let (position, waiter) = self.waiting.take(uid)?;
        self.proxies.unreserve_slot(id, &waiter.constraints);
        let bound = TrackedLease {
            proxy: Some(id),
            committed: false,
            expires_at: now + waiting.ttl,
            ..waiting.clone()
        };
        let binding = Binding {
            position,
            waiter,
            lease: waiting,
        };
        self.take_slot(id, bound, Effect::Bind(Box::new(binding)))
    }

    fn take_slot(
        &mut self,
        id: ProxyId,
        lease: TrackedLease,
        effect: Effect,
    ) -> Option<(Slot, RecordWrite)> {
        let proxy = self.proxies.get_mut(id)?;
        let info = proxy.info.clone()?;
        proxy.record.last_token += 1;
        let token = proxy.record.last_token;
        self.proxies
            .add_lease(id, lease.target.as_ref(), &lease.key.namespace);
        let session = lease.session.clone();
        self.leases.insert(lease);
        let write = self.write_record(id, effect)?;
        let (session, session_write) = session
            .map(|key| self.grant_to_session(&key, id))
            .unwrap_or_default();
        let slot = Slot {
            proxy: info,
            token,
            session,
        };
        let write = RecordWrite {
            session: session_write,
            ..write
        };
        Some((slot, write))
    }

    /// Frees the slot of a lease; `None` if it has none.
    pub(super) fn release(&mut self, uid: &str) -> Result<Option<RecordWrite>, WritePending> {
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
    pub(super) fn write_limits(&mut self, uid: &str) -> Result<Option<RecordWrite>, WritePending> {
        let Some(id) = self.proxies.id(uid) else {
            return Ok(None);
        };
        let Some(proxy) = self.proxies.get_mut(id) else {
            return Ok(None);
        };
        if proxy.needs_resync() {
            return Err(WritePending);
        }
        if !proxy.update_record() {
            return Ok(None);
        }
        Ok(self.write_record(id, Effect::Limits))
    }

    fn write_record(&mut self, id: ProxyId, effect: Effect) -> Option<RecordWrite> {
        let proxy = self.proxies.get_mut(id)?;
        proxy.update_record();
        let key = grants_record::key(&proxy.uid);
        let compare = Compare::Version(Arc::clone(&key), proxy.record_version);
        let op = Op::Put(key, proxy.record.encode());
        proxy.record_version += 1;
        proxy.pending_writes += 1;
        Some(RecordWrite {
            proxy: id,
            effect,
            compare,
            op,
            session: None,
        })
    }

    /// `committed` is false if the write failed or its outcome is unknown.
    pub(super) fn finish_write(&mut self, id: ProxyId, effect: Effect, committed: bool) {
        if committed {
            match effect {
                Effect::Grant(key) => self.confirm_lease(id, &key),
                Effect::Bind(binding) => self.confirm_lease(id, &binding.lease.key),
                Effect::Release(key) => self.forget_lease(&key.uid),
                Effect::Limits => {},
            }
        } else {
            self.work.resync_leases.extend(effect.lease().cloned());
            if let Some(proxy) = self.proxies.get_mut(id) {
                proxy.failed_writes.push(effect);
            }
            self.proxies.update_ranks(id);
        }
        if let Some(proxy) = self.proxies.get_mut(id) {
            proxy.pending_writes = proxy.pending_writes.saturating_sub(1);
            if proxy.needs_resync() && proxy.pending_writes == 0 {
                self.work.resync_proxies.insert(id);
            }
        }
        self.mark_endpoint_outdated(id, false);
        self.serve_waiting();
    }

    /// The store has the lease. Its conditions are outdated if the proxy changed while the write was pending.
    pub(super) fn confirm_lease(&mut self, id: ProxyId, key: &LeaseKey) {
        self.leases.set_committed(&key.uid);
        let proxy = self.proxies.get(id);
        if proxy.is_some_and(|proxy| proxy.disposition != LeaseDisposition::Keep) {
            self.work.conditions.insert(id);
        }
    }
}
