//! `LeaseDemand`: how many leases of a pool are in use and wanted, for autoscalers.
//!
//! lease-apiserver computes it for each request, so it can be read, but not watched. In the
//! descriptions, a *target* is a site, and a *crawl* is the set of leases that one process has for one site. A lease is
//! *denied* if its create failed because no proxy was free. A site is *paced* if it has refused most exits, so that the
//! server leases exits for it only slowly.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::ban_replacement::MemberBan;

/// The pool that a `LeaseDemand` describes. Both have the same name and namespace.
#[derive(
    CustomResource, Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema,
)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "LeaseDemand",
    plural = "leasedemands",
    singular = "leasedemand",
    namespaced,
    status = "LeaseDemandStatus",
    doc = "How many leases of a pool are in use and wanted. lease-apiserver computes it for each request, for the ProxyPool of the same name.",
    derive = "Default",
    derive = "PartialEq",
    printcolumn(
        name = "Active",
        json_path = ".status.active",
        type_ = "integer",
        description = "Leases that have a proxy of the pool"
    ),
    printcolumn(
        name = "Waiting",
        json_path = ".status.waiting",
        type_ = "integer",
        description = "Leases that wait for a proxy"
    ),
    printcolumn(
        name = "Denied",
        json_path = ".status.denied",
        type_ = "integer",
        description = "Leases that were denied and are still wanted"
    ),
    printcolumn(
        name = "Cooldown",
        json_path = ".status.deniedInCooldown",
        type_ = "integer",
        description = "Leases that were denied only because exits are in cooldown for their site"
    ),
    printcolumn(
        name = "Largest-Target",
        json_path = ".status.largestTargetWanted",
        type_ = "integer",
        description = "Leases that are wanted for the busiest site"
    ),
    printcolumn(
        name = "Leasable",
        json_path = ".status.leasable",
        type_ = "integer",
        description = "Proxies that accept new leases"
    ),
    printcolumn(
        name = "Capacity",
        json_path = ".status.capacity",
        type_ = "integer",
        description = "Leases that these proxies can have"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct LeaseDemandSpec {
    /// UID of the pool.
    #[serde(rename = "poolUID")]
    pub pool_uid: String,
}

/// The demand at one time. Wanted are the active, the waiting and the denied leases.
///
/// A denied lease counts until 30 seconds after its client was told to try again. Repeated creates count once if they
/// have the same user or pod, and the same name, `session` or `requestID`; without these, if they have the same target. At
/// most 5000 denied leases count for a pool. Waiting and denied leases count only if they name the pool in `poolRef`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseDemandStatus {
    /// When this was computed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<Time>,
    /// Leases that have a proxy of the pool, and those for which one is reserved.
    pub active: i32,
    /// Leases that wait for a proxy, for whatever reason.
    pub waiting: i32,
    /// Leases that were denied and are still wanted, without those of `deniedInCooldown` and `needOwnExit`.
    pub denied: i32,
    /// Leases that were denied only because exits cool down for their site, or because the site is paced. The site would
    /// probably ban more proxies, too.
    pub denied_in_cooldown: i32,
    /// All denied leases by the reason of their denial.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub denial_reasons: BTreeMap<String, i32>,
    /// Active, waiting and denied leases for the site that has most of them. Divided by `maxLeasesPerTarget`, it is the
    /// number of exit IPs that this site needs. The leases of a session that share an exit count as one. Leases of a gateway
    /// do not count, because `maxLeasesPerTarget` does not limit them.
    pub largest_target_wanted: i32,
    /// The same if `deniedInCooldown` counts, too.
    pub largest_target_wanted_with_cooldown: i32,
    /// How many leasable proxies the pool needs to serve all wanted leases although some are in cooldown. Missing if none is
    /// in cooldown for a wanted lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxies_wanted_with_cooldown: Option<i32>,
    /// `spec.maxLeasesPerTarget` of the pool.
    pub max_leases_per_target: i32,
    /// Proxies that accept new leases. They may be fully used.
    pub leasable: i32,
    /// Leases that these proxies can have: the sum of their `maxLeases`.
    pub capacity: i32,
    /// The other members of the pool, by the reason why they accept no leases: Starting (no probe has succeeded yet), Deleting,
    /// Surplus, Cordoned, Draining, Unhealthy, Unleasable or CredentialsUnavailable.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub not_leasable: BTreeMap<String, i32>,
    /// Leasable proxies that add no exit IP, because another one has the same. Missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duplicate_exits: Option<i32>,
    /// Leases that wait or were denied, and accept only the exit of their session. Missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub need_own_exit: Option<i32>,
    /// Leases that wait or were denied, and whose target, schemes or session fit no proxy of the pool, or whose selector
    /// new members would not match. Missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fit_no_proxy: Option<i32>,
    /// Leases that wait or were denied for a site whose crawlers have reached its ceiling, or its limit for all addresses
    /// together. Missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_site_limit: Option<i32>,
    /// Active leases that crawls have taken beyond their `neededLeases`, because exits were free. While the host of a crawl
    /// is not known to work, it needs only one. They make no pool grow. Missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extra: Option<i32>,
    /// Those of `forScaling.waiting` whose crawl has other exits, and would only get faster. Missing if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spare: Option<i32>,
    /// The numbers from which an autoscaler should compute the size of the pool.
    pub for_scaling: ScalingDemand,
    /// The bans of members that were reported from the pool's own namespace, or from one that it trusts. Missing unless the
    /// pool has `replaceBanned`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bans: Option<Vec<MemberBan>>,
    /// How many bans are not in `bans`, because their namespaces are not in `replaceBanned.trustedNamespaces`. Missing unless the
    /// pool has `replaceBanned`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignored_bans: Option<u32>,
    /// The shortest length of the first cooldown after a ban. Missing unless the pool has `replaceBanned`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_cooldown_seconds: Option<u32>,
}

/// The leases without a proxy that a larger pool would help. A lease counts in the same way whether it waits or was denied,
/// and those of `needOwnExit`, `fitNoProxy` and `atSiteLimit` do not count. A crawl's extra leases are left out too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ScalingDemand {
    /// Leases that wait because the proxies are in use or unusable.
    pub waiting: i32,
    /// Leases that were denied for the same reasons, and are still wanted.
    pub denied: i32,
    /// Leases that wait or were denied only because exits are in cooldown for their site, or because the site is paced.
    pub denied_in_cooldown: i32,
    /// The active leases and those of `waiting` and `denied`, for the site that has most of them. Sessions and gateways count as
    /// in `status.largestTargetWanted`.
    pub largest_target_wanted: i32,
    /// The same if `deniedInCooldown` counts, too.
    pub largest_target_wanted_with_cooldown: i32,
}

/// A key of `notLeasable`: members whose first probe has not succeeded yet.
pub const STARTING: &str = "Starting";
/// A key of `notLeasable`: members that are being deleted.
pub const DELETING: &str = "Deleting";
