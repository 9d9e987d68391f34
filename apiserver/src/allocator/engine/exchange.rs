//! Moves a rotating lease from one proxy to another, after [`super::rotation`] has chosen that one.
//!
//! An *exchange* is one transaction with two writes: the *release* on the old proxy, and the *arrival* on the new one.
//! [`State::exchange`] begins both, and [`State::finish_exchange`] follows if they are committed. Otherwise
//! [`super::resync`] finds out which proxy the lease has.

use super::grants::Slot;
use super::rotation::Exchange;
use super::session_choice::SessionGrant;
use super::{State, WritePending};
use crate::allocator::index::record_write::{Arrival, Effect};
use crate::allocator::model::disposition::LeaseDisposition;
use crate::allocator::model::lease::TrackedLease;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;

impl State {
    /// Moves a lease to the proxy `next`. Until the transaction has finished, the lease counts for its old proxy, and
    /// a slot of the new one is reserved.
    pub(super) fn exchange(
        &mut self,
        uid: &str,
        next: ProxyId,
        request: &LeaseRequest,
        is_on_trial: bool,
    ) -> Result<Exchange, WritePending> {
        let info = self
            .proxies
            .get(next)
            .and_then(|proxy| proxy.info().cloned())
            .ok_or(WritePending)?;
        // The lease is copied before its release, which marks the one in the index as releasing.
        let old = self.leases.get(uid).cloned().ok_or(WritePending)?;
        let mut lease = TrackedLease {
            proxy: Some(next),
            expires_at: self.now + old.ttl,
            drain_deadline: None,
            renewed_at: None,
            shown_disposition: LeaseDisposition::Keep,
            ..old
        };
        let release = self.release(uid)?.ok_or(WritePending)?;
        self.exchanges.count(&request.namespace, self.now);
        self.proxies.reserve_slot(next, request);
        self.count_visit(next, request.target.as_ref(), &request.namespace);
        if let Some((domain, facts)) = lease.target.as_ref().zip(self.site_lease(&lease)) {
            self.sites
                .change_exit(domain, &lease.key.uid, facts, self.now);
        }
        // These come after `change_exit`, so that they are those of the new exit.
        let pace = self.pace(uid);
        let share_of_ceiling = self.share_of_ceiling(uid);
        let host_has_worked = self.host_has_worked(&lease);
        let proxy = self.proxies.get_mut(next).ok_or(WritePending)?;
        let token = proxy.next_token(self.token_floors);
        lease.token = Some(token);
        let slot = Slot {
            proxy: info,
            token,
            session: SessionGrant::default(),
            pace,
            share_of_ceiling,
            host_has_worked,
            is_on_trial,
        };
        let request = request.clone();
        let arrival = proxy.start_write(next, Effect::Arrive(Box::new(Arrival { lease, request })));
        // The arrival comes first. If the release finished before the lease has moved, it would end the lease.
        Ok(Box::new((slot, [arrival, release])))
    }

    /// Completes an exchange once the store has the lease with its new proxy.
    pub(super) fn finish_exchange(&mut self, id: ProxyId, Arrival { lease, request }: Arrival) {
        self.proxies.unreserve_slot(id, &request);
        if let Some(proxy) = self.proxies.get_mut(id) {
            proxy.finish_arrival(lease.token);
        }
        let target = request.target.as_ref();
        let key = lease.key.clone();
        let Some(old) = self.leases.get(&key.uid).and_then(|it| it.proxy) else {
            return;
        };
        // A controller may have read the lease again already.
        if old != id {
            self.proxies.finish_release(old, target, &key.namespace);
            self.proxies.add_lease(id, target, &key.namespace);
            self.leases.insert(lease);
            self.confirm_lease(id, &key);
        }
    }
}
