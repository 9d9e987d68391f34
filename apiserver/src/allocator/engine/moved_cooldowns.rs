//! Handles *moved* cooldowns, which are those whose end a user changes.
//!
//! Such writes can fail, overlap, or succeed although their response is lost. So after each of them a controller reads the
//! object, and the cooldown gets the stored end.

use super::State;
use crate::allocator::limits::cooldowns::{Cooldown, CooldownKey};

impl State {
    /// Begins a write that gives a cooldown another end. A later end holds at once, so that no lease gets the exit
    /// meanwhile. [`Self::finish_moving_cooldown`] must follow.
    pub(crate) fn start_moving_cooldown(&mut self, moved: &Cooldown) {
        let key = &moved.key;
        *self.pending_cooldowns.entry(key.clone()).or_default() += 1;
        self.moved_cooldowns.entry(key.clone()).or_default();
        let known = self.proxies.cooldowns().get(key);
        if known.is_none_or(|known| known.ends_at < moved.ends_at) {
            self.proxies.set_cooldown(moved.clone());
        }
    }

    /// Ends the write that [`Self::start_moving_cooldown`] began, and asks the controller to read the object whether or
    /// not the write was committed.
    pub(crate) fn finish_moving_cooldown(&mut self, moved: Cooldown, committed: bool) {
        self.finish_cooldown_write(&moved.key, committed);
        self.retry_cooldown(moved.key.clone());
        if committed {
            self.restore_cooldown(moved);
        }
    }

    /// Counts a write or a deletion of the object, so that an overlapping read is noticed.
    pub(super) fn count_cooldown_write(&mut self, key: &CooldownKey) {
        if let Some(writes) = self.moved_cooldowns.get_mut(key) {
            *writes += 1;
        }
    }

    /// The number of writes of a moved cooldown's object. It is `None` if the object need not be read.
    pub(crate) fn moved_cooldown_writes(&self, key: &CooldownKey) -> Option<u64> {
        self.moved_cooldowns.get(key).copied()
    }

    /// Adopts the stored object, or removes the cooldown if `stored` is `None`. `writes` is what
    /// [`Self::moved_cooldown_writes`] returned before the read. Returns `false` if the object may have changed
    /// since, and must be read again.
    pub(crate) fn observe_moved_cooldown(
        &mut self,
        key: &CooldownKey,
        writes: u64,
        stored: Option<Cooldown>,
    ) -> bool {
        if self.pending_cooldowns.contains_key(key)
            || self.moved_cooldown_writes(key) != Some(writes)
        {
            self.retry_cooldown(key.clone());
            return false;
        }
        self.moved_cooldowns.remove(key);
        match stored {
            Some(stored) => self.restore_cooldown(stored),
            None => self.remove_cooldown(key),
        }
        true
    }
}
