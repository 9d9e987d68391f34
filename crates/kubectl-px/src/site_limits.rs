//! Says in words what limits the crawl of a site, from its `ProxySite` objects. `why`, `doctor` and the dashboard use it.

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::conditions::HEALTHY;
use crawl_api::lease::ProxyLease;
use crawl_api::lease::denial::{BUDGET_SPENT, Reason, Shortage};
use crawl_api::lease_report::ReportedFailure;
use crawl_api::lease_review::{LeaseReviewSpec, LeaseReviewStatus};
use crawl_api::pace::{OTHER_HOSTS, Rate, RateLimit};
use crawl_api::proxy::Proxy;
use crawl_api::site::{self, ClosedPool, HostStatus, LearnedFor, ProxySite};
use crawl_api::target;
use kube::ResourceExt;
use kube::api::ListParams;
use runtime_kit::plural::{count, count_with};
use serde::Serialize;

use crate::doctor::{Finding, Level};
use crate::error::Error;
use crate::session::Session;
use crate::site_failures::{
    block_advice, describe_block, describe_failing_host, failing_host_verdict, quote_answer,
};

/// From this share of refusals on, the pauses slow a crawl down.
const MANY_PERCENT: f64 = 5.0;

const BUDGET_VERDICT: &str =
    "The crawl waits, because its daily budget in this pool is spent. More exits would not help.";

const PROXY_VERDICT: &str = "The proxies are at fault, and not the site or the crawler. Check the account and the rules of their vendor.";

const BLOCKED_VERDICT: &str =
    "No lease is granted while the site is blocked, so more exits would not help.";

const CLOSED_VERDICT: &str = "The site is down, has banned all exits, has closed itself to the crawler, or has no quota left. Each exit tries it again after a pause.";

const NO_PAGE_VERDICT: &str = "Crawlers have proxies for this host, but have reported no page yet. If that lasts, read their logs.";

/// The objects that apply to a lease: that of its own namespace, and that of the namespace of its pool.
#[derive(Debug, Default)]
pub(crate) struct SiteLimits {
    /// The registrable domain. It is `None` if the lease has no target, or the server has no `ProxySite` objects yet.
    domain: Option<String>,
    /// The host in the target of the lease.
    host: Option<String>,
    sites: Vec<ProxySite>,
    /// A sentence for each object that could not be read, and one about the largest share of a ceiling.
    notes: Vec<String>,
    /// The proxies that the lease could get now.
    free: i32,
    is_budget_spent: bool,
    /// The last failure of a proxy that a crawler has reported, if no page has come since.
    proxy_failure: Option<ReportedFailure>,
    /// The same for a failure of the host.
    host_failure: Option<ReportedFailure>,
    /// Whether crawlers have recently reported a success. It is `None` if that is unknown.
    host_has_worked: Option<bool>,
    /// How many proxies have recently got each block page.
    blocks: BTreeMap<String, i32>,
    /// A sentence that quotes the condition of an unhealthy proxy.
    unhealthy: Option<String>,
    are_all_unhealthy: bool,
}

/// What is known about the limits of a site, in sentences.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Explanation {
    /// The name of each object, and its facts.
    pub(crate) sites: Vec<(String, Vec<String>)>,
    /// What follows from all of them.
    pub(crate) conclusions: Vec<String>,
}

impl SiteLimits {
    /// Reads the objects for a lease in the session's namespace. What cannot be read is explained, and is no error.
    pub(crate) async fn read(
        session: &Session,
        lease: &LeaseReviewSpec,
        review: &LeaseReviewStatus,
    ) -> Self {
        let unhealthy = quote_unhealthy(session, review).await;
        let without_sites = || Self {
            unhealthy: unhealthy.clone(),
            ..Self::of_review(review)
        };
        let Some(Ok(host)) = lease.target.as_deref().map(target::host) else {
            return without_sites();
        };
        let domain = target::domain_of(&host).to_owned();
        let name = site::name_of(&domain);
        let pool = lease.pool_ref.as_ref();
        let of_pool = pool.and_then(|pool| pool.namespace.as_ref());
        let namespaces: BTreeSet<_> = of_pool.into_iter().chain([&session.namespace]).collect();
        let mut limits = Self {
            domain: Some(domain.clone()),
            host: Some(host),
            ..without_sites()
        };
        for namespace in namespaces {
            match session.in_namespace(namespace).find(&name).await {
                Ok(site) => limits.sites.extend(site),
                Err(error) if error.is_resource_missing() => return without_sites(),
                Err(error) => limits.notes.push(unknown(namespace, &name, &error)),
            }
        }
        if limit(&limits.sites) == Some(RateLimit::Ceiling) {
            let bound = ListParams::default().fields("status.phase=Bound");
            limits.notes.extend(match session.list(&bound).await {
                Ok(leases) => largest_share(&leases.readable, &domain),
                Err(error) => Some(format!("The shares of the ceiling are unknown: {error}")),
            });
        }
        limits
    }

