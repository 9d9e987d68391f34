//! The allocator's methods for controllers and watches.
//!
//! The *grants record* of a proxy stores its limits and its last *fencing token*, the serial number under which a
//! lease got the proxy. The *disposition* of a proxy says whether its leases stay, are warned, or must end. A
//! *resync* reads a lease or a record again after a write whose outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::TxnExtras;
use runtime_kit::watch::Scope;

use super::Allocator;
use super::pending_write::PendingWrite;
use super::shared_state::{Notifiers, PendingWritesTimeout};
use crate::allocator::engine::State;
use crate::allocator::engine::grants::Slot;
use crate::allocator::engine::proxy_snapshot::SnapshotResult;
pub use crate::allocator::engine::resync::Resync;
use crate::allocator::model::disposition::LeaseDisposition;
use crate::allocator::model::grants_record::GrantsRecord;
use crate::allocator::model::lease::{LeaseKey, StoredLease, StoredState, TrackedLease};
use crate::allocator::model::new_members::NewMembers;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::proxy_info::ProxyInfo;
use crate::allocator::model::token_floors::TokenFloors;

/// Numbers for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub active_leases: usize,
    pub waiting_leases: usize,
    pub proxies: usize,
    pub cooldowns: usize,
}

impl Allocator {
    pub fn notifiers(&self) -> &Notifiers {
        &self.0.notifiers
    }

    pub fn totals(&self) -> Totals {
        let state = self.0.read();
        Totals {
            active_leases: state
                .proxies()
                .iter()
                .map(|proxy| proxy.usage().leases())
                .sum(),
            waiting_leases: state.waiting().len(),
            proxies: state
                .proxies()
                .iter()
                .filter(|proxy| proxy.info().is_some())
                .count(),
            cooldowns: state.proxies().cooldowns().len(),
        }
    }
}

/// For watches of proxies and pools.
impl Allocator {
    /// Takes the present state of a proxy. It must come from a consistent read, or from the watch that follows one.
    pub fn observe_proxy(&self, info: ProxyInfo) {
        self.0.update(|state| state.observe_proxy(info));
    }

    /// The latest state of a proxy; `None` if the object was deleted or is unknown.
    pub fn proxy(&self, uid: &str) -> Option<ProxyInfo> {
        let state = self.0.read();
        state.proxies().by_uid(uid)?.info().cloned()
    }

    /// Revokes the leases of a deleted proxy. Their condition `Bound` gets this reason.
    pub fn observe_proxy_deletion(&self, uid: &str, reason: &'static str) {
        self.0
            .update(|state| state.observe_proxy_deletion(uid, reason));
    }

    /// Takes the present state of a pool. `info` is `None` if the pool was deleted.
    pub fn observe_pool(&self, key: &PoolKey, info: Option<PoolInfo>) {
        if info.is_none() {
            self.0.denied.lock().remove_pool(key);
        }
        self.0.update(|state| state.observe_pool(key, info));
    }

    /// Takes what a pool says about the members that it would add. It is `None` if the pool was deleted.
    pub fn set_new_members(&self, key: &PoolKey, new_members: Option<NewMembers>) {
        self.0
            .update(|state| state.set_new_members(key, new_members));
    }

    pub fn disposition_of(&self, proxy_uid: &str) -> Option<LeaseDisposition> {
        let state = self.0.read();
        let proxy = state.proxies().by_uid(proxy_uid)?;
        Some(proxy.disposition().clone())
    }

    /// Uids of all proxies in a scope, including deleted ones that have leases.
    pub fn proxy_uids(&self, scope: &Scope) -> Vec<Arc<str>> {
        let state = self.0.read();
        state
            .proxies()
            .iter()
            .filter(|proxy| {
                let (namespace, _) = proxy.namespace_and_name();
                scope.contains(namespace)
            })
            .map(|proxy| Arc::clone(proxy.uid()))
            .collect()
    }
}

/// For reads from the store.
impl Allocator {
    /// Begins the restore at start, before any lease is added. Until [`Self::finish_restore`], no waiting lease gets
    /// a proxy, because the limits of exits and pools are unknown.
    pub fn start_restore(&self) {
        self.0.update(State::start_restore);
    }

