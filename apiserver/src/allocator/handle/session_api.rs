//! Functions for the sessions of leases.

use std::sync::Arc;

use aggregated_api::store::Op;

use super::Allocator;
use super::pending_write::store_op;
use crate::allocator::engine::State;
use crate::allocator::limits::sessions::SessionRecord;
use crate::allocator::model::constraints::SessionKey;

impl Allocator {
    /// Adds a session that was read at start.
    pub fn restore_session(&self, record: SessionRecord) {
        self.0.update(|state| state.restore_session(record));
    }

    /// The next lease of a session gets another exit than the one that a lease has or had. `vendor_session` is that of the
    /// lease.
    pub fn replace_session_exit(
        &self,
        session: &Arc<SessionKey>,
        exit: &Arc<str>,
        vendor_session: Option<i64>,
    ) {
        self.0
            .update(|state| state.replace_session_exit(session, exit, vendor_session));
    }

    /// Ends sessions that have had no lease for their ttl. Returns writes of records, each of which the caller must commit
    /// and then call [`Allocator::finish_session_write`].
    pub fn take_session_writes(&self) -> Vec<(Arc<SessionKey>, Op)> {
        let writes = self.0.update(State::take_session_writes);
        writes
            .into_iter()
            .map(|(key, op)| (key, store_op(op)))
            .collect()
    }

    /// `committed` is false if the write failed or its outcome is unknown. It is then repeated.
    pub fn finish_session_write(&self, session: &Arc<SessionKey>, committed: bool) {
        self.0
            .update(|state| state.finish_outdated_session(session, committed));
    }
}
