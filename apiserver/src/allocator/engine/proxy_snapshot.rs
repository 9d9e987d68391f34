//! The state of a proxy, for its `ProxyEndpoint`.

use std::sync::Arc;

use jiff::Timestamp;

use super::State;
use crate::allocator::model::proxy_info::ProxyInfo;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxySnapshot {
    pub uid: Arc<str>,
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    /// `None` if the object was deleted.
    pub info: Option<ProxyInfo>,
    /// Leases that may hold a slot, including those whose release is not stored yet.
    pub active_leases: usize,
    /// When a holder last reported a successful request to this process.
    pub last_success: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotResult {
    Current(Box<ProxySnapshot>),
    /// The stored grants record differs from the state in memory. The `ProxyEndpoint` must not be written before they
    /// agree.
    RecordOutdated,
    UnknownProxy,
}

impl State {
    pub(crate) fn snapshot(&self, uid: &str) -> SnapshotResult {
        let Some(proxy) = self.proxies.by_uid(uid) else {
            return SnapshotResult::UnknownProxy;
        };
        // `accepting: false` means that no grant will follow, so no write may be pending.
        let accepting = proxy.is_accepting();
        let record_accepts = proxy.record().version() > 0 && proxy.record().latest().accepting;
        if proxy.needs_resync() || (!accepting && (proxy.record().is_writing() || record_accepts)) {
            return SnapshotResult::RecordOutdated;
        }
        let (namespace, name) = proxy.namespace_and_name();
        SnapshotResult::Current(Box::new(ProxySnapshot {
            uid: Arc::clone(proxy.uid()),
            namespace: Arc::clone(namespace),
            name: Arc::clone(name),
            info: proxy.info().cloned(),
            active_leases: proxy.usage().active_leases(),
            last_success: proxy.last_success(),
        }))
    }
}
