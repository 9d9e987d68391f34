//! A write of a proxy's *grants record*, which stores its limits and the serial number of its last lease. The write
//! is part of the transaction that gives a lease a slot or takes it away.

use std::sync::Arc;

use super::wait_queue::{Position, Waiter};
use crate::allocator::model::constraints::SessionKey;
use crate::allocator::model::lease::{LeaseKey, TrackedLease};
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::record_op::RecordOp;
use crate::allocator::model::request::LeaseRequest;

#[derive(Debug)]
pub(crate) struct RecordWrite {
    pub(crate) proxy: ProxyId,
    pub(crate) effect: Effect,
    /// The key of the record, and the version that it must have.
    pub(crate) compare: (Arc<str>, u64),
    pub(crate) op: RecordOp,
    /// A further write, if the lease has a session whose record has changed.
    pub(crate) session: Option<SessionWrite>,
}

/// A write of the record of a session.
#[derive(Debug)]
pub(crate) struct SessionWrite {
    pub(crate) key: Arc<SessionKey>,
    pub(crate) op: RecordOp,
}

/// The change to a proxy's slots or limits for which its grants record is written.
#[derive(Debug)]
pub(crate) enum Effect {
    /// A new lease takes a slot.
    Grant(LeaseKey),
    /// A waiting lease takes the slot that was reserved for it.
    Bind(Box<Binding>),
    /// A lease comes from another proxy, whose `Release` is in the same transaction.
    Arrive(Box<Arrival>),
    /// The slot of a lease becomes free.
    Release(LeaseKey),
    /// The record gets the limits of the `Proxy`.
    Limits,
}

/// What is needed to put a lease back into the queue if the transaction fails.
#[derive(Debug)]
pub(crate) struct Binding {
    pub(crate) position: Position,
    pub(crate) waiter: Waiter,
    pub(crate) lease: TrackedLease,
}

/// A lease that moves to this proxy: its state after the move, and the request for which its slot is reserved until
/// then.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) lease: TrackedLease,
    pub(crate) request: LeaseRequest,
}

impl Effect {
    pub(crate) fn lease(&self) -> Option<&LeaseKey> {
        match self {
            Self::Grant(key) | Self::Release(key) => Some(key),
            Self::Bind(binding) => Some(&binding.lease.key),
            Self::Arrive(arrival) => Some(&arrival.lease.key),
            Self::Limits => None,
        }
    }
}
