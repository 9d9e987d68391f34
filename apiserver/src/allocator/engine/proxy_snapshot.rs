//! The state of a proxy, as its `ProxyEndpoint` shows it to the operator.
//!
//! A *binding* is one assignment of the proxy to a lease, and its *token* is its serial number. A machine with a
//! login for each lease accepts only the tokens of live bindings. The *grants record* is where the store keeps the
//! proxy's limits and last token.

use std::sync::Arc;

use crawl_api::logins::Bindings;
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
        let may_still_grant = proxy.record().is_writing() || record_accepts;
        if proxy.needs_resync() || (!accepting && may_still_grant) {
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

    /// The bindings that may be live. A binding whose write is pending counts as live, whether it begins or ends, because a
    /// machine must never refuse a lease that the store has.
    pub(crate) fn bindings(&self, uid: &str) -> Option<Bindings> {
        let id = self.proxies.id(uid)?;
        let proxy = self.proxies.get(id)?;
        let mut live: Vec<i64> = self.leases.tokens_on(id).collect();
        live.extend(proxy.record().arriving_tokens());
        // After the store was lost, tokens restart above a floor. All tokens up to the floor count as issued.
        let floor = self.token_floors.of(proxy.info());
        let last_token = proxy.record().latest().last_token.max(floor);
        Some(Bindings::new(last_token, live))
    }
}
