//! Indexes the objects of the lease API, and collects from them the [`Evidence`] for one crawl.
//!
//! The best source is the *activity* in today's `ProxyUsage` or `PoolUsage`, which is what crawlers
//! have reported in the last minute. Without that, the speed is estimated from a `ProxySite`.
//!
//! The `ProxySite` of a namespace counts the requests of its own leases, and those of all leases on
//! its proxies. They must not appear twice.

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::activity::{RateLimits, SiteActivity};
use crawl_api::pace::Rate;
use crawl_api::site::{self, LearnedFor, ProxySite, ProxySiteStatus};
use crawl_api::usage::{Money, PoolUsage, ProxyUsage, UsageStatus, day_of};
use jiff::Timestamp;
use kube::ResourceExt;

use super::{Evidence, UNKNOWN_SECONDS};
use crate::usage_rows::rows_since;

/// Selects today's `ProxyUsage` or `PoolUsage`. Only with this selector does a list have the activity.
pub(crate) fn today_selector(now: Timestamp) -> String {
    format!("metadata.name={}", day_of(now))
}

/// What one namespace requests from one site through one pool.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Crawl<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) site: String,
    /// It is empty if the pool is unknown.
    pub(crate) pool_namespace: &'a str,
    pub(crate) pool: Option<&'a str>,
}

/// The objects from which summaries are made.
pub(crate) struct Sources<'a> {
    /// The activity of each crawl, and the namespace in which it was first read.
    activity: BTreeMap<Crawl<'a>, (&'a SiteActivity, &'a str)>,
    /// By namespace and site.
    proxy_sites: BTreeMap<(&'a str, String), &'a ProxySite>,
    costs: BTreeMap<Crawl<'a>, Money>,
    /// The namespace and the site of each `ProxySite` that counts the requests of some activity.
    measured_sites: BTreeSet<(&'a str, String)>,
    /// Today's cost of all traffic, including that without a site.
    pub(super) total_cost: Money,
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
        let proxy_sites = sites.iter().filter_map(|object| {
            let namespace = object.metadata.namespace.as_deref()?;
            Some(((namespace, site::domain_of(&object.name_any())), object))
        });
        let mut sources = Self {
            activity: BTreeMap::new(),
            proxy_sites: proxy_sites.collect(),
            costs: BTreeMap::new(),
            measured_sites: BTreeSet::new(),
            total_cost: Money::default(),
            now,
        };
        // A ProxyUsage comes last, because it also has the details of a crawl's failures.
        let of_owners = owned.iter().map(|it| (&it.metadata, &it.status));
        for (metadata, status) in
            of_owners.chain(leased.iter().map(|it| (&it.metadata, &it.status)))
        {
            if let (Some(namespace), Some(status)) = (&metadata.namespace, status) {
                sources.add_activity(namespace, status);
            }
        }
        for (_, row) in rows_since(leased, owned, day_of(now)) {
            sources.total_cost = sources.total_cost.saturating_add(row.total.cost);
            if let Some(site) = row.site.clone() {
                let crawl = Crawl {
                    namespace: &row.namespace,
                    site,
                    pool_namespace: &row.pool_namespace,
                    pool: row.pool.as_deref(),
                };
                let cost = sources.costs.entry(crawl).or_default();
                *cost = cost.saturating_add(row.total.cost);
            }
        }
        sources
    }

    fn add_activity(&mut self, read_in: &'a str, usage: &'a UsageStatus) {
        for activity in usage.activity.iter().flatten() {
            let crawl = Crawl {
                namespace: &activity.namespace,
                site: activity.site.clone(),
                pool_namespace: &activity.pool_namespace,
                pool: activity.pool.as_deref(),
            };
            self.measured_sites.extend(crawl.proxy_sites());
            let entry = self.activity.entry(crawl).or_insert((activity, read_in));
            entry.0 = activity;
        }
    }

    /// The crawls that have activity.
    pub(crate) fn present_crawls(&self) -> impl Iterator<Item = &Crawl<'a>> {
        self.activity.keys()
    }

    /// The crawls that have activity or a cost, and one for each `ProxySite` that applies to none of these.
    pub(super) fn crawls(&self) -> BTreeSet<Crawl<'a>> {
        let mut crawls: BTreeSet<_> = self
            .present_crawls()
            .chain(self.costs.keys())
            .cloned()
            .collect();
        let covered: BTreeSet<_> = crawls.iter().flat_map(Crawl::proxy_sites).collect();
        let others = self
            .proxy_sites
            .keys()
            .filter(|key| !covered.contains(*key));
        crawls.extend(others.map(|(namespace, site)| Crawl {
            namespace,
            site: site.clone(),
            pool_namespace: "",
            pool: None,
        }));
        crawls
    }

    /// Collects what is known about a crawl.
    pub(crate) fn evidence(&self, crawl: &Crawl<'a>) -> Evidence<'a> {
        let mut keys = Vec::from(crawl.proxy_sites());
        keys.dedup();
        let find = |key| self.proxy_sites.get(key).copied();
        let proxy_sites: Vec<_> = keys.iter().filter_map(find).collect();
        let measured = self.activity.get(crawl).copied();
        let own_key = (crawl.namespace, crawl.site.clone());
        let own_status = find(&own_key).and_then(|object| object.status.as_ref());
        let limits = limits_in(&proxy_sites, own_status);
        // The status of the ProxySite may be about another crawl.
        let own_status =
            own_status.filter(|_| measured.is_some() || !self.measured_sites.contains(&own_key));
        let cost = self.costs.get(crawl).copied();
        let mut activity = SiteActivity {
            namespace: crawl.namespace.to_owned(),
            site: crawl.site.clone(),
            pool_namespace: crawl.pool_namespace.to_owned(),
            pool: crawl.pool.map(str::to_owned),
            limits,
            ..SiteActivity::default()
        };
        let mut has_speed = true;
        if let Some((measured, _)) = measured {
            activity = measured.clone();
        } else if let Some(status) = own_status.filter(|_| cost.is_none()) {
            // A ProxySite does not tell the speed if all its leases are unpaced.
            has_speed = status.leases == 0 || status.leases > status.unpaced_leases;
            activity = estimate(status, activity);
        }
        Evidence {
            namespace: crawl.namespace,
            read_in: measured.map_or(crawl.namespace, |(_, read_in)| read_in),
            activity,
            has_speed,
            proxy_sites,
            own_status,
            blocked_proxies: 0,
            host: None,
            cost,
            now: self.now,
        }
    }
}

