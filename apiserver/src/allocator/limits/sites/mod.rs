//! The sites that have a limit: a learned rate, a ceiling or a block. Other sites have no state here, and cost one lookup.
//!
//! Holders report their requests, and get a *pace* in return: the rate that they may use, and how long to *pause* after a
//! refusal. What one namespace has set or learned for a site is its *scope*. A lease is subject to the scopes of its own
//! namespace and of its proxy's namespace.
//!
//! This file has [`Sites`], through which the allocator reaches all of this by domain. It also limits how many sites
//! a namespace learns, and lists the `ProxySite` objects that must be read again.
//!
//! ```text
//! exit             the runs and the pauses of one exit on one host
//! visitors         the exits that a host has seen
//! learner          learns the rate of a host from its refusals
//! host             the rule for refusals: a pause, a rate, a cooldown, or a host that is down
//! scope            what one namespace has set or learned for a site
//! shares           divides a limit among leases
//! holder           one lease of a site, and what it was told
//! site             the leases of one site
//! reports          counts the report of a holder
//! ceilings         the leases' shares of the ceilings
//! paces            the pace of each lease
//! report_interval  when a holder reports next
//! status           sums a site up for one namespace
//! memory           the memory of each namespace, and the sites that it loses first
//! ```

mod ceilings;
mod exit;
mod holder;
mod host;
mod learner;
mod memory;
mod paces;
mod report_interval;
mod reports;
#[cfg(test)]
mod rule_tests;
mod scope;
mod shares;
mod site;
mod status;
#[cfg(test)]
mod tests;
mod visitors;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::activity::RateLimits;
use crawl_api::pace::{MAX_PAUSE, Pace, PaceReport, Rate, RateLimit};
use runtime_kit::tables::shrink_if_sparse;

pub(crate) use self::holder::SiteLease;
use self::host::Host;
pub(crate) use self::host::RefusalState;
pub use self::host::{HostState, Refusal, Verdict};
pub use self::learner::Learned;
pub use self::scope::{SiteLimits, SiteState};
pub(crate) use self::shares::HeldRate;
use self::site::Site;
use crate::allocator::model::counts::Counts;

/// The most sites of a namespace whose rates the server learns. Rate limits of further sites start cooldowns.
pub const MAX_LEARNED_SITES: usize = 5000;

/// Identifies a `ProxySite`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SiteKey {
    pub namespace: Arc<str>,
    /// Registrable domain.
    pub domain: Arc<str>,
}

/// The result of a report of a holder that keeps pace.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PaceOutcome {
    pub pace: Option<Pace>,
    pub verdict: Verdict,
    /// The hosts whose learned rate has changed.
    pub changes: Vec<HostState>,
}

#[derive(Debug, Default)]
pub(crate) struct Sites {
    /// How long a host must refuse an exit before that can count as a ban. By default, that is [`MAX_PAUSE`].
    pub(crate) patience: Option<Duration>,
    by_domain: HashMap<Arc<str>, Site>,
    /// The domains for which some namespace has set a ceiling or a block.
    limited: BTreeSet<Arc<str>>,
    /// The number of sites that are being learned, by namespace. [`Self::states`] counts them anew.
    learning: HashMap<Arc<str>, usize>,
    /// The sum of the `counted_bytes` of each namespace's scopes.
    memory: Counts,
    /// Objects that users have written, and whose spec must be read again.
    written: BTreeSet<SiteKey>,
    /// The serial number of the last pace. A holder repeats the number of its pace to confirm it.
    last_serial: i64,
}

impl Sites {
    /// Whether state is kept for a site. Changes of other sites are ignored, so [`Self::add`] must come first.
    pub(crate) fn has(&self, domain: &str) -> bool {
        self.by_domain.contains_key(&*domain_key(domain))
    }

    /// Makes all further serial numbers of paces exceed `floor`, so that none is mistaken for one of an earlier
    /// process.
    pub(crate) fn set_serial_floor(&mut self, floor: i64) {
        self.last_serial = self.last_serial.max(floor);
    }

