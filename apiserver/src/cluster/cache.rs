//! Pools and running pods as [`crate::watches`] last saw them, and whether each watch has listed its objects yet.

use std::collections::HashMap;
use std::sync::Arc;

use crawl_api::pool::ProxyPool;
use parking_lot::RwLock;
use runtime_kit::watch::{CompleteList, Scope};

use crate::allocator::pool_info::PoolKey;

/// State of the watch of a kind, in the order in which it advances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchState {
    /// kube-apiserver does not know the kind.
    NotInstalled,
    #[default]
    Starting,
    /// All objects were listed at least once.
    Synced,
}

/// A pod that has not ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
}

#[derive(Debug)]
pub struct ClusterCache {
    scopes: Vec<Scope>,
    proxies_watch: RwLock<WatchState>,
    pools_watch: RwLock<WatchState>,
    pods_watch: RwLock<WatchState>,
    quotas_watch: RwLock<WatchState>,
    pools: RwLock<HashMap<PoolKey, Arc<ProxyPool>>>,
    /// By uid.
    pods: RwLock<HashMap<Arc<str>, Pod>>,
}

impl ClusterCache {
    /// Creates an empty cache for these namespaces, or for all if `namespaces` is empty.
    pub fn new(namespaces: &[String]) -> Self {
        Self {
            scopes: Scope::of(namespaces),
            proxies_watch: RwLock::default(),
            pools_watch: RwLock::default(),
            pods_watch: RwLock::default(),
            quotas_watch: RwLock::default(),
            pools: RwLock::default(),
            pods: RwLock::default(),
        }
    }

    pub fn is_watched(&self, namespace: &str) -> bool {
        self.scopes.iter().any(|scope| scope.contains(namespace))
    }

    pub fn set_proxies_watch(&self, state: WatchState) {
        *self.proxies_watch.write() = state;
    }

    pub fn set_pools_watch(&self, state: WatchState) {
        *self.pools_watch.write() = state;
    }

    pub fn set_pods_watch(&self, state: WatchState) {
        *self.pods_watch.write() = state;
    }

    /// The watch of proxies or that of pools, whichever has advanced less.
    pub fn proxies_and_pools_watch(&self) -> WatchState {
        (*self.proxies_watch.read()).min(*self.pools_watch.read())
    }

    pub fn has_synced_pods(&self) -> bool {
        *self.pods_watch.read() == WatchState::Synced
    }

    pub fn set_quotas_watch(&self, state: WatchState) {
        *self.quotas_watch.write() = state;
    }

    pub fn has_synced_quotas(&self) -> bool {
        *self.quotas_watch.read() == WatchState::Synced
    }

    /// The pool with this key. It has only [the fields that leases need](super::pool_fields).
    pub fn pool(&self, key: &PoolKey) -> Option<Arc<ProxyPool>> {
        self.pools.read().get(key).cloned()
    }

    pub fn pool_keys(&self) -> Vec<PoolKey> {
        self.pools.read().keys().cloned().collect()
    }

    pub fn insert_pool(&self, key: PoolKey, pool: ProxyPool) {
        self.pools.write().insert(key, Arc::new(pool));
    }

    pub fn remove_pool(&self, key: &PoolKey) {
        self.pools.write().remove(key);
    }

    pub fn is_pod_running(&self, namespace: &str, name: &str, uid: &str) -> bool {
        let pods = self.pods.read();
        pods.get(uid)
            .is_some_and(|pod| pod.namespace == namespace && pod.name == name)
    }

    pub fn has_pod(&self, uid: &str) -> bool {
        self.pods.read().contains_key(uid)
    }

    pub fn insert_pod(&self, uid: Arc<str>, pod: Pod) {
        self.pods.write().insert(uid, pod);
    }

    pub fn remove_pod(&self, uid: &str) {
        self.pods.write().remove(uid);
    }

    /// Forgets the pods that do not exist any more.
    pub fn retain_pods(&self, existing: &CompleteList<Arc<str>>) {
        self.pods.write().retain(|uid, pod| {
            existing.objects.contains(uid) || !existing.scope.contains(&pod.namespace)
        });
    }
}
