//! Answers the questions about a lease that names both a pool and a selector: whether the members
//! that the pool would add match it, and which members explain why it gets none.

use super::State;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::new_members::{NewMembers, Prospect};
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;

impl State {
    /// `new_members` is `None` if the pool was deleted.
    pub(crate) fn set_new_members(&mut self, pool: &PoolKey, new_members: Option<NewMembers>) {
        match new_members {
            Some(new_members) => self.new_members.insert(pool.clone(), new_members),
            None => self.new_members.remove(pool),
        };
    }

    /// Whether new members of the lease's pool would match its selector. They do if it has none.
    pub(super) fn prospect(&self, request: &LeaseRequest) -> Prospect {
        let (Candidates::Pool(pool), Some(selector)) = (&request.candidates, &request.selector)
        else {
            return Prospect::Match;
        };
        let members = self.proxies.members(pool).map(|member| member.info);
        let new_members = self.new_members.get(pool);
        new_members.map_or(Prospect::Unknown, |it| it.prospect(selector, members))
    }

    /// Whether no member matches the selector of a lease, and no new one would.
    pub(crate) fn matches_no_member(&mut self, request: &LeaseRequest) -> bool {
        self.prospect(request) == Prospect::NoMatch
            && self.proxies.size_of(&request.selected()) == 0
    }

    /// The proxies that a denial or a review is about. Members outside the selector are among them
    /// only if they are the cause: the session requires one of them, or no member will ever match.
    pub(super) fn explained_candidates(&mut self, request: &LeaseRequest) -> Vec<ProxyId> {
        let mut candidates = self.proxies.candidates(&request.selected());
        if candidates.is_empty() && self.prospect(request) == Prospect::NoMatch {
            return self.proxies.candidates(&request.candidates);
        }
        candidates.extend(self.required_outside_selector(request));
        candidates
    }

    /// The proxies whose exit the session of a lease requires, and that its selector excludes.
    pub(super) fn required_outside_selector(&mut self, request: &LeaseRequest) -> Vec<ProxyId> {
        if request.selector.is_none() || !self.requires_own_exit(request) {
            return Vec::new();
        }
        let selected = request.selected();
        let mut own = self.session_proxies(request).own;
        own.retain(|id| !self.proxies.is_candidate(&selected, *id));
        own
    }
}
