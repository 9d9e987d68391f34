//! Counts the memory of each namespace's sites, and forgets learned ones. Times are seconds of the
//! monotonic clock.

use std::sync::Arc;

use super::scope::{SiteLimits, SiteState};
use super::{SiteKey, Sites, domain_key};

/// The bytes up to which a namespace keeps the sites that its leases are crawling. Without their
/// rates and pauses, these leases would run into the same refusals again.
const KEPT_BYTES: usize = 4 << 20;

impl Sites {
    /// The estimated memory of what a namespace has set and learned, in bytes.
    pub(crate) fn memory(&self, namespace: &str) -> usize {
        self.memory.get(Some(namespace))
    }

    /// Updates the memory of a namespace after its scope in a site has changed.
    pub(super) fn count_memory(&mut self, domain: &str, namespace: &Arc<str>) {
        let site = self.by_domain.get_mut(&*domain_key(domain));
        if let Some(scope) = site.and_then(|site| site.scopes.get_mut(namespace)) {
            self.memory.subtract(namespace, scope.counted_bytes);
            scope.counted_bytes = scope.memory(domain);
            self.memory.add(namespace, scope.counted_bytes);
        }
    }

    /// The learned sites that a namespace may lose, with the time of their last use and their bytes.
    pub(crate) fn last_uses(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = (f64, SiteKey, usize)> + use<> {
        let mut crawled = Vec::new();
        let mut unused = Vec::new();
        for (domain, site) in &self.by_domain {
            let Some((namespace, scope)) = site.scopes.get_key_value(namespace) else {
                continue;
            };
            if scope.hosts.is_empty() {
                continue;
            }
            let key = SiteKey {
                namespace: Arc::clone(namespace),
                domain: Arc::clone(domain),
            };
            let last_use = (scope.used_at, key, scope.counted_bytes);
            if site.leases().any(|(_, it)| it.namespace == *namespace) {
                crawled.push(last_use);
            } else {
                unused.push(last_use);
            }
        }
        crawled.sort_by(|(first, ..), (second, ..)| second.total_cmp(first));
        let mut kept = 0;
        let beyond_kept = crawled.into_iter().skip_while(move |(_, _, bytes)| {
            kept += bytes;
            kept <= KEPT_BYTES
        });
        unused.into_iter().chain(beyond_kept)
    }

    /// Forgets what a namespace has learned about a site. The limits that it has set stay.
    pub(crate) fn forget_learned(&mut self, key: &SiteKey) {
        let Some(site) = self.by_domain.get_mut(&key.domain) else {
            return;
        };
        if let Some(number) = self.learning.get_mut(&key.namespace) {
            *number = number.saturating_sub(1);
        }
        let scope = site.scope(&key.namespace);
        if scope.limits == SiteLimits::default() {
            self.memory.subtract(&key.namespace, scope.counted_bytes);
            site.scopes.remove(&key.namespace);
        } else {
            let now = scope.used_at;
            scope.restore(&SiteState::default(), now);
            self.count_memory(&key.domain, &key.namespace);
        }
    }
}
