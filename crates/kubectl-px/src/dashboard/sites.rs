//! Builds the rows of the dashboard's table of sites. Most are summaries of crawls. The others stand
//! for a site of which only the pool's proxies know, through their reports or cooldowns.

use std::collections::{BTreeMap, BTreeSet};

use runtime_kit::plural::count;
use serde_json::{Value, json};

use super::cluster::Snapshot;
use super::proxies::{ALL_SITES, ProxyRow};
use super::question::Question;
use crate::finding::Scope;
use crate::summary::SiteSummary;
use crate::top::OTHER_SITES;

/// A pool whose proxies have reports or cooldowns for a site.
pub(super) struct PoolAtSite {
    pub(super) group: Scope,
    pub(super) site: String,
    pub(super) exits: usize,
    pub(super) in_cooldown: usize,
}

impl PoolAtSite {
    pub(super) fn question(&self) -> Question {
        let site = Some(self.site.as_str()).filter(|site| *site != OTHER_SITES);
        Question::about(&self.group, site)
    }

    pub(super) fn describe_cooldowns(&self) -> String {
        format!(
            "In cooldown for {}: {} of {} of {}.",
            self.site,
            self.in_cooldown,
            count(self.exits, "exit"),
            self.group.describe()
        )
    }

    /// A row without figures, which can still be opened to see its exits.
    fn row(&self) -> Value {
        let Scope {
            namespace, pool, ..
        } = &self.group;
        json!({
            "key": key(namespace, &self.site, Some(&self.group)),
            "namespace": namespace,
            "site": self.site,
            "poolNamespace": namespace,
            "pool": pool,
            "state": "Unknown",
            "title": "No summary",
            "level": "idle",
            "verdict": (self.in_cooldown > 0).then(|| self.describe_cooldowns()),
            "refusedWith": [],
            "facts": [],
            "why": self.question(),
        })
    }
}

pub(super) fn pools_at_sites(proxies: &[ProxyRow]) -> Vec<PoolAtSite> {
    // For each pool, its exits, and those in cooldown by site.
    let mut pools = BTreeMap::<_, (usize, BTreeMap<&str, usize>)>::new();
    for proxy in proxies {
        let (exits, sites) = pools.entry(proxy.group()).or_default();
        *exits += 1;
        for (site, cell) in proxy.sites.iter().filter(|(site, _)| *site != ALL_SITES) {
            *sites.entry(site).or_default() += usize::from(cell.cooldown.is_some());
        }
    }
    let mut pairs = Vec::new();
    for (group, (exits, sites)) in pools {
        pairs.extend(sites.into_iter().map(|(site, in_cooldown)| PoolAtSite {
            group: group.clone(),
            site: site.to_owned(),
            exits,
            in_cooldown,
        }));
    }
    pairs
}

/// The pool of a crawl, if it is known.
pub(super) fn group_of(crawl: &SiteSummary) -> Option<Scope> {
    let namespace = crawl.pool_namespace.as_deref()?;
    Some(Scope::group_of(namespace, crawl.pool.as_deref()))
}

/// What identifies the row of a crawl, and its charts, from one update to the next.
pub(super) fn row_key(crawl: &SiteSummary) -> String {
    key(&crawl.namespace, &crawl.site, group_of(crawl).as_ref())
}

fn key(namespace: &str, site: &str, group: Option<&Scope>) -> String {
    match group {
        Some(group) => format!("{namespace}/{site}/{group}"),
        None => format!("{namespace}/{site}"),
    }
}

/// What the button "Why no proxy?" asks for a crawl.
pub(super) fn question(snapshot: &Snapshot, crawl: &SiteSummary) -> Question {
    let group = group_of(crawl).unwrap_or_else(|| Scope::group_of(&crawl.namespace, None));
    let leases = &snapshot.pending.access;
    Question::of_crawler(&crawl.namespace, &group, Some(&crawl.site), leases)
}

/// Returns a row for each crawl. A pool gets one for a site that has no summary at all, or if no
/// summary shows its cooldowns there.
pub(super) fn rows(
    snapshot: &Snapshot,
    crawls: &[SiteSummary],
    pairs: &[PoolAtSite],
) -> Vec<Value> {
    let mut rows = Vec::new();
    let mut pools_by_site = BTreeMap::<_, BTreeSet<_>>::new();
    for crawl in crawls {
        let mut row = json!(crawl);
        row["key"] = json!(row_key(crawl));
        row["why"] = json!(question(snapshot, crawl));
        rows.push(row);
        let pools = pools_by_site.entry(&crawl.site).or_default();
        pools.extend(group_of(crawl));
    }
    let lacks_row = |pair: &&PoolAtSite| {
        let pools = pools_by_site.get(&pair.site);
        pools.is_none_or(|pools| pair.in_cooldown > 0 && !pools.contains(&pair.group))
    };
    rows.extend(pairs.iter().filter(lacks_row).map(PoolAtSite::row));
    rows
}
