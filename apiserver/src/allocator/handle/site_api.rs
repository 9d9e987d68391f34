//! The allocator's methods for the pace of leases, and for `ProxySite` objects. A holder *keeps pace* if it follows
//! the rate that it is told, and *pauses* an exit after a refusal.

use aggregated_api::registry::CommitHook;
use aggregated_api::store::Revision;
use crawl_api::pace::{Pace, PaceReport, Rate};

use super::Allocator;
use crate::allocator::engine::State;
use crate::allocator::limits::sites::{PaceOutcome, Refusal, SiteKey, SiteLimits, SiteState};
use crate::allocator::model::constraints::LeaseConstraints;
use crate::allocator::model::lease::LeaseKey;
use crate::allocator::model::request::LeaseRequest;

impl Allocator {
    /// The pace that a lease was last given. If it has had none and its site has a limit, it gets its first one.
    pub fn pace(&self, lease_uid: &str) -> Option<Pace> {
        self.0.update(|state| state.pace(lease_uid))
    }

    /// The share of its site's ceiling that a lease may be using. The caller must store this in the lease's status
    /// before it tells the holder a new pace, so that a restarted server knows the share.
    pub(crate) fn share_of_ceiling(&self, lease_uid: &str) -> Option<Rate> {
        self.0.read().share_of_ceiling(lease_uid)
    }

    /// Counts the report of a holder that keeps pace, and decides its next pace.
    pub fn report_pace(
        &self,
        lease_uid: &str,
        report: &PaceReport,
        refusal: Option<Refusal>,
    ) -> PaceOutcome {
        let outcome = self
            .0
            .update(|state| state.report_pace(lease_uid, report, refusal));
        if refusal.is_some() {
            self.0.notifiers.sites.notify_one();
        }
        outcome
    }

    /// Counts the refusal of an exit that a rotating lease has left since.
    pub(crate) fn pause_left_exit(&self, lease_uid: &str, exit: &str, refusal: Refusal) {
        self.0
            .update(|state| state.pause_left_exit(lease_uid, exit, refusal));
        self.0.notifiers.sites.notify_one();
    }

    /// Whether a lease could get another exit that does not pause for its site.
    pub(crate) fn has_unpaused_exit(&self, constraints: &LeaseConstraints) -> bool {
        let request = LeaseRequest {
            session: None,
            ..LeaseRequest::of(constraints)
        };
        self.0.update(|state| state.has_unpaused_exit(&request))
    }

    /// Adds a `ProxySite` that was read at start.
    pub fn restore_site(&self, key: &SiteKey, limits: SiteLimits, stored: &SiteState) {
        let serial = self.0.clock.now().as_microsecond();
        self.0.update(|state| {
            state.sites_mut().set_serial_floor(serial);
            state.restore_site(key, limits, stored);
        });
    }

    /// Returns the hook that applies a user's write of a `ProxySite` when it is committed. `limits` is `None` for a
    /// deletion.
    pub(crate) fn write_site(&self, key: SiteKey, limits: Option<SiteLimits>) -> PendingSite {
        PendingSite {
            allocator: self.clone(),
            key,
            limits,
        }
    }

    /// Takes the keys of the `ProxySite` objects that users have written. The caller must read their spec again.
    pub(crate) fn take_written_sites(&self) -> Vec<SiteKey> {
        let written = self.0.update(|state| state.sites_mut().take_written());
        written.into_iter().collect()
    }

    /// Asks the controller to read the spec of a `ProxySite` again.
    pub(crate) fn retry_site(&self, key: SiteKey) {
        self.0.update(|state| state.sites_mut().mark_written(key));
        self.0.notifiers.sites.notify_one();
    }

    /// Sets the limits that were read again, unless the object was written meanwhile.
    pub fn observe_site(&self, key: &SiteKey, limits: SiteLimits) {
        self.0.update(|state| {
            if !state.sites().is_written(key) {
                state.set_site_limits(key, limits);
            }
        });
    }

    /// Forgets the sites that have no limit any more, and returns the state of the others.
    pub fn site_states(&self) -> Vec<(SiteKey, SiteState)> {
        self.0.update(State::site_states)
    }

    /// Whether a ceiling applies to the leases of `namespace` on proxies of `proxy_namespace`.
    pub(crate) fn has_ceiling(&self, domain: &str, namespace: &str, proxy_namespace: &str) -> bool {
        let state = self.0.read();
        let mut limits = state.sites().limits(domain, namespace, proxy_namespace);
        limits.any(SiteLimits::has_ceiling)
    }

    /// The domains for which a ceiling or a block applies to these leases.
    pub(crate) fn limited_sites(&self, namespace: &str, proxy_namespace: &str) -> Vec<String> {
        self.0.read().sites().limited(namespace, proxy_namespace)
    }

    pub(crate) fn leases_of_blocked_sites(&self) -> Vec<LeaseKey> {
        self.0.read().blocked_leases()
    }
}

/// A write of a `ProxySite` whose transaction has not finished.
pub(crate) struct PendingSite {
    allocator: Allocator,
    key: SiteKey,
    limits: Option<SiteLimits>,
}

impl CommitHook for PendingSite {
    fn committed(self: Box<Self>, _: Revision) {
        self.allocator.0.update(|state| {
            state.sites_mut().mark_written(self.key.clone());
            if let Some(limits) = self.limits {
                state.set_site_limits(&self.key, limits);
            } else {
                state.restore_site(&self.key, SiteLimits::default(), &SiteState::default());
                state.forget_bad_exits(&self.key);
            }
        });
    }
}

impl Drop for PendingSite {
    fn drop(&mut self) {
        // The store may have committed a write whose response was lost, and two writes may finish in any order.
        self.allocator.retry_site(self.key.clone());
    }
}
