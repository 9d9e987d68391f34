//! `ProxyLease`, with which a crawler gets one proxy for a limited time, and its subresource `renew`.
//!
//! lease-apiserver serves them, so they need no CustomResourceDefinition. The
//! [`kube::CustomResource`] derive declares names, schema and columns.
//!
//! A *grant* gives a lease a proxy, and the two then form a *binding*. A lease can have several
//! bindings in turn, for example when it *rotates* to another exit. A pool is *closed* for a site
//! that refuses it, so that leases go to a fallback pool.
//!
//! The API calls a site a *target*. A *session* is a sticky session, whose leases all get the same exit. A *tunnel* is an
//! HTTPS connection whose responses the holder cannot see.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector, ObjectMeta, Time};
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::endpoint::Scheme;
use crate::lease_report::{LeaseBinding, RequestCounts};
use crate::names::ANNOTATION_RANDOM_ID;
use crate::pace::{Pace, Rate};
use crate::rotation::Crawl;

pub mod denial;
pub mod selector;

/// API group that lease-apiserver serves.
pub const LEASE_GROUP: &str = "leases.crawl.example.com";
/// Version of [`LEASE_GROUP`].
pub const LEASE_VERSION: &str = "v1alpha1";

/// Verb on `proxyleases` that lets a caller change, renew and delete leases of other holders.
pub const VERB_MANAGE: &str = "manage";
/// Verb on `proxypools` that lets a caller lease from a pool of another namespace.
pub const VERB_LEASE: &str = "lease";

/// Reason of the 409 response to a create for which no proxy is free. `details` has `retryAfterSeconds` and, in
/// `causes`, the number of proxies for each [`denial`] reason.
pub const REASON_NO_PROXY_AVAILABLE: &str = "NoProxyAvailable";

/// Reason of the 409 response to a create whose `requestID` belongs to a lease with another spec. A retry fails
/// again.
pub const REASON_REQUEST_ID_REUSED: &str = "RequestIDReused";

/// Reason of the condition [`BOUND`] of a lease that was revoked because its holder may no longer create it, or may no
/// longer use its pool. While the lease is only suspended, it is the cause in the refusal of a renewal.
pub const REASON_ACCESS_LOST: &str = "AccessLost";

/// Condition of a lease: it has a proxy.
pub const BOUND: &str = "Bound";
/// Condition of a lease: the holder should create another one. Present only while it is true.
pub const DRAINING: &str = "Draining";

/// Condition of a lease: its session has another exit than before. Missing if that is not so. The reason is one of
/// [`session_moved`].
pub const SESSION_MOVED: &str = "SessionMoved";

/// Reasons of the condition [`SESSION_MOVED`].
pub mod session_moved {
    /// No proxy has the earlier exit any more.
    pub const EXIT_GONE: &str = "ExitGone";
    /// The exit of the session is full, unhealthy or in cooldown. A later lease returns to it.
    pub const EXIT_UNAVAILABLE: &str = "ExitUnavailable";
    /// A holder wanted another exit, such as after a ban.
    pub const EXIT_REPLACED: &str = "ExitReplaced";
}

/// Sets [`ANNOTATION_RANDOM_ID`] on a lease that is about to be created. It tells the server that the lease's name or
/// requestID is random, so that a retry will have another one.
pub fn mark_random_id(metadata: &mut ObjectMeta) {
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.insert(ANNOTATION_RANDOM_ID.to_owned(), "true".to_owned());
}

/// Whether a lease has [`ANNOTATION_RANDOM_ID`].
pub fn has_random_id(metadata: &ObjectMeta) -> bool {
    metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(ANNOTATION_RANDOM_ID))
        .is_some_and(|value| value == "true")
}

