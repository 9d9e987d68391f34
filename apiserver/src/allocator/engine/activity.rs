//! What the crawlers of each namespace are doing at each site now. It is only shown, and decides nothing.
//!
//! [`list`] gathers the [`CrawlFacts`] of each namespace, site and pool, and adds the numbers of that pool's proxies, the
//! site's limits, and the requests that [`super::request_counts`] has counted.
//!
//! Holders report their requests in *batches*. A *bad* exit is one whose latest result for a site was bad. A cooldown
//! is *lasting* unless it is the few seconds for which an exit is avoided after a lease has asked for another one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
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
use crate::allocator::limits::sites::SiteKey;
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::denial::NO_CANDIDATES;
use crate::allocator::model::lease::LeaseKey;
use crate::allocator::model::proxy_info::ProxyInfo;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{ProxyFacts, Reason};

/// One crawl, and its last failures.
pub(crate) type Activity = (SiteActivity, LastFailures);

/// The crawls of each namespace and site, by their pool.
type Crawls = BTreeMap<(Arc<str>, Arc<str>), BTreeMap<Candidates, CrawlFacts>>;

/// Says whether to list the crawls of the first namespace through the proxies of the second.
pub(crate) type Filter<'a> = &'a dyn Fn(&str, &str) -> bool;

#[derive(Default)]
pub(crate) struct LastFailures {
    pub(crate) of_proxy: Option<LastFailure>,
    pub(crate) of_host: Option<LastFailure>,
}

/// What is known of one namespace's crawl of one site through one pool.
#[derive(Default)]
struct CrawlFacts {
    /// The uids of the leases that have a proxy.
    leases: Vec<Arc<str>>,
    /// The different selectors of these and of the wanted leases, as JSON.
    selectors: BTreeSet<Option<Arc<str>>>,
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

    /// The wanted leases that have a proxy, or wait for one.
    pub(crate) fn present_leases(&self, is_wanted: Filter<'_>) -> Vec<LeaseKey> {
        let present = self.leases.iter().filter(|lease| {
            let proxy = lease.proxy.and_then(|id| self.proxies.get(id)?.info());
            let waiter = || {
                Some(
                    self.waiting
                        .get(&lease.key.uid)?
                        .request
                        .candidates
                        .namespace(),
                )
            };
            let owner = proxy.map(|info| &*info.namespace).or_else(waiter);
            !lease.releasing && owner.is_some_and(|owner| is_wanted(&lease.key.namespace, owner))
        });
        present.map(|lease| lease.key.clone()).collect()
    }

    /// Gathers the crawls that have reports, leases or denied leases.
    fn find_crawls(&mut self, is_wanted: Filter<'_>, denied: &[DeniedLease]) -> Crawls {
        let now = self.now.as_secs_f64();
        self.recent_requests.forget_old(now);
        let mut crawls = Crawls::new();
        let mut change = |namespace: &Arc<str>,
                          site: Option<&Arc<str>>,
                          pool: Candidates,
                          edit: &dyn Fn(&mut CrawlFacts)| {
            if let Some(site) = site.filter(|site| &***site != ALL_TARGETS)
                && is_wanted(namespace, pool.namespace())
            {
                let key = (Arc::clone(namespace), Arc::clone(site));
                edit(crawls.entry(key).or_default().entry(pool).or_default());
            }
        };
        for (namespace, (site, pool), _) in self.recent_requests.iter() {
            change(namespace, Some(site), pool.clone(), &|_| {});
        }
        let mut wanted: Vec<_> = denied.iter().map(|it| &it.request).collect();
        for lease in self.leases.iter().filter(|it| !it.releasing) {
            let uid = &lease.key.uid;
            if let Some(info) = lease.proxy.and_then(|id| self.proxies.get(id)?.info()) {
                let site = lease.target.as_ref();
                change(&lease.key.namespace, site, pool_of(info), &|facts| {
                    facts.leases.push(Arc::clone(uid));
                    facts.selectors.insert(lease.selector.clone());
                    let last = self.recent_requests.last_batches.get(uid);
                    facts.last_batches.extend(last.copied().flatten());
                });
            } else {
                wanted.extend(self.waiting.get(uid).map(|waiter| &waiter.request));
            }
        }
        for request in wanted {
            let pool = match request.candidates.pool() {
                Some(pool) => Candidates::Pool(pool.clone()),
                None => Candidates::Namespace(request.candidates.namespace().into()),
            };
            change(
                &request.namespace,
                request.target.as_ref(),
                pool,
                &|facts| {
                    facts.wanted = Some(Arc::clone(request));
                    let selector = request.selector.as_ref().and_then(|it| it.to_show());
                    facts.selectors.insert(selector);
                },
            );
        }
        for ((namespace, site), pools) in &mut crawls {
            self.keep_present_pools(namespace, site, pools);
        }
        let namespaces: BTreeSet<_> = crawls.keys().map(|(it, _)| Arc::clone(it)).collect();
        for namespace in &namespaces {
            self.add_failures(namespace, &mut crawls);
        }
        crawls
    }

