//! The allocator's methods for the beginning and the end of a namespace.

use aggregated_api::store::Op;

use super::Allocator;
use super::pending_write::store_op;

impl Allocator {
    /// Tells the allocator which namespace has a name. It must come before that one's first lease.
    pub(crate) fn observe_namespace(&self, name: &str, uid: &str) {
        self.0.update(|state| state.observe_namespace(name, uid));
    }

    /// Forgets the sessions, rates, bans and denied leases of a deleted namespace. Returns the
    /// deletes of its stored bans.
    pub(crate) fn forget_namespace(&self, namespace: &str) -> Vec<Op> {
        self.0.denied.lock().forget_namespace(namespace);
        let deletes = self.0.update(|state| state.forget_namespace(namespace));
        deletes.into_iter().map(store_op).collect()
    }
}