    fn of_review(review: &LeaseReviewStatus) -> Self {
        let reasons: Vec<_> = review.reasons.iter().map(|it| &it.reason).collect();
        Self {
            free: review.free,
            proxy_failure: review.proxy_failure.clone(),
            host_failure: review.host_failure.clone(),
            host_has_worked: review.host_has_worked,
            blocks: review.blocks.clone(),
            are_all_unhealthy: review.free == 0 && reasons == [Reason::Unhealthy.name()],
            is_budget_spent: review.reasons.iter().any(|it| it.reason == BUDGET_SPENT),
            ..Self::default()
        }
    }

    /// The verdict if the host or the proxies fail, so that no rate matters.
    fn failure_verdict(&self) -> Option<String> {
        if let Some(failure) = &self.host_failure {
            return Some(failing_host_verdict(failure));
        }
        if self.proxy_failure.is_some() {
            return Some(PROXY_VERDICT.to_owned());
        }
        let is_closed = refuses_every_exit(&self.sites, self.host.as_deref());
        match self.blocks.iter().max_by_key(|(_, proxies)| **proxies) {
            Some((name, _)) if is_closed || self.host_has_worked != Some(true) => Some(format!(
                "No exit is known to get pages now. {}",
                block_advice(name)
            )),
            Some(_) | None => is_closed.then(|| CLOSED_VERDICT.to_owned()),
        }
    }

    /// Whether crawlers have reported no page, and no limit for the whole fleet explains that.
    fn awaits_first_page(&self) -> bool {
        self.host_has_worked == Some(false)
            && limit(&self.sites).is_none_or(RateLimit::yields_to_more_exits)
    }

    pub(crate) fn explain(&self) -> Explanation {
        let failure_verdict = self.failure_verdict();
        let verdict = match &self.domain {
            _ if self.is_budget_spent && self.free == 0 => Some(BUDGET_VERDICT.to_owned()),
            _ if self.are_all_unhealthy => {
                Some("No proxy is healthy, so the crawl waits.".to_owned())
            },
            _ if self.sites.iter().any(is_blocked) => Some(BLOCKED_VERDICT.to_owned()),
            _ if failure_verdict.is_some() => failure_verdict,
            _ if self.awaits_first_page() => Some(NO_PAGE_VERDICT.to_owned()),
            Some(_) if !self.sites.is_empty() => Some(rate_verdict(&self.sites, Some(self.free))),
            Some(domain) if self.notes.is_empty() => Some(format!(
                "No rate limit is known for {domain}. If a running crawl is slow, check the crawler's own delay and concurrency."
            )),
            Some(_) | None => None,
        };
        let failure = self.proxy_failure.as_ref();
        let failure =
            failure.map(|it| format!("The proxies fail for {}. {}", it.host, quote_answer(it)));
        // The status of a ProxySite has the host's answer too, but gets it a little later than the review.
        let mut statuses = self.sites.iter().filter_map(|site| site.status.as_ref());
        let is_quoted = statuses.any(|status| !status.failing_hosts.is_empty());
        let of_host = self.host_failure.as_ref().filter(|_| !is_quoted);
        let blocks = self.blocks.iter();
        let quotes = (self.unhealthy.clone().into_iter())
            .chain(failure)
            .chain(of_host.map(describe_failing_host))
            .chain(blocks.map(|(name, proxies)| describe_block(name, *proxies)));
        let sites = self.sites.iter();
        Explanation {
            sites: sites.map(|site| (full_name(site), facts(site))).collect(),
            conclusions: quotes.chain(verdict).chain(self.notes.clone()).collect(),
        }
    }