impl<'a> Crawl<'a> {
    /// The namespace and the site of the `ProxySite`s that apply: its own, and that of its pool.
    fn proxy_sites(&self) -> [(&'a str, String); 2] {
        [self.namespace, self.pool_namespace].map(|namespace| (namespace, self.site.clone()))
    }
}

/// The limits of a site that has no activity.
fn limits_in(sites: &[&ProxySite], own_status: Option<&ProxySiteStatus>) -> RateLimits {
    let lowest = |ceiling: fn(&ProxySite) -> Option<Rate>| {
        let ceilings = sites.iter().filter_map(|site| ceiling(site));
        ceilings.min_by(|a, b| a.0.total_cmp(&b.0))
    };
    let learned = own_status.and_then(|status| status.learned_requests_per_second);
    let is_total = own_status.is_some_and(|it| it.learned_for == Some(LearnedFor::AllExits));
    RateLimits {
        ceiling: lowest(|site| site.spec.max_requests_per_second),
        ceiling_per_exit: lowest(|site| site.spec.max_requests_per_second_per_exit),
        site_total: learned.filter(|_| is_total),
        site_per_exit: learned.filter(|_| !is_total),
    }
}

/// Estimates the activity from a `ProxySite`, for a user who may not read that of the crawl.
fn estimate(status: &ProxySiteStatus, known: SiteActivity) -> SiteActivity {
    let rate = status.requests_per_second.0;
    let refused_share = status.refused_percent / 100.0;
    SiteActivity {
        pages_per_second: Rate(rate * (1.0 - refused_share)),
        refusals_per_second: Rate(rate * refused_share),
        seconds_since_page: (status.successes > 0).then_some(UNKNOWN_SECONDS),
        host_failure: status.failing_hosts.first().cloned(),
        leases: status.leases,
        limited_by: status.limited_by,
        ..known
    }
}