/// The right to use one proxy for a limited time.
#[derive(CustomResource, Clone, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "ProxyLease",
    plural = "proxyleases",
    singular = "proxylease",
    shortname = "pxl",
    category = "crawl",
    namespaced,
    status = "ProxyLeaseStatus",
    doc = "The right to use one proxy for a limited time. Creating it takes a slot of the proxy, deleting it frees the slot.",
    derive = "Default",
    derive = "PartialEq",
    selectable = ".status.phase",
    selectable = ".status.holder.username",
    printcolumn(
        name = "Phase",
        json_path = ".status.phase",
        type_ = "string",
        description = "Pending, Bound, Expired or Revoked"
    ),
    printcolumn(
        name = "Proxy",
        json_path = ".status.proxy.name",
        type_ = "string",
        description = "The leased proxy"
    ),
    printcolumn(
        name = "Endpoint",
        json_path = ".status.proxyURL",
        type_ = "string",
        description = "URL to use as the proxy, without credentials"
    ),
    printcolumn(
        name = "Site",
        json_path = ".status.target",
        type_ = "string",
        description = "Registrable domain the lease is for"
    ),
    printcolumn(
        name = "Expires",
        json_path = ".status.expiresAt",
        type_ = "string",
        description = "When the lease ends unless it is renewed"
    ),
    printcolumn(
        name = "Holder",
        json_path = ".status.holder.username",
        type_ = "string",
        priority = 1,
        description = "The user who holds the lease"
    ),
    printcolumn(
        name = "Pod",
        json_path = ".status.holder.podName",
        type_ = "string",
        priority = 1,
        description = "The pod with which the lease ends"
    ),
    printcolumn(
        name = "ExitIP",
        json_path = ".status.exitIP",
        type_ = "string",
        priority = 1,
        description = "Address that targets see"
    ),
    printcolumn(
        name = "Session",
        json_path = ".spec.session",
        type_ = "string",
        priority = 1,
        description = "The identity of the crawler that keeps its exit"
    ),
    printcolumn(
        name = "Age",
        json_path = ".metadata.creationTimestamp",
        type_ = "date",
        description = "Time since the create"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct ProxyLeaseSpec {
    /// The pool to lease from. Without it, the lease gets a proxy of its own namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_ref: Option<PoolRef>,

    /// Labels that the proxy must have, also in a fallback pool. A flat selector such as
    /// `{"geo": "eu"}` is stored as matchLabels.
    #[serde(
        default,
        deserialize_with = "selector::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(extend("x-kubernetes-preserve-unknown-fields" = true))]
    pub selector: Option<LabelSelector>,

    /// The site that the lease is for, as a host name or URL. Limits apply to its registrable domain, which
    /// status.target shows: `example.co.uk` for `www.shop.example.co.uk`. The allowedTargets and deniedTargets of a
    /// proxy match its host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 2048))]
    pub target: Option<String>,

    /// Seconds until the lease ends unless it is renewed: 10 to 3600, or up to 86400 with a token that is
    /// bound to a pod.
    #[serde(default = "default_ttl_seconds")]
    #[schemars(range(min = 10, max = 86400))]
    pub ttl_seconds: i32,

    /// Proxy schemes that the client supports.
    #[serde(default = "default_schemes")]
    #[schemars(length(min = 1, max = 3))]
    pub schemes: Vec<Scheme>,

    /// Seconds to wait for a free proxy. The lease is Pending meanwhile. With 0, the create fails if no proxy
    /// is free.
    #[serde(default)]
    #[schemars(range(min = 0, max = 3600))]
    pub wait_seconds: i32,

    /// Idempotency key of a create with generateName. If the same user repeats the create before the lease
    /// ends, the response has the existing lease. A create with another spec is refused.
    #[serde(default, rename = "requestID", skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    pub request_id: Option<String>,

    /// Name of an identity of your crawler, such as an account. Leases with the same session get the same exit, if
    /// they are in the same namespace and name the same pool or selector.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    pub session: Option<String>,

    /// Seconds for which the session keeps its exit after its last lease. Default: 86400.
    #[serde(
        default,
        rename = "sessionTTLSeconds",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(range(min = 60, max = 2_592_000))]
    pub session_ttl_seconds: Option<i32>,

    /// Whether the lease may get another exit while that of its session cannot be used. Default: Preferred.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_policy: Option<SessionPolicy>,

    /// If true, the lease gets no other exit merely because other leases use that of its session: it waits, or the
    /// create is refused. With sessionPolicy Preferred it still gets another exit if its own is unhealthy, drained,
    /// in cooldown or gone. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_waits: Option<bool>,

    /// If true, the holder announces that it keeps the rate of status.pace and sends the reports for it. This needs a
    /// target. Our clients set it. Default: false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeps_pace: Option<bool>,

    /// The holder announces that the lease rotates with the others of this crawl. It gets the exit that was least recently
    /// used for its site. This needs a target, and excludes a session. Our crawling clients set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crawl: Option<Crawl>,
}

