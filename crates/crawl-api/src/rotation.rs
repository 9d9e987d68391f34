//! Rotation: a *crawl*, which is the set of leases that one process has for one site, exchanges its
//! exits for others. So it spreads its requests over the pool, and shares the pool with other
//! crawls.
//!
//! A holder announces with `spec.crawl` that its lease rotates, and sends a [`RotationRequest`] in
//! the subresource `report` every few seconds. An exit is *on trial* if it has recently failed at
//! the site and is tested again. docs/reference/protocol.md describes what a holder has to do.
//!
//! Such a request *offers* the lease's exit: the server may then leave it with the lease, exchange it for another one, or
//! end the lease so that a waiting one gets the exit.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::lease::ProxyLeaseStatus;

/// The crawl that a lease belongs to: the leases that one process has for one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Crawl {
    /// A random text that is the same in all leases of the crawl. Crawls get equal shares of a full pool.
    #[schemars(length(min = 1, max = 64))]
    pub id: String,
    /// The number of leases that the crawl needs. It takes more only while exits are free. These extra leases make no pool
    /// grow, and end at a rotation if others need their exits or their quota. Default: the crawl needs all its leases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub needed_leases: Option<u32>,
}

/// Offers the exit of a lease between two requests. A dry run shows what would happen, so requests may go on meanwhile.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RotationRequest {
    /// If true, the lease keeps its exit unless others wait for it or its proxy is surplus.
    pub only_if_needed: bool,
    /// The time since the start of the last request. The next holder of the exit waits only for the rest of its interval.
    pub idle_milliseconds: u32,
    /// If true, pages have taken several times as long through this exit as through the others. If the lease leaves it, the
    /// exit comes last for the site.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub slow: bool,
    /// If true, the crawl repeats every failed page through another exit. The lease may then get a bad exit on trial although
    /// good ones are free.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub can_retry: bool,
}

/// What has happened at a rotation.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Rotation {
    /// Whether the lease has its exit, another one or none.
    pub outcome: RotationOutcome,
    /// The status of the lease after an exchange. For the holder, its `proxyURL` has the user name and the password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<Box<ProxyLeaseStatus>>,
    /// The time during which no lease of the crawl would get another exit just because it asks for one.
    pub retry_after_milliseconds: u32,
    /// How many further leases the crawl could get now, on exits that nobody uses for the site. It is at most 16.
    pub free_exits: u32,
}

// `Eq` cannot be derived, because the `Condition` of k8s-openapi does not implement it, although all its fields do.
impl Eq for Rotation {}

/// What a lease has after a rotation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[non_exhaustive]
pub enum RotationOutcome {
    /// It keeps its exit.
    #[default]
    Kept,
    /// It has another exit, and its time to live has begun again.
    Exchanged,
    /// It has ended, because others need its exit more. The holder should delete it, and may create one that waits.
    GaveWay,
}
