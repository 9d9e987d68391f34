//! Watches `ProxyPool` objects, and passes each change to the allocator and the cluster cache.
//!
//! The budgets are enforced last, because `enforce_budgets` reads them from the pools in that cache.

use kube::api::ObjectMeta;
use runtime_kit::watch::CompleteList;

use super::WatchHandler;
use crate::allocator::new_members::NewMembers;
use crate::allocator::pool_info::{PoolInfo, PoolKey};
use crate::cluster::cache::WatchState;
use crate::cluster::pool_fields::PoolFields;
use crate::controllers::ControllerContext;

pub(super) struct PoolHandler(pub(super) ControllerContext);

impl PoolHandler {
    /// Undoes all that `applied` has recorded about a pool.
    fn remove(&self, key: &PoolKey) {
        self.0.allocator.observe_pool(key, None);
        self.0.allocator.set_trusted_namespaces(key, &[]);
        self.0.allocator.set_new_members(key, None);
        self.0.cluster.remove_pool(key);
        self.0.usage.enforce_budgets();
    }
}

impl WatchHandler for PoolHandler {
    type Object = PoolFields;
    type Key = PoolKey;
    const PLURAL: &'static str = "proxypools";

    fn key(metadata: &ObjectMeta) -> Option<PoolKey> {
        Some(PoolKey {
            namespace: metadata.namespace.as_deref()?.into(),
            name: metadata.name.as_deref()?.into(),
        })
    }

    fn applied(&self, key: &PoolKey, pool: PoolFields) {
        let pool = pool.into_pool();
        let info = PoolInfo::of(&pool);
        // The trusted namespaces are those whose bans may replace the pool's members.
        let replace_banned = pool.spec.replace_banned.as_ref();
        let trusted = replace_banned.map_or(&[][..], |it| &it.trusted_namespaces);
        self.0.allocator.set_trusted_namespaces(key, trusted);
        let new_members = NewMembers::of(&pool);
        self.0.allocator.set_new_members(key, Some(new_members));
        self.0.allocator.observe_pool(key, Some(info));
        self.0.cluster.insert_pool(key.clone(), pool);
        self.0.usage.enforce_budgets();
    }

    async fn deleted(&self, key: PoolKey) {
        self.remove(&key);
    }

    async fn listed(&self, list: CompleteList<PoolKey>) {
        for key in self.0.cluster.pool_keys() {
            if list.scope.contains(&key.namespace) && !list.objects.contains(&key) {
                self.remove(&key);
            }
        }
    }

    fn set_state(&self, state: WatchState) {
        self.0.cluster.set_pools_watch(state);
    }
}