    /// Begins to keep state for a site. `leases` are those that it has already.
    pub(crate) fn add(&mut self, domain: &Arc<str>, leases: Vec<(Arc<str>, SiteLease)>) {
        let site = self.by_domain.entry(domain_key(domain).into()).or_default();
        for (uid, lease) in leases {
            site.join(&uid, lease, HeldRate::Unlimited);
        }
    }

    /// Sets what the spec of a `ProxySite` says.
    pub(crate) fn set_limits(&mut self, key: &SiteKey, limits: SiteLimits) {
        let domain = domain_key(&key.domain);
        if let Some(site) = self.by_domain.get_mut(&*domain) {
            site.scope(&key.namespace).limits = limits;
            if site
                .scopes
                .values()
                .any(|it| it.limits != SiteLimits::default())
            {
                self.limited.insert(domain.into());
            } else {
                self.limited.remove(&*domain);
            }
        }
        self.count_memory(&key.domain, &key.namespace);
    }

    fn limited_sites(&self) -> impl Iterator<Item = (&Arc<str>, &Site)> {
        self.limited
            .iter()
            .filter_map(|domain| self.by_domain.get_key_value(domain))
    }

    /// Replaces what a namespace has learned about a site with the status of its `ProxySite`. An empty state forgets
    /// it all.
    pub(crate) fn restore(&mut self, key: &SiteKey, state: &SiteState, now: Duration) {
        if let Some(site) = self.by_domain.get_mut(&*domain_key(&key.domain)) {
            site.scope(&key.namespace).restore(state, now.as_secs_f64());
        }
        self.count_memory(&key.domain, &key.namespace);
    }

    /// The sites for which a namespace has set or learned anything.
    pub(crate) fn keys_of(&self, namespace: &str) -> Vec<SiteKey> {
        self.by_domain
            .iter()
            .filter(|(_, site)| site.scopes.contains_key(namespace))
            .map(|(domain, _)| SiteKey {
                namespace: namespace.into(),
                domain: Arc::clone(domain),
            })
            .collect()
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
        let site = self.by_domain.get(&*domain_key(domain)).into_iter();
        let scopes = site.flat_map(move |site| site.scopes_of(namespace, proxy_namespace));
        scopes.map(|(_, scope)| scope.limits)
    }

    /// The rates that these limits and the learned ones allow, and the limit that holds back the leases with these `uids`.
    pub(crate) fn limits_of_crawl(
        &self,
        domain: &str,
        namespace: &str,
        proxy_namespace: &str,
        uids: &[Arc<str>],
        now: f64,
    ) -> (RateLimits, Option<RateLimit>) {
        self.site(domain)
            .map(|site| site.limits_of_crawl(namespace, proxy_namespace, uids, now))
            .unwrap_or_default()
    }

    /// Whether the busiest host of a site refuses every exit of a namespace.
    pub(crate) fn is_closed_to(&self, domain: &str, namespace: &str, now: f64) -> bool {
        let scope = self.site(domain).and_then(|it| it.scopes.get(namespace));
        let hosts = scope.map(|it| it.host_states(now)).unwrap_or_default();
        hosts.first().is_some_and(|it| it.closed_since.is_some())
    }

    /// The domains that are blocked or have a ceiling for leases of `namespace` on proxies of `proxy_namespace`.
    pub(crate) fn limited(&self, namespace: &str, proxy_namespace: &str) -> Vec<String> {
        let limited = self.limited_sites().filter(|(_, site)| {
            let mut scopes = site.scopes_of(namespace, proxy_namespace);
            scopes.any(|(_, scope)| scope.limits.blocked || scope.limits.has_ceiling())
        });
        limited.map(|(domain, _)| domain.to_string()).collect()
    }

    /// Whether a namespace has blocked any site.
    pub(crate) fn blocks_any(&self, namespace: &str) -> bool {
        self.limited_sites().any(|(_, site)| {
            let mut scopes = site.scopes_of(namespace, namespace);
            scopes.any(|(_, scope)| scope.limits.blocked)
        })
    }

