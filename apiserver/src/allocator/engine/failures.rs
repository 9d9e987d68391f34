//! Answers questions about the failures that holders have reported: whether a host works, and which hosts and proxies
//! fail. Each failure is blamed on its *owner*, which is either the proxy or the host.

use std::collections::HashMap;
use std::sync::Arc;

use crawl_api::lease_report::FailureOwner;
use crawl_api::target;

use super::State;
use crate::allocator::limits::host_records::{HostNews, LastFailure};
use crate::allocator::limits::sites::SiteKey;
use crate::allocator::model::constraints::CrawlKey;
use crate::allocator::model::lease::TrackedLease;

impl State {
    pub(crate) fn observe_host(&mut self, namespace: &Arc<str>, host: &str, news: HostNews) {
        let now = self.now.as_secs_f64();
        self.host_records.observe(namespace, host, news, now);
    }

    pub(crate) fn host_has_worked(&self, lease: &TrackedLease) -> bool {
        let namespace = &lease.key.namespace;
        let now = self.now.as_secs_f64();
        let host = lease.host.as_ref();
        host.is_some_and(|host| self.host_records.has_worked(namespace, host, now))
    }

    /// How many leases of a crawl (the leases that one process rotates for a site) may make a pool grow. A crawl asks
    /// for further leases before it knows that its host is dead or closed, so they count only while the host is known
    /// to work.
    pub(super) fn needed_leases(&self, crawl: &CrawlKey, host: Option<&str>) -> usize {
        // Only a crawl that keeps a pace reports its successes.
        let Some(host) = host.filter(|_| crawl.keeps_pace) else {
            return crawl.needed_leases;
        };
        let namespace = &crawl.namespace;
        let now = self.now.as_secs_f64();
        let Some(last_success) = self.host_records.last_success(namespace, host, now) else {
            return 1;
        };
        if self
            .sites
            .refuses_every_exit(namespace, host, last_success, now)
        {
            return 1;
        }
        crawl.needed_leases
    }

    /// The failing hosts of each site, ordered by name.
    pub(super) fn failing_hosts(&mut self) -> HashMap<SiteKey, Vec<LastFailure>> {
        let now = self.now.as_secs_f64();
        self.host_records.forget_old(now);
        let mut by_site: HashMap<_, Vec<_>> = HashMap::new();
        for namespace in self.host_records.namespaces() {
            for last in self
                .host_records
                .failures(namespace, FailureOwner::Host, now)
            {
                let site = SiteKey {
                    namespace: Arc::clone(namespace),
                    domain: target::domain_of(&last.failure.host).into(),
                };
                by_site.entry(site).or_default().push(last.clone());
            }
        }
        for hosts in by_site.values_mut() {
            hosts.sort_by(|a, b| a.failure.host.cmp(&b.failure.host));
            hosts.dedup_by(|a, b| a.failure.host == b.failure.host);
            hosts.truncate(crawl_api::pace::MAX_HOSTS);
        }
        by_site
    }

    /// The failures of proxies that a namespace has reported for the site of `host`, or for any site.
    pub(crate) fn proxy_failures(&self, namespace: &str, host: Option<&str>) -> Vec<LastFailure> {
        let site = host.map(target::domain_of);
        let now = self.now.as_secs_f64();
        self.host_records
            .failures(namespace, FailureOwner::Proxy, now)
            .filter(|it| site.is_none_or(|site| site == target::domain_of(&it.failure.host)))
            .cloned()
            .collect()
    }

    /// The failure that a namespace has reported for `host`. Unless that host works, its subdomains count too.
    pub(crate) fn host_failure(&self, namespace: &str, host: &str) -> Option<LastFailure> {
        let records = &self.host_records;
        let now = self.now.as_secs_f64();
        let works = records.last_success(namespace, host, now).is_some();
        let is_of_host = |last: &LastFailure| last.failure.host == host;
        records
            .failures(namespace, FailureOwner::Host, now)
            .filter(|it| is_of_host(it) || (!works && target::is_within(&it.failure.host, host)))
            // A failure of the host itself wins over those of its subdomains, and then the latest one.
            .max_by(|a, b| is_of_host(a).cmp(&is_of_host(b)).then(a.at.total_cmp(&b.at)))
            .cloned()
    }

    /// Whether a namespace has recently had a success with `host`. It is `None` if no lease would have reported one.
    pub(crate) fn has_any_success(&self, namespace: &str, host: &str) -> Option<bool> {
        let now = self.now.as_secs_f64();
        let has_success = self.host_records.has_any_success(namespace, host, now);
        let would_report = |lease: &TrackedLease| {
            let is_for_host = lease
                .host
                .as_ref()
                .is_some_and(|lease_host| target::may_concern(lease_host, host));
            let sends_reports = lease.keeps_pace && lease.proxy.is_some();
            is_for_host && sends_reports && *lease.key.namespace == *namespace
        };
        let mut leases = self.leases.for_target(target::domain_of(host));
        (has_success || leases.any(would_report)).then_some(has_success)
    }
}
