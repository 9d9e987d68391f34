//! The sites that have a limit: a learned rate, a ceiling or a block. Other sites have no state here, and cost one lookup.
//!
//! ```text
//! exit_run  what one exit has sent since its last pause
//! learning  the rule that learns the rate of a site from its refusals
//! scope     what one namespace has set or learned for a site
//! shares    divides a ceiling among leases
//! site      the leases of one site, and the pace of each
//! ```

mod exit_run;
mod learning;
mod scope;
mod shares;
mod site;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pace::{Pace, PaceReport};

pub use self::learning::Learned;
pub use self::scope::{SiteLimits, SiteState};
pub(crate) use self::shares::Held;
pub use self::site::RateRefusal;
use self::site::Site;
pub(crate) use self::site::SiteLease;

/// The server learns the rates of so many sites in a namespace. Refusals of further sites start cooldowns.
pub const MAX_LEARNED_SITES: usize = 5000;

/// Identifies a `ProxySite`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SiteKey {
    pub namespace: Arc<str>,
    /// Registrable domain.
    pub domain: Arc<str>,
}

/// The result of a report of a holder that keeps pace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PaceOutcome {
    pub pace: Option<Pace>,
    /// Whether the refusal cannot be met with a pause.
    pub needs_cooldown: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Sites {
    by_domain: HashMap<Arc<str>, Site>,
    /// The number of sites that are being learned, by namespace.
    learning: HashMap<Arc<str>, usize>,
    /// Objects that users have written, and whose spec must be read again.
    written: BTreeSet<SiteKey>,
    last_serial: i64,
}

impl Sites {
    pub(crate) fn has(&self, domain: &str) -> bool {
        self.by_domain.contains_key(domain)
    }

    /// Later paces have higher serials, so that none is mistaken for one of an earlier process.
    pub(crate) fn set_serial_floor(&mut self, floor: i64) {
        self.last_serial = self.last_serial.max(floor);
    }

    /// Begins to keep state for a site. `leases` are those that it has already.
    pub(crate) fn add(&mut self, domain: &Arc<str>, leases: Vec<(Arc<str>, SiteLease)>) {
        let site = self.by_domain.entry(Arc::clone(domain)).or_default();
        for (uid, lease) in leases {
            site.join(&uid, lease, Held::Unlimited);
        }
    }

    pub(crate) fn set_limits(&mut self, key: &SiteKey, limits: SiteLimits) {
        if let Some(site) = self.by_domain.get_mut(&key.domain) {
            site.scope(&key.namespace).limits = limits;
        }
    }

    /// Goes on from the status of an object. An empty state forgets what was learned.
    pub(crate) fn restore(&mut self, key: &SiteKey, state: &SiteState, now: Duration) {
        if let Some(site) = self.by_domain.get_mut(&key.domain) {
            site.scope(&key.namespace).restore(state, now.as_secs_f64());
        }
    }

    pub(crate) fn mark_written(&mut self, key: SiteKey) {
        self.written.insert(key);
    }

    pub(crate) fn is_written(&self, key: &SiteKey) -> bool {
        self.written.contains(key)
    }

    pub(crate) fn take_written(&mut self) -> BTreeSet<SiteKey> {
        std::mem::take(&mut self.written)
    }

