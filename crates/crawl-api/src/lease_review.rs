//! `LeaseReview`: asks lease-apiserver which proxies a lease could get now, and why it could not get the others.
//!
//! Like a `SubjectAccessReview`, it can only be created: the response has the answer, and nothing is stored.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, Time};
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::endpoint::Scheme;
use crate::lease::{LeasedProxy, PoolRef, default_schemes};
use crate::lease_report::ReportedFailure;

/// A lease that is not created. The fields have the same meaning as those of a `ProxyLease`.
#[derive(CustomResource, Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "LeaseReview",
    plural = "leasereviews",
    singular = "leasereview",
    namespaced,
    status = "LeaseReviewStatus",
    doc = "Asks which proxies a lease could get now, and why not the others. The response to the create has the answer.",
    derive = "PartialEq"
)]
#[serde(rename_all = "camelCase")]
pub struct LeaseReviewSpec {
    /// The pool to lease from. Without it, the proxies of the namespace are reviewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_ref: Option<PoolRef>,
    /// Labels that the proxy must have. A flat selector such as `{"geo": "eu"}` means matchLabels.
    #[serde(
        default,
        deserialize_with = "crate::lease::selector::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(extend("x-kubernetes-preserve-unknown-fields" = true))]
    pub selector: Option<LabelSelector>,
    /// The site that the lease is for, as a host name or URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 2048))]
    pub target: Option<String>,
    /// Proxy schemes that the client supports.
    #[serde(default = "default_schemes")]
    #[schemars(length(min = 1, max = 3))]
    pub schemes: Vec<Scheme>,
    /// If true, the answer has `limitedSites`, and no proxy is reviewed. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_limited_sites: Option<bool>,
}

impl Default for LeaseReviewSpec {
    fn default() -> Self {
        Self {
            pool_ref: None,
            selector: None,
            target: None,
            schemes: default_schemes(),
            only_limited_sites: None,
        }
    }
}

/// The answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseReviewStatus {
    /// Number of proxies that a lease could get now.
    pub free: i32,
    /// Why it could not get the others, the most frequent reason first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<ReviewedReason>,
    /// The verdict for each proxy. At most 1000 are listed, those that a lease could get first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxies: Vec<ReviewedProxy>,
    /// The registrable domains for which a lease would have a ceiling or be forbidden. Only `onlyLimitedSites` asks for these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limited_sites: Option<Vec<String>>,
    /// The pool whose proxies were reviewed instead of those of `spec.poolRef`, because the site refuses that one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback_pool: Option<String>,
    /// True if the pool is not open to this namespace, so that the answer holds only for users who have the verb `lease` on it,
    /// as the one who asks has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_verb: bool,
    /// The last failure of one of these proxies that crawlers of this namespace have reported for the site in the last ten
    /// minutes. It is missing if a page has come since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy_failure: Option<ReportedFailure>,
    /// Like `proxyFailure`, but for the host of `spec.target`. A subdomain counts unless the host itself works.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_failure: Option<ReportedFailure>,
    /// Whether this namespace has reported a success for the host in the last ten minutes. It is false only while a lease
    /// that keeps pace has a proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_has_worked: Option<bool>,
    /// How many proxies have got each block page from the host, as this namespace has reported in the last ten minutes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub blocks: BTreeMap<String, i32>,
}

/// Why a lease could not get some proxies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReviewedReason {
    /// One of the reasons of a denied lease, such as `InCooldown`.
    pub reason: String,
    /// Number of proxies.
    pub proxies: i32,
    /// What the reason means.
    pub message: String,
}

/// Whether a lease could get one proxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReviewedProxy {
    /// The proxy.
    pub proxy: LeasedProxy,
    /// Why a lease could not get it. Missing if it could.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// When the reason ends, if known and if no lease is renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Time>,
    /// If true, the reason `InCooldown` only stands for the ten seconds after a lease has asked for another exit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub just_replaced: bool,
}