    pub(crate) fn has_limit_for_each_exit(&self) -> bool {
        limit(&self.sites) == Some(RateLimit::SitePerExit)
    }

    /// The remedy that replaces [`Reason::remedy`] where that would advise more proxies or slots in vain.
    pub(crate) fn remedy(&self, reason: Reason) -> Option<&'static str> {
        let asks_for_more = reason.shortage() == Shortage::InUse && reason != Reason::QuotaExceeded;
        if asks_for_more && self.free > 0 {
            return Some("This needs no remedy while other proxies are free");
        }
        let is_reported = self.proxy_failure.is_some() || self.host_failure.is_some();
        if (asks_for_more && self.failure_verdict().is_some())
            || (reason == Reason::InCooldown && is_reported)
        {
            return Some("This is not the cause of the failures below");
        }
        if asks_for_more && self.awaits_first_page() {
            return Some("This needs no remedy before the host has served a page");
        }
        if reason == Reason::AtTargetCapacity && limit(&self.sites).is_none() {
            return Some(
                "This is normal while a crawl runs, and crawls take turns. If other leases keep waiting, add proxies, or raise maxLeasesPerTarget",
            );
        }
        let is_in_vain = limit(&self.sites).is_some_and(|limit| !limit.yields_to_more_exits());
        (asks_for_more && is_in_vain)
            .then_some("Wait for a lease to end. More proxies would not make this crawl faster")
    }
}

#[cfg(test)]
impl SiteLimits {
    pub(crate) fn of(sites: Vec<ProxySite>) -> Self {
        Self {
            domain: Some("example.com".to_owned()),
            sites,
            ..Self::default()
        }
    }

    pub(crate) fn of_host(host: &str, review: &LeaseReviewStatus, sites: Vec<ProxySite>) -> Self {
        Self {
            domain: Some(target::domain_of(host).to_owned()),
            host: Some(host.to_owned()),
            sites,
            ..Self::of_review(review)
        }
    }
}

/// Quotes the condition of the first unhealthy proxy. Holders of leases need not be allowed to read it.
async fn quote_unhealthy(session: &Session, review: &LeaseReviewStatus) -> Option<String> {
    let mut proxies = review.proxies.iter();
    let first = proxies.find(|it| it.reason.as_deref() == Some(Reason::Unhealthy.name()))?;
    let (namespace, name) = (&first.proxy.namespace, &first.proxy.name);
    let proxy: Proxy = match session.in_namespace(namespace).find(name).await {
        Ok(proxy) => proxy?,
        Err(error) if error.is_forbidden() => {
            return Some(format!(
                "You may not read Proxy {namespace}/{name}, so ask its owner why it is unhealthy."
            ));
        },
        Err(error) => return Some(format!("Proxy {namespace}/{name} cannot be read: {error}")),
    };
    let healthy = proxy.condition(HEALTHY)?;
    Some(format!(
        "Proxy {name} is unhealthy ({}): {}",
        healthy.reason, healthy.message
    ))
}

/// Whether the busiest host refuses every exit. With `host`, the other hosts of the site do not count.
fn refuses_every_exit<'a>(
    sites: impl IntoIterator<Item = &'a ProxySite>,
    host: Option<&str>,
) -> bool {
    let is_asked = |it: &&HostStatus| {
        it.name == OTHER_HOSTS || host.is_none_or(|host| target::may_concern(&it.name, host))
    };
    let statuses = sites.into_iter().filter_map(|site| site.status.as_ref());
    let mut busiest = statuses.filter_map(|status| status.hosts.iter().find(is_asked));
    busiest.any(|host| host.refuses_all_exits_since.is_some())
}

fn unknown(namespace: &str, name: &str, error: &Error) -> String {
    if error.is_forbidden() {
        format!(
            "You may not read ProxySites in namespace {namespace}. If {name} has a ceiling there, more exits may not help."
        )
    } else {
        format!("ProxySite {namespace}/{name} cannot be read: {error}")
    }
}

