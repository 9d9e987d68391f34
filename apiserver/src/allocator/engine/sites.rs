//! Tells [`Sites`](crate::allocator::limits::sites::Sites) which leases have a proxy, and passes their reports on.

use std::sync::Arc;

use crawl_api::pace::{Pace, PaceReport};

use super::State;
use crate::allocator::limits::sites::{
    Held, PaceOutcome, RateRefusal, SiteKey, SiteLease, SiteLimits, SiteState,
};
use crate::allocator::model::lease::{LeaseKey, TrackedLease};
use crate::allocator::model::proxy_info::ProxyId;

impl State {
    /// It is `None` while the lease waits, or while its proxy is unknown after a start.
    fn site_lease(&self, lease: &TrackedLease) -> Option<SiteLease> {
        let proxy = self.proxies.get(lease.proxy?)?;
        let info = proxy.info()?;
        Some(SiteLease {
            namespace: Arc::clone(&lease.key.namespace),
            proxy_namespace: Arc::clone(&info.namespace),
            exit: (!info.is_gateway()).then(|| Arc::clone(proxy.exit())),
            keeps_pace: lease.keeps_pace,
        })
    }

    fn add_site(&mut self, domain: &Arc<str>) {
        if self.sites.has(domain) {
            return;
        }
        let leases = self.leases.for_target(domain);
        let leases = leases.filter_map(|lease| {
            let uid = Arc::clone(&lease.key.uid);
            Some((uid, self.site_lease(lease)?))
        });
        let leases = leases.collect();
        self.sites.add(domain, leases);
    }

    /// A lease has got a proxy.
    pub(super) fn join_site(&mut self, uid: &str, held: Held) {
        if let Some(lease) = self.leases.get(uid)
            && let Some(domain) = lease.target.as_ref().filter(|it| self.sites.has(it))
            && let Some(facts) = self.site_lease(lease)
        {
            let uid = &lease.key.uid;
            self.sites.join(domain, uid, facts, held, self.now);
        }
    }

    /// A proxy was observed for the first time, so its leases are those of an earlier process.
    pub(super) fn join_restored_leases(&mut self, id: ProxyId) {
        let leases = self.leases.on_proxy(id, None);
        let uids: Vec<_> = leases.map(|(uid, _)| Arc::clone(uid)).collect();
        for uid in uids {
            self.join_site(&uid, Held::Unknown);
        }
    }

    /// A proxy counts for another exit, so its leases share their pace with other leases than before.
    pub(super) fn rejoin_sites(&mut self, id: ProxyId) {
        for (uid, _) in self.leases.on_proxy(id, None) {
            if let Some(domain) = self.leases.get(uid).and_then(|it| it.target.as_ref()) {
                self.sites.leave(domain, uid, self.now);
            }
        }
        self.join_restored_leases(id);
    }

    pub(crate) fn pace(&mut self, uid: &str) -> Option<Pace> {
        let lease = self.leases.get(uid).filter(|lease| lease.keeps_pace)?;
        self.sites.pace(lease.target.as_ref()?, uid, self.now)
    }

    pub(crate) fn report_pace(
        &mut self,
        uid: &str,
        report: &PaceReport,
        refusal: Option<RateRefusal>,
    ) -> PaceOutcome {
        let Some(domain) = self.leases.get(uid).and_then(|lease| lease.target.clone()) else {
            return PaceOutcome::default();
        };
        if refusal.is_some() {
            self.add_site(&domain);
        }
        self.sites.report(&domain, uid, report, refusal, self.now)
    }

    pub(crate) fn set_site_limits(&mut self, key: &SiteKey, limits: SiteLimits) {
        self.add_site(&key.domain);
        self.sites.set_limits(key, limits);
        // A block may have ended.
        self.proxies.set_capacity_freed();
    }

    pub(crate) fn restore_site(&mut self, key: &SiteKey, limits: SiteLimits, state: &SiteState) {
        self.set_site_limits(key, limits);
        self.sites.restore(key, state, self.now);
    }

    pub(crate) fn blocked_leases(&self) -> Vec<LeaseKey> {
        let leases = self.sites.blocked_leases();
        let leases = leases.filter_map(|uid| self.leases.get(uid));
        let stored = leases.filter(|lease| lease.committed && !lease.releasing);
        stored.map(|lease| lease.key.clone()).collect()
    }
}
