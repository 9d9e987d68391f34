//! Summarises each site: how its crawl is going, and what to do about it. `why`, `top` and the
//! dashboard show these summaries.
//!
//! [`Sources`] indexes the objects of the lease API. For one namespace and site it yields the
//! [`Evidence`], from which `verdict` derives a state and `facts` further sentences. The main input
//! is the site's *activity*, which is what crawlers have reported in the last minute. A *tenant* is
//! a namespace that leases from the pool of another namespace, the *owner*.

mod facts;
#[cfg(test)]
pub(crate) mod tests;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::activity::SiteActivity;
use crawl_api::pace::{Rate, RateLimit};
use crawl_api::site::{self, LearnedFor, ProxySite, ProxySiteStatus};
use crawl_api::usage::{Money, PoolUsage, ProxyUsage, day_of};
use jiff::Timestamp;
use kube::ResourceExt;
use serde::Serialize;

pub(crate) use self::facts::{describe_failing_proxies, escaped_ceiling, is_on_trial};
pub(crate) use self::verdict::{Severity, State};
use crate::numbers::{rounded, short};
use crate::usage_rows::rows_since;

/// Stands for the age of the last page if a page has come, but nobody knows when.
pub(crate) const UNKNOWN_SECONDS: u32 = u32::MAX;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Summaries {
    pub(crate) total: Total,
    /// The worst comes first.
    pub(crate) sites: Vec<SiteSummary>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Total {
    pub(crate) pages_per_second: Option<f64>,
    pub(crate) refused_percent: Option<f64>,
    /// Today's cost of all traffic, including that without a site.
    pub(crate) cost_today: f64,
}

/// The crawl of one site by one namespace. Speeds and shares are those of the last minute, and `None` if they are unknown.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SiteSummary {
    pub(crate) namespace: String,
    pub(crate) site: String,
    pub(crate) pool_namespace: Option<String>,
    pub(crate) pool: Option<String>,
    pub(crate) state: State,
    pub(crate) title: &'static str,
    pub(crate) level: Severity,
    /// One sentence with the remedy.
    pub(crate) verdict: String,
    /// The command that helps next.
    pub(crate) command: Option<String>,
    pub(crate) pages_per_second: Option<f64>,
    pub(crate) refusals_per_second: Option<f64>,
    pub(crate) errors_per_second: Option<f64>,
    pub(crate) refused_percent: Option<f64>,
    /// Status codes and names of block pages.
    pub(crate) refused_with: Vec<String>,
    /// The share of the pages that have a status such as 401 or 404, if there are any.
    pub(crate) error_pages_percent: Option<f64>,
    pub(crate) error_statuses: Vec<String>,
    /// The limit that holds the crawl back now.
    pub(crate) limited_by: Option<RateLimit>,
    /// The site's rate limit or ceiling in words, such as `0.33/s for each proxy`, even if the
    /// crawl does not reach it.
    pub(crate) limit: Option<String>,
    pub(crate) exits: Option<Exits>,
    pub(crate) leases: i32,
    pub(crate) cost_today: Option<f64>,
    /// Further sentences about ceilings, hosts, pools and failures.
    pub(crate) facts: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Exits {
    pub(crate) total: i32,
    pub(crate) working: i32,
    pub(crate) banned: i32,
}

/// Everything from which the summary of one site follows.
#[derive(Debug)]
pub(crate) struct Evidence<'a> {
    namespace: &'a str,
    pub(crate) activity: SiteActivity,
    /// Whether the speeds in `activity` are known.
    pub(crate) has_speed: bool,
    /// The `ProxySite` of the namespace, and that of the namespace of its pool.
    objects: Vec<&'a ProxySite>,
    /// The status of the `ProxySite` in the namespace itself.
    pub(crate) own_status: Option<&'a ProxySiteStatus>,
    /// How many proxies have got a block page, if a review has told that.
    pub(crate) blocked_proxies: i32,
    /// If the question is about one host, the other hosts of the site do not count.
    pub(crate) host: Option<&'a str>,
    cost: Option<Money>,
    now: Timestamp,
}

/// Selects today's `ProxyUsage` or `PoolUsage`. Only with this selector does a list have the activity.
pub(crate) fn today_selector(now: Timestamp) -> String {
    format!("metadata.name={}", day_of(now))
}