    /// The uids of the leases that have a proxy although their site is blocked.
    pub(crate) fn blocked_leases(&self) -> impl Iterator<Item = &Arc<str>> {
        self.limited_sites()
            .map(|(_, site)| site)
            .filter(|site| site.scopes.values().any(|scope| scope.limits.blocked))
            .flat_map(|site| {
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
        self.by_domain
            .get(&*domain_key(domain))
            .is_some_and(|site| {
                let mut scopes = site.scopes_of(namespace, proxy_namespace);
                scopes.any(|(name, _)| site.reached_limit(name, now.as_secs_f64()).is_some())
            })
    }

    /// Whether a host refuses every exit of a namespace, and has done so after the time `since`.
    pub(crate) fn refuses_every_exit(
        &self,
        namespace: &str,
        host: &str,
        since: f64,
        now: f64,
    ) -> bool {
        let domain = crawl_api::target::domain_of(host);
        let Some(scope) = self.site(domain).and_then(|it| it.scopes.get(namespace)) else {
            return false;
        };
        let name = scope.host_of_lease(&host.into(), host == domain);
        let state = scope.host(&name).map(|host| host.state(&name, now));
        state.is_some_and(|it| it.closed_since.is_some() && it.last_refusal > since)
    }

    /// Adds a lease that has got a proxy. If its namespace has learned nothing about the site yet, it starts from the
    /// rate that the namespace of the proxy has learned.
    pub(crate) fn join(
        &mut self,
        domain: &str,
        uid: &Arc<str>,
        lease: SiteLease,
        held: HeldRate,
        now: Duration,
    ) {
        let Some(site) = self.by_domain.get_mut(&*domain_key(domain)) else {
            return;
        };
        if lease.keeps_pace
            && !site.is_learning(&lease.namespace)
            && let Some(known) = site.learned_state(&lease.proxy_namespace, now.as_secs_f64())
        {
            let has_room = count_site(&mut self.learning, &lease.namespace);
            if has_room {
                site.scope(&lease.namespace)
                    .restore(&known, now.as_secs_f64());
            }
        }
        let namespace = Arc::clone(&lease.namespace);
        if let Some(scope) = site.scopes.get_mut(&namespace) {
            scope.used_at = now.as_secs_f64();
        }
        site.join(uid, lease, held);
        self.count_memory(domain, &namespace);
    }

    pub(crate) fn leave(&mut self, domain: &str, uid: &str, now: Duration) {
        if let Some(site) = self.by_domain.get_mut(&*domain_key(domain)) {
            site.leave(uid, now.as_secs_f64());
        }
    }

    /// The last pace of a lease, or its first one.
    pub(crate) fn pace(&mut self, domain: &str, uid: &str, now: Duration) -> Option<Pace> {
        let site = self.by_domain.get_mut(&*domain_key(domain))?;
        if let Some(told) = site.told(uid, now.as_secs_f64()) {
            return Some(told);
        }
        self.last_serial += 1;
        site.tell(uid, self.last_serial, now.as_secs_f64())
    }

    /// Counts the report of a holder. Returns its new pace, and what follows from its refusal, if it reports one.
    pub(crate) fn report(
        &mut self,
        domain: &str,
        uid: &Arc<str>,
        report: &PaceReport,
        refusal: Option<Refusal>,
        now: Duration,
    ) -> PaceOutcome {
        let now = now.as_secs_f64();
        let patience = self.patience();
        let Some(site) = self.by_domain.get_mut(&*domain_key(domain)) else {
            return PaceOutcome::default();
        };
        // At a gateway, or if the namespace learns too many sites, no exit can pause, and the refusal is left out.
        let can_pause = if refusal.is_some()
            && let Some(lease) = site.lease(uid)
            && lease.exit.is_some()
        {
            let namespace = Arc::clone(&lease.namespace);
            start_learning(site, &mut self.learning, &namespace)
        } else {
            false
        };
        let pausing_refusal = if can_pause { refusal } else { None };
        let observed = site.observe(uid, report, pausing_refusal, now, patience);
        // A cooldown takes the place of the pause, but not after an unexplained refusal: without pauses, nothing shows
        // that it is a ban.
        let is_explained = |refusal: Refusal| refusal.evidence.is_none_or(|it| !it.unexplained);
        let needs_cooldown = !can_pause && refusal.is_some_and(is_explained);
        self.last_serial += 1;
        let pace = site.tell(uid, self.last_serial, now);
        if let Some(namespace) = site.lease(uid).map(|it| Arc::clone(&it.namespace)) {
            self.count_memory(domain, &namespace);
        }
        PaceOutcome {
            verdict: if needs_cooldown {
                Verdict::Cooldown
            } else {
                observed.verdict
            },
            changes: observed.changes,
            pace,
        }
    }

    /// Pauses an exit that the lease has left.
    pub(crate) fn pause_exit(
        &mut self,
        domain: &str,
        uid: &str,
        exit: &str,
        refusal: Refusal,
        now: Duration,
    ) {
        let patience = self.patience();
        let Some(site) = self.by_domain.get_mut(&*domain_key(domain)) else {
            return;
        };
        let Some(lease) = site.lease(uid).filter(|it| it.exit.is_some()).cloned() else {
            return;
        };
        let can_pause = start_learning(site, &mut self.learning, &lease.namespace);
        if can_pause {
            let now = now.as_secs_f64();
            let scope = site.scope(&lease.namespace);
            let name = scope.host_of_lease(&lease.host, lease.is_whole_domain);
            let is_refusal = true;
            if let Some((_, host)) = scope.host_for_report(&name, is_refusal, now) {
                host.pause_exit(exit, refusal, now, patience);
            }
            let successes = 0;
            site.count(&lease, successes, is_refusal, now);
            self.count_memory(domain, &lease.namespace);
        }
    }

    fn patience(&self) -> f64 {
        self.patience.unwrap_or(MAX_PAUSE).as_secs_f64()
    }

    /// The hosts of a site that have refused leases of a namespace.
    fn hosts(&self, namespace: &str, domain: &str) -> impl Iterator<Item = &Host> + use<'_> {
        let scope = self.site(domain).and_then(|it| it.scopes.get(namespace));
        scope
            .into_iter()
            .flat_map(|scope| scope.hosts.values())
            .map(Box::as_ref)
    }

    /// Returns a function that tells for an exit whether the site refuses it. If the site's hosts differ, the worst
    /// answer counts.
    pub(crate) fn refusal_states<'a>(
        &'a self,
        namespace: &str,
        domain: &str,
        now: Duration,
    ) -> impl Fn(&str) -> RefusalState + use<'a> {
        let hosts: Vec<_> = self.hosts(namespace, domain).collect();
        move |exit: &str| {
            let refusal_states = hosts
                .iter()
                .map(|it| it.refusal_state(exit, now.as_secs_f64()));
            refusal_states.max().unwrap_or(RefusalState::Open)
        }
    }

    /// Whether a host of the site refuses an exit in a way that does not look like a rate limit.
    pub(crate) fn may_have_banned(&self, namespace: &str, domain: &str, exit: &str) -> bool {
        let hosts = self.hosts(namespace, domain);
        let mut pauses = hosts.filter_map(|host| host.pause_of(exit));
        pauses.any(|pause| !pause.looks_like_limit())
    }

    /// The refused exits to which a crawl should return now, as [`Host::due_exits`] explains.
    pub(crate) fn due_exits(
        &self,
        namespace: &str,
        domain: &str,
        with_bans: bool,
        now: Duration,
    ) -> Vec<Arc<str>> {
        let now = now.as_secs_f64();
        let hosts = || self.hosts(namespace, domain);
        let is_paused =
            |exit: &str| hosts().any(|it| it.pause_of(exit).is_some_and(|it| now < it.ends));
        let due = hosts().flat_map(|host| host.due_exits(with_bans, now));
        due.filter(|exit| !is_paused(exit)).cloned().collect()
    }

    /// Whether the requests of a lease wait for a limit that further exits would raise.
    pub(crate) fn waits_for_rate(&self, domain: &str, uid: &str, now: Duration) -> bool {
        let holder = self.site(domain).and_then(|site| site.holders.get(uid));
        let limit = holder.and_then(|holder| holder.limited_by(now.as_secs_f64()));
        limit.is_some_and(RateLimit::yields_to_more_exits)
    }

    /// The number of exits that the reports and the choices for a site have looked at.
    #[cfg(test)]
    pub(crate) fn inspected(&self, namespace: &str, domain: &str) -> usize {
        let hosts = self.hosts(namespace, domain);
        hosts.map(|host| host.visitors.inspected.get()).sum()
    }

    fn site(&self, domain: &str) -> Option<&Site> {
        self.by_domain.get(&*domain_key(domain))
    }

    pub(crate) fn share_of_ceiling(&self, domain: &str, uid: &str) -> Option<Rate> {
        self.site(domain)?.share_of_ceiling(uid).map(Rate)
    }

    /// Whether the learner is trying a higher rate on the exit of a lease. A gap in its requests would end that
    /// trial.
    pub(crate) fn makes_trial(&self, domain: &str, uid: &str) -> bool {
        self.site(domain).is_some_and(|site| site.makes_trial(uid))
    }

    /// How long a lease would wait for its first request through another exit.
    pub(crate) fn wait_on(&self, domain: &str, uid: &str, exit: &str, now: Duration) -> Duration {
        let seconds = self.site(domain).and_then(|site| site.turn_on(uid, exit));
        let first_turn = Duration::try_from_secs_f64(seconds.unwrap_or_default());
        first_turn.unwrap_or_default().saturating_sub(now)
    }

    /// Records when the last request of a lease started, before the lease leaves its exit.
    pub(crate) fn set_last_request(&mut self, domain: &str, uid: &str, at: Duration) {
        let site = self.by_domain.get_mut(&*domain_key(domain));
        if let Some(holder) = site.and_then(|site| site.holders.get_mut(uid)) {
            holder.last_request = Some(at.as_secs_f64());
        }
    }

    pub(crate) fn change_exit(
        &mut self,
        domain: &str,
        uid: &Arc<str>,
        lease: SiteLease,
        now: Duration,
    ) {
        if let Some(site) = self.by_domain.get_mut(&*domain_key(domain)) {
            site.change_exit(uid, lease, now.as_secs_f64());
        }
    }

    /// Forgets the sites that have no limit any more, and returns the state of the others.
    /// It also counts anew how many sites each namespace learns, and their memory.
    pub(crate) fn states(&mut self, now: Duration) -> Vec<(SiteKey, SiteState)> {
        let now = now.as_secs_f64();
        let mut states = Vec::new();
        self.learning.clear();
        self.memory = Counts::default();
        self.by_domain.retain(|domain, site| {
            site.forget_old(now);
            for (namespace, scope) in &mut site.scopes {
                scope.counted_bytes = scope.memory(domain);
                self.memory.add(namespace, scope.counted_bytes);
            }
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
        shrink_if_sparse(&mut self.by_domain);
        states
    }
}

/// The key under which a domain is kept. The name of a `ProxySite` has `u--u` for an underscore, so both spellings
/// get the same key.
fn domain_key(domain: &str) -> Cow<'_, str> {
    if domain.contains("u--u") {
        crawl_api::site::domain_of(domain).into()
    } else {
        domain.into()
    }
}

/// Gives a namespace a scope in which it learns the rates of a site. Returns `false` if it learns too many sites already.
fn start_learning(
    site: &mut Site,
    learning: &mut HashMap<Arc<str>, usize>,
    namespace: &Arc<str>,
) -> bool {
    if !site.is_learning(namespace) {
        let has_room = count_site(learning, namespace);
        if !has_room {
            return false;
        }
    }
    // This creates the scope, without which `Site::observe` would ignore the refusal.
    site.scope(namespace);
    true
}

/// Counts one more learned site for a namespace. Returns `false` if it has too many.
fn count_site(learning: &mut HashMap<Arc<str>, usize>, namespace: &Arc<str>) -> bool {
    let number = learning.entry(Arc::clone(namespace)).or_default();
    let has_room = *number < MAX_LEARNED_SITES;
    if has_room {
        *number += 1;
    }
    has_room
}
