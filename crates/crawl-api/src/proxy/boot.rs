//! Whether the instance of a Proxy has ever passed a probe. One that has not has never been leased, so nothing is lost
//! with its address.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How far an instance has come on its way to its first passed probe.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BootState {
    /// It has not passed a probe yet.
    Pending,
    /// It has passed a probe. This state is final.
    Passed,
    /// It has not passed a probe in time, and another instance may do better.
    Failed,
}

/// The start of an instance.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Boot {
    /// When the operator created the instance, or found it.
    pub since: Time,
    /// Passed once the instance has passed a probe. Until then it is Pending, or Failed if its time is up.
    pub state: BootState,
}

impl Boot {
    /// The boot of an instance that was created at `since`.
    pub fn new(since: Time, state: BootState) -> Self {
        Self { since, state }
    }
}
