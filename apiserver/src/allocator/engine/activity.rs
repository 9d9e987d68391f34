//! What the crawlers of each namespace are doing at each site now. It is only shown, and decides nothing.
//!
//! [`list`] gathers the [`SiteFacts`] of each site, picks one pool to show for it, and adds the numbers of that pool's
//! proxies and of the requests that [`super::request_counts`] has counted.
//!
//! Holders report their requests in *batches*. A *bad* exit is one whose latest result for a site was bad. A cooldown
//! is *lasting* unless it is the few seconds for which an exit is avoided after a lease has asked for another one.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crawl_api::activity::SiteActivity;
use crawl_api::lease_report::FailureOwner;
use crawl_api::pace::Rate;
use crawl_api::target;

use super::{LockedState, PROXIES_PER_LOCK, State};
use crate::allocator::index::denied_leases::DeniedLease;
use crate::allocator::limits::bad_exits::{BadResult, SiteExits};
use crate::allocator::limits::ban_history::BanKind;
use crate::allocator::limits::cooldowns::{ALL_TARGETS, Cooldown, Parties};
use crate::allocator::limits::host_records::{LAST_COUNTS_SECONDS, LastFailure};
use crate::allocator::limits::recent_requests::{Batch, SiteRequests};
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::denial::NO_CANDIDATES;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{ProxyFacts, Reason};

/// A namespace, one of its sites, and the last failures there.
pub(crate) type Activity = (Arc<str>, SiteActivity, LastFailures);

/// A namespace and one of its sites.
type NamespaceAndSite = (Arc<str>, Arc<str>);

#[derive(Default)]
pub(crate) struct LastFailures {
    pub(crate) of_proxy: Option<LastFailure>,
    pub(crate) of_host: Option<LastFailure>,
}

/// What is known of one site of one namespace.
#[derive(Default)]
struct SiteFacts {
    /// The number of leases that have a proxy, by pool. The pool of the last report is there even without one.
    leases: BTreeMap<Candidates, usize>,
    last_batches: Vec<Batch>,
    /// A lease that waits or was denied.
    wanted: Option<Arc<LeaseRequest>>,
    failures: LastFailures,
}

/// The proxies of a pool, as the leases of one namespace see them.
#[derive(Default)]
struct PoolExits {
    proxies: usize,
    /// The number of proxies that accept leases.
    usable: usize,
    /// The number of proxies that accept leases, by exit.
    by_exit: HashMap<Arc<str>, usize>,
    /// By site, the exits that have a lasting cooldown.
    cooldowns: HashMap<Arc<str>, Vec<ExitInCooldown>>,
}

struct ExitInCooldown {
    exit: Arc<str>,
    /// Whether the cooldown follows a ban.
    is_ban: bool,
}

impl State {
    /// Whether a proxy has no cooldown for a site, apart from the seconds after a lease has asked for another exit.
    pub(crate) fn has_no_lasting_cooldown(
        &self,
        uid: &str,
        namespace: &str,
        site: Option<&str>,
    ) -> bool {
        let proxy = self.proxies.id(uid).and_then(|id| self.proxies.facts(id));
        proxy.is_some_and(|proxy| {
            let mut lasting = lasting_cooldowns(&proxy, namespace);
            !lasting.any(|it| &*it.target == ALL_TARGETS || Some(&*it.target) == site)
        })
    }

    /// Gathers the sites that have reports, leases or denied leases, by namespace and name. An empty `namespace`
    /// stands for all.
    fn find_sites(
        &mut self,
        namespace: &str,
        denied: &[DeniedLease],
    ) -> BTreeMap<NamespaceAndSite, SiteFacts> {
        let now = self.now.as_secs_f64();
        self.recent_requests.forget_old(now);
        let mut sites = BTreeMap::<_, SiteFacts>::new();
        let is_wanted =
            |crawler_namespace: &str| namespace.is_empty() || crawler_namespace == namespace;
        // The key of a site that is listed. It is `None` in other namespaces, and for leases without a target.
        let listed_key = |crawler_namespace: &Arc<str>, site: Option<&Arc<str>>| {
            let site = site?;
            if !is_wanted(crawler_namespace) || &**site == ALL_TARGETS {
                return None;
            }
            Some((Arc::clone(crawler_namespace), Arc::clone(site)))
        };
        // The reports come first, because their 0 would overwrite a count of leases.
        for (crawler_namespace, site, record) in self.recent_requests.iter() {
            if let Some(key) = listed_key(crawler_namespace, Some(site)) {
                let facts = sites.entry(key).or_default();
                facts.leases.insert(record.pool.clone(), 0);
            }
        }
        for lease in self.leases.iter().filter(|it| !it.releasing) {
            let Some(key) = listed_key(&lease.key.namespace, lease.target.as_ref()) else {
                continue;
            };
            if let Some(info) = lease.proxy.and_then(|id| self.proxies.get(id)?.info()) {
                let pool = match &info.pool {
                    Some(pool) => Candidates::Pool(pool.clone()),
                    None => Candidates::Namespace(Arc::clone(&info.namespace)),
                };
                let facts = sites.entry(key).or_default();
                *facts.leases.entry(pool).or_default() += 1;
                let last = self.recent_requests.last_batches.get(&lease.key.uid);
                facts.last_batches.extend(last.copied().flatten());
            } else if let Some(waiter) = self.waiting.get(&lease.key.uid) {
                sites.entry(key).or_default().wanted = Some(Arc::clone(&waiter.request));
            }
        }
        for DeniedLease { request, .. } in denied {
            if let Some(key) = listed_key(&request.namespace, request.target.as_ref()) {
                sites.entry(key).or_default().wanted = Some(Arc::clone(request));
            }
        }
        // The failures come last, because they are added only to sites that are listed already.
        for crawler_namespace in self.host_records.namespaces().filter(|it| is_wanted(it)) {
            self.add_failures(crawler_namespace, &mut sites);
        }
        sites
    }

