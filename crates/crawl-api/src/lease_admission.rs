//! `LeaseAdmission`: lists the cluster's admission policies and webhooks whose rules match the lease API, with their problems.
//! `kubectl px doctor` reads it.
//!
//! lease-apiserver computes it for each request, so it can be read, but not watched.

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The name of the only `LeaseAdmission`.
pub const NAME: &str = "cluster";

/// How lease-apiserver is configured.
#[derive(
    CustomResource, Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema,
)]
#[kube(
    group = "leases.crawl.example.com",
    version = "v1alpha1",
    kind = "LeaseAdmission",
    plural = "leaseadmissions",
    singular = "leaseadmission",
    status = "LeaseAdmissionStatus",
    doc = "The admission policies and webhooks of the cluster that match the lease API. lease-apiserver computes it for each request. Its name is cluster.",
    printcolumn(
        name = "Wildcards",
        json_path = ".spec.enforced",
        type_ = "boolean",
        description = "Whether rules for all API groups are enforced too"
    )
)]
#[serde(rename_all = "camelCase")]
pub struct LeaseAdmissionSpec {
    /// Whether validating rules for the API group `*` are enforced: the flag --enforce-admission.
    pub enforced: bool,
    /// Whether rules that name this API group are always enforced.
    #[serde(default)]
    pub enforces_named_rules: bool,
}

/// What lease-apiserver has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
pub struct LeaseAdmissionStatus {
    /// Why the policies and webhooks are not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The policies with a binding, and the webhooks, whose rules include this API group.
    pub checks: Vec<AdmissionCheck>,
}

/// An admission policy or webhook.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AdmissionCheck {
    /// `policy`, `webhook`, `mutating policy` or `mutating webhook`.
    pub kind: String,
    /// The name of a policy. For a webhook, the name of its configuration, a slash, and its own name.
    pub name: String,
    /// Whether its failurePolicy is Ignore.
    pub ignores_failures: bool,
    /// Whether it checks writes. Without --enforce-admission, only its rules that name this API group do.
    #[serde(default)]
    pub enforced: bool,
    /// Why it cannot be evaluated or called, or its last failure within an hour.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Whether the problem refuses leases, or would refuse them with enforcement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impact: Option<AdmissionImpact>,
}

/// What the problem of a policy or webhook means for leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[non_exhaustive]
pub enum AdmissionImpact {
    /// The problem refuses no lease now.
    NoRefusal,
    /// The problem may refuse some leases, depending on their namespace or content.
    MayRefuse,
    /// The problem refuses an ordinary lease, or has just refused one.
    Refuses,
}