    /// Ends the restore, once all proxies and pools were observed.
    pub fn finish_restore(&self) {
        self.0.update(State::finish_restore);
    }

    /// Makes all later fencing tokens higher than their floor, also of proxies whose grants record is lost.
    pub fn set_token_floors(&self, floors: TokenFloors) {
        self.0.update(|state| state.set_token_floors(floors));
    }

    /// Adds a grants record that was read at start.
    pub fn restore_record(&self, proxy_uid: &Arc<str>, record: GrantsRecord, version: u64) {
        self.0
            .update(|state| state.restore_record(proxy_uid, record, version));
    }

    /// Adds a lease that was read at start.
    pub fn restore_lease(&self, stored: StoredLease) {
        let now = self.0.clock.elapsed();
        self.0.update(|state| state.sync_lease(stored, now));
    }

    /// Corrects the state of a lease that was read again.
    pub fn sync_lease(&self, stored: StoredLease) {
        let now = self.0.clock.elapsed();
        self.0.update(|state| {
            // A lease with a slot is in memory until it ends. If it is not, it ended after it was read.
            let has_ended = matches!(stored.state, StoredState::Bound(_))
                && state.leases().get(&stored.key.uid).is_none();
            if !has_ended {
                state.sync_lease(stored, now);
            }
        });
        self.0.notifiers.writes_finished.notify_waiters();
    }

    /// Forgets a lease that the store does not have.
    pub fn observe_missing_lease(&self, key: &LeaseKey) {
        self.0.update(|state| state.observe_missing_lease(key));
        self.0.notifiers.writes_finished.notify_waiters();
    }

    pub fn take_resync(&self) -> Resync {
        self.0.update(State::take_resync)
    }

    /// Corrects the state of a proxy in [`Resync::proxies`]. `record` is its stored grants record with the version.
    /// `leases` are the leases of its failed writes that were found in the store.
    pub fn resync_proxy(
        &self,
        uid: &str,
        record: Option<(GrantsRecord, u64)>,
        leases: &[StoredLease],
    ) {
        let now = self.0.clock.elapsed();
        self.0.update(|state| {
            if let Some(id) = state.proxies().id(uid) {
                state.resync_proxy(id, record, leases, now);
            }
        });
        self.0.notifiers.writes_finished.notify_waiters();
    }
}

/// Leases that end, and leases that wait.
impl Allocator {
    /// Monotonic time at which the next lease ends.
    pub fn next_end(&self) -> Option<Duration> {
        self.0.read().leases().next_end()
    }

    /// Leases that must end now, at most `limit`.
    pub fn expired(&self, limit: usize) -> Vec<TrackedLease> {
        let now = self.0.clock.elapsed();
        let state = self.0.read();
        state.leases().expired(now).take(limit).cloned().collect()
    }

    /// Leases that must end now even if their ttl does not count, at most `limit`. They have waited for too long, or their
    /// proxy is drained.
    pub fn past_deadline(&self, limit: usize) -> Vec<TrackedLease> {
        let now = self.0.clock.elapsed();
        let is_due = |lease: &&TrackedLease| {
            lease.proxy.is_none() || lease.drain_deadline.is_some_and(|deadline| deadline <= now)
        };
        let state = self.0.read();
        let due = state.leases().expired(now).filter(is_due);
        due.take(limit).cloned().collect()
    }

    /// Gives each lease that has a proxy more time, but at most its whole ttl from now.
    pub fn extend_leases(&self, extra: Duration) {
        let now = self.0.clock.elapsed();
        self.0.update(|state| state.extend_leases(extra, now));
    }

    pub fn leases_of_pod(&self, pod_uid: &str) -> Vec<LeaseKey> {
        self.0.read().leases().of_pod(pod_uid)
    }

    /// Uids of all pods that have leases.
    pub fn pods(&self) -> Vec<Arc<str>> {
        self.0.read().leases().pods()
    }

    /// Waiting leases for which a slot is reserved, oldest first.
    pub fn take_bindings(&self) -> Vec<LeaseKey> {
        // Continues with the waiting leases that earlier changes have left untried.
        self.0.update(|_| ());
        self.0.update(State::take_bindings)
    }

