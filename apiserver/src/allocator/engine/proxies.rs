//! Changes of proxies and pools, and what they mean for `ProxyEndpoint` objects.
//!
//! A `ProxyEndpoint` tells the operator how many leases a proxy has. The *disposition* of a proxy says whether its
//! leases stay, are warned, or must end.

use std::collections::BTreeSet;
use std::sync::Arc;

use crawl_api::proxy_endpoint::REPORT_STEP;
use jiff::Timestamp;

use super::{State, WritePending};
use crate::allocator::model::disposition::LeaseDisposition;
use crate::allocator::model::pool_info::{PoolInfo, PoolKey};
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};

/// The number of next best proxies whose Secrets are read together with a required one. Concurrent requests all choose
/// the same proxy, so each of them would otherwise wait for the reads of those before it.
const SECRETS_READ_AHEAD: usize = 31;

/// Whether a success at the time `at` must update `lastSuccessReportTime`, whose present value is `shown`. It must if
/// the two differ by at least [`REPORT_STEP`]. Either direction counts, because the clock may have been set back.
pub fn is_new_success(shown: Option<Timestamp>, at: Timestamp) -> bool {
    shown.is_none_or(|shown| at.duration_since(shown).unsigned_abs() >= REPORT_STEP)
}

impl State {
    /// Takes the latest state of a proxy, and schedules the writes of leases and of its `ProxyEndpoint` that follow
    /// from it.
    pub(crate) fn observe_proxy(&mut self, info: ProxyInfo) {
        let id = self.proxies.get_or_insert(&info.uid);
        let Some(proxy) = self.proxies.get_mut(id) else {
            return;
        };
        let known_version = match proxy.info() {
            Some(known) => known.resource_version,
            None => proxy.record().latest().observed_proxy_rv,
        };
        // A watch begins with a consistent list, so this state is the present one even if its version is lower.
        if info.resource_version < known_version {
            tracing::info!(
                namespace = %info.namespace, proxy = %info.name, before = known_version, now = info.resource_version,
                "the resourceVersion of a proxy went back, as after a restore of the cluster's etcd; its present state is used"
            );
        }
        let was_accepting = proxy.is_accepting();
        let accepting = info.accepting.is_ok();
        let is_unchanged = proxy.update_version(&info);
        if is_unchanged {
            if !accepting {
                self.mark_endpoint_urgent(id);
            }
            return;
        }
        let invalid = info.invalid_targets();
        if !invalid.is_empty()
            && proxy
                .info()
                .is_none_or(|known| known.invalid_targets() != invalid)
        {
            tracing::warn!(
                namespace = %info.namespace, proxy = %info.name, entries = ?invalid,
                "entries of allowedTargets or deniedTargets match nothing: write one host name or IP address in each"
            );
        }
        let disposition = info.disposition.clone();
        // After a start, leases can show the disposition of a proxy that has recovered meanwhile.
        let is_new = proxy.info().is_none();
        let is_new_disposition = is_new || *proxy.disposition() != disposition;
        self.proxies.set_info(id, Some(info));
        if is_new {
            self.join_restored_leases(id);
        }
        if is_new_disposition {
            self.set_disposition(id, disposition);
        }
        // The write can wait only if the proxy accepted leases before, and still does.
        let is_urgent = !accepting || !was_accepting;
        self.schedule_endpoint_write(id, is_urgent);
    }

    /// Fails if the Secret of a proxy is unread, and asks the controller to read it at once.
    pub(crate) fn require_secret(&mut self, id: ProxyId) -> Result<(), WritePending> {
        let info = self.proxies.get(id).and_then(|proxy| proxy.info());
        if info.is_some_and(ProxyInfo::has_unread_secret) {
            self.work.secrets.insert(id);
            return Err(WritePending);
        }
        Ok(())
    }

    /// Takes the proxies for whose unread Secret a request waits, or is likely to wait next.
    pub(crate) fn take_required_secrets(&mut self) -> Vec<ProxyInfo> {
        let required = std::mem::take(&mut self.work.secrets);
        let next: BTreeSet<_> = required
            .iter()
            .flat_map(|id| self.proxies.next_in_rank(*id, SECRETS_READ_AHEAD))
            .filter(|id| !required.contains(id))
            .collect();
        let info = |id: &ProxyId| self.proxies.get(*id)?.info();
        let unread_next = next
            .iter()
            .filter_map(info)
            .filter(|it| it.has_unread_secret());
        // A required one stays even if it was read meanwhile, so that its requests are notified.
        required
            .iter()
            .filter_map(info)
            .chain(unread_next)
            .cloned()
            .collect()
    }