    /// Gives the sites of a namespace their newest failures.
    fn add_failures(
        &self,
        namespace: &Arc<str>,
        sites: &mut BTreeMap<NamespaceAndSite, SiteFacts>,
    ) {
        let now = self.now.as_secs_f64();
        for owner in [FailureOwner::Proxy, FailureOwner::Host] {
            for last in self.host_records.failures(namespace, owner, now) {
                let site = target::domain_of(&last.failure.host);
                // A page of another host does not end the failure, but shows that the crawl has gone on.
                let last_page = self
                    .recent_requests
                    .get(namespace, site)
                    .and_then(|it| it.last_page);
                let is_current = last_page.is_none_or(|at| at < last.at + LAST_COUNTS_SECONDS);
                if is_current
                    && let Some(facts) = sites.get_mut(&(Arc::clone(namespace), site.into()))
                {
                    let newest = if owner == FailureOwner::Proxy {
                        &mut facts.failures.of_proxy
                    } else {
                        &mut facts.failures.of_host
                    };
                    if newest.as_ref().is_none_or(|it| it.at < last.at) {
                        *newest = Some(last.clone());
                    }
                }
            }
        }
    }

    /// Why a lease gets no proxy: the most frequent reason among the first [`PROXIES_PER_LOCK`] proxies that it chooses
    /// from. It is `None` if one of those proxies is free, or will be in seconds.
    fn wait_reason(&mut self, request: &LeaseRequest) -> Option<&'static str> {
        let candidates = self
            .proxies
            .first_candidates(&request.candidates, PROXIES_PER_LOCK);
        let lease = self.lease_facts(request);
        let mut counts = BTreeMap::<_, usize>::new();
        for id in candidates {
            // One proxy that the lease may use is enough for `None`.
            let reason = self.proxies.check(&lease, id).err()?;
            let uid = self.proxies.get(id)?.uid();
            let site = request.target.as_deref();
            if reason == Reason::InCooldown
                && self.has_no_lasting_cooldown(uid, &request.namespace, site)
            {
                return None;
            }
            *counts.entry(reason).or_default() += 1;
        }
        let most = counts.into_iter().max_by_key(|(_, proxies)| *proxies);
        Some(most.map_or(NO_CANDIDATES, |(reason, _)| reason.name()))
    }
}

/// The lasting cooldowns of a proxy that apply to the leases of a namespace.
fn lasting_cooldowns<'a>(
    proxy: &ProxyFacts<'a>,
    namespace: &'a str,
) -> impl Iterator<Item = &'a Cooldown> + use<'a> {
    let cooldowns = proxy.cooldowns;
    let parties = Parties {
        proxy: &proxy.info.namespace,
        lease: namespace,
    };
    std::iter::once(proxy.exit)
        .chain(proxy.alias)
        .flat_map(move |exit| cooldowns.all_of(exit))
        .filter(move |it| it.concerns(parties) && !it.is_replacement())
}

impl PoolExits {
    /// Counts the proxies of a pool and their cooldowns, as they apply to the leases of `namespace`.
    fn read(state: &mut impl LockedState, namespace: &str, pool: &Candidates) -> Self {
        let mut exits = Self::default();
        for chunk in state.proxies.candidates(pool).chunks(PROXIES_PER_LOCK) {
            state.pause();
            for proxy in chunk.iter().filter_map(|id| state.proxies.facts(*id)) {
                let exit: Arc<str> = proxy.exit.into();
                for cooldown in lasting_cooldowns(&proxy, namespace) {
                    let is_ban = matches!(cooldown.cause, Some((BanKind::Banned, _)));
                    let of_site = exits.cooldowns.entry(Arc::clone(&cooldown.target));
                    of_site.or_default().push(ExitInCooldown {
                        exit: Arc::clone(&exit),
                        is_ban,
                    });
                }
                let usable = usize::from(proxy.info.accepting.is_ok());
                exits.proxies += 1;
                exits.usable += usable;
                *exits.by_exit.entry(exit).or_default() += usable;
            }
        }
        exits
    }

