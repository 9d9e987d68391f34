//! Changes of leases that need no choice of a proxy: renewals, holders, quotas, conditions and their end.

use std::time::Duration;

use jiff::Timestamp;
use runtime_kit::watch::CompleteList;

use super::State;
use crate::allocator::limits::quotas::{ExceededQuota, QuotaKey};
use crate::allocator::model::disposition::LeaseDisposition;
use crate::allocator::model::lease::{LeaseKey, NewLease, TrackedLease};
use crate::allocator::model::proxy_info::ProxyId;

impl State {
    /// Forgets a lease and frees its slot or its place in the queue.
    pub(super) fn forget_lease(&mut self, uid: &str) {
        self.unreserve(uid);
        self.waiting.remove(uid);
        let Some(lease) = self.leases.remove(uid) else {
            return;
        };
        if let Some(session) = &lease.session {
            self.sessions.touch(session, self.now);
        }
        if let Some(domain) = &lease.target {
            self.sites.leave(domain, uid, self.now);
        }
        if let Some(id) = lease.proxy {
            if !lease.releasing {
                self.start_release(id, &lease);
            }
            self.proxies
                .finish_release(id, lease.target.as_ref(), &lease.key.namespace);
            self.mark_endpoint_outdated(id);
        }
    }

    /// Frees the slot of a lease. The lease still counts against `maxLeasesPerTarget` until the release is stored.
    pub(super) fn start_release(&mut self, id: ProxyId, lease: &TrackedLease) {
        let target = lease.target.as_ref();
        self.proxies.start_release(id, target, &lease.key.namespace);
        self.proxies.count_release(id, target, self.now);
    }

    pub(crate) fn confirm_renewal(&mut self, lease_uid: &str, at: Timestamp, expires_at: Duration) {
        self.leases.update(lease_uid, |lease| {
            lease.renewed_at = Some(at);
            lease.expires_at = expires_at;
        });
    }

    pub(crate) fn extend_leases(&mut self, extra: Duration, now: Duration) {
        self.leases.extend_all(extra, now);
    }

    /// Takes the leases whose conditions do not show the present *disposition* of their proxy, which says whether
    /// they stay, are warned, or must end. Each comes with that disposition.
    pub(crate) fn take_outdated_conditions(&mut self) -> Vec<(TrackedLease, LeaseDisposition)> {
        let ids = std::mem::take(&mut self.work.conditions);
        let mut outdated = Vec::new();
        for id in ids {
            let Some(proxy) = self.proxies.get(id) else {
                continue;
            };
            // After a start, the disposition is unknown until the watch has delivered the proxy.
            if proxy.is_unknown() {
                continue;
            }
            for (uid, _) in self.leases.on_proxy(id, None) {
                let lease = self.leases.get(uid).filter(|lease| {
                    lease.committed && lease.shown_disposition != *proxy.disposition()
                });
                if let Some(lease) = lease {
                    outdated.push((lease.clone(), proxy.disposition().clone()));
                }
            }
        }
        outdated
    }

    pub(crate) fn retry_conditions(&mut self, lease_uid: &str) {
        if let Some(id) = self.leases.get(lease_uid).and_then(|lease| lease.proxy) {
            self.work.conditions.insert(id);
        }
    }

    /// Records that the conditions of a lease were written for this disposition.
    pub(crate) fn confirm_conditions(
        &mut self,
        lease_uid: &str,
        disposition: LeaseDisposition,
        drain_deadline: Option<Duration>,
    ) {
        self.leases.update(lease_uid, |lease| {
            lease.shown_disposition = disposition;
            lease.drain_deadline = drain_deadline;
        });
    }
}

/// Quotas.
impl State {
    /// The first quota of its namespace or pod that a new lease would exceed.
    pub(crate) fn exceeded_quota(&self, new: &NewLease) -> Option<ExceededQuota> {
        let of_pod = new
            .pod_uid
            .as_ref()
            .map(|pod| self.leases.number_of_pod(pod));
        self.quotas
            .exceeded(new, self.leases.number_in(&new.key.namespace), of_pod)
    }

    pub(crate) fn observe_quota(&mut self, quota: QuotaKey, limit: Option<usize>) {
        self.quotas.set(quota, limit);
    }

    pub(crate) fn retain_quotas(&mut self, existing: &CompleteList<QuotaKey>) {
        self.quotas.retain(existing);
    }

    /// Makes a lease count for another pod, or for none. Fails if that pod has too many leases.
    pub(crate) fn move_to_pod(
        &mut self,
        lease: &LeaseKey,
        pod_uid: Option<&str>,
    ) -> Result<(), ExceededQuota> {
        let present = self
            .leases
            .get(&lease.uid)
            .and_then(|lease| lease.pod_uid.as_deref());
        let exceeded = pod_uid
            .filter(|pod| present != Some(*pod))
            .and_then(|pod| self.quotas.exceeded_by_pod(self.leases.number_of_pod(pod)));
        if let Some(exceeded) = exceeded {
            return Err(exceeded);
        }
        self.leases.update(&lease.uid, |lease| {
            lease.pod_uid = pod_uid.map(Into::into);
        });
        Ok(())
    }
}
