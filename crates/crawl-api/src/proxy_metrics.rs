//! `ProxyMetrics`: what lease holders have reported about a proxy in the last hour, like `PodMetrics`.
//!
//! lease-apiserver computes it for each request, so it can be read, but not watched.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The proxy that a `ProxyMetrics` describes. Both have the same name, namespace and labels.
#[derive(
    CustomResource, Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema,
)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "ProxyMetrics",
    plural = "proxymetrics",
    singular = "proxymetrics",
    namespaced,
    status = "ProxyMetricsStatus",
    doc = "Requests through a proxy that lease holders have reported in the last hour. lease-apiserver computes it for each request.",
    derive = "Default",
    derive = "PartialEq",
    printcolumn(
        name = "ExitIP",
        json_path = ".status.exitIP",
        type_ = "string",
        description = "Address that sites see"
    ),
    printcolumn(
        name = "OK",
        json_path = ".status.total.ok",
        type_ = "integer",
        description = "Requests that got a response"
    ),
    printcolumn(
        name = "RateLimited",
        json_path = ".status.total.rateLimited",
        type_ = "integer",
        description = "Requests that a site refused because there were too many"
    ),
    printcolumn(
        name = "Banned",
        json_path = ".status.total.banned",
        type_ = "integer",
        description = "Requests that a site refused because of the exit IP"
    ),
    printcolumn(
        name = "Errors",
        json_path = ".status.total.errors",
        type_ = "integer",
        description = "Requests without a response"
    ),
    printcolumn(
        name = "Bytes",
        json_path = ".status.total.bytes",
        type_ = "integer",
        description = "Bytes sent and received"
    ),
    printcolumn(
        name = "Refusals",
        json_path = ".status.total.refusals",
        type_ = "integer",
        description = "All requests that a site refused"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct ProxyMetricsSpec {
    /// UID of the proxy.
    #[serde(rename = "proxyUID")]
    pub proxy_uid: String,
}

/// The reported requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyMetricsStatus {
    /// The requests were reported after this time, which is at most an hour ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// Address that sites see, if known.
    #[serde(default, rename = "exitIP", skip_serializing_if = "Option::is_none")]
    pub exit_ip: Option<String>,
    /// All requests.
    pub total: RequestTotals,
    /// The busiest sites.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteMetrics>,
}

/// Requests to one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SiteMetrics {
    /// Registrable domain. Missing for the sum of all other sites, and of requests whose site was not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The requests.
    pub requests: RequestTotals,
    /// The name of the last block page that was reported, such as `aws-waf`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block: Option<String>,
    /// The status code of the last refusal that was reported with one, such as 403.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal_status: Option<i32>,
}

/// Numbers of requests by result, and their bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RequestTotals {
    /// Requests that got a response.
    pub ok: i64,
    /// Requests that the site refused because there were too many.
    pub rate_limited: i64,
    /// Requests that the site refused because of the exit IP.
    pub banned: i64,
    /// Requests without a response.
    pub errors: i64,
    /// Bytes sent and received.
    pub bytes: i64,
    /// All requests that the site refused: those of `rateLimited` and `banned`, and those that holders have only counted.
    #[serde(default)]
    pub refusals: i64,
}

impl RequestTotals {
    /// Adds the numbers of `other`. A sum that would overflow stays at `i64::MAX`.
    pub fn add(&mut self, other: Self) {
        let Self {
            ok,
            rate_limited,
            banned,
            errors,
            bytes,
            refusals,
        } = other;
        for (sum, number) in [
            (&mut self.ok, ok),
            (&mut self.rate_limited, rate_limited),
            (&mut self.banned, banned),
            (&mut self.errors, errors),
            (&mut self.bytes, bytes),
            (&mut self.refusals, refusals),
        ] {
            *sum = sum.saturating_add(number);
        }
    }

    /// Number of requests, whatever their result.
    pub fn requests(self) -> i64 {
        [self.refusals, self.errors]
            .into_iter()
            .fold(self.ok, i64::saturating_add)
    }
}
