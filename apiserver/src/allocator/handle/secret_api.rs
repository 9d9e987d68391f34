//! The allocator's methods for the Secrets of proxies. After a start, a proxy counts as usable
//! before its Secret is read. A request that needs the proxy then asks for that read, and waits.

use super::Allocator;
use super::shared_state::PendingWritesTimeout;
use crate::allocator::engine::State;
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};

impl Allocator {
    /// Waits until the Secret of a proxy was read, or could not be.
    pub async fn wait_for_secret(&self, proxy_uid: &str) -> Result<(), PendingWritesTimeout> {
        self.wait_for_secret_of(|state| state.proxies().id(proxy_uid))
            .await
    }

    /// Does the same for the proxy that is reserved for a waiting lease.
    pub(crate) async fn wait_for_reserved_secret(
        &self,
        lease_uid: &str,
    ) -> Result<(), PendingWritesTimeout> {
        let reserved =
            |state: &State| Some(state.waiting().get(lease_uid)?.reserved.as_ref()?.proxy);
        self.wait_for_secret_of(reserved).await
    }

    async fn wait_for_secret_of(
        &self,
        proxy: impl Fn(&State) -> Option<ProxyId>,
    ) -> Result<(), PendingWritesTimeout> {
        let require =
            |state: &mut State| proxy(state).map_or(Ok(()), |id| state.require_secret(id));
        self.0.retry_while_pending(|| self.0.update(require)).await
    }

    /// The proxies for whose Secret a request waits. The caller must read each, and then notify
    /// `writes_finished`.
    pub(crate) fn take_required_secrets(&self) -> Vec<ProxyInfo> {
        self.0.update(State::take_required_secrets)
    }

    /// Changes the credentials of a proxy, unless it was changed or deleted while they were read.
    pub fn observe_credentials(&self, info: ProxyInfo) {
        self.0.update(|state| {
            let known = state
                .proxies()
                .by_uid(&info.uid)
                .and_then(|proxy| proxy.info());
            if known.is_some_and(|known| known.resource_version == info.resource_version) {
                state.observe_proxy(info);
            }
        });
    }
}
