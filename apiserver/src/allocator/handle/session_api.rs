//! The allocator's methods for sticky sessions. Each session has a stored record of its exit.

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

    /// Makes the next lease of a session get another exit than `exit`. At a gateway, `vendor_session` is the number
    /// with which the reporting lease chose its exit.
    pub fn replace_session_exit(
        &self,
        session: &Arc<SessionKey>,
        exit: &Arc<str>,
        vendor_session: Option<i64>,
    ) {
        self.0
            .update(|state| state.replace_session_exit(session, exit, vendor_session));
    }

    /// Ends the sessions that have had no lease for their ttl, and returns the writes of all outdated records. The
    /// caller must commit each one, and then call [`Allocator::finish_session_write`].
    pub fn take_session_writes(&self) -> Vec<(Arc<SessionKey>, Op)> {
        let writes = self.0.update(State::take_session_writes);
        writes
            .into_iter()
            .map(|(key, op)| (key, store_op(op)))
            .collect()
    }

    /// Ends the write of a record. `committed` is false if the write failed or its outcome is unknown, and then it is
    /// repeated.
    pub fn finish_session_write(&self, session: &Arc<SessionKey>, committed: bool) {
        self.0
            .update(|state| state.finish_outdated_session(session, committed));
    }
}