    /// Revokes the leases of a proxy whose object was deleted.
    pub(crate) fn observe_proxy_deletion(&mut self, uid: &str, reason: &'static str) {
        let Some(id) = self.proxies.id(uid) else {
            return;
        };
        self.proxies.set_info(id, None);
        self.set_disposition(id, LeaseDisposition::Revoke { reason });
        self.mark_endpoint_urgent(id);
    }

    fn set_disposition(&mut self, id: ProxyId, disposition: LeaseDisposition) {
        if let Some(proxy) = self.proxies.get_mut(id) {
            proxy.set_disposition(disposition);
            if proxy.usage().leases() > 0 {
                self.work.conditions.insert(id);
            }
        }
    }

    /// Schedules a write of the `ProxyEndpoint` that may wait for other changes.
    pub(super) fn mark_endpoint_outdated(&mut self, id: ProxyId) {
        self.schedule_endpoint_write(id, false);
    }

    /// Schedules a write of the `ProxyEndpoint` that must happen at once.
    pub(super) fn mark_endpoint_urgent(&mut self, id: ProxyId) {
        self.schedule_endpoint_write(id, true);
    }

    /// Schedules a write of the `ProxyEndpoint`. It is always urgent during a drain, because the operator waits for it.
    pub(crate) fn schedule_endpoint_write(&mut self, id: ProxyId, urgent: bool) {
        if let Some(proxy) = self.proxies.get(id) {
            let urgent = urgent || !proxy.is_accepting();
            let endpoints = &mut self.work.endpoints;
            *endpoints.entry(Arc::clone(proxy.uid())).or_default() |= urgent;
            self.work.notify_endpoints |= urgent || !proxy.is_endpoint_polled();
        }
    }

    /// Notes the time of a successful request on the proxy of a lease, for `lastSuccessReportTime`.
    pub(crate) fn report_success(&mut self, lease_uid: &str, at: Timestamp) {
        let Some(id) = self.leases.get(lease_uid).and_then(|lease| lease.proxy) else {
            return;
        };
        let Some(proxy) = self.proxies.get_mut(id) else {
            return;
        };
        if is_new_success(proxy.last_success(), at) {
            proxy.set_last_success(at);
            self.mark_endpoint_outdated(id);
        }
    }

    pub(crate) fn observe_pool(&mut self, key: &PoolKey, info: Option<PoolInfo>) {
        for id in self.proxies.set_pool(key, info) {
            self.rejoin_sites(id);
        }
    }

    /// Takes the uids of the proxies whose `ProxyEndpoint` may be outdated, each with whether that is urgent.
    pub(crate) fn take_changed_endpoints(&mut self) -> Vec<(Arc<str>, bool)> {
        self.work.notify_endpoints = false;
        let changed = std::mem::take(&mut self.work.endpoints);
        for uid in changed.keys() {
            let id = self.proxies.id(uid);
            if let Some(proxy) = id.and_then(|id| self.proxies.get_mut(id)) {
                proxy.set_endpoint_polled(true);
            }
        }
        changed.into_iter().collect()
    }

    /// Notes that the controller no longer polls these proxies, so that their next change has to notify it.
    pub(crate) fn stop_polling_endpoints(&mut self, proxy_uids: &[Arc<str>]) {
        for uid in proxy_uids {
            let id = self.proxies.id(uid);
            if let Some(proxy) = id.and_then(|id| self.proxies.get_mut(id)) {
                proxy.set_endpoint_polled(false);
            }
        }
    }

    /// Notes that the stored record of a proxy was removed, and forgets the proxy unless it is in use again.
    pub(crate) fn confirm_record_removal(&mut self, proxy_uid: &str) {
        let Some(id) = self.proxies.id(proxy_uid) else {
            return;
        };
        let Some(proxy) = self.proxies.get_mut(id) else {
            return;
        };
        proxy.confirm_record_removal();
        if proxy.is_unused() {
            self.proxies.remove(id);
        }
    }
}
