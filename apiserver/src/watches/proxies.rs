//! Watches `Proxy` objects, and passes their states to the allocator. The *disposition* of a proxy says whether its
//! leases stay, are warned, or must end.
//!
//! The watch is trusted even if a resource version goes back. Each watch begins with a consistent list, so only a
//! restore of etcd causes that, and ignoring the older state would leave the proxy unleasable.

use std::sync::Arc;

use crawl_api::proxy::{NotAccepting, Proxy};
use kube::api::ObjectMeta;
use runtime_kit::decode::Unreadable;
use runtime_kit::watch::CompleteList;

use super::WatchHandler;
use crate::allocator::disposition::REASON_PROXY_GONE;
use crate::allocator::proxy_info::ProxyInfo;
use crate::cluster::cache::WatchState;
use crate::controllers::ControllerContext;

pub(super) struct ProxyHandler(pub(super) ControllerContext);

impl WatchHandler for ProxyHandler {
    type Object = Proxy;
    /// The uid.
    type Key = Arc<str>;
    const PLURAL: &'static str = "proxies";

    fn key(metadata: &ObjectMeta) -> Option<Arc<str>> {
        metadata.uid.as_deref().map(Arc::from)
    }

    fn applied(&self, uid: &Arc<str>, proxy: Proxy) {
        let disposition = self.0.allocator.disposition_of(uid);
        let now = self.0.clock.now();
        let Some(info) = ProxyInfo::of(&proxy, disposition.as_ref(), now) else {
            tracing::warn!(%uid, "a proxy without name or resourceVersion is ignored");
            return;
        };
        self.0.observe_proxy(info);
    }

    /// Stops new leases for a proxy that cannot be decoded, because the unreadable field may forbid them. Its present
    /// leases stay as they are.
    fn unreadable(&self, uid: &Arc<str>, proxy: Unreadable<Proxy>) {
        let allocator = &self.0.allocator;
        let info = match &proxy.readable_part {
            Some(part) => ProxyInfo::of(part, None, self.0.clock.now()),
            None => allocator.proxy(uid),
        };
        if let Some(mut info) = info {
            info.accepting = Err(NotAccepting::Unleasable);
            info.disposition = allocator.disposition_of(uid).unwrap_or_default();
            self.0.observe_proxy(info);
        }
    }

    async fn deleted(&self, uid: Arc<str>) {
        let allocator = &self.0.allocator;
        allocator.observe_proxy_deletion(&uid, REASON_PROXY_GONE);
    }

    async fn listed(&self, list: CompleteList<Arc<str>>) {
        let allocator = &self.0.allocator;
        for uid in allocator.proxy_uids(&list.scope) {
            if !list.objects.contains(&uid) {
                allocator.observe_proxy_deletion(&uid, REASON_PROXY_GONE);
            }
        }
        if let Err(error) = self.0.delete_stale_endpoints(&list.scope).await {
            tracing::warn!(%error, "proxyendpoints of deleted proxies could not be deleted");
        }
    }

    fn set_state(&self, state: WatchState) {
        self.0.cluster.set_proxies_watch(state);
    }
}
