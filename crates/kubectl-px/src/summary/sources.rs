//! Indexes the objects of the lease API, and collects from them the [`Evidence`] for one crawl.
//!
//! The best source is the *activity* in a namespace's `ProxyUsage`, which is what its crawlers have
//! reported in the last minute. Without that, the speed is estimated from the site's `ProxySite`.
//!
//! A *tenant* is a namespace that leases from the pool of another namespace, the *owner*. The
//! owner's `ProxySite` counts the requests of its tenants too, and they must not appear twice.

use std::collections::{BTreeMap, BTreeSet};

use crawl_api::activity::SiteActivity;
use crawl_api::pace::Rate;
use crawl_api::site::{self, ProxySite, ProxySiteStatus};
use crawl_api::usage::{Money, PoolUsage, ProxyUsage, day_of};
use jiff::Timestamp;
use kube::ResourceExt;

use super::{Evidence, UNKNOWN_SECONDS};
use crate::usage_rows::rows_since;

/// Selects today's `ProxyUsage` or `PoolUsage`. Only with this selector does a list have the activity.
pub(crate) fn today_selector(now: Timestamp) -> String {
    format!("metadata.name={}", day_of(now))
}

/// The objects from which summaries are made. The maps have a namespace and a site as their key.
pub(crate) struct Sources<'a> {
    activity: BTreeMap<(&'a str, String), &'a SiteActivity>,
    proxy_sites: BTreeMap<(&'a str, String), &'a ProxySite>,
    costs: BTreeMap<(&'a str, String), Money>,
    /// The sites with activity, by the namespace of their pool. The `ProxySite` there counts the
    /// requests of tenants again, so it gets no summary of its own.
    in_pool_namespaces: BTreeSet<(&'a str, String)>,
    /// Today's cost of all traffic, including that without a site.
    pub(super) total_cost: Money,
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
        let proxy_sites = sites.iter().filter_map(|object| {
            let namespace = object.metadata.namespace.as_deref()?;
            Some(((namespace, site::domain_of(&object.name_any())), object))
        });
        let mut sources = Self {
            activity: BTreeMap::new(),
            proxy_sites: proxy_sites.collect(),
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

    /// The namespace and the site of each crawl that gets a summary.
    pub(super) fn crawls(&self) -> BTreeSet<&(&'a str, String)> {
        let mut crawls: BTreeSet<_> = self
            .proxy_sites
            .keys()
            .filter(|key| !self.in_pool_namespaces.contains(*key))
            .collect();
        crawls.extend(self.activity.keys().chain(self.costs.keys()));
        crawls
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
        let own_site = if is_counted_for_tenant {
            None
        } else {
            self.proxy_sites.get(&key).copied()
        };
        let own_status = own_site.and_then(|object| object.status.as_ref());

        let mut proxy_sites = Vec::from_iter(own_site);
        let pool_namespace =
            owner.or_else(|| measured.map(|activity| activity.pool_namespace.as_str()));
        if let Some(pool_namespace) = pool_namespace
            && pool_namespace != namespace
        {
            proxy_sites.extend(
                self.proxy_sites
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
            proxy_sites,
            own_status,
            blocked_proxies: 0,
            host: None,
            cost,
            now: self.now,
        }
    }
}

/// Estimates the activity from a `ProxySite`. That is needed if the crawler's `ProxyUsage` was not
/// read, as for the crawl of a tenant.
fn estimate(status: &ProxySiteStatus) -> SiteActivity {
    let rate = status.requests_per_second.0;
    let refused_share = status.refused_percent / 100.0;
    SiteActivity {
        pages_per_second: Rate(rate * (1.0 - refused_share)),
        refusals_per_second: Rate(rate * refused_share),
        seconds_since_page: (status.successes > 0).then_some(UNKNOWN_SECONDS),
        host_failure: status.failing_hosts.first().cloned(),
        leases: status.leases,
        ..SiteActivity::default()
    }
}