/// Names the lease that has most of the ceiling of a site, because a dead crawler keeps its share.
fn largest_share(leases: &[ProxyLease], domain: &str) -> Option<String> {
    let shares = leases.iter().filter_map(|lease| {
        let status = lease.status.as_ref()?;
        let share = status.share_of_ceiling?.0;
        (share > 0.0 && status.target.as_deref()? == domain).then(|| (lease.name_any(), share))
    });
    let (name, share) = shares.max_by(|a, b| a.1.total_cmp(&b.1))?;
    let rate = per_second(rounded(share));
    Some(format!(
        "In this namespace, lease {name} has the largest share of the ceiling, {rate}. If its crawler is dead, delete it."
    ))
}

fn full_name(site: &ProxySite) -> String {
    let namespace = site.namespace().unwrap_or_default();
    format!("{namespace}/{}", site.name_any())
}

pub(crate) fn is_blocked(site: &ProxySite) -> bool {
    site.spec.blocked == Some(true)
}

/// The limit that holds the crawl back now. If the objects differ, one that more exits do not raise decides.
pub(crate) fn limit<'a>(sites: impl IntoIterator<Item = &'a ProxySite>) -> Option<RateLimit> {
    let limits = sites.into_iter();
    let limits = limits.filter_map(|site| site.status.as_ref()?.limited_by);
    limits.min_by_key(|limit| limit.yields_to_more_exits())
}

/// Says what holds the crawl of a whole site back, and whether more exits would help.
pub(crate) fn verdict(site: &ProxySite) -> String {
    if is_blocked(site) {
        return BLOCKED_VERDICT.to_owned();
    }
    let status = site.status.as_ref();
    if let Some(failure) = status.and_then(|status| status.failing_hosts.first()) {
        return failing_host_verdict(failure);
    }
    if refuses_every_exit([site], None) {
        return CLOSED_VERDICT.to_owned();
    }
    rate_verdict([site], None)
}

/// Says which rate holds the crawl back. `free` is the number of proxies that a further lease could get, if that is known.
fn rate_verdict<'a>(
    sites: impl IntoIterator<Item = &'a ProxySite> + Copy,
    free: Option<i32>,
) -> String {
    let Some(limit) = limit(sites) else {
        let mut statuses = sites.into_iter().filter_map(|site| site.status.as_ref());
        let text = if statuses.any(|it| it.leases > 0 && it.refused_percent >= MANY_PERCENT) {
            "The site refuses many requests, so its exits pause. No rate holds the crawl back yet."
        } else {
            "No limit holds the crawl back now."
        };
        return text.to_owned();
    };
    let has_ceiling = |site: &ProxySite| site.spec.max_requests_per_second.is_some();
    let advice = if !limit.yields_to_more_exits() {
        "More exits would not help"
    } else if free.is_none() {
        "\"Why no proxy?\" shows whether the pool still has free exits for it"
    } else if free > Some(0) {
        "The pool still has room for this site. If the crawl leaves exits unused, raise its concurrency or its limit of leases"
    } else if sites.into_iter().any(has_ceiling) {
        "More exits would help, up to the ceiling for the whole fleet"
    } else {
        "More exits would help"
    };
    format!("The crawl is held back by {}. {advice}.", limit.meaning())
}

