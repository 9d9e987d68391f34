//! Says how many *extra* leases a crawl may have: those beyond its need, which it gives up when others wait.
//!
//! A *crawl* is the set of leases that one process rotates through a pool for one site.

use super::State;
use crate::allocator::limits::sites::RefusalState;
use crate::allocator::model::lease::TrackedLease;
use crate::allocator::model::request::LeaseRequest;

/// The highest number of free exits that is reported to a crawl.
const MAX_FREE_EXITS: usize = 16;

impl State {
    /// How many extra leases the crawl of a lease could take now. Bad exits count as free, because a crawl takes
    /// extra leases only when a rate limit slows it down.
    pub(crate) fn free_exits(&mut self, uid: &str, request: &LeaseRequest) -> usize {
        let facts = self.lease_facts(request);
        let room = self
            .leases
            .get(uid)
            .and_then(|lease| self.room_for_extras(lease));
        let most = room.unwrap_or(0).min(MAX_FREE_EXITS);
        // First come the refused exits that are due for another request, and then unused ones that the site accepts.
        let due = self
            .due_exits(request)
            .into_iter()
            .filter_map(|exit| self.proxies.choose_with_exit(&facts, &exit))
            .take(most)
            .count();
        let domain = request.target.as_deref().unwrap_or_default();
        let refusal_state = self
            .sites
            .refusal_states(&request.namespace, domain, self.now);
        due + self.proxies.count_wanted(&facts, most - due, |it| {
            it.is_rotatable && it.leases == 0 && refusal_state(it.exit) == RefusalState::Open
        })
    }

    /// How many extra leases the quotas have room for. It is `None` if there are too many already.
    pub(super) fn room_for_extras(&self, lease: &TrackedLease) -> Option<usize> {
        let namespace = &lease.key.namespace;
        let of_pod = lease
            .pod_uid
            .as_ref()
            .map(|pod| self.leases.number_of_pod(pod));
        self.quotas
            .room_for_extras(namespace, self.leases.number_in(namespace), of_pod)
    }
}
