//! Builds the dashboard's row for each `ProxySite`, and warns if leases *escape* a site's ceiling,
//! which means that their holders do not throttle their requests.

use std::cmp::Reverse;
use std::collections::HashMap;

use crawl_api::pace::RateLimit;
use crawl_api::site::{self, ProxySite};
use kube::ResourceExt;
use serde::Serialize;

use super::problems::{Problem, first_few};
use super::{count, key};
use crate::finding::Level;
use crate::summary::{SiteSummary, escaped_ceiling};

/// The row of a site. The page needs only some of the fields, but the others were released and have
/// to stay.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RateRow {
    namespace: String,
    name: String,
    uid: String,
    site: String,
    blocked: bool,
    limited_by: Option<RateLimit>,
    escapes_ceiling: bool,
    has_leases: bool,
    verdict: String,
    facts: Vec<String>,
}

/// Returns a row for each site. Those that are crawled now come first, and then those that are
/// blocked. The order does not depend on numbers, so rows keep their place.
pub(super) fn rows(sites: &[ProxySite], summaries: &[SiteSummary]) -> Vec<RateRow> {
    // A ProxySite shows the summary of its own namespace. If only other namespaces crawl the site
    // through a pool of that namespace, it shows one of their summaries instead. In the map, later
    // entries replace earlier ones.
    let by_pool_namespace = summaries
        .iter()
        .filter_map(|summary| Some(((summary.pool_namespace.as_ref()?, &summary.site), summary)));
    let by_crawler_namespace = summaries
        .iter()
        .map(|summary| ((&summary.namespace, &summary.site), summary));
    let summaries: HashMap<_, _> = by_pool_namespace.chain(by_crawler_namespace).collect();
    let mut rows: Vec<_> = sites
        .iter()
        .map(|site| {
            let (namespace, name) = key(site);
            let domain = site::domain_of(&name);
            let summary = summaries.get(&(&namespace, &domain)).copied();
            RateRow {
                site: domain.clone(),
                namespace: namespace.clone(),
                name,
                uid: site.uid().unwrap_or_default(),
                blocked: site.spec.blocked == Some(true),
                limited_by: site.status.as_ref().and_then(|status| status.limited_by),
                escapes_ceiling: escaped_ceiling(site).is_some(),
                has_leases: site.status.as_ref().is_some_and(|status| status.leases > 0),
                verdict: summary
                    .map(|summary| summary.verdict.clone())
                    .unwrap_or_default(),
                facts: summary
                    .map(|summary| summary.facts.clone())
                    .unwrap_or_default(),
            }
        })
        .collect();
    rows.sort_by_key(|row| Reverse((row.has_leases, row.blocked)));
    rows
}

/// Returns the problems for sites whose ceiling some leases escape.
pub(super) fn problems(sites: &[ProxySite]) -> Vec<Problem> {
    let escaped = sites.iter().filter_map(|site| {
        let finding = escaped_ceiling(site)?;
        let (namespace, name) = key(site);
        let title = format!("Leases escape the ceiling of {}", site::domain_of(&name));
        Some(Problem::of_finding(title, finding).view("rates", format!("{namespace}/{name}")))
    });
    first_few(escaped, std::convert::identity, |more| {
        let title = format!("Leases escape the ceilings of {}", count(more, "more site"));
        let cause = "Their holders keep no pace.";
        Problem::new(Level::Warn, title, cause)
            .remedy("Switch their pacing on, or use a client that keeps the pace")
            .view("rates", "unpaced")
    })
}