/// The objects from which summaries are made. The maps have a namespace and a site as their key.
pub(crate) struct Sources<'a> {
    activity: BTreeMap<(&'a str, String), &'a SiteActivity>,
    objects: BTreeMap<(&'a str, String), &'a ProxySite>,
    costs: BTreeMap<(&'a str, String), Money>,
    /// The sites with activity, by the namespace of their pool. The `ProxySite` there counts the
    /// requests of tenants again, so it gets no summary of its own.
    in_pool_namespaces: BTreeSet<(&'a str, String)>,
    total_cost: Money,
    /// The namespaces whose activity is known.
    measured_namespaces: BTreeSet<&'a str>,
    now: Timestamp,
}

impl<'a> Sources<'a> {
    /// Indexes the objects. `leased` has what namespaces have leased, and `owned` what was leased
    /// from their pools.
    pub(crate) fn new(
        leased: &'a [ProxyUsage],
        owned: &'a [PoolUsage],
        sites: &'a [ProxySite],
        now: Timestamp,
    ) -> Self {
        let objects = sites.iter().filter_map(|object| {
            let namespace = object.metadata.namespace.as_deref()?;
            Some(((namespace, site::domain_of(&object.name_any())), object))
        });
        let mut sources = Self {
            activity: BTreeMap::new(),
            objects: objects.collect(),
            costs: BTreeMap::new(),
            in_pool_namespaces: BTreeSet::new(),
            total_cost: Money::default(),
            measured_namespaces: BTreeSet::new(),
            now,
        };
        for usage in leased {
            sources.add_activity(usage);
        }
        for (_, row) in rows_since(leased, owned, day_of(now)) {
            sources.total_cost = sources.total_cost.saturating_add(row.total.cost);
            if let Some(site) = row.site.clone() {
                let cost = sources.costs.entry((&row.namespace, site)).or_default();
                *cost = cost.saturating_add(row.total.cost);
            }
        }
        sources
    }

    /// Indexes the crawls of one namespace, if its usage has any activity.
    fn add_activity(&mut self, usage: &'a ProxyUsage) {
        let Some(namespace) = usage.metadata.namespace.as_deref() else {
            return;
        };
        let Some(crawls) = usage
            .status
            .as_ref()
            .and_then(|status| status.activity.as_ref())
        else {
            return;
        };
        self.measured_namespaces.insert(namespace);
        for crawl in crawls {
            self.activity.insert((namespace, crawl.site.clone()), crawl);
            self.in_pool_namespaces
                .insert((&crawl.pool_namespace, crawl.site.clone()));
        }
    }

    /// Collects what is known about the crawl of a site by a namespace. `owner` is the namespace of
    /// the pool, if the caller knows it.
    pub(crate) fn evidence(
        &self,
        namespace: &'a str,
        site: &str,
        owner: Option<&'a str>,
    ) -> Evidence<'a> {
        let key = (namespace, site.to_owned());
        let measured = self.activity.get(&key).copied();
        // If only tenants crawl the site through this namespace's pools, its ProxySite has their
        // requests and not its own.
        let is_counted_for_tenant = measured.is_none() && self.in_pool_namespaces.contains(&key);
        let own_object = if is_counted_for_tenant {
            None
        } else {
            self.objects.get(&key).copied()
        };
        let own_status = own_object.and_then(|object| object.status.as_ref());

        let mut objects = Vec::from_iter(own_object);
        let pool_namespace =
            owner.or_else(|| measured.map(|activity| activity.pool_namespace.as_str()));
        if let Some(pool_namespace) = pool_namespace
            && pool_namespace != namespace
        {
            objects.extend(
                self.objects
                    .get(&(pool_namespace, site.to_owned()))
                    .copied(),
            );
        }

        let cost = self.costs.get(&key).copied();
        let (mut activity, has_speed) = if let Some(measured) = measured {
            (measured.clone(), true)
        } else if let Some(status) = own_status {
            // A ProxySite does not tell the speed if all its leases are unpaced.
            let has_speed = status.leases == 0 || status.leases > status.unpaced_leases;
            (estimate(status), has_speed)
        } else {
            // Without any figures the speed is zero, unless a cost shows a crawl that we cannot see.
            let has_speed = self.measured_namespaces.contains(namespace) || cost.is_none();
            (SiteActivity::default(), has_speed)
        };
        site.clone_into(&mut activity.site);
        Evidence {
            namespace,
            activity,
            has_speed,
            objects,
            own_status,
            blocked_proxies: 0,
            host: None,
            cost,
            now: self.now,
        }
    }
}

/// Estimates the activity from a `ProxySite`. That is needed for the crawl of a tenant, and for any
/// crawl on a server before 0.5.0.
fn estimate(status: &ProxySiteStatus) -> SiteActivity {
    let rate = status.requests_per_second.0;
    let refused_share = status.refused_percent / 100.0;
    let mut activity = SiteActivity::default();
    activity.pages_per_second = Rate(rate * (1.0 - refused_share));
    activity.refusals_per_second = Rate(rate * refused_share);
    activity.seconds_since_page = (status.successes > 0).then_some(UNKNOWN_SECONDS);
    activity.host_failure = status.failing_hosts.first().cloned();
    activity.leases = status.leases;
    activity
}

/// Summarises each site that has activity, a `ProxySite` or a cost of today.
pub(crate) fn summarize(
    leased: &[ProxyUsage],
    owned: &[PoolUsage],
    sites: &[ProxySite],
    now: Timestamp,
) -> Summaries {
    let sources = Sources::new(leased, owned, sites, now);
    let mut keys: BTreeSet<_> = sources
        .objects
        .keys()
        .filter(|key| !sources.in_pool_namespaces.contains(*key))
        .collect();
    keys.extend(sources.activity.keys().chain(sources.costs.keys()));
    let mut summaries: Vec<_> = keys
        .into_iter()
        .map(|(namespace, site)| sources.evidence(namespace, site, None).summary())
        .collect();
    summaries.sort_by_cached_key(|summary| (summary.level, summary.state, summary.site.clone()));
    Summaries {
        total: add_up(&summaries, sources.total_cost),
        sites: summaries,
    }
}

/// Adds up the speeds of all sites. A sum is `None` if the speed of no site is known.
fn add_up(summaries: &[SiteSummary], cost_today: Money) -> Total {
    let sum = |rate: fn(&SiteSummary) -> Option<f64>| {
        summaries.iter().filter_map(rate).reduce(|a, b| a + b)
    };
    let pages = sum(|summary| summary.pages_per_second);
    let refusals = sum(|summary| summary.refusals_per_second);
    let errors = sum(|summary| summary.errors_per_second);
    let requests = [pages, refusals, errors].into_iter().flatten().sum();
    Total {
        pages_per_second: pages.map(rounded),
        refused_percent: percent(refusals.unwrap_or(0.0), requests),
        cost_today: cost_today.to_f64(),
    }
}

impl Evidence<'_> {
    pub(crate) fn summary(&self) -> SiteSummary {
        let activity = &self.activity;
        let state = self.state();
        let speed = |rate: Rate| self.has_speed.then(|| rounded(rate.0));
        SiteSummary {
            namespace: self.namespace.to_owned(),
            site: activity.site.clone(),
            pool_namespace: Some(activity.pool_namespace.clone()).filter(|name| !name.is_empty()),
            pool: activity.pool.clone(),
            state,
            title: state.title(),
            level: self.severity(state),
            verdict: self.verdict(state),
            command: self.command(state),
            pages_per_second: speed(activity.pages_per_second),
            refusals_per_second: speed(activity.refusals_per_second),
            errors_per_second: speed(activity.errors_per_second),
            refused_percent: self.percent(activity.refusals_per_second),
            refused_with: activity.refused_with.clone(),
            error_pages_percent: self.error_pages_percent(),
            error_statuses: activity.error_statuses.clone(),
            limited_by: self.limited_by(),
            limit: self.describe_limit(),
            exits: self.exits(state),
            leases: activity.leases,
            cost_today: self.cost.map(Money::to_f64),
            facts: self.facts(state),
        }
    }

    /// Describes the limit that is reached, or else the first one that exists.
    fn describe_limit(&self) -> Option<String> {
        let all_limits = [
            RateLimit::Ceiling,
            RateLimit::CeilingPerExit,
            RateLimit::SiteTotal,
            RateLimit::SitePerExit,
        ];
        for limit in self.limited_by().into_iter().chain(all_limits) {
            if let Some(rate) = self.rate_of(limit) {
                let scope = if limit.yields_to_more_exits() {
                    "for each proxy"
                } else {
                    "in total"
                };
                return Some(format!("{rate}/s {scope}"));
            }
        }
        None
    }

    /// Counts the proxies of the crawl. Returns `None` if it has none, or if its host is down,
    /// because that tells nothing about the proxies.
    fn exits(&self, state: State) -> Option<Exits> {
        let activity = &self.activity;
        if activity.proxies <= 0 || state == State::HostDown {
            return None;
        }
        Some(Exits {
            total: activity.proxies,
            working: if state.gets_no_page() {
                0
            } else {
                activity.working_proxies
            },
            banned: activity.banned_proxies,
        })
    }

    fn statuses(&self) -> impl Iterator<Item = &ProxySiteStatus> {
        self.objects
            .iter()
            .filter_map(|object| object.status.as_ref())
    }

    /// The share of these requests among all. It is `None` without requests.
    fn percent(&self, part: Rate) -> Option<f64> {
        let activity = &self.activity;
        let requests = activity.pages_per_second.0
            + activity.refusals_per_second.0
            + activity.errors_per_second.0;
        percent(part.0, requests)
    }

    fn error_pages_percent(&self) -> Option<f64> {
        let pages = self.activity.pages_per_second.0;
        let error_pages = self.activity.error_pages_per_second.0.min(pages);
        percent(error_pages, pages).filter(|share| *share > 0.0)
    }

    /// The limit that holds the crawl back. If the two `ProxySite`s differ, a limit that more exits
    /// do not raise decides.
    fn limited_by(&self) -> Option<RateLimit> {
        let limits = self.statuses().filter_map(|status| status.limited_by);
        limits.min_by_key(|limit| limit.yields_to_more_exits())
    }

    /// The requests a second that a limit allows, if it exists.
    fn rate_of(&self, limit: RateLimit) -> Option<f64> {
        let specs = self.objects.iter().map(|object| &object.spec);
        let lowest = |a: Rate, b: Rate| if b < a { b } else { a };
        if limit == RateLimit::Ceiling {
            specs
                .filter_map(|spec| spec.max_requests_per_second)
                .reduce(lowest)
                .map(|rate| rate.0)
        } else if limit == RateLimit::CeilingPerExit {
            specs
                .filter_map(|spec| spec.max_requests_per_second_per_exit)
                .reduce(lowest)
                .map(|rate| rate.0)
        } else {
            let is_total = limit == RateLimit::SiteTotal;
            self.statuses()
                .filter(|status| (status.learned_for == Some(LearnedFor::AllExits)) == is_total)
                .find_map(|status| status.learned_requests_per_second)
                .map(|rate| short(rate.0))
        }
    }
}

impl SiteSummary {
    /// The share of error pages with their statuses, such as `40% (418)`.
    pub(crate) fn describe_error_pages(&self) -> Option<String> {
        let percent = short(self.error_pages_percent?);
        Some(format!("{percent}%{}", in_brackets(&self.error_statuses)))
    }

    /// The share of refusals with their statuses or block pages, such as `4% (429)`.
    pub(crate) fn describe_refusals(&self) -> Option<String> {
        // If no request gets a response, 0% would sound like good news.
        let has_responses =
            self.pages_per_second > Some(0.0) || self.refusals_per_second > Some(0.0);
        if !has_responses {
            return None;
        }
        let percent = self.refused_percent?;
        let answers = if percent > 0.0 {
            &self.refused_with[..]
        } else {
            &[]
        };
        Some(format!("{}%{}", short(percent), in_brackets(answers)))
    }
}

fn percent(part: f64, all: f64) -> Option<f64> {
    (all > 0.0).then(|| rounded(100.0 * part / all))
}

/// Lists answers as in ` (403, 429)`. The text is empty if there are none.
fn in_brackets(answers: &[String]) -> String {
    if answers.is_empty() {
        return String::new();
    }
    format!(" ({})", answers.join(", "))
}
