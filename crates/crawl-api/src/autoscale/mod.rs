//! The group `autoscale.example.com`: `AutoScaler`, `MetricProfile` and `ScaleBinding`.

pub mod auto_scaler;
pub mod behavior;
pub mod conditions;
pub mod forecast;
pub mod metric_profile;
pub mod policy;
pub mod preset;
#[doc(hidden)]
pub mod promql;
pub mod quantity;
pub mod scale_binding;

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// The API group.
pub const AUTOSCALE_GROUP: &str = "autoscale.example.com";

/// The regular expression for fields that name an object. These names are put into URL paths and PromQL queries, where other
/// characters could change the meaning.
const OBJECT_NAME: &str = "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$";

/// A workload with a scale subresource, in the same namespace.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct ScaleTargetRef {
    /// The API version of the workload.
    #[serde(default = "default_api_version")]
    #[schemars(
        length(min = 1, max = 253),
        regex(pattern = "^([a-z0-9.-]+/)?v[a-z0-9]+$")
    )]
    pub api_version: String,
    /// The kind of the workload: Deployment, StatefulSet, ProxyPool, or another kind with a scale subresource that is in the
    /// operator's `--scalable-kinds`.
    #[serde(default = "default_kind")]
    #[schemars(length(min = 1, max = 63), regex(pattern = "^[A-Za-z0-9]+$"))]
    pub kind: String,
    /// The name of the workload.
    #[schemars(length(min = 1, max = 253), regex(pattern = OBJECT_NAME))]
    pub name: String,
}

fn default_api_version() -> String {
    "apps/v1".into()
}
fn default_kind() -> String {
    "Deployment".into()
}
