//! The types with which a pool replaces members whose addresses a site has banned.
//!
//! lease-apiserver records who has reported each ban: the pool's own namespace (the *owner*), or
//! another one that leases from it (a *tenant*). In the pool's `LeaseDemand`, it lists the bans from
//! the owner and from trusted tenants. The operator then decides which members to replace, and keeps its decisions in the
//! pool's status.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// When a member is replaced because a site has banned its address.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct ReplaceBanned {
    /// A member is replaced if its cooldown will last longer than this, in seconds. By default, the first cooldown after a ban
    /// lasts 10 to 20 minutes. None lasts longer than a day.
    #[serde(default = "default_min_cooldown_seconds")]
    #[schemars(range(min = 0, max = 86_000))]
    pub min_cooldown_seconds: u32,
    /// Other namespaces whose bans may replace members. Those of the pool's own namespace always may. This list gives nobody
    /// the permission to lease. Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 63)))]
    #[x_kube(
        merge_strategy = ListMerge::Set,
        validation = Rule::new("self.all(a, a.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$'))")
            .message("trustedNamespaces takes only names of namespaces: write each name in lower case, and without *")
    )]
    pub trusted_namespaces: Vec<String>,
}

fn default_min_cooldown_seconds() -> u32 {
    300
}

impl Default for ReplaceBanned {
    fn default() -> Self {
        Self {
            min_cooldown_seconds: default_min_cooldown_seconds(),
            trusted_namespaces: Vec::new(),
        }
    }
}

/// What the operator remembers about the replacement of banned members.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct BanReplacementStatus {
    /// The names of the members that are being replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<String>,
    /// The sites whose bans have caused a replacement within a week, and those for which replacing has stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<BanningSite>,
    /// When the replacements of the last hour began. Empty if the pool has `limits.createsPerHour`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub start_times: Vec<Time>,
    /// The last value of the annotation `crawl.example.com/resume` that the operator has acted on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_resume: Option<String>,
}

/// A site whose bans have caused replacements, and whether these have helped.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct BanningSite {
    /// The registrable domain. Missing for bans that named no site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// Members that were created after this time count as new.
    pub new_after: Time,
    /// When the last replacement began.
    pub last_replacement_time: Time,
    /// New members that the site refused at once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused: Vec<String>,
    /// New members that got an address which the site had already banned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reissued: Vec<String>,
}

impl BanningSite {
    /// A site that has refused no new member yet.
    pub fn new(site: Option<String>, new_after: Time, last_replacement_time: Time) -> Self {
        Self {
            site,
            new_after,
            last_replacement_time,
            refused: Vec::new(),
            reissued: Vec::new(),
        }
    }
}

/// A ban of a member's address that was reported from the pool's own namespace, or from one that it trusts.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct MemberBan {
    /// The name of the Proxy.
    pub member: String,
    /// The registrable domain. Missing if the ban named no site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// How much longer the cooldown lasts because of this ban. Rate limits and the reports of untrusted namespaces add nothing.
    pub seconds_left: u32,
    /// Whether the site refused the address within five minutes of its first lease, and before any reported success.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refused_at_once: bool,
    /// Whether the ban was reported for another proxy with the same exit.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inherited: bool,
    /// Why this ban must not cause a replacement now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_for: Option<KeptFor>,
}

/// Why a banned member is kept.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeptFor {
    /// A session remembers its address.
    Session,
    /// It has a lease for another site, or one that names no site.
    OtherSite,
    /// The pool's namespace has blocked the site, or keeps this member away from it.
    SiteBlocked,
}

/// The part of a cooldown that is due to a ban reported from the cooldown's own namespace.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct OwnerBan {
    /// When the cooldown would end without rate limits and without the reports of other namespaces.
    pub until: Time,
    /// UID of the proxy for which the ban was reported.
    #[serde(rename = "proxyUID")]
    pub proxy_uid: String,
    /// Whether the site refused the proxy within five minutes of its first lease, and before any reported success.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refused_at_once: bool,
}

impl OwnerBan {
    /// A ban of a proxy that was not refused at once.
    pub fn new(proxy_uid: String, until: Time) -> Self {
        Self {
            until,
            proxy_uid,
            refused_at_once: false,
        }
    }
}

/// The part of a cooldown that is due to a ban reported from another namespace than the cooldown's own.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct TenantBan {
    /// Namespace of the lease whose holder reported the ban.
    pub namespace: String,
    /// When the cooldown would end without rate limits and without the reports of untrusted namespaces.
    pub until: Time,
    /// UID of the proxy for which the ban was reported.
    #[serde(rename = "proxyUID")]
    pub proxy_uid: String,
    /// Whether the site refused the proxy within five minutes of its first lease, and before any reported success. This is
    /// known only if the proxy's pool trusted the namespace.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refused_at_once: bool,
}

impl TenantBan {
    /// A ban of a proxy that was not refused at once.
    pub fn new(namespace: String, proxy_uid: String, until: Time) -> Self {
        Self {
            namespace,
            until,
            proxy_uid,
            refused_at_once: false,
        }
    }
}
