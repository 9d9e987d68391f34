//! Applies the rule of `limits::pacing` to groups of proxies. A target is *paced* while most exits of a group are in
//! cooldown for it: new leases for it are then spaced out. After the cooldowns, the pool is *half-open*, and stays
//! paced until a request succeeds or some time has passed.

use std::sync::Arc;
use std::time::Duration;

use super::ProxyIndex;
use crate::allocator::limits::cooldowns::{ALL_TARGETS, Cooldown};
use crate::allocator::limits::pacing::{CooldownCounts, PacingKey};
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::request::LeaseRequest;

impl ProxyIndex {
    /// When the next lease with this request may be granted, if its target is paced.
    pub(crate) fn next_paced_grant(&self, request: &LeaseRequest) -> Option<Duration> {
        let next = |key| self.pacing.next_grant(&key, || self.cooldown_counts(&key));
        keys(request).filter_map(next).max()
    }

    /// Records that a lease has got a slot, so that the next one waits if the target is paced.
    pub(crate) fn count_paced_grant(&mut self, request: &LeaseRequest, now: Duration) {
        for key in keys(request) {
            let exits = self.cooldown_counts(&key);
            self.pacing.count_grant(key, exits, now);
        }
    }

    /// Lets the next lease be granted at once, because the last one did not use its slot.
    pub(crate) fn cancel_paced_grant(&mut self, request: &LeaseRequest) {
        for key in keys(request) {
            self.pacing.cancel_grant(&key);
        }
    }

    /// Makes the paced pools of an exit half-open. Must be called before the ended cooldown is removed.
    pub(crate) fn start_half_open(&mut self, ended: &Cooldown) {
        if !ended.shared || &*ended.target == ALL_TARGETS {
            return;
        }
        let is_owner = |namespace: &str| ended.is_shared_in(namespace);
        for key in self.pool_keys(&ended.exit, &ended.target, is_owner) {
            let exits = self.cooldown_counts(&key);
            self.pacing.start_half_open(key, exits, ended.ends_at);
        }
    }

    /// Ends the half-open state of the pools with this exit, because the target accepts the exit again.
    pub(crate) fn end_half_open(&mut self, exit: &str, target: &Arc<str>) {
        for key in self.pool_keys(exit, target, |_| true) {
            self.capacity_freed |= self.pacing.end_half_open(&key);
        }
    }

    fn cooldown_counts(&self, (candidates, target): &PacingKey) -> CooldownCounts {
        let exits = self.group(candidates).map(|group| {
            let in_cooldown = group.members_in_cooldown.get(Some(ALL_TARGETS))
                + group.members_in_cooldown.get(Some(target));
            CooldownCounts {
                in_cooldown,
                others: group.members.len().saturating_sub(in_cooldown),
            }
        });
        exits.unwrap_or_default()
    }

    /// The keys of the pools that have a proxy with this exit, in the namespaces for which `is_owner` is true.
    fn pool_keys(
        &self,
        exit: &str,
        target: &Arc<str>,
        is_owner: impl Fn(&str) -> bool,
    ) -> Vec<PacingKey> {
        self.infos_with_exit(exit)
            .filter(|info| is_owner(&info.namespace))
            .filter_map(|info| info.pool.clone())
            .map(|pool| (Candidates::Pool(pool), Arc::clone(target)))
            .collect()
    }
}

/// A lease with a pool and a selector is paced with the whole pool, and also if the site has banned
/// most of the members that match.
fn keys(request: &LeaseRequest) -> impl Iterator<Item = PacingKey> {
    let selected = request.selector.is_some().then(|| request.selected());
    std::iter::once(request.candidates.clone())
        .chain(selected)
        .filter_map(|candidates| Some((candidates, request.target.clone()?)))
}
