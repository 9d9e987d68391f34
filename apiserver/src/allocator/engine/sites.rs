//! Tells [`Sites`](crate::allocator::limits::sites::Sites) which leases have a proxy, and passes their reports on.
//!
//! A lease *joins* its site while it has a proxy, if the site has a limit. Its holder is then told a *pace*: its
//! rate, and how long to pause after a refusal.

use std::sync::Arc;

use crawl_api::pace::{Pace, PaceReport, Rate};
use crawl_api::site;

use super::State;
use super::exit_order::GoodResult;
use crate::allocator::limits::bad_exits::ExitKey;
use crate::allocator::limits::sites::{
    HeldRate, PaceOutcome, Refusal, SiteKey, SiteLease, SiteLimits, SiteState,
};
use crate::allocator::model::lease::{LeaseKey, TrackedLease};
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;

impl State {
    /// Describes a lease for its site. It is `None` while the lease waits, or while its proxy is unknown after a
    /// start.
    pub(super) fn site_lease(&self, lease: &TrackedLease) -> Option<SiteLease> {
        let proxy = self.proxies.get(lease.proxy?)?;
        let info = proxy.info()?;
        Some(SiteLease {
            namespace: Arc::clone(&lease.key.namespace),
            proxy_namespace: Arc::clone(&info.namespace),
            exit: (!info.is_gateway()).then(|| Arc::clone(proxy.exit())),
            name: Arc::clone(&lease.key.name),
            keeps_pace: lease.keeps_pace,
            rotates: lease.crawl.is_some(),
            host: lease.host.clone().or_else(|| lease.target.clone())?,
            is_whole_domain: lease.host == lease.target,
        })
    }

    /// Begins to keep state for a site, with the leases that it has under any spelling of its name.
    fn add_site(&mut self, domain: &Arc<str>) {
        if self.sites.has(domain) {
            return;
        }
        let name = site::name_of(domain);
        let spellings = [
            Arc::clone(domain),
            site::domain_of(&name).into(),
            name.into(),
        ];
        let leases = spellings
            .iter()
            .flat_map(|it| self.leases.for_target(it))
            .filter_map(|lease| Some((Arc::clone(&lease.key.uid), self.site_lease(lease)?)))
            .collect();
        self.sites.add(domain, leases);
    }

    /// Adds a lease that has got a proxy to its site, if the site has a limit. `held` says which rate the lease's holder
    /// may already be using.
    pub(super) fn join_site(&mut self, uid: &str, held: HeldRate) {
        if let Some(lease) = self.leases.get(uid)
            && let Some(domain) = lease.target.as_ref().filter(|it| self.sites.has(it))
            && let Some(facts) = self.site_lease(lease)
        {
            let uid = &lease.key.uid;
            self.sites.join(domain, uid, facts, held, self.now);
        }
    }

    /// Adds the leases of a proxy that was observed for the first time. An earlier process has granted them.
    pub(super) fn join_restored_leases(&mut self, id: ProxyId) {
        let uids: Vec<_> = self
            .leases
            .on_proxy(id, None)
            .map(|(uid, _)| Arc::clone(uid))
            .collect();
        for uid in uids {
            let share = self.leases.get(&uid).and_then(|it| it.share_of_ceiling);
            self.join_site(&uid, HeldRate::restored(share));
        }
    }

    /// Lets the leases of a proxy join their sites again, because the proxy now counts for another exit.
    pub(super) fn rejoin_sites(&mut self, id: ProxyId) {
        let uids: Vec<_> = self
            .leases
            .on_proxy(id, None)
            .map(|(uid, _)| Arc::clone(uid))
            .collect();
        for uid in uids {
            self.rejoin_site(&uid, self.share_of_ceiling(&uid));
        }
    }

    pub(super) fn rejoin_site(&mut self, uid: &str, share: Option<Rate>) {
        if let Some(domain) = self.leases.get(uid).and_then(|it| it.target.as_ref()) {
            self.sites.leave(domain, uid, self.now);
        }
        self.join_site(uid, HeldRate::restored(share));
    }

    /// The lease's part of its site's ceiling: the highest rate that its holder may be using. It is `None` without a
    /// ceiling.
    pub(crate) fn share_of_ceiling(&self, uid: &str) -> Option<Rate> {
        let lease = self.leases.get(uid)?;
        if let Some(share) = self.sites.share_of_ceiling(lease.target.as_ref()?, uid) {
            return Some(share);
        }
        // After a start, a lease joins its site only when its proxy is known. Until then, the stored share applies.
        let stored = lease.share_of_ceiling?;
        self.site_lease(lease).is_none().then_some(stored)
    }

    pub(crate) fn pace(&mut self, uid: &str) -> Option<Pace> {
        let lease = self.leases.get(uid).filter(|lease| lease.keeps_pace)?;
        self.sites.pace(lease.target.as_ref()?, uid, self.now)
    }

    /// Counts the report of a holder, decides its next pace, and notes whether its exit works for the site.
    pub(crate) fn report_pace(
        &mut self,
        uid: &str,
        report: &PaceReport,
        refusal: Option<Refusal>,
    ) -> PaceOutcome {
        let Some(lease) = self.leases.get(uid) else {
            return PaceOutcome::default();
        };
        let Some(domain) = lease.target.clone() else {
            return PaceOutcome::default();
        };
        let uid = Arc::clone(&lease.key.uid);
        if refusal.is_some() {
            self.add_site(&domain);
        }
        let outcome = self.sites.report(&domain, &uid, report, refusal, self.now);
        if let Some(refusal) = refusal
            && let Some(key) = self.present_exit(&uid)
        {
            self.count_pause(&uid, &key, refusal);
        } else if report.successes > 0 && !report.unconfirmed {
            self.count_good_result(&uid, GoodResult::Page);
        }
        outcome
    }

    /// Pauses an exit for a refusal that a lease reports after it has rotated to another one.
    pub(crate) fn pause_left_exit(&mut self, uid: &str, exit: &str, refusal: Refusal) {
        let lease = self.leases.get(uid).filter(|lease| lease.crawl.is_some());
        let key = lease.and_then(|lease| {
            Some(ExitKey {
                namespace: Arc::clone(&lease.key.namespace),
                target: lease.target.clone()?,
                exit: exit.into(),
            })
        });
        if let Some(key) = key {
            self.add_site(&key.target);
            self.sites
                .pause_exit(&key.target, uid, exit, refusal, self.now);
            self.count_pause(uid, &key, refusal);
        }
    }

    /// Whether a new lease would get an exit that does not pause.
    pub(crate) fn has_unpaused_exit(&mut self, request: &LeaseRequest) -> bool {
        let lease = self.lease_facts(request);
        self.choose_unpaused(&lease).is_some()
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
        self.closed_pools.restore(key, &state.closed_pools);
        self.host_records.forget_site(key);
    }

    pub(crate) fn blocked_leases(&self) -> Vec<LeaseKey> {
        self.sites
            .blocked_leases()
            .filter_map(|uid| self.leases.get(uid))
            .filter(|lease| lease.committed && !lease.releasing)
            .map(|lease| lease.key.clone())
            .collect()
    }
}
