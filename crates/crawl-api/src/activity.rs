//! `SiteActivity`: what the crawlers of a namespace are doing now at one site, through one pool. lease-apiserver puts
//! these entries into the status of today's `ProxyUsage` and `PoolUsage`. `kubectl px why` and `kubectl px top` read them.
//!
//! Here a *page* is any response that is not a refusal. A *tunnel* is an HTTPS connection whose responses the lease's holder
//! cannot see. Each tunnel counts as one page.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::lease_report::ReportedFailure;
use crate::pace::{Rate, RateLimit};

/// What the crawlers of one namespace are doing at one site, through one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SiteActivity {
    /// The namespace of the leases.
    pub namespace: String,
    /// The registrable domain.
    pub site: String,
    /// The namespace of the proxies that its leases have or wait for.
    pub pool_namespace: String,
    /// The name of their pool. It is missing for proxies without a pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The selector within that pool, if all its leases have the same one. The numbers of proxies then count only those that match.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Responses that were no refusal, as the mean of the last minute. A lease is assumed to keep its speed until its next
    /// count is due.
    pub pages_per_second: Rate,
    /// Those of them that are HTTPS tunnels whose responses nobody has seen.
    pub tunnels_per_second: Rate,
    /// Those of the pages that had a status from 400 to 499.
    pub error_pages_per_second: Rate,
    /// Up to three of their statuses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub error_statuses: Vec<String>,
    /// Requests that the site has refused, as the mean of the last minute.
    pub refusals_per_second: Rate,
    /// Requests without a response, as the mean of the last minute.
    pub errors_per_second: Rate,
    /// The seconds since a page was last reported. It is missing if none was reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds_since_page: Option<u32>,
    /// The status codes of the latest refusals, and the names of the latest block pages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refused_with: Vec<String>,
    /// The leases that have a proxy.
    pub leases: i32,
    /// If leases wait or were denied, and none has a proxy, this is the most frequent reason, such as `Unhealthy`. It is
    /// `NoCandidates` if there is no proxy at all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_reason: Option<String>,
    /// The number of proxies in the pool.
    pub proxies: i32,
    /// Those of them that accept leases, are not in cooldown, and have neither failed nor been banned at this site.
    pub working_proxies: i32,
    /// Those of them that the site has banned, and that have not worked since.
    pub banned_proxies: i32,
    /// True if the busiest host of the site refuses every exit that these crawlers try.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refuses_all_exits: bool,
    /// The limits of the site that apply to these leases, whichever namespace has set them.
    pub limits: RateLimits,
    /// The limit that holds them back now. It is missing if they send less than they may.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limited_by: Option<RateLimit>,
    /// The last failure of a proxy in the last ten minutes. It is missing if a page has come since. Other namespaces see only the
    /// status of its answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_failure: Option<ReportedFailure>,
    /// The same for a host of the site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_failure: Option<ReportedFailure>,
}

/// The requests a second that each limit of a site allows. A limit that does not exist is missing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RateLimits {
    /// The lowest ceiling for all exits together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ceiling: Option<Rate>,
    /// The lowest ceiling for each exit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ceiling_per_exit: Option<Rate>,
    /// The learned rate of the busiest host, if it is that of all exits together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site_total: Option<Rate>,
    /// The learned rate of the busiest host, if it is that of each exit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site_per_exit: Option<Rate>,
}

impl RateLimits {
    /// The rate of one limit.
    pub fn of(self, limit: RateLimit) -> Option<Rate> {
        match limit {
            RateLimit::Ceiling => self.ceiling,
            RateLimit::CeilingPerExit => self.ceiling_per_exit,
            RateLimit::SiteTotal => self.site_total,
            RateLimit::SitePerExit => self.site_per_exit,
        }
    }
}