    /// The limits that bind the leases of `namespace` on proxies of `proxy_namespace`.
    pub(crate) fn limits<'a>(
        &'a self,
        domain: &str,
        namespace: &'a str,
        proxy_namespace: &'a str,
    ) -> impl Iterator<Item = SiteLimits> + use<'a> {
        let site = self.by_domain.get(domain).into_iter();
        let scopes = site.flat_map(move |site| site.scopes_of(namespace, proxy_namespace));
        scopes.map(|(_, scope)| scope.limits)
    }

    /// Whether a namespace has blocked any site.
    pub(crate) fn blocks_any(&self, namespace: &str) -> bool {
        self.by_domain.values().any(|site| {
            let mut scopes = site.scopes_of(namespace, namespace);
            scopes.any(|(_, scope)| scope.limits.blocked)
        })
    }

    /// The uids of the leases that have a proxy although their site is blocked.
    pub(crate) fn blocked_leases(&self) -> impl Iterator<Item = &Arc<str>> {
        let sites = self.by_domain.values();
        let sites = sites.filter(|site| site.scopes.values().any(|scope| scope.limits.blocked));
        sites.flat_map(|site| {
            let blocked = site.leases().filter(|(_, lease)| {
                let mut scopes = site.scopes_of(&lease.namespace, &lease.proxy_namespace);
                scopes.any(|(_, scope)| scope.limits.blocked)
            });
            blocked.map(|(uid, _)| uid)
        })
    }

    /// Whether more exits would not give leases of `namespace` more pages of a site.
    pub(crate) fn is_at_limit(
        &self,
        domain: &str,
        namespace: &str,
        proxy_namespace: &str,
        now: Duration,
    ) -> bool {
        self.by_domain.get(domain).is_some_and(|site| {
            let mut scopes = site.scopes_of(namespace, proxy_namespace);
            scopes.any(|(name, _)| site.reached_limit(name, now.as_secs_f64()).is_some())
        })
    }

    /// A lease has got a proxy. A tenant starts from the rate that the owner of the proxy has learned.
    pub(crate) fn join(
        &mut self,
        domain: &str,
        uid: &Arc<str>,
        lease: SiteLease,
        held: Held,
        now: Duration,
    ) {
        let Some(site) = self.by_domain.get_mut(domain) else {
            return;
        };
        if lease.keeps_pace
            && !site.is_learning(&lease.namespace)
            && let Some(known) = site.learned_state(&lease.proxy_namespace, now.as_secs_f64())
            && count_site(&mut self.learning, &lease.namespace)
        {
            site.scope(&lease.namespace)
                .restore(&known, now.as_secs_f64());
        }
        site.join(uid, lease, held);
    }

    pub(crate) fn leave(&mut self, domain: &str, uid: &str, now: Duration) {
        if let Some(site) = self.by_domain.get_mut(domain) {
            site.leave(uid, now.as_secs_f64());
        }
    }

    /// The last pace of a lease, or its first one.
    pub(crate) fn pace(&mut self, domain: &str, uid: &str, now: Duration) -> Option<Pace> {
        let site = self.by_domain.get_mut(domain)?;
        site.told(uid, now.as_secs_f64()).or_else(|| {
            self.last_serial += 1;
            site.tell(uid, self.last_serial, now.as_secs_f64())
        })
    }

    pub(crate) fn report(
        &mut self,
        domain: &str,
        uid: &str,
        report: &PaceReport,
        refusal: Option<RateRefusal>,
        now: Duration,
    ) -> PaceOutcome {
        let Some(site) = self.by_domain.get_mut(domain) else {
            return PaceOutcome::default();
        };
        if let Some(lease) = site.lease(uid).filter(|_| refusal.is_some()).cloned()
            && lease.exit.is_some()
            && !site.is_learning(&lease.namespace)
            && count_site(&mut self.learning, &lease.namespace)
        {
            site.scope(&lease.namespace).start_learning();
        }
        self.last_serial += 1;
        PaceOutcome {
            needs_cooldown: site.observe(uid, report, refusal, now.as_secs_f64()),
            pace: site.tell(uid, self.last_serial, now.as_secs_f64()),
        }
    }

    /// Forgets the sites that have no limit any more, and returns the state of the others.
    pub(crate) fn states(&mut self, now: Duration) -> Vec<(SiteKey, SiteState)> {
        let now = now.as_secs_f64();
        let mut states = Vec::new();
        self.learning.clear();
        self.by_domain.retain(|domain, site| {
            site.forget_old(now);
            for namespace in site.scopes.keys() {
                let key = SiteKey {
                    namespace: Arc::clone(namespace),
                    domain: Arc::clone(domain),
                };
                if site.is_learning(namespace) {
                    count_site(&mut self.learning, namespace);
                }
                states.extend(site.state(namespace, now).map(|state| (key, state)));
            }
            !site.scopes.is_empty()
        });
        states
    }
}

/// Counts one more learned site for a namespace. Returns `false` if it has too many.
fn count_site(learning: &mut HashMap<Arc<str>, usize>, namespace: &Arc<str>) -> bool {
    let number = learning.entry(Arc::clone(namespace)).or_default();
    let has_room = *number < MAX_LEARNED_SITES;
    *number += usize::from(has_room);
    has_room
}
