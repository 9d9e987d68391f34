//! The *scope* of a namespace in a site: the limits that the namespace has set, and what it has learned about each
//! host. This is the content of one `ProxySite`. Times are seconds of the monotonic clock.

use std::collections::BTreeMap;
use std::sync::Arc;

use crawl_api::pace::{MAX_HOSTS, OTHER_HOSTS, RateLimit};

use super::host::{Host, HostState};
use crate::allocator::limits::host_records::LastFailure;
use crate::allocator::limits::recent_requests::Speed;
use crate::allocator::model::pool_info::{Closure, PoolKey};

/// The time constant, in seconds, with which older results fade from the share of refusals.
const RECENT_SECONDS: f64 = 30.0;
/// The least weight that earlier results keep, however old they are.
const LEAST_WEIGHT: f64 = 0.001;
/// The bytes of a scope without its hosts. They include its site, its speed, and the controller's
/// copy of its state.
const SCOPE_BYTES: usize = 1900;
/// The bytes of a host's entries in the scope and in the controller's copies.
const HOST_ENTRY_BYTES: usize = 500;
/// How often the name of a site or a host is in memory.
const COPIES_OF_NAMES: usize = 2;

/// What the spec of a `ProxySite` says.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SiteLimits {
    pub ceiling: Option<f64>,
    pub ceiling_per_exit: Option<f64>,
    /// Seconds after which a silent holder loses its share of the ceilings.
    pub share_timeout: Option<f64>,
    pub blocked: bool,
}

impl SiteLimits {
    pub(crate) fn has_ceiling(self) -> bool {
        self.ceiling.or(self.ceiling_per_exit).is_some()
    }
}

/// What the status of a `ProxySite` says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SiteState {
    /// The hosts that have refused leases of this namespace. The busiest one comes first.
    pub hosts: Vec<HostState>,
    pub closed_pools: Vec<(PoolKey, Closure)>,
    pub failing_hosts: Vec<LastFailure>,
    pub present_rate: f64,
    pub refused_share: f64,
    pub limited_by: Option<RateLimit>,
    pub leases: usize,
    pub unpaced_leases: usize,
    pub successes: u64,
    pub refusals: u64,
}

impl SiteState {
    /// Whether there is anything to show in a `ProxySite`: a host that has refused or fails, or a closed pool.
    pub(crate) fn has_findings(&self) -> bool {
        !(self.hosts.is_empty() && self.closed_pools.is_empty() && self.failing_hosts.is_empty())
    }
}

/// Successes and refusals that count less as they age.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentResults {
    successes: f64,
    refusals: f64,
    counted_at: f64,
}

impl RecentResults {
    pub(super) fn refused_share(self) -> f64 {
        self.refusals / (self.successes + self.refusals).max(f64::MIN_POSITIVE)
    }
}

/// What one namespace has set and learned for one site.
#[derive(Debug, Default)]
pub(super) struct Scope {
    pub(super) limits: SiteLimits,
    /// The hosts that have refused requests, by name. The entry [`OTHER_HOSTS`] stands for all further hosts if there
    /// are too many, or if an earlier release has stored one rate for all.
    pub(super) hosts: BTreeMap<Arc<str>, Box<Host>>,
    /// The host with the most requests. It stays when no host gets any.
    busiest: Option<Arc<str>>,
    pub(super) successes: u64,
    pub(super) refusals: u64,
    pub(super) recent: RecentResults,
    /// How fast its leases have recently sent, whichever exits they had.
    pub(super) speed: Speed,
    /// When a lease last joined or reported. After a start, it is the time of the last refusal.
    pub(super) used_at: f64,
    /// The result of [`Self::memory`] that is included in the sum of its namespace.
    pub(super) counted_bytes: usize,
}

impl Scope {
    /// The estimated memory of the scope, in bytes.
    pub(super) fn memory(&self, domain: &str) -> usize {
        let hosts = self.hosts.iter().map(|(name, host)| {
            let entries = HOST_ENTRY_BYTES + COPIES_OF_NAMES * name.len();
            entries + size_of::<Host>() + host.visitors.memory()
        });
        SCOPE_BYTES + COPIES_OF_NAMES * domain.len() + hosts.sum::<usize>()
    }

