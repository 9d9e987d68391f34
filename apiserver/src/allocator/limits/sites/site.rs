//! One site with a limit, and the leases that it has. Times are seconds of the monotonic clock.
//!
//! This file adds, moves and removes leases, and forgets what is old. A *holder* is the state of one lease, a *scope*
//! is what one namespace has set or learned for the site, and a *division* holds the shares of one ceiling.
//!
//! Other modules add one job each to [`Site`]: `reports` counts what a holder reports, `paces` and `report_interval`
//! compute the answer, `ceilings` keeps the divisions, and `status` sums the site up.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::holder::{Holder, SiteLease};
use super::host::{EXIT_MEMORY, Host};
use super::scope::{Scope, SiteLimits, SiteState};
use super::shares::{Demand, Division, HeldRate};

/// Up to this number of leases, the divisions are computed anew for each pace. A site with more leases caches them.
pub(super) const FEW_HOLDERS: usize = 128;
/// The table of holders shrinks when it has room for more than this multiple of them.
const SPARSE_FACTOR: usize = 8;
/// The seconds between two reports of an idle holder.
pub(super) const REPORT_RARELY: f64 = 10.0;

#[derive(Debug, Default)]
pub(super) struct Site {
    /// By namespace. They are boxed, because the map has room for eleven from the start.
    pub(super) scopes: BTreeMap<Arc<str>, Box<Scope>>,
    /// By the uid of the lease.
    pub(super) holders: HashMap<Arc<str>, Holder>,
    /// The uids of the leases that follow the rate they are told, by their exit.
    on_exit: HashMap<Arc<str>, Vec<Arc<str>>>,
    /// When the last request may have started on each exit that a lease has left. The next lease on that exit
    /// waits until its rate allows another request.
    pub(super) left_at: HashMap<Arc<str>, f64>,
    /// By the namespace of the ceiling. They contain the claim of each holder, so every change of a holder must stand
    /// between [`Self::remove_claim`] and [`Self::add_claim`].
    pub(super) divisions: HashMap<Arc<str>, Division>,
    /// When the divisions were last dropped.
    pub(super) divided_at: f64,
    /// Number of claims from which divisions were computed.
    #[cfg(test)]
    pub(super) sorted_claims: usize,
}

impl Site {
    /// The scope of a namespace. It is created if there is none.
    pub(super) fn scope(&mut self, namespace: &Arc<str>) -> &mut Scope {
        self.scopes.entry(Arc::clone(namespace)).or_default()
    }

    /// Whether a namespace keeps state for any host of the site, which it begins to do at a refusal.
    pub(super) fn is_learning(&self, namespace: &str) -> bool {
        let scope = self.scopes.get(namespace);
        scope.is_some_and(|scope| !scope.hosts.is_empty())
    }

    /// The rates that a namespace has learned, for another namespace to start from. It is `None` if there are none.
    pub(super) fn learned_state(&self, namespace: &str, now: f64) -> Option<SiteState> {
        let mut hosts = self.scopes.get(namespace)?.host_states(now);
        hosts.retain(|host| host.learned.rate.is_some());
        (!hosts.is_empty()).then(|| SiteState {
            hosts,
            ..SiteState::default()
        })
    }

    /// Adds a lease, unless the site has it already. `held` is the rate at which its holder may be sending now.
    pub(super) fn join(&mut self, uid: &Arc<str>, lease: SiteLease, held: HeldRate) {
        if self.holders.contains_key(uid) {
            return;
        }
        if lease.keeps_pace
            && let Some(exit) = &lease.exit
        {
            let uids = self.on_exit.entry(Arc::clone(exit)).or_default();
            uids.push(Arc::clone(uid));
            let scope = self.scopes.get_mut(&lease.namespace).into_iter();
            for host in scope.flat_map(|scope| scope.hosts.values_mut()) {
                host.join(uid, exit);
            }
        }
        let holder = Holder {
            is_unpaced: !lease.keeps_pace,
            lease,
            held,
            told: None,
            demand: Demand::default(),
            last_batch: None,
            hosts: None,
            most_of_exit: None,
            last_request: None,
            report_due: None,
            overdue: 0.0,
        };
        self.holders.insert(Arc::clone(uid), holder);
        self.add_claim(uid);
    }