/// What a lease gets if the exit of its session cannot be used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
pub enum SessionPolicy {
    /// Another exit. The condition `SessionMoved` says so.
    #[default]
    Preferred,
    /// No other exit: the lease waits, or the create is refused.
    Required,
}

impl Default for ProxyLeaseSpec {
    fn default() -> Self {
        Self {
            pool_ref: None,
            selector: None,
            target: None,
            ttl_seconds: default_ttl_seconds(),
            schemes: default_schemes(),
            wait_seconds: 0,
            request_id: None,
            session: None,
            session_ttl_seconds: None,
            session_policy: None,
            session_waits: None,
            keeps_pace: None,
            crawl: None,
        }
    }
}

fn default_ttl_seconds() -> i32 {
    300
}

pub(crate) fn default_schemes() -> Vec<Scheme> {
    vec![Scheme::Http, Scheme::Https]
}

/// Reference to a `ProxyPool`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PoolRef {
    /// Name of the pool.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// Namespace of the pool. Default: that of the lease. Any other must be one whose pool has the lease's
    /// namespace in allowedNamespaces, or the user needs the verb `lease` on the pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub namespace: Option<String>,
}

/// Phase of a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
pub enum LeasePhase {
    /// It waits for a proxy.
    #[default]
    Pending,
    /// It holds a slot of `status.proxy`.
    Bound,
    /// It was not renewed in time, or no proxy became free within `waitSeconds`.
    Expired,
    /// lease-apiserver ended it early. The condition `Bound` has the reason.
    Revoked,
}

/// Observed state of a lease.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyLeaseStatus {
    /// Phase of the lease.
    #[serde(default)]
    pub phase: LeasePhase,
    /// The leased proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<LeasedProxy>,
    /// The pool of that proxy, or an empty text if it has none. It is one of `fallbackPools` while the site refuses the
    /// pool of `spec.poolRef`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The fallback pools of `spec.poolRef` that the holder may lease for its target, in their order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_pools: Vec<String>,
    /// Address of the proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<LeasedEndpoint>,
    /// The endpoint as a URL. Only the response to a create has the user name and password in it. Later, the
    /// subresource `credentials` has them.
    #[serde(default, rename = "proxyURL", skip_serializing_if = "Option::is_none")]
    pub proxy_url: Option<String>,
    /// Address that targets see, if known.
    #[serde(default, rename = "exitIP", skip_serializing_if = "Option::is_none")]
    pub exit_ip: Option<String>,
    /// True if `exitIP` is not known, but the proxy is no gateway. Its exit then pauses and rotates like any other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed_exit: Option<bool>,
    /// Registrable domain of `spec.target`, to which limits apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Hosts that the proxy may be used for, with their subdomains; all if empty. From `spec.allowedTargets` of the proxy,
    /// as of the grant or the last renewal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_targets: Vec<String>,
    /// Hosts that the proxy must not be used for, with their subdomains. From `spec.deniedTargets` of the proxy, as of the
    /// grant or the last renewal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub denied_targets: Vec<String>,
    /// Host and port that the health check of the proxy connects to. If a CONNECT to a site fails, and one to this target
    /// works, the site is at fault and not the proxy. It is missing if the proxy must not be used for that host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe_target: Option<String>,
    /// True if a lease of this namespace has recently got a page from the host of `spec.target`, as of the grant or the
    /// last renewal. If that host refuses every exit now, it is worth waiting for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_has_worked: Option<bool>,
    /// True if a rotation with `canRetry` has given the lease an exit that has recently failed at this site. Until a page has
    /// come through it, send only requests that you can retry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_trial: Option<bool>,
    /// How fast the holder may send requests, as of the grant or the last renewal. Responses to reports have later values.
    /// It is missing if the site has no limit, or if the lease does not have `spec.keepsPace`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pace: Option<Pace>,
    /// The highest rate that the holder may be keeping under a ceiling. After a restart of the server, this share of the
    /// ceiling stays reserved until the holder reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share_of_ceiling: Option<Rate>,
    /// When the slot was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acquired_at: Option<Time>,
    /// When the lease was last renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed_at: Option<Time>,
    /// When the lease ends unless it is renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Time>,
    /// The most seconds by which an outage of the lease API lets the holder use the proxy beyond `expiresAt`, as of the grant
    /// or the last renewal. It is missing if the proxy's pool has `budgetPerDay`, which nobody enforces during an outage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_seconds: Option<u32>,
    /// Fencing token. Each grant of the same proxy has a higher one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_token: Option<i64>,
    /// Number of the session at the gateway of a vendor. With another number, the session has another exit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vendor_session: Option<i64>,
    /// Who holds the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<Holder>,
    /// `Bound`, `Draining` while the holder should take another lease, and `SessionMoved` if the session has another
    /// exit than before. For GitOps tools, a lease has `Reconciling` while it waits, and `Stalled` when it has ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,
}

