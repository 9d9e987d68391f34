//! `ProxySite`: the rate at which a site may be crawled.
//!
//! lease-apiserver serves it. The server creates one when a site refuses requests because they come too fast. Owners create
//! one to set a ceiling, or to forbid leases for the site.
//!
//! A holder *keeps pace* if it throttles its requests to the rate that the server tells it. The server divides a ceiling
//! among these holders, and each one's part is its *share*.

use std::net::Ipv6Addr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::lease_report::ReportedFailure;
use crate::pace::{Rate, RateLimit};

/// The limits that you set for a site. They hold for all leases of this namespace, and for all leases of its proxies.
#[derive(
    CustomResource, Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema,
)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "ProxySite",
    plural = "proxysites",
    singular = "proxysite",
    shortname = "pxs",
    category = "crawl",
    namespaced,
    status = "ProxySiteStatus",
    doc = "The rate at which a site may be crawled. It shows what the server has learned from the site's refusals, and lets you set ceilings or forbid the site. Its name is the registrable domain of the site, such as example.com.",
    derive = "Default",
    derive = "PartialEq",
    printcolumn(
        name = "Learned",
        json_path = ".status.learnedRequestsPerSecond",
        type_ = "number",
        description = "Requests a second that the site allows"
    ),
    printcolumn(
        name = "For",
        json_path = ".status.learnedFor",
        type_ = "string",
        description = "Whether the learned rate is that of each exit, or of all exits together"
    ),
    printcolumn(
        name = "Present",
        json_path = ".status.requestsPerSecond",
        type_ = "number",
        description = "Requests a second that all exits send now"
    ),
    printcolumn(
        name = "Refused%",
        json_path = ".status.refusedPercent",
        type_ = "number",
        description = "Share of recent requests that the site refused for their rate"
    ),
    printcolumn(
        name = "Ceiling",
        json_path = ".spec.maxRequestsPerSecond",
        type_ = "number",
        description = "Requests a second that the whole fleet may send"
    ),
    printcolumn(
        name = "Per-Exit",
        json_path = ".spec.maxRequestsPerSecondPerExit",
        type_ = "number",
        description = "Requests a second that each exit may send"
    ),
    printcolumn(
        name = "Limited-By",
        json_path = ".status.limitedBy",
        type_ = "string",
        description = "The limit that holds crawlers back now"
    ),
    printcolumn(
        name = "Blocked",
        json_path = ".spec.blocked",
        type_ = "boolean",
        description = "Whether leases for the site are refused"
    ),
    printcolumn(
        name = "Leases",
        json_path = ".status.leases",
        type_ = "integer",
        priority = 1,
        description = "Leases for the site"
    ),
    printcolumn(
        name = "Unpaced",
        json_path = ".status.unpacedLeases",
        type_ = "integer",
        priority = 1,
        description = "Leases for the site whose holders keep no pace"
    ),
    printcolumn(
        name = "Age",
        json_path = ".metadata.creationTimestamp",
        type_ = "date",
        description = "Time since the create"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct ProxySiteSpec {
    /// The ceiling for the whole fleet: how many requests all leases together may send to the site in a second, such as 20
    /// or 0.5. It binds only clients that keep pace. Default: no ceiling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_requests_per_second: Option<Rate>,
    /// The ceiling for each exit IP, in requests a second. It binds only clients that keep pace, and does not apply to
    /// gateways. Default: no ceiling.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_requests_per_second_per_exit: Option<Rate>,
    /// The seconds by which a holder's report may be overdue before it loses its share of the ceilings. If it is alive and only
    /// cannot reach the server, the rates may then exceed them. Default: it keeps its share until its lease ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 10, max = 86_400))]
    pub share_timeout_seconds: Option<u32>,
    /// If true, leases for the site are refused and the present ones are revoked. This also covers exits that are created
    /// later. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<bool>,
}

/// What the server has learned about the site, and how it is crawled now. It is written every few seconds.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxySiteStatus {
    /// The rate that the site has accepted, as learned from the reports of this namespace. It is missing if the site has
    /// not refused them. If `hosts` has several entries, this field and the next two show the busiest one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learned_requests_per_second: Option<Rate>,
    /// Whether the learned rate is that of each exit, or of all exits together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learned_for: Option<LearnedFor>,
    /// The details with which the server goes on learning after a restart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learning: Option<Learning>,
    /// When the site last refused a request for its rate. A week later, the learned rate is forgotten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_refusal_time: Option<Time>,
    /// Requests a second that the leases which keep pace have sent in the last minute, all together. It is 0 once they have stopped.
    #[serde(default)]
    pub requests_per_second: Rate,
    /// The share of recent requests that the site refused for their rate, from 0 to 100.
    #[serde(default)]
    pub refused_percent: f64,
    /// The limit that holds crawlers back now. It is missing if they send less than they may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limited_by: Option<RateLimit>,
    /// The leases for the site to which this object applies.
    #[serde(default)]
    pub leases: i32,
    /// Those of them whose holders keep no pace, or cannot count their requests, so that these may exceed a ceiling.
    #[serde(default)]
    pub unpaced_leases: i32,
    /// The successes that were reported since this object exists.
    #[serde(default)]
    pub successes: i64,
    /// The refusals for rate that were reported since this object exists.
    #[serde(default)]
    pub refusals: i64,
    /// The hosts of the site that have refused requests of this namespace. The busiest one comes first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<HostStatus>,
    /// The pools that the site refuses, so that the leases of this namespace get their fallback pools.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed_pools: Vec<ClosedPool>,
    /// The hosts from which no exit gets a page, as crawlers of this namespace have reported in the last ten minutes. A page
    /// removes its host from the list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing_hosts: Vec<ReportedFailure>,
}

