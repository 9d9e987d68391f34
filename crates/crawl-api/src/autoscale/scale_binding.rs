//! `ScaleBinding`: a lock that says which AutoScaler may scale a workload.
//!
//! The operator derives the object's name from the workload. So the API server refuses a second ScaleBinding, and two
//! AutoScalers never scale the same workload. It has nothing to do with the binding of a lease.

use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};

use super::ScaleTargetRef;

/// A workload and the AutoScaler that scales it. The operator creates the object under a name that follows from the
/// workload, so that the API server admits one only.
#[derive(CustomResource, KubeSchema, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[kube(
    group = "autoscale.example.com",
    version = "v1alpha1",
    kind = "ScaleBinding",
    plural = "scalebindings",
    namespaced,
    derive = "PartialEq",
    cel,
    doc = "Which AutoScaler may scale a workload. Only the operator creates it.",
    printcolumn(
        name = "Kind",
        type_ = "string",
        json_path = ".spec.targetRef.kind",
        description = "The kind of the workload"
    ),
    printcolumn(
        name = "Target",
        type_ = "string",
        json_path = ".spec.targetRef.name",
        description = "The workload"
    ),
    printcolumn(
        name = "Holder",
        type_ = "string",
        json_path = ".spec.holder.name",
        description = "The AutoScaler"
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp",
        description = "Time since the object was created"
    )
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self == oldSelf")
        .message("a ScaleBinding cannot be changed: delete it, and the operator creates another")
)]
pub struct ScaleBindingSpec {
    /// The workload.
    pub target_ref: ScaleTargetRef,
    /// The AutoScaler.
    pub holder: BindingHolder,
}

/// An AutoScaler in the same namespace.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct BindingHolder {
    /// Its name.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// Its UID. Another AutoScaler of the same name does not hold the workload.
    #[schemars(length(min = 1, max = 64))]
    pub uid: String,
}