/// Reference to the leased `Proxy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeasedProxy {
    /// Namespace of the proxy.
    pub namespace: String,
    /// Name of the proxy.
    pub name: String,
    /// Uid of the proxy.
    pub uid: String,
}

/// Address of a proxy, as [`crate::endpoint::Endpoint`] but without validation rules.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeasedEndpoint {
    /// Protocol between client and proxy.
    pub scheme: Scheme,
    /// Host name or address.
    pub host: String,
    /// Port.
    pub port: u16,
}

/// Who holds a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Holder {
    /// The authenticated user.
    pub username: String,
    /// The pod with which the lease ends. It comes from the lease's `ownerReferences` or from the user's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_name: Option<String>,
    /// Uid of that pod.
    #[serde(default, rename = "podUID", skip_serializing_if = "Option::is_none")]
    pub pod_uid: Option<String>,
}

/// Request and response of `POST …/proxyleases/<name>/renew`. The ttl of the lease begins again.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseRenewal {
    /// `leases.crawl.example.com/v1alpha1`.
    #[serde(default)]
    pub api_version: String,
    /// `LeaseRenewal`.
    #[serde(default)]
    pub kind: String,
    /// Name and namespace of the lease.
    #[serde(default)]
    pub metadata: ObjectMeta,
    /// The requests through the proxy since the last renewal, for clients that send no running totals in reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<RequestCounts>,
    /// Deprecated. Use `spec.refusals`, because the next release will ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 1_000_000_000))]
    pub refusals: Option<u32>,
    /// Deprecated. Use `spec.tunnels`, because the next release will ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 1_000_000_000))]
    pub tunnels: Option<u32>,
    /// Set in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<LeaseRenewalStatus>,
}

/// Result of a renewal.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeaseRenewalStatus {
    /// When the lease now ends.
    pub expires_at: Time,
    /// Seconds until then, for clients whose clock is wrong.
    pub remaining_seconds: i32,
    /// The present `status.outageSeconds` of the lease. Without it, the holder must stop at `expiresAt` even in an outage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_seconds: Option<u32>,
    /// When the lease ends at the latest, if its proxy is being drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_deadline: Option<Time>,
    /// The proxy that the lease has now. If this has changed, the holder must read the lease and its credentials again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<LeaseBinding>,
    /// The pace of the lease, if its site has a limit. A holder that has a pace already ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pace: Option<Pace>,
    /// The present `status.fallbackPools` of the lease.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_pools: Vec<String>,
}

impl ProxyLease {
    /// The last proxy that the lease got; `None` if it has not had one.
    pub fn binding(&self) -> Option<LeaseBinding> {
        let status = self.status.as_ref()?;
        Some(LeaseBinding {
            proxy_uid: status.proxy.as_ref()?.uid.clone(),
            token: status.last_token?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_spec_equals_an_empty_one() {
        let empty: ProxyLeaseSpec = serde_json::from_str("{}").unwrap();
        assert_eq!(ProxyLeaseSpec::default(), empty);
    }
}
