//! `LeasablePool`: a pool as a team sees it, which may lease from it but may not read it.
//!
//! lease-apiserver computes it for each request and each user, so it can be read, but not watched.

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::lease::PoolRef;

/// The most labels that a `LeasablePool` lists.
pub const MAX_LABELS: usize = 200;

/// The pool that a `LeasablePool` describes.
#[derive(CustomResource, Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "LeasablePool",
    namespaced,
    status = "LeasablePoolStatus",
    doc = "A pool from which you may lease in this namespace. Its name joins the pool's namespace and name with a dot, as in fleet.eu, and its labels are those of the pool.",
    derive = "Default",
    printcolumn(
        name = "Free-Slots",
        json_path = ".status.freeSlots",
        type_ = "integer",
        description = "Further leases that the pool's proxies can have now"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct LeasablePoolSpec {
    /// What a lease has to name in its `spec.poolRef`.
    pub pool_ref: PoolRef,
}

/// What a lease can get from the pool now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct LeasablePoolStatus {
    /// The free slots of the proxies that a lease of this namespace could get now. A lease for a site may find fewer, because of
    /// its cooldowns and its other leases.
    pub free_slots: i32,
    /// The labels by which a lease can select among the pool's proxies. At most 200 are listed, beginning with the keys that have
    /// the fewest values.
    pub labels: Vec<LeasableLabel>,
    /// The number of labels that are not listed. It is missing if all are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub further_labels: Option<i32>,
}

/// A label of some proxies of the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LeasableLabel {
    /// The key of the label.
    pub key: String,
    /// Its value.
    pub value: String,
    /// The free slots of the proxies that have it.
    pub free_slots: i32,
}