/// A sentence for each thing that the owner has set or the server has found.
pub(crate) fn facts(site: &ProxySite) -> Vec<String> {
    let (spec, status) = (&site.spec, site.status.clone().unwrap_or_default());
    let block = is_blocked(site).then(|| "The site is blocked.".to_owned());
    let ceiling = |rate: Option<Rate>, scope: &str| {
        rate.map(|rate| format!("The ceiling is {} for {scope}.", per_second(rate.0)))
    };
    let learned = learned_rate(status.learned_requests_per_second, status.learned_for);
    let learned = learned.filter(|_| status.hosts.len() <= 1);
    let learned = learned.map(|rate| format!("The learned rate is {rate}."));
    let present = if status.leases == 0 {
        Some("Nobody has a lease for the site now.".to_owned())
    } else {
        // The rate of leases that keep no pace is unknown, and a closed pool or a failing host alone starts no paced reports.
        let has_other_cause = !status.closed_pools.is_empty() || !status.failing_hosts.is_empty();
        let has_reports = !has_other_cause || status.successes + status.refusals > 0;
        (has_reports && status.leases > status.unpaced_leases).then(|| {
            format!(
                "Crawlers send {} now, and the site refuses {}% of them.",
                per_second(rounded(status.requests_per_second.0)),
                rounded(status.refused_percent)
            )
        })
    };
    let facts = [
        block,
        ceiling(spec.max_requests_per_second, "the whole fleet"),
        ceiling(spec.max_requests_per_second_per_exit, "each exit"),
        learned,
        present,
        unpaced(site).map(|phrase| format!("{phrase}.")),
    ];
    let has_several = status.hosts.len() > 1;
    let of_hosts = status
        .hosts
        .iter()
        .flat_map(|it| host_facts(it, has_several));
    let closed = status
        .closed_pools
        .iter()
        .map(|pool| describe_closing(site, pool));
    let failing = status.failing_hosts.iter().map(describe_failing_host);
    failing
        .chain(closed)
        .chain(facts.into_iter().chain(of_hosts).flatten())
        .collect()
}

/// Names a pool that the site refuses, the cause, and the next trial.
pub(crate) fn describe_closing(site: &ProxySite, pool: &ClosedPool) -> String {
    let trial = pool
        .next_trial_time
        .as_ref()
        .map(|time| format!(" From {} on, leases try the pool again.", time.0));
    format!(
        "Pool {}/{} is closed for the crawlers of namespace {}, because {}.{}",
        pool.namespace,
        pool.name,
        site.namespace().unwrap_or_default(),
        pool.cause.meaning(),
        trial.unwrap_or_default()
    )
}

fn learned_rate(rate: Option<Rate>, learned_for: Option<LearnedFor>) -> Option<String> {
    let scope = match learned_for {
        Some(LearnedFor::AllExits) => "all exits together",
        Some(LearnedFor::EachExit) | None => "each exit",
    };
    rate.map(|rate| format!("{} for {scope}", per_second(rounded(rate.0))))
}

fn host_facts(host: &HostStatus, with_rate: bool) -> [Option<String>; 3] {
    let name = if host.name == OTHER_HOSTS {
        "any other host"
    } else {
        &host.name
    };
    let rate = learned_rate(host.learned_requests_per_second, host.learned_for);
    let rate = rate.filter(|_| with_rate);
    let change = host.last_change_time.as_ref().zip(host.last_change_cause);
    let closed = host.refuses_all_exits_since.as_ref().map(|since| {
        let until = host.refuses_all_exits_until.as_ref();
        let until = until.map(|until| format!(", and has asked for no requests until {}", until.0));
        format!(
            "Since {}, {name} refuses every exit{}.",
            since.0,
            until.unwrap_or_default()
        )
    });
    [
        rate.map(|rate| format!("The learned rate of {name} is {rate}.")),
        change.map(|(time, cause)| {
            format!(
                "The rate of {name} last changed at {}, because {}.",
                time.0,
                cause.meaning()
            )
        }),
        closed,
    ]
}

fn unpaced(site: &ProxySite) -> Option<String> {
    let status = site.status.as_ref();
    let status = status.filter(|status| status.unpaced_leases > 0)?;
    let leases = count_with(status.unpaced_leases, "lease keeps", "leases keep");
    let them = if status.unpaced_leases == 1 {
        "it"
    } else {
        "them"
    };
    Some(format!(
        "{leases} no pace, so no rate and no ceiling binds {them}"
    ))
}

/// Warns if the owner has set a ceiling, and some leases are not bound by it.
pub(crate) fn escaped_ceiling(site: &ProxySite) -> Option<Finding> {
    let spec = &site.spec;
    spec.max_requests_per_second
        .or(spec.max_requests_per_second_per_exit)?;
    let message = format!("{} has a ceiling, but {}", full_name(site), unpaced(site)?);
    let remedy = "find the leases for the site that lack spec.keepsPace, and upgrade their clients or switch their pacing \
                  on. Clients of the forwarder must report each HTTPS response, see docs/pacing.md";
    Some(Finding::new(Level::Warn, "sites", message).remedy(remedy))
}

fn per_second(requests: f64) -> String {
    format!("{} a second", count(requests, "request"))
}

