//! Finds the proxies that have the exit of a sticky session, or a substitute in the same country. It also counts the
//! sessions that *remember* each exit, because other leases avoid such exits.

use std::sync::Arc;

use crawl_api::cooldown::exits_covering;

use super::ProxyIndex;
use crate::allocator::index::candidate_group::CandidateGroup;
use crate::allocator::index::tracked_proxy::{GroupId, TrackedProxy};
use crate::allocator::limits::sessions::SessionExit;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::counts::Change;
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo, UNKNOWN_EXIT, exit_id};
use crate::allocator::rules::LeaseFacts;

/// How many free proxies are searched for one in the same country.
const MAX_SEARCHED: usize = 256;

impl ProxyIndex {
    /// The least loaded of these proxies that the rules allow.
    pub(crate) fn choose_among(
        &self,
        lease: &LeaseFacts<'_>,
        proxies: &[ProxyId],
    ) -> Option<ProxyId> {
        let free = proxies.iter().filter_map(|id| {
            let proxy = self.get(*id).filter(|proxy| !proxy.needs_resync())?;
            self.check(lease, *id).ok()?;
            Some((proxy.usage.used_slots(), *id))
        });
        free.min().map(|(_, id)| id)
    }

    /// All proxies that a lease accepts and that have this exit.
    pub(crate) fn candidates_with_exit(
        &mut self,
        exit: &SessionExit,
        candidates: &Candidates,
    ) -> Vec<ProxyId> {
        let group = self.group_id(candidates);
        self.members_with_exit(exit, group)
    }

    /// The members of a group that have this exit. While an exit IP is unknown, the same proxy counts as the same
    /// exit.
    pub(super) fn members_with_exit(&self, exit: &SessionExit, group: GroupId) -> Vec<ProxyId> {
        let same_proxy = self.id(&exit.proxy_uid).filter(|id| {
            // The exit IP was unknown, or is unknown now.
            let present_exit = self.get(*id).map(|proxy| &proxy.exit);
            exit.exit.starts_with(UNKNOWN_EXIT)
                || present_exit.is_some_and(|it| it.starts_with(UNKNOWN_EXIT))
        });
        let mut proxies: Vec<_> = self
            .limits
            .proxies_within(&exit.exit)
            .chain(same_proxy)
            .collect();
        proxies.sort_unstable();
        proxies.dedup();
        proxies.retain(|id| {
            self.get(*id)
                .is_some_and(|proxy| proxy.groups.contains(&group))
        });
        proxies
    }

    /// One of the best free proxies in a country. Its latest result for the target must not be bad, and no session
    /// may remember its exit for the target.
    pub(crate) fn choose_in_country(
        &mut self,
        lease: &LeaseFacts<'_>,
        country: &str,
    ) -> Option<ProxyId> {
        let request = lease.request;
        let (group, class) = self.prepare_choice(request);
        self.add_class_ranking(group, &class);
        let group: &CandidateGroup = self.groups.get(&group)?;
        let target = class.target.as_deref();
        let ranking = group.ranking(&class);
        let free = ranking.unwrap_or(&group.free).iter(request.schemes);
        let mut proxies = free.take(MAX_SEARCHED).filter_map(|rank| {
            let proxy = self.proxies.get(&rank.proxy)?;
            Some((rank.proxy, proxy))
        });
        let found = proxies.find(|(id, proxy)| {
            let info = proxy.info.as_ref();
            let is_in_country = info.and_then(ProxyInfo::country) == Some(country);
            let is_good = || {
                proxy.sessions_for(target) == 0
                    && self.candidate(request, *id).is_some_and(|it| !it.is_bad)
            };
            is_in_country && is_good() && self.check(lease, *id).is_ok()
        });
        found.map(|(id, _)| id)
    }

    /// Whether a session remembers the address of a proxy, or has used the proxy while its address was unknown.
    pub(crate) fn has_sessions(&self, proxy: &TrackedProxy) -> bool {
        let is_remembered = |exit: &str| self.session_targets.get(exit).is_some();
        is_remembered(proxy.address()) || is_remembered(&exit_id(None, proxy.uid()))
    }

    /// Changes the number of sessions that remember an address for a target. They also count for its /64, so that other
    /// sessions avoid it in pools for which that is one exit.
    pub(crate) fn count_session(&mut self, address: &str, target: &Arc<str>, change: Change) {
        for exit in exits_covering(address) {
            self.count_session_of_exit(&exit.into(), target, change);
        }
    }

    fn count_session_of_exit(&mut self, exit: &Arc<str>, target: &Arc<str>, change: Change) {
        self.session_targets
            .change(exit, |targets| change(targets, target, 1));
        for id in self.limits.exits.proxies(exit) {
            let Some(proxy) = self.proxies.get_mut(&id) else {
                continue;
            };
            change(&mut proxy.sessions, target, 1);
            for group in &proxy.groups {
                if let Some(group) = self.groups.get_mut(group) {
                    change(&mut group.sessions, target, 1);
                }
            }
        }
        self.update_ranks_of_exit(exit, target, None);
    }
}
