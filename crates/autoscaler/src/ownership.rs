//! Decides which AutoScaler may change the replicas of a workload.
//!
//! A ScaleBinding reserves a workload for one AutoScaler. Its name is derived from the workload's kind and name, so the API
//! server refuses a second ScaleBinding for the same workload.

use std::sync::Arc;

use crawl_api::autoscale::ScaleTargetRef;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::autoscale::scale_binding::{BindingHolder, ScaleBinding, ScaleBindingSpec};
use data_encoding::HEXLOWER;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use kube::api::ObjectMeta;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Resource, ResourceExt};
use sha2::{Digest, Sha256};

/// The length from which the kind and name of a workload are hashed.
const MAX_NAME: usize = 200;

/// Who may change the replicas of a workload.
#[derive(Clone, Debug)]
pub(super) enum Ownership {
    /// This AutoScaler, by the ScaleBinding with this UID.
    Own(String),
    /// Nobody yet.
    Free,
    /// Another AutoScaler, with this name.
    Other(String),
    /// An AutoScaler that no longer exists, by this ScaleBinding.
    Orphaned(Arc<ScaleBinding>),
    /// A HorizontalPodAutoscaler, with this name.
    Hpa(String),
}

/// The caches of all objects that can claim a workload.
pub(super) struct Owners {
    pub(super) scalers: Store<AutoScaler>,
    pub(super) bindings: Store<ScaleBinding>,
    pub(super) hpas: Store<HorizontalPodAutoscaler>,
}

impl Owners {
    /// Finds out who may scale this AutoScaler's workload. A HorizontalPodAutoscaler wins over any ScaleBinding.
    pub(super) fn find(&self, scaler: &AutoScaler) -> Ownership {
        let namespace = scaler.namespace().unwrap_or_default();
        let target = &scaler.spec.target_ref;
        if let Some(hpa) = self.find_hpa(&namespace, target) {
            return Ownership::Hpa(hpa);
        }
        let reference = ObjectRef::new(&binding_name(target)).within(&namespace);
        let Some(binding) = self.bindings.get(&reference) else {
            return Ownership::Free;
        };
        let BindingHolder { name, uid } = &binding.spec.holder;
        if scaler.uid().as_ref() == Some(uid) {
            return Ownership::Own(binding.uid().unwrap_or_default());
        }
        let holder = self.scalers.get(&ObjectRef::new(name).within(&namespace));
        if holder.is_some_and(|holder| holder.uid().as_ref() == Some(uid)) {
            Ownership::Other(name.clone())
        } else {
            Ownership::Orphaned(binding)
        }
    }

    fn find_hpa(&self, namespace: &str, target: &ScaleTargetRef) -> Option<String> {
        let hpa = self.hpas.find(|hpa| {
            let scaled = &hpa.spec.scale_target_ref;
            let group = group_of(scaled.api_version.as_deref().unwrap_or_default());
            let is_same_kind = scaled.kind == target.kind && group == group_of(&target.api_version);
            is_same_kind
                && scaled.name == target.name
                && hpa.namespace().as_deref() == Some(namespace)
        });
        hpa.map(|hpa| hpa.name_any())
    }
}

/// The AutoScalers whose ownership may change with a ScaleBinding.
pub(crate) fn scalers_of_binding(
    scalers: &Store<AutoScaler>,
    binding: &ScaleBinding,
) -> Vec<ObjectRef<AutoScaler>> {
    let namespace = binding.namespace();
    scalers_of(scalers, |scaler| {
        scaler.namespace() == namespace
            && binding_name(&scaler.spec.target_ref) == binding.name_any()
    })
}

/// The AutoScalers that a HorizontalPodAutoscaler may conflict with.
pub(crate) fn scalers_of_hpa(
    scalers: &Store<AutoScaler>,
    hpa: &HorizontalPodAutoscaler,
) -> Vec<ObjectRef<AutoScaler>> {
    let namespace = hpa.namespace();
    scalers_of(scalers, |scaler| {
        scaler.namespace() == namespace
            && scaler.spec.target_ref.name == hpa.spec.scale_target_ref.name
    })
}

fn scalers_of(
    scalers: &Store<AutoScaler>,
    is_affected: impl Fn(&AutoScaler) -> bool,
) -> Vec<ObjectRef<AutoScaler>> {
    let affected = scalers.state_filter(is_affected);
    affected
        .iter()
        .map(|scaler| ObjectRef::from_obj(&**scaler))
        .collect()
}

/// Builds the binding that reserves the workload of an AutoScaler. It is deleted together with the AutoScaler.
pub(super) fn build_binding(scaler: &AutoScaler) -> ScaleBinding {
    let target_ref = scaler.spec.target_ref.clone();
    ScaleBinding {
        metadata: ObjectMeta {
            name: Some(binding_name(&target_ref)),
            namespace: scaler.namespace(),
            owner_references: Some(scaler.owner_ref(&()).into_iter().collect()),
            ..ObjectMeta::default()
        },
        spec: ScaleBindingSpec {
            target_ref,
            holder: BindingHolder {
                name: scaler.name_any(),
                uid: scaler.uid().unwrap_or_default(),
            },
        },
    }
}

/// Returns `deployment.apps-shop` for the Deployment `shop`.
pub(super) fn binding_name(target: &ScaleTargetRef) -> String {
    let ScaleTargetRef {
        api_version,
        kind,
        name,
    } = target;
    let kind = match group_of(api_version) {
        "" => kind.to_lowercase(),
        group => format!("{}.{group}", kind.to_lowercase()),
    };
    if kind.len() + name.len() < MAX_NAME {
        return format!("{kind}-{name}");
    }
    let hash = HEXLOWER.encode(&Sha256::digest(format!("{kind}-{name}")));
    format!("binding-{hash}")
}

fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_binding_follows_from_the_workload() {
        let target = |api_version: &str, kind: &str, name: &str| ScaleTargetRef {
            api_version: api_version.into(),
            kind: kind.into(),
            name: name.into(),
        };
        let name = |api_version, kind, name| binding_name(&target(api_version, kind, name));
        assert_eq!(
            name("apps/v1", "Deployment", "shop"),
            "deployment.apps-shop"
        );
        assert_eq!(
            name("apps/v1beta1", "Deployment", "shop"),
            "deployment.apps-shop"
        );
        assert_eq!(
            name("v1", "ReplicationController", "a"),
            "replicationcontroller-a"
        );
        let [a, b] = ["a", "b"].map(|letter| {
            let target = target("apps/v1", "Deployment", &letter.repeat(253));
            binding_name(&target)
        });
        assert!(a.len() <= 253, "{a}");
        assert_ne!(a, b);
    }
}