    /// Removes a lease, and notes when its exit was last used.
    pub(super) fn leave(&mut self, uid: &str, now: f64) {
        self.remove_claim(uid);
        let Some(holder) = self.holders.remove(uid) else {
            return;
        };
        // A site is remembered for days after its last lease, so its tables must not stay large.
        if self.holders.capacity() > SPARSE_FACTOR * self.holders.len() {
            self.holders.shrink_to_fit();
            self.on_exit.shrink_to_fit();
        }
        let Some(exit) = holder.lease.exit else {
            return;
        };
        let scope = self.scopes.get_mut(&holder.lease.namespace).into_iter();
        for host in scope.flat_map(|scope| scope.hosts.values_mut()) {
            host.leave(uid, &exit);
        }
        if let Some(uids) = self.on_exit.get_mut(&exit) {
            uids.retain(|other| **other != *uid);
            if uids.is_empty() {
                self.on_exit.remove(&exit);
            }
        }
        self.left_at
            .insert(exit, holder.last_request.unwrap_or(now));
    }

    /// Moves a lease to another exit. Its share of the ceilings is free until its next pace.
    pub(super) fn change_exit(&mut self, uid: &Arc<str>, lease: SiteLease, now: f64) {
        // These two describe the crawler and not the exit, so they move with the lease.
        let (hosts, last_batch) = match self.holders.get_mut(uid) {
            Some(holder) => (holder.hosts.take(), holder.last_batch),
            None => (None, None),
        };
        self.leave(uid, now);
        self.join(uid, lease, HeldRate::Rate(0.0));
        if let Some(holder) = self.holders.get_mut(uid) {
            holder.hosts = hosts;
            holder.last_batch = last_batch;
        }
    }

    /// Whether the learner is trying a higher rate on the exit of a lease.
    pub(super) fn makes_trial(&self, uid: &str) -> bool {
        let Some(lease) = self.lease(uid) else {
            return false;
        };
        let Some(exit) = &lease.exit else {
            return false;
        };
        self.hosts_of(lease)
            .any(|(_, host)| host.learner.is_scout(exit))
    }

    pub(super) fn lease(&self, uid: &str) -> Option<&SiteLease> {
        self.holders.get(uid).map(|holder| &holder.lease)
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = (&Arc<str>, &SiteLease)> {
        self.holders
            .iter()
            .map(|(uid, holder)| (uid, &holder.lease))
    }

    /// The scopes that bind a lease of `namespace` on a proxy of `proxy_namespace`.
    pub(super) fn scopes_of<'a>(
        &'a self,
        namespace: &'a str,
        proxy_namespace: &'a str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Scope)> {
        let of_owner = (namespace != proxy_namespace).then_some(proxy_namespace);
        let names = [Some(namespace), of_owner].into_iter().flatten();
        names
            .filter_map(|name| self.scopes.get_key_value(name))
            .map(|(name, scope)| (name, &**scope))
    }

    /// The hosts that can slow a lease down. Only the reports of its own namespace do.
    pub(super) fn hosts_of(
        &self,
        lease: &SiteLease,
    ) -> impl Iterator<Item = (&Arc<str>, &Host)> + use<'_> {
        let scope = self.scopes.get(&lease.namespace);
        scope
            .into_iter()
            .flat_map(|scope| &scope.hosts)
            .map(|(name, host)| (name, &**host))
    }

    /// The holders that keep pace on the same exit as `holder`, including itself.
    pub(super) fn sharing_exit<'a>(
        &'a self,
        holder: &'a Holder,
    ) -> impl Iterator<Item = &'a Holder> {
        let uids = holder
            .lease
            .exit
            .as_ref()
            .and_then(|exit| self.on_exit.get(exit));
        uids.into_iter()
            .flatten()
            .filter_map(|uid| self.holders.get(uid))
    }

    /// Notes how overdue the report of each holder is, and forgets old exits, hosts and scopes.
    pub(super) fn forget_old(&mut self, now: f64) {
        // A holder without a rate owes no report.
        for holder in self
            .holders
            .values_mut()
            .filter(|it| it.held != HeldRate::Unlimited)
        {
            holder.overdue = now - *holder.report_due.get_or_insert(now + REPORT_RARELY);
        }
        // The claims depend on `overdue`. All of them may have changed, so the divisions are dropped and not updated.
        self.divisions.clear();
        self.left_at.retain(|_, at| now < *at + EXIT_MEMORY);
        self.left_at.shrink_to(2 * self.left_at.len());
        self.scopes.retain(|_, scope| {
            scope.forget_old(now);
            !scope.hosts.is_empty() || scope.limits != SiteLimits::default()
        });
    }
}

/// Converts seconds for a pace. A negative time becomes 0.
pub(super) fn milliseconds(seconds: f64) -> u32 {
    let time = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
