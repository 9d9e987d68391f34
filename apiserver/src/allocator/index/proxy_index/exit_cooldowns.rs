//! Adds and removes cooldowns, and counts them for the proxies with their exit.

use std::sync::Arc;

use super::ProxyIndex;
use crate::allocator::limits::cooldowns::{Cooldown, CooldownKey, Cooldowns};
use crate::allocator::model::counts::{Change, Counts};

impl ProxyIndex {
    pub(crate) fn cooldowns(&self) -> &Cooldowns {
        &self.limits.cooldowns
    }

    /// Adds a cooldown, or replaces the one with the same key.
    pub(crate) fn set_cooldown(&mut self, cooldown: Cooldown) {
        self.remove_cooldown(&cooldown.key);
        self.count_cooldown(&cooldown, Counts::add);
        let exit = Arc::clone(&cooldown.exit);
        let target = Arc::clone(&cooldown.target);
        self.limits.cooldowns.insert(cooldown);
        self.update_ranks_of_exit(&exit, &target, None);
        // Leases that have waited for this exit with `sessionWaits` now accept others.
        self.capacity_freed = true;
    }

    pub(crate) fn remove_cooldown(&mut self, key: &CooldownKey) -> Option<Cooldown> {
        let cooldown = self.limits.cooldowns.remove(key)?;
        self.count_cooldown(&cooldown, Counts::subtract);
        self.update_ranks_of_exit(&cooldown.exit, &cooldown.target, None);
        self.capacity_freed = true;
        Some(cooldown)
    }

    /// Adds a cooldown to the counts of the proxies that it covers and of their groups, or subtracts it.
    fn count_cooldown(&mut self, cooldown: &Cooldown, change: Change) {
        for id in self.limits.proxies_within(&cooldown.exit) {
            let Some(proxy) = self.proxies.get_mut(&id) else {
                continue;
            };
            let target = &cooldown.target;
            change(&mut proxy.cooldowns, target, 1);
            let targets_before = proxy.targets_in_shared_cooldown();
            let (namespace, _) = proxy.namespace_and_name();
            if cooldown.is_shared_in(namespace) {
                change(&mut proxy.shared_cooldowns, target, 1);
            }
            let targets_after = proxy.targets_in_shared_cooldown();
            for group in &proxy.groups {
                if let Some(group) = self.groups.get_mut(group) {
                    change(&mut group.cooldowns, target, 1);
                    group.members_in_cooldown.subtract_each(&targets_before);
                    group.members_in_cooldown.add_each(&targets_after);
                }
            }
        }
    }
}
