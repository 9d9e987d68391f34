//! The allocator's methods for leases that rotate through the exits of a pool. The holder regularly offers the exit
//! of such a lease back. The lease then keeps it, *exchanges* it for another one, or ends so that a waiting lease
//! gets it.

use aggregated_api::registry::TxnExtras;
use crawl_api::lease_report::RequestCounts;
use crawl_api::rotation::RotationRequest;

use super::Allocator;
use super::pending_write::{PendingWrite, joined};
use super::shared_state::PendingWritesTimeout;
use crate::allocator::engine::State;
use crate::allocator::engine::grants::Slot;
use crate::allocator::engine::rotation::Move;
use crate::allocator::model::constraints::LeaseConstraints;
use crate::allocator::model::request::LeaseRequest;

impl Allocator {
    /// Decides whether a lease that offers its exit keeps it, exchanges it or ends. After an exchange, the write of the
    /// lease must include the [`TxnExtras`]. A dry run changes nothing, and returns no slot. `recent` are the lease's
    /// requests since its last renewal.
    pub async fn rotate(
        &self,
        uid: &str,
        constraints: &LeaseConstraints,
        offer: RotationRequest,
        recent: RequestCounts,
        is_dry_run: bool,
    ) -> Result<Move<Option<Box<(Slot, TxnExtras)>>>, PendingWritesTimeout> {
        let request = LeaseRequest::of(constraints);
        self.0.update(State::catch_up);
        let rotate = |state: &mut State| state.rotate(uid, &request, offer, recent, is_dry_run);
        let attempt = || self.0.update(rotate);
        let decision = self.0.retry_while_pending(attempt).await?;
        Ok(decision.map(|exchange| {
            let (slot, writes) = *exchange?;
            let [arrival, release] = writes.map(|write| PendingWrite::extras(&self.0, write));
            Some(Box::new((slot, joined(arrival, release))))
        }))
    }

    /// How many further leases the holder of this one could take for the same site now, without taking an exit that
    /// is in use.
    pub fn free_exits(&self, uid: &str, constraints: &LeaseConstraints) -> usize {
        let request = LeaseRequest::of(constraints);
        self.0.update(|state| state.free_exits(uid, &request))
    }
}
