//! Keeps the cooldowns in memory and their `ProxyCooldown` objects in step.
//!
//! A cooldown begins and ends in memory first. Its object is *outdated* if the cooldown has ended, or if a write may
//! have failed. A controller takes the outdated objects, and reads or deletes them. It gets no object that is being
//! written, because that write could undo what it does.

use std::sync::Arc;
use std::time::Duration;

use super::State;
use super::bans::exit_key;
use crate::allocator::limits::ban_history::HistoryKey;
use crate::allocator::limits::cooldowns::{Cooldown, CooldownKey};

/// The most ended cooldowns that one call removes, so that it does not hold the lock for long.
const MAX_ENDED: usize = 256;

impl State {
    /// Adds a cooldown whose object will be written now. [`Self::finish_cooldown_write`] must follow.
    pub(crate) fn start_cooldown(&mut self, cooldown: Cooldown) {
        let key = cooldown.key.clone();
        *self.pending_cooldowns.entry(key).or_default() += 1;
        self.proxies.set_cooldown(cooldown);
    }

    /// Ends the write of a cooldown's object. `committed` is false if the write failed or its outcome is unknown, and
    /// then the object is read again.
    pub(crate) fn finish_cooldown_write(&mut self, key: &CooldownKey, committed: bool) {
        if let Some(pending) = self.pending_cooldowns.get_mut(key) {
            *pending -= 1;
            if *pending == 0 {
                self.pending_cooldowns.remove(key);
            }
        }
        self.count_cooldown_write(key);
        if !committed {
            self.work.cooldowns.insert(key.clone());
        }
    }

    /// Adds a cooldown that needs no write, such as one that was read from the store. The ban that has caused it returns
    /// to the history. If another namespace has reported it, it will count against that namespace's limit on reports.
    pub(crate) fn restore_cooldown(&mut self, cooldown: Cooldown) {
        if let Some((refusal, level)) = cooldown.cause {
            self.ban_history.restore_streak(
                history_of(&cooldown),
                refusal,
                level,
                cooldown.ends_at,
            );
        }
        let is_foreign = |reporter: &Arc<str>| *reporter != cooldown.key.namespace;
        if cooldown.shared && cooldown.reporter.as_ref().is_some_and(is_foreign) {
            self.uncounted.push(cooldown.key.clone());
        }
        self.proxies.set_cooldown(cooldown);
    }

    /// Removes a cooldown before its end, and forgets the refusals that caused it.
    pub(crate) fn remove_cooldown(&mut self, key: &CooldownKey) {
        self.count_cooldown_write(key);
        let removed = self.proxies.remove_cooldown(key);
        if let Some(cooldown) = removed
            && cooldown.cause.is_some()
        {
            self.ban_history.forget(&history_of(&cooldown));
            if let Some(reporter) = &cooldown.reporter {
                self.remove_bad_exit(&exit_key(&cooldown.exit, &cooldown.target, reporter));
            }
        }
    }

    /// Removes a cooldown whose object the store does not have, unless that object is being written.
    pub(crate) fn observe_missing_cooldown(&mut self, key: &CooldownKey) {
        if !self.pending_cooldowns.contains_key(key) {
            self.remove_cooldown(key);
        }
    }

    /// Asks the controller to read the object of a cooldown again.
    pub(crate) fn retry_cooldown(&mut self, key: CooldownKey) {
        self.work.cooldowns.insert(key);
    }

    /// Removes cooldowns that have ended, at most [`MAX_ENDED`]. Their objects must be deleted.
    pub(crate) fn end_cooldowns(&mut self, now: Duration) {
        for _ in 0..MAX_ENDED {
            let Some(ended) = self.proxies.cooldowns().first_ended(now).cloned() else {
                return;
            };
            // If most exits of a pool are in cooldown, its next leases are spaced out. This cooldown must still count.
            self.proxies.start_half_open(&ended);
            self.proxies.remove_cooldown(&ended.key);
            self.work.cooldowns.insert(ended.key);
        }
    }

    /// When a cooldown ends, or when a lease for a paced target may be granted.
    pub(crate) fn next_cooldown_end(&self) -> Option<Duration> {
        let next_end = self.proxies.cooldowns().next_end();
        next_end.into_iter().chain(self.next_paced_grant).min()
    }

    /// Takes the cooldowns whose objects must be read, except those that are being written.
    pub(crate) fn take_outdated_cooldowns(&mut self, now: Duration) -> Vec<CooldownKey> {
        self.end_cooldowns(now);
        let pending = &self.pending_cooldowns;
        let outdated = &mut self.work.cooldowns;
        outdated
            .extract_if(.., |key| !pending.contains_key(key))
            .collect()
    }
}

/// The key of the bans that have caused a cooldown.
fn history_of(cooldown: &Cooldown) -> HistoryKey {
    HistoryKey {
        exit: Arc::clone(&cooldown.exit),
        target: Arc::clone(&cooldown.target),
        namespace: Arc::clone(&cooldown.key.namespace),
        shared: cooldown.shared,
    }
}
