//! Sums up the active and the unserved leases of a pool by site, because `maxLeasesPerTarget` and cooldowns limit each
//! site on its own.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::numbers::UnservedLeases;
use super::unserved::{EqualLeases, Field};
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::model::constraints::SessionKey;
use crate::allocator::rules::limits_leases_per_target;

/// The leases that are wanted, by registrable domain; those without a target under `None`.
#[derive(Clone, Default)]
pub(super) struct WantedSites {
    pub(super) by_target: HashMap<Option<Arc<str>>, WantedSite>,
    /// Whether `maxLeasesPerTarget` would limit the leases that have no proxy yet. It would not in a pool of gateways.
    pub(super) limits_new_leases: bool,
}

/// The leases that are wanted for one site.
#[derive(Clone, Default)]
pub(super) struct WantedSite {
    pub(super) leases: usize,
    /// The number that counts against `maxLeasesPerTarget`. Each lease is one visitor, except that a session counts once
    /// for each of its exits, and once for all its leases that have no exit yet.
    pub(super) visitors: usize,
    sessions: HashSet<(Arc<SessionKey>, Option<Arc<str>>)>,
    pub(super) namespaces: HashSet<Arc<str>>,
    /// Proxies that are in cooldown for this site, but not for all.
    pub(super) in_cooldown: usize,
    /// The parts of `leases` and `visitors` that crawls have beyond their need.
    extra_leases: usize,
    extra_visitors: usize,
}

impl WantedSite {
    fn add(&mut self, namespace: &Arc<str>, leases: usize) {
        self.leases += leases;
        self.namespaces.insert(Arc::clone(namespace));
    }

    fn add_visitors(
        &mut self,
        session: Option<Arc<SessionKey>>,
        exit: Option<&Arc<str>>,
        leases: usize,
    ) {
        let Some(session) = session else {
            self.visitors += leases;
            return;
        };
        let is_new_visitor = self.sessions.insert((session, exit.cloned()));
        if is_new_visitor {
            self.visitors += 1;
        }
    }
}

impl WantedSites {
    /// Adds a lease that has this proxy, or for which it is reserved.
    pub(super) fn add_active(
        &mut self,
        target: Option<&Arc<str>>,
        namespace: &Arc<str>,
        session: Option<Arc<SessionKey>>,
        proxy: &TrackedProxy,
        is_extra: bool,
    ) {
        let site = self.by_target.entry(target.cloned()).or_default();
        let visitors_before = site.visitors;
        site.add(namespace, 1);
        if proxy.info().is_none_or(limits_leases_per_target) {
            site.add_visitors(session, Some(proxy.exit()), 1);
        }
        if is_extra {
            site.extra_leases += 1;
            site.extra_visitors += site.visitors - visitors_before;
        }
    }

    /// Subtracts the extra leases of crawls, and returns their number. It may be called only once.
    pub(super) fn remove_extras(&mut self) -> usize {
        let before = self.leases();
        for site in self.by_target.values_mut() {
            site.leases -= site.extra_leases;
            site.visitors -= site.extra_visitors;
        }
        before - self.leases()
    }

    /// Adds the groups for which `field_of` names a field, and counts them.
    pub(super) fn add_unserved<'a>(
        &mut self,
        groups: &[EqualLeases<'a>],
        field_of: fn(&EqualLeases<'a>) -> Option<Field>,
    ) -> UnservedLeases {
        let add = |sites: &mut Self, field| {
            let mut leases = 0;
            for group in groups.iter().filter(|group| field_of(group) == Some(field)) {
                let request = group.request;
                let site = sites.by_target.entry(request.target.clone()).or_default();
                site.add(&request.namespace, group.leases);
                if sites.limits_new_leases {
                    site.add_visitors(request.session_key(), None, group.leases);
                }
                leases += group.leases;
            }
            leases
        };
        let waiting = add(self, Field::Waiting);
        let denied = add(self, Field::Denied);
        // This must be read before the leases that were denied for a cooldown are added.
        let largest_target_wanted = self.most_visitors();
        let denied_in_cooldown = add(self, Field::DeniedInCooldown);
        UnservedLeases {
            waiting,
            denied,
            denied_in_cooldown,
            largest_target_wanted,
            largest_target_wanted_with_cooldown: self.most_visitors(),
        }
    }

    pub(super) fn leases(&self) -> usize {
        self.by_target.values().map(|site| site.leases).sum()
    }

    /// The sites, without the entry for the leases that have no target.
    pub(super) fn named(&self) -> impl Iterator<Item = &WantedSite> {
        self.by_target
            .iter()
            .filter_map(|(target, site)| target.is_some().then_some(site))
    }

    fn most_visitors(&self) -> usize {
        self.named().map(|site| site.visitors).max().unwrap_or(0)
    }
}