/// A pool that a site refuses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClosedPool {
    /// The namespace of the pool.
    pub namespace: String,
    /// The name of the pool.
    pub name: String,
    /// Why the server has closed it.
    pub cause: ClosingCause,
    /// When the server closed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// From this time on, leases try the pool again. A success then opens it, and a refusal sets a later time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_trial_time: Option<Time>,
}

/// Why a pool is closed for a site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
#[non_exhaustive]
pub enum ClosingCause {
    /// The site has refused every exit that was tried, but has accepted a fallback pool.
    #[default]
    Refused,
    /// The site has banned one exit after another.
    Banned,
}

impl ClosingCause {
    /// Names the cause in a clause that can follow "because".
    pub fn meaning(self) -> &'static str {
        match self {
            Self::Refused => {
                "the site refused every exit that was tried, but accepted a fallback pool"
            },
            Self::Banned => "the site banned one exit after another",
        }
    }
}

/// What the server has learned about one host of a site.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostStatus {
    /// The host name, or `*` for all hosts that are not listed.
    pub name: String,
    /// The rate that the host has accepted. It is missing as long as refusals are rare or random.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learned_requests_per_second: Option<Rate>,
    /// Whether the learned rate is that of each exit, or of all exits together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learned_for: Option<LearnedFor>,
    /// The details with which the server goes on learning after a restart.
    #[serde(default)]
    pub learning: Learning,
    /// When the learned rate last changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_change_time: Option<Time>,
    /// Why it changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_change_cause: Option<RateChange>,
    /// When the host last refused a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_refusal_time: Option<Time>,
    /// Since when the host refuses every exit that is tried. It is missing if an exit works.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refuses_all_exits_since: Option<Time>,
    /// Until when it has asked to get no requests, if it refuses every exit and has sent `Retry-After`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refuses_all_exits_until: Option<Time>,
}

/// Why a learned rate has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
#[non_exhaustive]
pub enum RateChange {
    /// The host has refused requests, and has accepted them again after a pause.
    Refused,
    /// The host has accepted a higher rate.
    Accepted,
    /// Lowering the rate has not helped, so the refusals are random.
    Random,
    /// A faster exit has got other exits refused, so the limit is one for all exits together.
    SharedByExits,
}

impl RateChange {
    /// Names the cause in a clause that can follow "because".
    pub fn meaning(self) -> &'static str {
        match self {
            Self::Refused => "the site refused requests, and accepted them again after a pause",
            Self::Accepted => "the site accepted a higher rate",
            Self::Random => "a lower rate did not prevent the refusals",
            Self::SharedByExits => "a faster exit got the other exits refused",
        }
    }
}

/// What a learned rate applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
pub enum LearnedFor {
    /// The site limits each address.
    EachExit,
    /// The site limits all addresses together, so more exits do not help.
    AllExits,
}

/// What the server knows about the way in which a site limits requests.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Learning {
    /// How many requests the site accepts from an idle exit beyond its rate.
    pub burst: f64,
    /// How long an exit had to pause after the last refusal.
    pub pause_seconds: f64,
    /// The share of requests that the site refuses at any rate, from 0 to 100.
    pub random_refusal_percent: f64,
}

/// The name of the `ProxySite` of a registrable domain. It is the domain itself, unless that has characters which names
/// cannot have: an IPv6 address is written in full with dashes, and an underscore becomes `u--u`.
pub fn name_of(domain: &str) -> String {
    match domain.parse::<Ipv6Addr>() {
        Ok(address) => address
            .segments()
            .map(|part| format!("{part:04x}"))
            .join("-"),
        Err(_) => domain.replace('_', "u--u"),
    }
}

/// The registrable domain that the name of a `ProxySite` stands for. This is the inverse of [`name_of`].
pub fn domain_of(name: &str) -> String {
    name.replace('-', ":")
        .parse::<Ipv6Addr>()
        .ok()
        .map(|address| address.to_string())
        .filter(|address| name_of(address) == name)
        .unwrap_or_else(|| name.replace("u--u", "_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_domain_has_a_name_that_leads_back_to_it() {
        for (domain, name) in [
            ("example.co.uk", "example.co.uk"),
            ("203.0.113.7", "203.0.113.7"),
            ("2001:db8::1", "2001-0db8-0000-0000-0000-0000-0000-0001"),
            ("a_b.example", "au--ub.example"),
            ("a--b", "a--b"),
        ] {
            assert_eq!(name_of(domain), name);
            assert_eq!(domain_of(name), domain);
        }
    }
}
