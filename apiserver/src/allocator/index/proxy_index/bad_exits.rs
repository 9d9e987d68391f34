//! Gives access to the *bad exits*: those that were last found banned, refused, failing or slow for a site. Their
//! proxies rank last for that site, so each change must also update the ranks.

use super::ProxyIndex;
use crate::allocator::limits::bad_exits::{BadExits, ExitKey};

impl ProxyIndex {
    pub(crate) fn bad_exits(&self) -> &BadExits {
        &self.limits.bad_exits
    }

    /// The bad exits, for changes that affect no rank. Use [`Self::change_bad_exit`] for the others.
    pub(crate) fn bad_exits_mut(&mut self) -> &mut BadExits {
        &mut self.limits.bad_exits
    }

    /// Adds or removes a bad exit, and updates the ranks of its proxies.
    pub(crate) fn change_bad_exit(&mut self, key: &ExitKey, change: impl FnOnce(&mut BadExits)) {
        change(&mut self.limits.bad_exits);
        self.update_ranks_of_exit(&key.exit, &key.target, None);
    }
}