    /// Goes on from what an earlier process or another namespace has learned.
    pub(super) fn restore(&mut self, state: &SiteState, now: f64) {
        self.hosts = state
            .hosts
            .iter()
            .map(|host| (Arc::clone(&host.name), Box::new(Host::new(host, now))))
            .collect();
        self.busiest = state.hosts.first().map(|host| Arc::clone(&host.name));
        let refusals = state.hosts.iter().map(|host| host.last_refusal);
        self.used_at = refusals.reduce(f64::max).unwrap_or(now);
        self.successes = state.successes;
        self.refusals = state.refusals;
        self.recent = RecentResults {
            successes: 1.0 - state.refused_share,
            refusals: state.refused_share,
            counted_at: now,
        };
    }

    /// The name under which the requests of a lease count, unless its holder tells hosts apart. A lease for the whole
    /// domain counts for the busiest host, which it probably crawls too, unless the domain itself has an entry.
    pub(super) fn host_of_lease(&self, host: &Arc<str>, is_whole_domain: bool) -> Arc<str> {
        let is_unknown = is_whole_domain && !self.hosts.contains_key(host);
        if is_unknown
            && let Some(busiest) = &self.busiest
            && &**busiest != OTHER_HOSTS
        {
            return Arc::clone(busiest);
        }
        Arc::clone(host)
    }

    pub(super) fn host(&self, name: &str) -> Option<&Host> {
        self.hosts
            .get(name)
            .or_else(|| self.hosts.get(OTHER_HOSTS))
            .map(Box::as_ref)
    }

    /// The entry in which a report about a host counts. A host gets its own with its first refusal, or when it takes over
    /// the rate of [`OTHER_HOSTS`].
    pub(super) fn host_for_report(
        &mut self,
        name: &str,
        is_refusal: bool,
        now: f64,
    ) -> Option<(Arc<str>, &mut Host)> {
        let has_room = self.hosts.contains_key(name) || self.hosts.len() < MAX_HOSTS;
        let name: Arc<str> = if has_room { name } else { OTHER_HOSTS }.into();
        if !self.hosts.contains_key(&name) {
            let state = match self.hosts.get(OTHER_HOSTS) {
                Some(other_hosts) => other_hosts.state(&name, now),
                None if is_refusal => HostState::default(),
                None => return None,
            };
            self.hosts
                .insert(Arc::clone(&name), Box::new(Host::new(&state, now)));
            self.busiest.get_or_insert_with(|| Arc::clone(&name));
        }
        Some((Arc::clone(&name), self.hosts.get_mut(&name)?))
    }

    /// Adds a report to the totals and to the recent results.
    pub(super) fn count(&mut self, successes: u32, is_refusal: bool, now: f64) {
        self.used_at = now;
        self.successes += u64::from(successes);
        self.refusals += u64::from(is_refusal);
        let earlier = self.recent;
        let weight = (-(now - earlier.counted_at) / RECENT_SECONDS)
            .exp()
            .max(LEAST_WEIGHT);
        self.recent = RecentResults {
            successes: earlier.successes * weight + f64::from(successes),
            refusals: earlier.refusals * weight + f64::from(is_refusal),
            counted_at: now,
        };
    }

    /// Forgets the hosts that have nothing left to remember, and finds the busiest one again.
    pub(super) fn forget_old(&mut self, now: f64) {
        self.hosts.retain(|_, host| host.forget_old(now));
        let was_busiest = |name: &Arc<str>| Some(name) == self.busiest.as_ref();
        let busiest = self
            .hosts
            .iter()
            .map(|(name, host)| (name, host.present_rate(now)))
            .max_by(|(name, rate), (other_name, other_rate)| {
                let if_equal = was_busiest(name).cmp(&was_busiest(other_name));
                rate.total_cmp(other_rate).then(if_equal)
            });
        self.busiest = busiest.map(|(name, _)| Arc::clone(name));
    }

    /// The state of each host, beginning with the busiest one.
    pub(super) fn host_states(&self, now: f64) -> Vec<HostState> {
        let mut hosts: Vec<_> = self
            .hosts
            .iter()
            .map(|(name, host)| host.state(name, now))
            .collect();
        hosts.sort_by_key(|host| Some(&host.name) != self.busiest.as_ref());
        hosts
    }
}
