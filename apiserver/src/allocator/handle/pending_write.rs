//! Updates the allocator's state when a transaction was committed or has failed.
//!
//! If the store's response is lost, the transaction may be committed although its [`CommitHook`] is dropped. So after
//! every drop the lease is read again before its slot is granted again.

use std::sync::Arc;

use aggregated_api::registry::{CommitHook, TxnExtras};
use aggregated_api::store::{Compare, Op, Revision};

use super::shared_state::SharedState;
use crate::allocator::index::record_write::{Effect, RecordWrite};
use crate::allocator::model::constraints::{LeaseConstraints, SessionKey};
use crate::allocator::model::lease::NewLease;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::record_op::RecordOp;

/// A write of a proxy's grants record (its limits and the serial number of its last lease) whose transaction has not
/// finished.
pub(crate) struct PendingWrite {
    state: Arc<SharedState>,
    proxy: ProxyId,
    effect: Option<Effect>,
    /// The session whose record is written too.
    session: Option<Arc<SessionKey>>,
}

/// A lease that will wait for a slot once it is stored.
pub(crate) struct PendingWaiter {
    state: Arc<SharedState>,
    lease: Option<(NewLease, LeaseConstraints)>,
}

impl PendingWrite {
    /// Turns a write into its part of a transaction, with a hook that reports the outcome to the allocator.
    pub(crate) fn extras(state: &Arc<SharedState>, write: RecordWrite) -> TxnExtras {
        let RecordWrite {
            proxy,
            effect,
            compare: (key, version),
            op,
            session,
        } = write;
        let (session, session_op) = session.map(|write| (write.key, write.op)).unzip();
        let pending = Self {
            state: Arc::clone(state),
            proxy,
            effect: Some(effect),
            session,
        };
        TxnExtras {
            compares: vec![Compare::Version(key, version)],
            ops: std::iter::once(op)
                .chain(session_op)
                .map(store_op)
                .collect(),
            on_commit: Some(Box::new(pending)),
        }
    }

    fn finish(&mut self, committed: bool) {
        if let Some(effect) = self.effect.take() {
            self.state.update(|state| {
                if let Some(session) = &self.session {
                    state.finish_session_write(session, committed);
                }
                state.finish_write(self.proxy, effect, committed);
            });
            self.state.notifiers.writes_finished.notify_waiters();
        }
    }
}

impl CommitHook for PendingWrite {
    fn committed(mut self: Box<Self>, _: Revision) {
        self.finish(true);
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        self.finish(false);
    }
}

impl PendingWaiter {
    pub(crate) fn extras(
        state: &Arc<SharedState>,
        lease: &NewLease,
        constraints: &LeaseConstraints,
    ) -> TxnExtras {
        TxnExtras::with_hook(Self {
            state: Arc::clone(state),
            lease: Some((lease.clone(), constraints.clone())),
        })
    }
}

impl CommitHook for PendingWaiter {
    fn committed(mut self: Box<Self>, _: Revision) {
        if let Some((lease, constraints)) = self.lease.take() {
            self.state.enqueue(&lease, &constraints);
        }
    }
}

impl Drop for PendingWaiter {
    fn drop(&mut self) {
        if let Some((lease, _)) = self.lease.take() {
            self.state.request_resync(lease.key);
        }
    }
}

pub(super) fn store_op(op: RecordOp) -> Op {
    match op {
        RecordOp::Put(key, value) => Op::Put(key, value),
        RecordOp::Delete(key) => Op::Delete(key),
    }
}

/// Combines two parts of a transaction into one. The hook of `first` runs before that of `second`.
pub(crate) fn joined(mut first: TxnExtras, second: TxnExtras) -> TxnExtras {
    first.compares.extend(second.compares);
    first.ops.extend(second.ops);
    first.on_commit = Some(Box::new(Hooks([first.on_commit, second.on_commit])));
    first
}

/// The hooks of both parts of a joined transaction.
struct Hooks([Option<Box<dyn CommitHook>>; 2]);

impl CommitHook for Hooks {
    fn committed(self: Box<Self>, revision: Revision) {
        for hook in self.0.into_iter().flatten() {
            hook.committed(revision);
        }
    }
}
