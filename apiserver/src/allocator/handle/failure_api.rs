//! The allocator's methods for failed requests, which a holder blames either on the proxy or on the host, and for the
//! successes between them.

use std::sync::Arc;

use super::Allocator;
use crate::allocator::limits::bad_exits::BadResult;
use crate::allocator::limits::host_records::{HostNews, LastFailure};

impl Allocator {
    /// Counts what a lease of this namespace has reported. `host` is the one in the target of the lease.
    pub(crate) fn observe_host(&self, namespace: &Arc<str>, host: &str, news: HostNews) {
        let is_failure = matches!(news, HostNews::Failure(..));
        self.0
            .update(|state| state.observe_host(namespace, host, news));
        if is_failure {
            self.0.notifiers.sites.notify_one();
        }
    }

    /// Whether the host of this lease has recently served a page to its namespace.
    pub(crate) fn host_has_worked(&self, lease_uid: &str) -> bool {
        self.0.update(|state| {
            let lease = state.leases().get(lease_uid);
            lease.is_some_and(|lease| state.host_has_worked(lease))
        })
    }

    /// The failures of proxies that a namespace has reported for the site of `host`, or for any site.
    pub(crate) fn proxy_failures(&self, namespace: &str, host: Option<&str>) -> Vec<LastFailure> {
        self.0.update(|state| state.proxy_failures(namespace, host))
    }

    /// The failure that a namespace has reported for `host`. Unless that host works, its subdomains count too.
    pub(crate) fn host_failure(&self, namespace: &str, host: &str) -> Option<LastFailure> {
        self.0.update(|state| state.host_failure(namespace, host))
    }

    /// Whether a namespace has recently had a success with `host`. It is `None` if no lease would have reported one.
    pub(crate) fn has_any_success(&self, namespace: &str, host: &str) -> Option<bool> {
        self.0
            .update(|state| state.has_any_success(namespace, host))
    }

    /// Marks the exit of a lease as bad before the lease leaves it. The exit is then chosen last for that site.
    pub(crate) fn count_bad_result(&self, lease_uid: &str, result: BadResult) {
        self.0
            .update(|state| state.count_bad_result(lease_uid, result));
    }

    /// Counts a page that has come through this proxy of the lease, so that its exit is no longer chosen last.
    pub(crate) fn count_page(&self, lease_uid: &str, proxy_uid: &str) {
        self.0
            .update(|state| state.count_page(lease_uid, proxy_uid));
    }
}
