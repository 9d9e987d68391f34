//! `ProxyEndpoint`: the part of a `Proxy` that lease holders may read, with the number of its
//! leases.
//!
//! The operator reads it to drain a proxy: it waits until `accepting` is false and `active` is 0.

use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::lease::LeasedEndpoint;
use crate::logins::Bindings;

/// The shortest time between two updates of `status.lastSuccessReportTime`.
pub const REPORT_STEP: Duration = Duration::from_secs(15);

/// The proxy that a `ProxyEndpoint` describes. Both have the same name and namespace.
#[derive(
    CustomResource, Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema,
)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "ProxyEndpoint",
    plural = "proxyendpoints",
    singular = "proxyendpoint",
    shortname = "pxe",
    category = "crawl",
    namespaced,
    status = "ProxyEndpointStatus",
    doc = "State of a proxy for lease holders: a read-only view that lease-apiserver derives from the Proxy of the same name.",
    derive = "Default",
    derive = "PartialEq",
    selectable = ".status.healthy",
    selectable = ".status.accepting",
    selectable = ".status.bindings.lastToken",
    printcolumn(
        name = "Endpoint",
        json_path = ".status.url",
        type_ = "string",
        description = "URL of the proxy, without credentials"
    ),
    printcolumn(
        name = "Healthy",
        json_path = ".status.healthy",
        type_ = "boolean",
        description = "Whether requests through the proxy succeed"
    ),
    printcolumn(
        name = "Accepting",
        json_path = ".status.accepting",
        type_ = "boolean",
        description = "Whether new leases are granted"
    ),
    printcolumn(
        name = "Active",
        json_path = ".status.active",
        type_ = "integer",
        description = "Leases that use a slot"
    ),
    printcolumn(
        name = "Max",
        json_path = ".status.max",
        type_ = "integer",
        description = "Slots"
    ),
    printcolumn(
        name = "Reason",
        json_path = ".status.reason",
        type_ = "string",
        priority = 1,
        description = "Why no new leases are granted"
    ),
    printcolumn(
        name = "ExitIP",
        json_path = ".status.exitIP",
        type_ = "string",
        priority = 1,
        description = "Address that targets see"
    ),
    printcolumn(
        name = "Reported",
        json_path = ".status.lastSuccessReportTime",
        type_ = "date",
        priority = 1,
        description = "Time since a lease holder last reported a success"
    ),
    printcolumn(
        name = "Age",
        json_path = ".metadata.creationTimestamp",
        type_ = "date",
        description = "Time since lease-apiserver first saw the proxy"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct ProxyEndpointSpec {
    /// UID of the proxy.
    #[serde(rename = "proxyUID")]
    pub proxy_uid: String,
}

/// Whether the proxy can be leased, and where it listens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ProxyEndpointStatus {
    /// Address of the proxy, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<LeasedEndpoint>,
    /// The endpoint as a URL, without credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Whether the last probes succeeded.
    pub healthy: bool,
    /// Whether new leases are granted. During a drain it becomes false after the last grant.
    pub accepting: bool,
    /// Why no leases are granted. The reasons are those of a denied lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Leases that use a slot. The first change appears immediately, further ones within five seconds.
    pub active: i32,
    /// Number of slots.
    pub max: i32,
    /// Latency of probes in milliseconds, rounded up to a power of two. 0 if unknown.
    pub latency_bucket_milliseconds: i32,
    /// resourceVersion of the `Proxy` that this status reflects. Later grants respect that state.
    pub observed_proxy_resource_version: String,
    /// Address that targets see, if known.
    #[serde(default, rename = "exitIP", skip_serializing_if = "Option::is_none")]
    pub exit_ip: Option<String>,
    /// When a lease holder last reported a success, accurate to 15 seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_success_report_time: Option<Time>,
    /// Of a proxy with `auth.perLease`: the bindings whose logins its machine must accept. The operator sends them there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bindings: Option<Bindings>,
}
