//! Counts the exits that are free for a target, which decides whether other namespaces can still get their fair share.

use std::collections::HashSet;

use super::ProxyIndex;
use crate::allocator::index::candidate_group::MAX_SKIPPED;
use crate::allocator::index::tracked_proxy::GroupId;
use crate::allocator::model::constraints::SchemeSet;
use crate::allocator::model::proxy_info::ProxyInfo;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::LeaseClass;

/// The most proxies among which free exits are counted.
const MAX_COUNTED: usize = 1024;

impl ProxyIndex {
    /// How many exits can be leased for a target. It returns `enough` if there are more, or if a gateway is free,
    /// whose leases share no exit.
    pub(super) fn free_exits(&mut self, request: &LeaseRequest, enough: usize) -> usize {
        let id = self.group_id(&request.candidates);
        // The count is the same for all namespaces and kinds of leases, so only the target stays in the class.
        let class = LeaseClass {
            namespace: None,
            has_session: false,
            spreads: false,
            bad_exits_of: None,
            ..self.class_of(id, request)
        };
        let key = (id, class.clone());
        if let Some(free) = self.free_exits.get(&key) {
            return *free;
        }
        if let Some(group) = self.groups.get_mut(&id) {
            group.mark_used(&class, self.group_lookups);
        }
        let (free, inspected) = self.count_free_exits(id, &class, enough);
        self.inspected += inspected;
        // After a long search, the class gets a ranking that has only the proxies that can serve it.
        if inspected > free + MAX_SKIPPED {
            self.add_class_ranking(id, &class);
        }
        self.free_exits.insert(key, free);
        free
    }

    /// Returns the number of free exits, and how many proxies it has looked at. After [`MAX_COUNTED`] proxies, it
    /// assumes that there are `enough` exits.
    fn count_free_exits(&self, id: GroupId, class: &LeaseClass, enough: usize) -> (usize, usize) {
        let Some(group) = self.groups.get(&id) else {
            return (0, 0);
        };
        let ranking = group.ranking(class).unwrap_or(&group.free);
        let mut exits = HashSet::new();
        let mut inspected = 0;
        for rank in ranking.iter(SchemeSet::ALL) {
            inspected += 1;
            let mut is_gateway = false;
            if let Some(proxy) = self.get(rank.proxy)
                && self.limits.may_serve(class, rank.proxy, proxy)
            {
                exits.insert(&proxy.exit);
                is_gateway = proxy.info().is_some_and(ProxyInfo::is_gateway);
            }
            if is_gateway || exits.len() >= enough || inspected >= MAX_COUNTED {
                return (enough, inspected);
            }
        }
        (exits.len(), inspected)
    }
}