/// Keeps three significant digits, and all digits before the point.
pub(crate) fn rounded(number: f64) -> f64 {
    let decimals = (2.0 - number.log10().floor()).clamp(0.0, 6.0);
    let scale = 10_f64.powf(decimals).round();
    (number * scale).round() / scale
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The object of example.com.
    pub(crate) fn site(namespace: &str, spec: &Value, status: &Value) -> ProxySite {
        let metadata = json!({"namespace": namespace, "name": "example.com"});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status}))
            .unwrap()
    }

    #[test]
    fn each_setting_and_each_finding_has_a_sentence() {
        let spec = json!({"maxRequestsPerSecond": 20, "maxRequestsPerSecondPerExit": 1});
        let status = json!({"learnedRequestsPerSecond": 0.033_333, "learnedFor": "EachExit", "leases": 5,
            "unpacedLeases": 2, "requestsPerSecond": 19.7654, "refusedPercent": 0.0});
        assert_eq!(
            facts(&site("fleet", &spec, &status)),
            [
                "The ceiling is 20 requests a second for the whole fleet.",
                "The ceiling is 1 request a second for each exit.",
                "The learned rate is 0.0333 requests a second for each exit.",
                "Crawlers send 19.8 requests a second now, and the site refuses 0% of them.",
                "2 leases keep no pace, so no rate and no ceiling binds them.",
            ]
        );
        assert_eq!(
            facts(&site("fleet", &json!({"blocked": true}), &Value::Null)),
            [
                "The site is blocked.",
                "Nobody has a lease for the site now."
            ]
        );
    }

    #[test]
    fn hosts_have_their_rates_their_last_change_and_their_outages() {
        let www = json!({"name": "www.example.com", "learnedRequestsPerSecond": 3, "learnedFor": "EachExit",
            "refusesAllExitsSince": "2026-03-02T10:15:00Z", "refusesAllExitsUntil": "2026-03-02T10:30:00Z"});
        let api = json!({"name": "api.example.com", "lastChangeTime": "2026-03-02T09:00:00Z", "lastChangeCause": "Random"});
        let site = site(
            "a",
            &json!({}),
            &json!({"learnedRequestsPerSecond": 3, "hosts": [www, api]}),
        );
        assert_eq!(
            facts(&site),
            [
                "Nobody has a lease for the site now.",
                "The learned rate of www.example.com is 3 requests a second for each exit.",
                "Since 2026-03-02T10:15:00Z, www.example.com refuses every exit, and has asked for no requests until 2026-03-02T10:30:00Z.",
                "The rate of api.example.com last changed at 2026-03-02T09:00:00Z, because a lower rate did not prevent the refusals.",
            ]
        );
        assert!(verdict(&site).starts_with("The site is down"));
    }

    #[test]
    fn more_exits_help_only_if_no_object_says_otherwise() {
        let limited = |limit: Option<&str>| site("a", &json!({}), &json!({"limitedBy": limit}));
        let set = |spec: Value| site("b", &spec, &Value::Null);
        let refusing = site("a", &json!({}), &json!({"leases": 2, "refusedPercent": 19}));
        assert!(verdict(&refusing).starts_with("The site refuses many requests"));
        let per_exit = || limited(Some("SitePerExit"));
        for (sites, end, is_in_vain) in [
            (vec![limited(None)], "holds the crawl back now.", false),
            (vec![per_exit()], "More exits would help.", false),
            (
                vec![per_exit(), set(json!({"maxRequestsPerSecond": 9}))],
                "up to the ceiling for the whole fleet.",
                false,
            ),
            (
                vec![per_exit(), limited(Some("Ceiling"))],
                "whole fleet in the ProxySite. More exits would not help.",
                true,
            ),
            (
                vec![limited(Some("SiteTotal"))],
                "all addresses together. More exits would not help.",
                true,
            ),
            (
                vec![per_exit(), set(json!({"blocked": true}))],
                "blocked, so more exits would not help.",
                false,
            ),
        ] {
            let limits = SiteLimits::of(sites);
            let verdict = limits.explain().conclusions.concat();
            assert!(verdict.ends_with(end), "{verdict}");
            for reason in Reason::ALL {
                let advice = reason.remedy().to_lowercase();
                let asks_for_more =
                    advice.contains("add proxies") || advice.contains("more proxies");
                let is_normal =
                    *reason == Reason::AtTargetCapacity && limit(&limits.sites).is_none();
                let remedy = limits.remedy(*reason);
                let warns =
                    remedy.is_some_and(|it| it.contains("would not make this crawl faster"));
                assert_eq!(warns, asks_for_more && is_in_vain, "{reason:?}");
                assert_eq!(remedy.is_some(), warns || is_normal, "{reason:?}");
            }
        }
    }

    #[test]
    fn more_exits_are_not_advised_while_the_budget_is_spent() {
        let site = site("a", &json!({}), &json!({"limitedBy": "SitePerExit"}));
        let limits = SiteLimits {
            is_budget_spent: true,
            ..SiteLimits::of(vec![site])
        };
        assert_eq!(limits.explain().conclusions, [BUDGET_VERDICT]);
    }

    #[test]
    fn failing_proxies_are_quoted_and_the_site_is_not_blamed() {
        let failure = json!({"host": "example.com", "answer": "402 Payment Required"});
        let limits = SiteLimits {
            proxy_failure: serde_json::from_value(failure).unwrap(),
            ..SiteLimits::of(Vec::new())
        };
        let quote = "The proxies fail for example.com. The last answer was: 402 Payment Required";
        assert_eq!(limits.explain().conclusions, [quote, PROXY_VERDICT]);
        let remedy = limits.remedy(Reason::AtTargetCapacity).unwrap();
        assert!(!remedy.contains("add proxies"), "{remedy}");
    }

    #[test]
    fn more_exits_are_not_advised_while_some_may_be_free() {
        let site = site("a", &json!({}), &json!({"limitedBy": "SitePerExit"}));
        assert!(!verdict(&site).contains("More exits"));
        let limits = SiteLimits {
            free: 84,
            ..SiteLimits::of(vec![site])
        };
        assert!(limits.explain().conclusions[0].contains("still has room"));
        let remedy = limits.remedy(Reason::AtTargetCapacity).unwrap();
        assert!(remedy.contains("needs no remedy"), "{remedy}");
    }

    #[test]
    fn a_crawl_that_holds_all_exits_of_a_site_without_a_limit_is_sent_to_its_own_settings() {
        let limits = SiteLimits::of(Vec::new());
        assert!(limits.explain().conclusions[0].contains("own delay"));
        let remedy = limits.remedy(Reason::AtTargetCapacity).unwrap();
        assert!(remedy.starts_with("This is normal"), "{remedy}");
        assert_eq!(limits.remedy(Reason::AtCapacity), None);
    }

    #[test]
    fn the_lease_with_the_largest_share_of_this_site_is_named() {
        let shares = [
            ("waiting", "a.com", 0),
            ("small", "a.com", 1),
            ("dead", "a.com", 2),
            ("other", "b.com", 9),
        ];
        let leases: [ProxyLease; 4] = shares.map(|(name, target, share)| {
            let status = json!({"phase": "Bound", "target": target, "shareOfCeiling": share});
            serde_json::from_value(
                json!({"metadata": {"name": name}, "spec": {}, "status": status}),
            )
            .unwrap()
        });
        let text = largest_share(&leases, "a.com").unwrap();
        assert!(
            text.contains("lease dead has the largest share of the ceiling, 2 requests"),
            "{text}"
        );
        assert_eq!(largest_share(&leases[..1], "a.com"), None);
    }

    #[test]
    fn unpaced_leases_are_a_problem_only_under_a_ceiling() {
        let ceiling = json!({"maxRequestsPerSecondPerExit": 2});
        let unpaced = json!({"leases": 3, "unpacedLeases": 1});
        assert_eq!(escaped_ceiling(&site("a", &json!({}), &unpaced)), None);
        assert_eq!(escaped_ceiling(&site("a", &ceiling, &json!({}))), None);
        let finding = escaped_ceiling(&site("a", &ceiling, &unpaced)).unwrap();
        assert_eq!(
            finding.message,
            "a/example.com has a ceiling, but 1 lease keeps no pace, so no rate and no ceiling binds it"
        );
    }
}
