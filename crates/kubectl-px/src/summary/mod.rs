//! Summarises each site: how its crawl is going, and what to do about it. `why`, `top` and the
//! dashboard show these summaries.
//!
//! This file has the types, and [`summarize`] as the entry point. A *crawl* is here all that one
//! namespace requests from one site through one pool. Its summary is made in these steps:
//!
//! 1. `sources` collects the [`Evidence`] from the objects of the lease API.
//! 2. `state` decides the crawl's [`State`].
//! 3. `verdict` says that in one sentence, and `facts` adds further ones.
//! 4. `figures` computes the numbers, and puts the [`SiteSummary`] together.

mod facts;
mod figures;
mod objects;
mod sources;
mod state;
#[cfg(test)]
pub(crate) mod tests;
mod verdict;

use crawl_api::activity::SiteActivity;
use crawl_api::pace::RateLimit;
use crawl_api::site::{ProxySite, ProxySiteStatus};
use crawl_api::usage::{Money, PoolUsage, ProxyUsage};
use jiff::Timestamp;
use serde::Serialize;

pub(crate) use self::facts::{describe_failing_proxies, escaped_ceiling, is_on_trial};
pub(crate) use self::objects::Objects;
pub(crate) use self::sources::{Crawl, Sources, today_selector};
pub(crate) use self::state::{Severity, State};
use crate::numbers::{rounded, short};

/// The `seconds_since_page` of a crawl that has got a page, but nobody knows when. `None` would
/// mean that it has got none. This is the largest value, so that the page never counts as recent.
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

/// The crawl of one site by one namespace through one pool. Speeds and shares are those of the last minute, and `None` if they are unknown.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SiteSummary {
    pub(crate) namespace: String,
    pub(crate) site: String,
    pub(crate) pool_namespace: Option<String>,
    pub(crate) pool: Option<String>,
    /// The selector of all its leases. `exits` then counts only the proxies that match.
    pub(crate) selector: Option<String>,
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
    /// Whether its user reads it in the namespace of its pool, and may thus see the proxies.
    #[serde(skip)]
    pub(crate) is_seen_by_owner: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Exits {
    pub(crate) total: i32,
    pub(crate) working: i32,
    pub(crate) banned: i32,
}

/// Everything from which the summary of one site follows. `site_limits` corrects the `pub(crate)`
/// fields with the findings of a `LeaseReview` before it asks for the summary.
#[derive(Debug)]
pub(crate) struct Evidence<'a> {
    namespace: &'a str,
    /// The namespace in which the user may read its usage: that of the crawl, or that of its pool.
    read_in: &'a str,
    /// What crawlers have reported in the last minute, or an estimate of that.
    pub(crate) activity: SiteActivity,
    /// Whether the speeds in `activity` are known.
    pub(crate) has_speed: bool,
    /// The `ProxySite` of the namespace, and then that of the namespace of its pool. Either may be
    /// missing.
    proxy_sites: Vec<&'a ProxySite>,
    /// The status of the `ProxySite` in the namespace itself.
    pub(crate) own_status: Option<&'a ProxySiteStatus>,
    /// How many proxies have got a block page, if a review has told that.
    pub(crate) blocked_proxies: i32,
    /// If the question is about one host, the other hosts of the site do not count.
    pub(crate) host: Option<&'a str>,
    cost: Option<Money>,
    now: Timestamp,
}

/// Summarises each crawl that has activity, a `ProxySite` or a cost of today. `leased` has what
/// namespaces have leased, and `owned` what was leased from their pools.
pub(crate) fn summarize(
    leased: &[ProxyUsage],
    owned: &[PoolUsage],
    sites: &[ProxySite],
    now: Timestamp,
) -> Summaries {
    let sources = Sources::new(leased, owned, sites, now);
    let mut summaries: Vec<_> = sources
        .crawls()
        .iter()
        .map(|crawl| sources.evidence(crawl).summary())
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