    /// Drops the pools that a crawl has left, for a fallback pool or over a minute ago, but keeps the one that it has used last.
    fn keep_present_pools(
        &self,
        namespace: &Arc<str>,
        site: &Arc<str>,
        pools: &mut BTreeMap<Candidates, CrawlFacts>,
    ) {
        let now = self.now.as_secs_f64();
        let record = |pool: &Candidates| {
            let key = (Arc::clone(site), pool.clone());
            self.recent_requests.get(namespace, &key)
        };
        let site_key = SiteKey {
            namespace: Arc::clone(namespace),
            domain: Arc::clone(site),
        };
        let is_closed = |pool: &Candidates| {
            matches!(pool, Candidates::Pool(pool)
                if self.closed_pools.get(&site_key, pool).is_some_and(|it| it.is_closed(now)))
        };
        let has_leases = pools.values().any(|facts| !facts.leases.is_empty());
        let is_present = |pool: &Candidates, facts: &CrawlFacts| {
            // A lease that names no pool waits for any of those that the others use.
            let waits =
                facts.wanted.is_some() && (!has_leases || matches!(pool, Candidates::Pool(_)));
            let is_running = record(pool).is_some_and(|it| it.is_running(now));
            !facts.leases.is_empty() || ((waits || is_running) && !is_closed(pool))
        };
        if pools.iter().any(|(pool, facts)| is_present(pool, facts)) {
            pools.retain(|pool, facts| is_present(pool, facts));
        } else {
            let last_report = |pool| record(pool).map_or(now, |it| it.last_report);
            let by_time = |a: &_, b: &_| last_report(*a).total_cmp(&last_report(*b));
            let last = pools.keys().max_by(by_time).cloned();
            pools.retain(|pool, _| Some(pool) == last.as_ref());
        }
    }

    /// Gives the crawls of a namespace their newest failures. That of a proxy belongs only to the crawl through its pool.
    fn add_failures(&self, namespace: &Arc<str>, crawls: &mut Crawls) {
        let now = self.now.as_secs_f64();
        for owner in [FailureOwner::Proxy, FailureOwner::Host] {
            for last in self.host_records.failures(namespace, owner, now) {
                let site: Arc<str> = target::domain_of(&last.failure.host).into();
                let proxy = self.proxies.id(&last.proxy_uid);
                let failed_pool = proxy
                    .and_then(|id| self.proxies.get(id)?.info())
                    .map(pool_of);
                let pools = crawls.get_mut(&(Arc::clone(namespace), Arc::clone(&site)));
                let pools = pools.into_iter().flat_map(|pools| {
                    let has_pool = failed_pool
                        .as_ref()
                        .is_some_and(|it| pools.contains_key(it));
                    let only = failed_pool
                        .as_ref()
                        .filter(|_| has_pool && owner == FailureOwner::Proxy);
                    pools
                        .iter_mut()
                        .filter(move |(pool, _)| only.is_none_or(|it| it == *pool))
                });
                for (pool, facts) in pools {
                    // A page of another host does not end the failure, but shows that the crawl has gone on.
                    let key = (Arc::clone(&site), pool.clone());
                    let record = self.recent_requests.get(namespace, &key);
                    let last_page = record.and_then(|it| it.last_page);
                    let is_current = last_page.is_none_or(|at| at < last.at + LAST_COUNTS_SECONDS);
                    let newest = if owner == FailureOwner::Proxy {
                        &mut facts.failures.of_proxy
                    } else {
                        &mut facts.failures.of_host
                    };
                    if is_current && newest.as_ref().is_none_or(|it| it.at < last.at) {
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
            .first_candidates(&request.selected(), PROXIES_PER_LOCK);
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

/// The pool of a proxy, or its namespace if it has none.
fn pool_of(proxy: &ProxyInfo) -> Candidates {
    match &proxy.pool {
        Some(pool) => Candidates::Pool(pool.clone()),
        None => Candidates::Namespace(Arc::clone(&proxy.namespace)),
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

/// Lists the activity of each namespace at each site and in each pool. Each pool is read once for a namespace, however many
/// sites use it.
pub(crate) fn list(
    state: &mut impl LockedState,
    is_wanted: Filter<'_>,
    denied: &[DeniedLease],
) -> Vec<Activity> {
    let mut exits_by_pool = HashMap::new();
    let mut all = Vec::new();
    for ((namespace, site), pools) in state.find_crawls(is_wanted, denied) {
        for (pool, facts) in pools {
            state.pause();
            let now = state.now.as_secs_f64();
            let owner = pool.namespace();
            let (limits, limited_by) =
                (state.sites).limits_of_crawl(&site, &namespace, owner, &facts.leases, now);
            let mut shown = SiteActivity {
                namespace: namespace.to_string(),
                site: site.to_string(),
                pool_namespace: owner.to_owned(),
                leases: number(facts.leases.len()),
                limits,
                limited_by,
                refuses_all_exits: state.sites.is_closed_to(&site, &namespace, now),
                ..SiteActivity::default()
            };
            if let Candidates::Pool(pool) = &pool {
                shown.pool = Some(pool.name.to_string());
            }
            // A lease that waits or was denied matters only while no lease has a proxy.
            let wanted = facts.wanted.filter(|_| facts.leases.is_empty());
            if let Some(request) = &wanted {
                shown.wait_reason = state.wait_reason(request).map(Into::into);
            }
            let mut candidates = wanted.map_or_else(|| pool.clone(), |it| it.selected());
            if let (Candidates::Pool(pool), [Some(selector)]) =
                (&pool, &Vec::from_iter(facts.selectors)[..])
            {
                candidates = Candidates::Selected {
                    pool: pool.clone(),
                    selector: Arc::clone(selector),
                };
                shown.selector = candidates.selector().map(|it| it.to_string());
            }
            let exits = exits_by_pool
                .entry((Arc::clone(&namespace), candidates))
                .or_insert_with_key(|(namespace, pool)| PoolExits::read(state, namespace, pool));
            let bad_exits = state.proxies.bad_exits().of_site(&namespace, &site);
            exits.show_proxies(&mut shown, bad_exits);
            let key = (Arc::clone(&site), pool);
            if let Some(record) = state.recent_requests.get(&namespace, &key) {
                show_requests(&mut shown, record, facts.last_batches, now);
            }
            all.push((shown, facts.failures));
        }
    }
    all
}