    /// Gives a waiting lease the slot that is reserved for it; `None` if it has lost the reservation.
    pub fn bind(&self, lease_uid: &str) -> Option<(Slot, TxnExtras)> {
        let (slot, write) = self.0.update(|state| state.bind(lease_uid))?;
        Some((slot, PendingWrite::extras(&self.0, write)))
    }
}

/// For the conditions of leases.
impl Allocator {
    /// Leases whose conditions must be written again, with the disposition of their proxy.
    pub fn take_outdated_conditions(&self) -> Vec<(TrackedLease, LeaseDisposition)> {
        self.0.update(State::take_outdated_conditions)
    }

    /// The next [`Allocator::take_outdated_conditions`] includes this lease again.
    pub fn retry_conditions(&self, lease_uid: &str) {
        self.0.update(|state| state.retry_conditions(lease_uid));
    }

    /// Records that the conditions of a lease were written for a disposition. A drain ends the lease at
    /// `drain_deadline`.
    pub fn confirm_conditions(
        &self,
        lease_uid: &str,
        disposition: LeaseDisposition,
        drain_deadline: Option<Duration>,
    ) {
        self.0
            .update(|state| state.confirm_conditions(lease_uid, disposition, drain_deadline));
    }
}

/// For `ProxyEndpoint` objects and grants records.
impl Allocator {
    /// Uids of proxies whose `ProxyEndpoint` may be outdated; `true` if it must be written at once.
    ///
    /// The caller must read these proxies again without a notification, until it calls
    /// [`Allocator::stop_polling_endpoints`]. Only urgent changes notify it meanwhile.
    pub fn take_changed_endpoints(&self) -> Vec<(Arc<str>, bool)> {
        self.0.update(State::take_changed_endpoints)
    }

    pub fn stop_polling_endpoints(&self, proxy_uids: &[Arc<str>]) {
        self.0
            .update(|state| state.stop_polling_endpoints(proxy_uids));
    }

    /// The next [`Allocator::take_changed_endpoints`] includes this proxy again.
    pub fn retry_endpoint(&self, proxy_uid: &str, urgent: bool) {
        self.0.update(|state| {
            if let Some(id) = state.proxies().id(proxy_uid) {
                state.schedule_endpoint_write(id, urgent);
            }
        });
    }

    pub fn snapshot(&self, proxy_uid: &str) -> SnapshotResult {
        self.0.read().snapshot(proxy_uid)
    }

    /// The bindings of a proxy, if it is known to have a login for each lease.
    pub(crate) fn login_bindings(&self, proxy_uid: &str) -> Option<crawl_api::logins::Bindings> {
        let state = self.0.read();
        let has_logins = state
            .proxies()
            .by_uid(proxy_uid)?
            .info()?
            .has_login_per_lease();
        has_logins.then(|| state.bindings(proxy_uid))?
    }

    #[cfg(test)]
    pub(crate) fn bindings(&self, proxy_uid: &str) -> Option<crawl_api::logins::Bindings> {
        self.0.read().bindings(proxy_uid)
    }

    /// The transaction that writes the limits of a `Proxy` into its grants record; `None` if they are there already.
    pub async fn write_limits(
        &self,
        proxy_uid: &str,
    ) -> Result<Option<TxnExtras>, PendingWritesTimeout> {
        let attempt = || self.0.update(|state| state.write_limits(proxy_uid));
        let write = self.0.retry_while_pending(attempt).await?;
        Ok(write.map(|write| PendingWrite::extras(&self.0, write)))
    }

    /// Version of the grants record of a proxy that can be removed: its object was deleted, it has no leases,
    /// and no write is pending.
    pub fn removable_record(&self, proxy_uid: &str) -> Option<u64> {
        let state = self.0.read();
        let proxy = state.proxies().by_uid(proxy_uid)?;
        (proxy.is_unused() && !proxy.needs_resync()).then_some(proxy.record().version())
    }

    /// Forgets a proxy whose grants record was removed, unless it has leases again.
    pub fn confirm_record_removal(&self, proxy_uid: &str) {
        self.0
            .update(|state| state.confirm_record_removal(proxy_uid));
    }
}
