//! Reads mutating admission policies and webhooks as if they were validating ones.
//!
//! This server cannot run them. To ignore one that names its API group would break a rule of the
//! cluster silently, so it *fails* for each request that it matches, and its `failurePolicy`
//! decides. That takes only its rules, selectors and conditions, which both sorts have in common.

use k8s_openapi::api::admissionregistration::v1::{
    self, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
    ValidatingAdmissionPolicyBindingSpec, ValidatingAdmissionPolicySpec, ValidatingWebhook,
    ValidatingWebhookConfiguration,
};
use k8s_openapi::api::admissionregistration::v1beta1;
use kube::Resource;
use kube::api::ObjectMeta;
use serde::Deserialize;

/// The failure of every mutating policy and webhook.
pub(super) const CANNOT_MUTATE: &str = "this API server cannot run mutating admission, so an \
    administrator has to remove its API group from the rules, or set the failurePolicy Ignore";

/// A MutatingWebhookConfiguration.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = v1::MutatingWebhookConfiguration)]
pub(super) struct Webhooks {
    metadata: ObjectMeta,
    webhooks: Option<Vec<ValidatingWebhook>>,
}

impl From<Webhooks> for ValidatingWebhookConfiguration {
    fn from(Webhooks { metadata, webhooks }: Webhooks) -> Self {
        Self { metadata, webhooks }
    }
}

/// Defines the types of a MutatingAdmissionPolicy and of its binding in one API version.
macro_rules! policy_and_binding {
    ($policy:ident, $binding:ident, $version:ident) => {
        #[derive(Clone, Debug, Deserialize, Resource)]
        #[resource(inherit = $version::MutatingAdmissionPolicy)]
        pub(super) struct $policy {
            metadata: ObjectMeta,
            spec: Option<ValidatingAdmissionPolicySpec>,
        }

        impl From<$policy> for ValidatingAdmissionPolicy {
            fn from($policy { metadata, spec }: $policy) -> Self {
                Self {
                    metadata,
                    spec,
                    status: None,
                }
            }
        }

        #[derive(Clone, Debug, Deserialize, Resource)]
        #[resource(inherit = $version::MutatingAdmissionPolicyBinding)]
        pub(super) struct $binding {
            metadata: ObjectMeta,
            #[serde(default)]
            spec: ValidatingAdmissionPolicyBindingSpec,
        }

        impl From<$binding> for ValidatingAdmissionPolicyBinding {
            fn from($binding { metadata, spec }: $binding) -> Self {
                let spec = ValidatingAdmissionPolicyBindingSpec {
                    // The parameters are not read, because the policy fails with any.
                    param_ref: None,
                    validation_actions: vec!["Deny".to_owned()],
                    ..spec
                };
                Self { metadata, spec }
            }
        }
    };
}

policy_and_binding!(PolicyV1, BindingV1, v1);
// Kubernetes 1.34 and 1.35 have only this version.
policy_and_binding!(PolicyV1beta1, BindingV1beta1, v1beta1);