    /// Writes into `shown` how many proxies there are, how many work for its site, and how many the site has banned.
    fn show_proxies(&self, shown: &mut SiteActivity, bad_exits: Option<&SiteExits>) {
        // The exits that do not work for the site, each with whether a ban is among the causes.
        let mut unfit = HashMap::<&Arc<str>, bool>::new();
        for target in [shown.site.as_str(), ALL_TARGETS] {
            for ExitInCooldown { exit, is_ban } in self.cooldowns.get(target).into_iter().flatten()
            {
                *unfit.entry(exit).or_default() |= *is_ban;
            }
        }
        for (exit, result) in bad_exits.into_iter().flat_map(SiteExits::results) {
            if matches!(result, BadResult::Banned | BadResult::Failed) {
                *unfit.entry(exit).or_default() |= result == BadResult::Banned;
            }
        }
        let mut working = self.usable;
        let mut banned = 0;
        for (exit, is_ban) in unfit {
            let proxies = self.by_exit.get(exit).copied().unwrap_or(0);
            working -= proxies;
            if is_ban {
                banned += proxies;
            }
        }
        shown.proxies = number(self.proxies);
        shown.working_proxies = number(working);
        shown.banned_proxies = number(banned);
    }
}

fn number(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Writes into `shown` how fast its site is crawled, and how it has answered.
fn show_requests(
    shown: &mut SiteActivity,
    record: &SiteRequests,
    last_batches: Vec<Batch>,
    now: f64,
) {
    let rates = record.speed.per_second(last_batches, now);
    let rounded = |rate: f64| Rate((rate * 1000.0).round() / 1000.0);
    shown.pages_per_second = rounded(rates.pages);
    shown.tunnels_per_second = rounded(rates.tunnels);
    shown.error_pages_per_second = rounded(rates.error_pages);
    shown.refusals_per_second = rounded(rates.refusals);
    shown.errors_per_second = rounded(rates.errors);
    let age = record
        .last_page
        .and_then(|at| std::time::Duration::try_from_secs_f64(now - at).ok());
    shown.seconds_since_page = age.and_then(|it| it.as_secs().try_into().ok());
    shown.refused_with = record.refused_with.recent(now);
    shown.error_statuses = record.error_statuses.recent(now);
}

/// Lists the activity at each site of a namespace, or of all namespaces if `namespace` is empty. Each pool is read
/// once, however many sites use it.
pub(crate) fn list(
    state: &mut impl LockedState,
    namespace: &str,
    denied: &[DeniedLease],
) -> Vec<Activity> {
    let mut pools = HashMap::new();
    let mut all = Vec::new();
    for ((namespace, site), facts) in state.find_sites(namespace, denied) {
        state.pause();
        let mut shown = SiteActivity {
            site: site.to_string(),
            leases: number(facts.leases.values().sum()),
            ..SiteActivity::default()
        };
        // A lease that waits or was denied matters only while the site has no lease with a proxy.
        let wanted = if shown.leases == 0 {
            facts.wanted
        } else {
            None
        };
        // The pool to show is the one that such a lease wants, or else the one with most leases.
        let pool = if let Some(request) = wanted {
            shown.wait_reason = state.wait_reason(&request).map(Into::into);
            request.candidates.clone()
        } else if let Some((busiest, _)) =
            facts.leases.into_iter().max_by_key(|(_, leases)| *leases)
        {
            busiest
        } else {
            continue;
        };
        pool.namespace().clone_into(&mut shown.pool_namespace);
        if let Candidates::Pool(pool) = &pool {
            shown.pool = Some(pool.name.to_string());
        }
        let exits = pools
            .entry((Arc::clone(&namespace), pool))
            .or_insert_with_key(|(namespace, pool)| PoolExits::read(state, namespace, pool));
        let bad_exits = state.proxies.bad_exits().of_site(&namespace, &site);
        exits.show_proxies(&mut shown, bad_exits);
        if let Some(record) = state.recent_requests.get(&namespace, &site) {
            show_requests(
                &mut shown,
                record,
                facts.last_batches,
                state.now.as_secs_f64(),
            );
        }
        all.push((namespace, shown, facts.failures));
    }
    all
}
