//! Remembers whether each host has recently worked for a namespace, and what has failed since. Times are seconds of the
//! monotonic clock.
//!
//! The server uses this to tell a failing host from a failing proxy. The *owner* of a failure is the one that is at
//! fault.

use std::collections::HashMap;
use std::sync::Arc;

use crawl_api::lease_report::{Failure, FailureOwner};
use crawl_api::target;

use super::sites::SiteKey;

/// The seconds for which a success or a failure is remembered.
pub(crate) const MEMORY_SECONDS: f64 = 600.0;
/// The seconds after a failure of a host in which [`HostNews::PagesAndRefusals`] does not clear that failure. It may be
/// the last report of a crawler that has stopped because of the failure.
pub(crate) const LAST_COUNTS_SECONDS: f64 = 30.0;
/// The most records of a namespace. When it is reached, the older half is forgotten.
const MAX_RECORDS: usize = 5000;

/// What a holder has reported about the requests to a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostNews {
    /// Somebody has seen a good response.
    Page,
    /// A report has more good responses than refusals, but does not say which came last.
    PagesAndRefusals,
    /// Responses have come through the proxy, but nobody knows whether they were good.
    Unconfirmed,
    /// Requests through the proxy with this uid keep failing.
    Failure(Failure, Arc<str>),
}

/// A failure that no page has followed.
#[derive(Clone, Debug, PartialEq)]
pub struct LastFailure {
    pub failure: Failure,
    pub proxy_uid: Arc<str>,
    pub at: f64,
}

#[derive(Debug, Default)]
struct Record {
    last_report: f64,
    last_page: Option<f64>,
    /// The last page or unconfirmed response. A failure of the host erases it.
    last_success: Option<f64>,
    /// The latest failure of each owner.
    failures: Vec<LastFailure>,
}

impl Record {
    fn observe(&mut self, news: HostNews, now: f64) {
        self.last_report = now;
        let has_just_failed = self
            .failures
            .iter()
            .any(|it| it.failure.owner == FailureOwner::Host && now < it.at + LAST_COUNTS_SECONDS);
        match news {
            HostNews::PagesAndRefusals if has_just_failed => self.last_page = Some(now),
            HostNews::Page | HostNews::PagesAndRefusals => {
                self.last_page = Some(now);
                self.last_success = Some(now);
                self.failures = Vec::new();
            },
            HostNews::Unconfirmed => {
                self.last_success = Some(now);
                self.forget_failure(FailureOwner::Proxy);
            },
            HostNews::Failure(failure, proxy_uid) => {
                if failure.owner == FailureOwner::Host {
                    self.last_success = None;
                }
                self.forget_failure(failure.owner);
                // `push` alone would make room for four.
                self.failures.reserve_exact(1);
                self.failures.push(LastFailure {
                    failure,
                    proxy_uid,
                    at: now,
                });
            },
        }
    }

    fn forget_failure(&mut self, owner: FailureOwner) {
        self.failures.retain(|it| it.failure.owner != owner);
    }
}

/// The records by namespace, and then by the host in the target of the leases.
#[derive(Debug, Default)]
pub(crate) struct HostRecords(HashMap<Arc<str>, HashMap<Arc<str>, Record>>);

impl HostRecords {
    pub(crate) fn observe(&mut self, namespace: &Arc<str>, host: &str, news: HostNews, now: f64) {
        if !self.0.contains_key(namespace) {
            self.forget_old(now);
        }
        let records = self.0.entry(Arc::clone(namespace)).or_default();
        if records.len() >= MAX_RECORDS {
            let mut newest_first: Vec<_> = records.drain().collect();
            newest_first.sort_by(|(_, a), (_, b)| b.last_report.total_cmp(&a.last_report));
            records.extend(newest_first.into_iter().take(MAX_RECORDS / 2));
        }
        records.entry(host.into()).or_default().observe(news, now);
    }

    /// Whether the host has recently served a page, even if it fails now.
    pub(crate) fn has_worked(&self, namespace: &str, host: &str, now: f64) -> bool {
        let last_page = self.get(namespace, host).and_then(|it| it.last_page);
        last_page.is_some_and(|at| is_recent(at, now))
    }

    /// The time of its last success, if that is recent and the host has not been reported as failing since.
    pub(crate) fn last_success(&self, namespace: &str, host: &str, now: f64) -> Option<f64> {
        let last_success = self.get(namespace, host)?.last_success;
        last_success.filter(|at| is_recent(*at, now))
    }

    /// Whether a lease that may have served `host` has recently had a success, even if it fails now.
    pub(crate) fn has_any_success(&self, namespace: &str, host: &str, now: f64) -> bool {
        let records = self.0.get(namespace).into_iter().flatten();
        records
            .filter(|(lease_host, _)| target::may_concern(lease_host, host))
            .filter_map(|(_, record)| record.last_success.or(record.last_page))
            .any(|at| is_recent(at, now))
    }

    fn get(&self, namespace: &str, host: &str) -> Option<&Record> {
        self.0.get(namespace)?.get(host)
    }

    pub(crate) fn namespaces(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.keys()
    }

    /// The recent failures of one owner that a namespace has reported.
    pub(crate) fn failures(
        &self,
        namespace: &str,
        owner: FailureOwner,
        now: f64,
    ) -> impl Iterator<Item = &LastFailure> {
        let records = self.0.get(namespace).into_iter().flat_map(HashMap::values);
        let failures = records.flat_map(|record| &record.failures);
        failures.filter(move |it| it.failure.owner == owner && is_recent(it.at, now))
    }

    pub(crate) fn forget_namespace(&mut self, namespace: &str) {
        self.0.remove(namespace);
    }

    pub(crate) fn forget_site(&mut self, site: &SiteKey) {
        if let Some(records) = self.0.get_mut(&site.namespace) {
            records.retain(|host, _| target::domain_of(host) != &*site.domain);
        }
    }

    pub(crate) fn forget_old(&mut self, now: f64) {
        self.0.retain(|_, records| {
            records.retain(|_, record| is_recent(record.last_report, now));
            !records.is_empty()
        });
    }
}

fn is_recent(at: f64, now: f64) -> bool {
    now < at + MEMORY_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broad_crawl_needs_bounded_memory_and_displaces_no_other_namespace() {
        let mut records = HostRecords::default();
        records.observe(&"quiet".into(), "shop.example", HostNews::Page, 0.0);
        for number in 0..20_000 {
            let now = f64::from(number) / 100.0;
            records.observe(&"broad".into(), &number.to_string(), HostNews::Page, now);
        }
        assert!(records.0["broad"].len() <= MAX_RECORDS);
        assert!(records.has_worked("broad", "19999", 200.0));
        assert!(records.has_worked("quiet", "shop.example", 200.0));
        records.forget_old(200.0 + MEMORY_SECONDS);
        assert!(records.0.is_empty());
    }
}
