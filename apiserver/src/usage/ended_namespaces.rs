//! Takes the daily sums away from the name of a deleted namespace.
//!
//! Each sum is shown to two namespaces: that of the leases, and that of the pool. When one of them is
//! deleted, the other must keep the sum. So the deleted one's name gets a mark that no namespace can
//! have. Budgets are found by name, so those of the next namespace begin at zero.

use std::sync::Arc;

use aggregated_api::store::Error;

use super::day::DaySums;
use super::{DayKey, State, Usage};
use crate::allocator::pool_info::PoolKey;
use crate::objects::lease::binding::{Binding, MAX_REPORT_DELAY};

/// The end of a deleted namespace's name. It is stored. The space sorts before all characters of a
/// name, so the sums of a deleted namespace directly follow those of its successor.
const MARK: &str = " (deleted)";

fn marked(namespace: &str) -> Arc<str> {
    format!("{namespace}{MARK}").into()
}

/// The name that a namespace of the sums had, if it is deleted.
pub(crate) fn name_if_deleted(namespace: &str) -> Option<&str> {
    namespace.strip_suffix(MARK)
}

impl State {
    /// Marks the namespace of a binding's pool, if a late report is about a namespace that was deleted.
    pub(super) fn mark_if_deleted(&self, pool: &mut PoolKey, binding: &Binding) {
        let deleted_at = self.deleted_namespaces.get(&pool.namespace);
        let times = binding.ended_at.zip(deleted_at);
        if times.is_some_and(|(ended_at, deleted_at)| ended_at <= *deleted_at) {
            pool.namespace = marked(&pool.namespace);
        }
    }
}

impl Usage {
    /// Returns when no stored sum has this namespace any more. It can be repeated after a failure.
    pub(crate) async fn forget_namespace(&self, namespace: &str) -> Result<(), Error> {
        let is_in_sums = self.mark_pools(namespace);
        if !is_in_sums {
            return Ok(());
        }
        // This save also makes all end records outdated, which would bring the name back at a start.
        let _saving = self.saving.lock().await;
        self.save_while_locked().await?;
        let keys: Vec<_> = self.state.lock().days.keys().cloned().collect();
        for key in keys.iter().filter(|(_, name)| **name == *namespace) {
            self.hand_over_day(key).await?;
        }
        self.enforce_budgets();
        Ok(())
    }

    /// Marks a namespace in the pools of all sums. Returns whether any sum has its name, even with a
    /// mark, because an earlier call may not have stored that.
    fn mark_pools(&self, namespace: &str) -> bool {
        let now = self.clock.elapsed();
        let deleted = marked(namespace);
        let mut state = self.state.lock();
        let State {
            days,
            unsaved,
            deleted_namespaces,
            ..
        } = &mut *state;
        deleted_namespaces.retain(|_, at| now <= *at + MAX_REPORT_DELAY);
        deleted_namespaces.insert(namespace.into(), now);
        let mut is_in_sums = false;
        for (key, sums) in days {
            let (_, leasing) = key;
            let is_own = **leasing == *namespace;
            let mut has_its_pool = false;
            for pool in sums.pools() {
                let is_its_pool = *pool.namespace == *namespace;
                if is_own || is_its_pool {
                    self.counters.remove(leasing, pool);
                }
                has_its_pool |= is_its_pool;
                is_in_sums |= pool.namespace == deleted;
            }
            is_in_sums |= is_own || has_its_pool;
            if has_its_pool {
                let mut renamed = DaySums::default();
                renamed.add_all(sums, |pool| {
                    let mut pool = pool.clone();
                    if *pool.namespace == *namespace {
                        pool.namespace = Arc::clone(&deleted);
                    }
                    Some(pool)
                });
                *sums = Arc::new(renamed);
                unsaved.insert(key.clone());
            }
        }
        is_in_sums
    }

    /// Adds a day of a deleted namespace to the sums under its marked name, for the owners of the
    /// pools. One transaction does that and deletes the day, so that a kill counts nothing twice.
    async fn hand_over_day(&self, key: &DayKey) -> Result<(), Error> {
        let (day, namespace) = key;
        let marked_key = (*day, marked(namespace));
        let (own, mut kept) = {
            let days = &self.state.lock().days;
            let sums = |key| days.get(key).cloned().unwrap_or_default();
            (sums(key), sums(&marked_key))
        };
        Arc::make_mut(&mut kept).add_all(&own, |pool| {
            let has_owner = name_if_deleted(&pool.namespace).is_none();
            has_owner.then(|| pool.clone())
        });
        let has_sums = kept.pools().next().is_some();
        let replacement = has_sums.then_some((&marked_key, &*kept));
        self.replace_stored_day(key, replacement).await?;
        let mut state = self.state.lock();
        state.days.remove(key);
        state.unsaved.remove(key);
        if has_sums {
            state.days.insert(marked_key, kept);
        }
        Ok(())
    }
}
