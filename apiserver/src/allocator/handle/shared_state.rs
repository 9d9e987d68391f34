//! The allocator's [`State`] with its lock, and notifications of changes.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::ApiError;
use parking_lot::{Mutex, MutexGuard};
use runtime_kit::clock::Clock;
use tokio::sync::Notify;

use crate::allocator::engine::explain::{self, NoDenial};
use crate::allocator::engine::{LockedState, State, WritePending};
use crate::allocator::index::denied_leases::DeniedLeases;
use crate::allocator::limits::quotas::LeaseLimits;
use crate::allocator::model::constraints::LeaseConstraints;
use crate::allocator::model::denial::Denial;
use crate::allocator::model::lease::{LeaseKey, NewLease, TrackedLease};
use crate::allocator::model::request::LeaseRequest;

/// Longest wait for pending writes before a request fails.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// How often a choice is repeated at once because a proxy became free while the reasons of its denial were counted.
const MAX_CHOICES: usize = 3;

#[derive(Debug)]
pub(crate) struct SharedState {
    state: Mutex<State>,
    pub(super) denied: Mutex<DeniedLeases>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) notifiers: Notifiers,
}

/// The signals that wake the controllers, and the requests that wait for a write.
#[derive(Debug, Default)]
pub struct Notifiers {
    /// A write has finished, the state was corrected after one that failed, or a required Secret was read.
    pub writes_finished: Notify,
    /// [`super::Allocator::next_end`] may have changed.
    pub expiry: Notify,
    /// Leases or proxies must be read from the store again.
    pub resync: Notify,
    /// Waiting leases can be given their reserved slots.
    pub bindings: Notify,
    /// `ProxyEndpoint` objects must be written.
    pub endpoints: Notify,
    /// The conditions of leases must be written.
    pub conditions: Notify,
    /// Records of sessions must be written.
    pub sessions: Notify,
    /// [`super::Allocator::next_cooldown_end`] may have changed, or there are outdated `ProxyCooldown` objects or
    /// records of bans.
    pub cooldowns: Notify,
    /// A site may have got a limit.
    pub sites: Notify,
    /// A request waits for the Secret of a proxy.
    pub secrets: Notify,
}

/// A request depends on pending writes or on the read of a Secret, which did not finish in time.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "earlier changes to leases of this proxy are still being stored, or its Secret is being read; try again"
)]
pub struct PendingWritesTimeout;

impl From<PendingWritesTimeout> for ApiError {
    fn from(error: PendingWritesTimeout) -> Self {
        Self::service_unavailable(error.to_string()).retry_after(1)
    }
}

impl LockedState for MutexGuard<'_, State> {
    fn pause(&mut self) {
        Self::bump(self);
    }
}

impl SharedState {
    pub(crate) fn new(clock: Arc<dyn Clock>, limits: LeaseLimits) -> Self {
        Self {
            state: Mutex::new(State::new(limits)),
            denied: Mutex::default(),
            clock,
            notifiers: Notifiers::default(),
        }
    }

    pub(crate) fn read(&self) -> impl Deref<Target = State> {
        self.state.lock()
    }

    /// Changes the state and notifies the controllers that have work because of it.
    pub(crate) fn update<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        self.update_locked(&mut self.state.lock(), change)
    }

    /// Locks the state, after ending old cooldowns and serving the waiting leases. The caller thus sees the
    /// state in which a new lease would be decided.
    pub(super) fn caught_up(&self) -> impl LockedState {
        let mut state = self.state.lock();
        self.update_locked(&mut state, State::catch_up);
        state
    }

    /// Decides about a new lease with `choose`. If that returns `None`, the inner result is the denial with its
    /// reasons.
    pub(super) async fn decide<T>(
        &self,
        request: &LeaseRequest,
        choose: impl Fn(&mut State) -> Result<Option<T>, WritePending>,
    ) -> Result<Result<T, Denial>, PendingWritesTimeout> {
        let attempt = || {
            let mut state = self.state.lock();
            for _ in 0..MAX_CHOICES {
                self.update_locked(&mut state, State::catch_up);
                if let Some(chosen) = self.update_locked(&mut state, &choose)? {
                    return Ok(Ok(chosen));
                }
                match explain::denial(&mut state, request) {
                    Ok(denial) => return Ok(Err(denial)),
                    Err(NoDenial::WritePending) => break,
                    Err(NoDenial::ProxyFree) => {},
                }
            }
            Err(WritePending)
        };
        self.retry_while_pending(attempt).await
    }

    fn update_locked<R>(&self, state: &mut State, change: impl FnOnce(&mut State) -> R) -> R {
        let next_end = state.leases().next_end();
        let next_cooldown_end = state.next_cooldown_end();
        let result = state.update(self.clock.elapsed(), change);
        let notifiers = &self.notifiers;
        for (has_work, notify) in [
            (state.leases().next_end() != next_end, &notifiers.expiry),
            (state.has_resync_work(), &notifiers.resync),
            (state.has_binding_work(), &notifiers.bindings),
            (state.has_endpoint_work(), &notifiers.endpoints),
            (state.has_condition_work(), &notifiers.conditions),
            (state.has_secret_work(), &notifiers.secrets),
            (state.sessions().has_outdated(), &notifiers.sessions),
            (
                state.next_cooldown_end() != next_cooldown_end || state.has_cooldown_work(),
                &notifiers.cooldowns,
            ),
        ] {
            if has_work {
                notify.notify_one();
            }
        }
        result
    }

    /// Repeats `attempt` until it does not depend on a pending write.
    pub(crate) async fn retry_while_pending<R>(
        &self,
        mut attempt: impl FnMut() -> Result<R, WritePending>,
    ) -> Result<R, PendingWritesTimeout> {
        let deadline = self.clock.elapsed() + MAX_WAIT;
        loop {
            let finished = self.notifiers.writes_finished.notified();
            tokio::pin!(finished);
            // No notification is missed after this.
            finished.as_mut().enable();
            if let Ok(result) = attempt() {
                return Ok(result);
            }
            let time_left = deadline.saturating_sub(self.clock.elapsed());
            if time_left.is_zero() {
                return Err(PendingWritesTimeout);
            }
            tokio::select! {
                () = finished => {},
                () = self.clock.sleep(time_left) => {},
            }
        }
    }

    /// Adds a lease that was stored as Pending to the queue.
    pub(crate) fn enqueue(&self, new: &NewLease, constraints: &LeaseConstraints) {
        let request = LeaseRequest::of(constraints);
        let lease = TrackedLease {
            committed: true,
            ..new.tracked(&request, self.clock.elapsed() + new.wait)
        };
        self.update(|state| state.enqueue(lease, request));
        self.notifiers.writes_finished.notify_waiters();
    }

    pub(crate) fn request_resync(&self, key: LeaseKey) {
        self.update(|state| state.request_resync(key));
    }
}
