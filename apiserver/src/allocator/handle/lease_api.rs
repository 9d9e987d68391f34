//! The allocator's methods for the requests of lease holders. A change takes effect in memory at once, and returns
//! the [`TxnExtras`] that the caller must add to the transaction that writes the lease.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::registry::TxnExtras;
use jiff::Timestamp;

use super::Allocator;
use super::pending_write::{PendingWaiter, PendingWrite};
use super::shared_state::PendingWritesTimeout;
use crate::allocator::engine::State;
use crate::allocator::engine::decision::Decision;
use crate::allocator::engine::decision_log::log_denial;
use crate::allocator::engine::explain;
use crate::allocator::engine::grants::{Create, Slot};
use crate::allocator::engine::session_choice::SessionGrant;
use crate::allocator::limits::quotas::ExceededQuota;
use crate::allocator::model::constraints::LeaseConstraints;
use crate::allocator::model::denial::{Denial, ProxyVerdict};
use crate::allocator::model::lease::{LeaseKey, NewLease, RequestKey, TrackedLease};
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::ProxyInfo;
use crate::allocator::model::request::LeaseRequest;

/// What a new lease gets. The transaction that writes the lease must include the [`TxnExtras`].
pub enum GrantOutcome {
    Granted(Box<Slot>, TxnExtras),
    Denied(Denial),
    /// No proxy is free. Once the lease is stored, it waits for one.
    Waits(TxnExtras),
    /// The create repeats an earlier one, which created the lease of this name.
    Exists(Arc<str>),
    QuotaExceeded(ExceededQuota),
}

impl Allocator {
    /// Takes a slot for a new lease.
    pub async fn grant(
        &self,
        constraints: &LeaseConstraints,
        lease: &NewLease,
    ) -> Result<GrantOutcome, PendingWritesTimeout> {
        let request = LeaseRequest::of(constraints);
        let create = self
            .0
            .decide(&request, |state| state.grant(&request, lease))
            .await?;
        Ok(match create {
            Ok(Create::New(Decision::Granted(granted))) => {
                let (slot, write) = *granted;
                GrantOutcome::Granted(Box::new(slot), PendingWrite::extras(&self.0, write))
            },
            Ok(Create::New(Decision::Waits)) => {
                GrantOutcome::Waits(PendingWaiter::extras(&self.0, lease, constraints))
            },
            Ok(Create::New(Decision::QuotaExceeded(exceeded))) => {
                GrantOutcome::QuotaExceeded(exceeded)
            },
            Ok(Create::Exists(name)) => GrantOutcome::Exists(name),
            Err(denial) => {
                log_denial(&lease.key, &denial);
                GrantOutcome::Denied(denial)
            },
        })
    }

    /// What [`Allocator::grant`] would decide, for a dry run.
    pub(crate) async fn preview(
        &self,
        constraints: &LeaseConstraints,
        lease: &NewLease,
    ) -> Result<Result<Decision<(ProxyInfo, SessionGrant)>, Denial>, PendingWritesTimeout> {
        let request = LeaseRequest::of(constraints);
        let preview = |state: &mut State| {
            let decision = state.preview(&request, lease);
            if let Some(Decision::Granted((proxy, _))) = &decision
                && let Some(id) = state.proxies().id(&proxy.uid)
            {
                state.require_secret(id)?;
            }
            Ok(decision)
        };
        self.0.decide(&request, preview).await
    }

    /// Says for each proxy that a lease chooses from whether the lease could get it.
    pub async fn review(
        &self,
        constraints: &LeaseConstraints,
    ) -> Result<Vec<ProxyVerdict>, PendingWritesTimeout> {
        let request = LeaseRequest::of(constraints);
        self.0
            .retry_while_pending(|| explain::review(&mut self.0.caught_up(), &request))
            .await
    }

    /// Frees the slot of a lease, if it has one. The transaction that ends the lease must include the result.
    pub async fn release(&self, lease_uid: &str) -> Result<TxnExtras, PendingWritesTimeout> {
        let attempt = || self.0.update(|state| state.release(lease_uid));
        let write = self.0.retry_while_pending(attempt).await?;
        Ok(write.map_or_else(TxnExtras::default, |write| {
            PendingWrite::extras(&self.0, write)
        }))
    }

    /// Moves the expiry of a lease, once its renewal is stored.
    pub fn confirm_renewal(&self, lease_uid: &str, at: Timestamp, expires_at: Duration) {
        self.0
            .update(|state| state.confirm_renewal(lease_uid, at, expires_at));
    }

    /// Notes that the holder of a lease has reported a successful request through its proxy.
    pub fn report_success(&self, lease_uid: &str, at: Timestamp) {
        self.0.update(|state| state.report_success(lease_uid, at));
    }

    /// Removes a lease from the queue if it waits for a slot.
    pub fn dequeue(&self, lease_uid: &str) {
        self.0.update(|state| state.dequeue(lease_uid));
    }

    /// Passes over a waiting lease until [`Self::resume_waiting`], so that it gets no slot and keeps none from
    /// others.
    pub(crate) fn pause_waiting(&self, lease_uid: &str) {
        self.0.update(|state| state.pause_waiting(lease_uid));
    }

    /// Gives a paused lease its place in the queue back.
    pub(crate) fn resume_waiting(&self, lease_uid: &str) {
        self.0.update(|state| state.resume_waiting(lease_uid));
    }

    /// The pool that the proxy of a lease is in.
    pub(crate) fn pool_of_lease(&self, uid: &str) -> Option<PoolKey> {
        let state = self.0.read();
        let proxy = state.leases().get(uid)?.proxy?;
        state.proxies().get(proxy)?.info()?.pool.clone()
    }

    /// Asks a controller to read the lease again, after a write whose outcome is unknown.
    pub fn request_resync(&self, key: LeaseKey) {
        self.0.request_resync(key);
    }

    pub fn lease(&self, uid: &str) -> Option<TrackedLease> {
        self.0.read().leases().get(uid).cloned()
    }

    /// Name of the stored lease that was created with this key.
    pub fn lease_of_request(&self, request: &RequestKey) -> Option<Arc<str>> {
        let state = self.0.read();
        let lease = state.leases().of_request(request);
        lease
            .filter(|lease| lease.committed)
            .map(|lease| Arc::clone(&lease.key.name))
    }
}
