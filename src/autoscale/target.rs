//! Reads the workload of an AutoScaler, and changes its replicas.
//!
//! The workload is read once per poll, as a HorizontalPodAutoscaler does. A cache of all Deployments would need more
//! memory than the rest of the operator.

use std::collections::HashMap;
use std::convert::Infallible;
use std::str::FromStr;

use crawl_api::autoscale::ScaleTargetRef;
use crawl_api::conditions as c;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ManagedFieldsEntry};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::core::gvk::{GroupVersion, ParseGroupVersionError};
use kube::{Api, Client, ResourceExt, discovery};
use parking_lot::Mutex;
use runtime_kit::{Classify, ErrorClass};
use serde::Deserialize;
use serde_json::Value;

use crate::{FIELD_MANAGER, post_params};

/// A kind that may be scaled, such as `Deployment.apps`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalableKind {
    kind: String,
    group: String,
}

impl FromStr for ScalableKind {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        let (kind, group) = text.split_once('.').unwrap_or((text, ""));
        Ok(Self {
            kind: kind.into(),
            group: group.into(),
        })
    }
}

/// A client of the workloads.
pub(super) struct Targets {
    client: Client,
    scalable: Vec<ScalableKind>,
    /// The resources of the kinds, as the API server names them.
    resources: Mutex<HashMap<GroupVersionKind, ApiResource>>,
}

/// A workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) uid: String,
    /// The replicas in its spec.
    pub(super) replicas: u32,
    /// The ready replicas, if its kind counts them.
    pub(super) ready: Option<u32>,
    /// Why a ProxyPool has fewer members than `replicas`, if a limit is the reason.
    pub(super) capacity_limit: Option<String>,
    /// Who has set the replicas last, if it was not the operator.
    pub(super) other_writer: Option<String>,
    /// How many leases a new member of a ProxyPool would accept. None for other kinds.
    pub(super) leases_per_member: Option<u32>,
}

/// The result of reading a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    Found(Target),
    NotFound,
    /// The kind is not in `--scalable-kinds`, or the cluster does not have it.
    KindNotAllowed(String),
    /// The operator lacks a permission.
    Forbidden(String),
}

/// The result of changing the replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Written {
    Applied,
    /// The workload is not what the decision was made for: another object, or other replicas.
    Changed,
    Forbidden(String),
    /// Nobody knows whether the API server has changed the replicas.
    Unknown(String),
}

impl Targets {
    pub(super) fn new(client: Client, scalable: Vec<ScalableKind>) -> Self {
        Self {
            client,
            scalable,
            resources: Mutex::default(),
        }
    }

    /// Reads a workload.
    pub(super) async fn read(
        &self,
        namespace: &str,
        target: &ScaleTargetRef,
    ) -> Result<Lookup, kube::Error> {
        let api = match self.api(namespace, target).await? {
            Ok(api) => api,
            Err(reason) => return Ok(Lookup::KindNotAllowed(reason)),
        };
        let object = match api.get(&target.name).await {
            Ok(object) => object,
            Err(error) => return lookup_error(error),
        };
        // Other kinds have their replicas elsewhere, and only the subresource knows where.
        let in_spec = object.data.pointer("/spec/replicas").and_then(to_replicas);
        let replicas = match in_spec {
            Some(replicas) => replicas,
            None => match api.get_scale(&target.name).await {
                Ok(scale) => {
                    let replicas = scale.spec.and_then(|spec| spec.replicas);
                    u32::try_from(replicas.unwrap_or_default()).unwrap_or_default()
                },
                Err(error) => return lookup_error(error),
            },
        };
        Ok(Lookup::Found(describe(&object, replicas)))
    }

    /// Sets the replicas, if the workload has still this UID and these replicas.
    pub(super) async fn write(
        &self,
        namespace: &str,
        target: &ScaleTargetRef,
        evaluated: &Target,
        replicas: u32,
    ) -> Result<Written, kube::Error> {
        let Ok(api) = self.api(namespace, target).await? else {
            return Ok(Written::Changed);
        };
        let mut scale = match api.get_scale(&target.name).await {
            Ok(scale) => scale,
            Err(error) => return write_error(error),
        };
        let spec = scale.spec.get_or_insert_default();
        let present = u32::try_from(spec.replicas.unwrap_or_default()).ok();
        if scale.metadata.uid.as_ref() != Some(&evaluated.uid)
            || present != Some(evaluated.replicas)
        {
            return Ok(Written::Changed);
        }
        spec.replicas = i32::try_from(replicas).ok();
        // The resourceVersion in `scale` lets the API server refuse the write if the workload has changed.
        let written = api
            .replace_scale(&target.name, &post_params(), &scale)
            .await;
        written.map_or_else(write_error, |_| Ok(Written::Applied))
    }

    /// The API of a kind, or why it cannot be scaled.
    async fn api(
        &self,
        namespace: &str,
        target: &ScaleTargetRef,
    ) -> Result<Result<Api<DynamicObject>, String>, kube::Error> {
        let ScaleTargetRef {
            api_version, kind, ..
        } = target;
        let version: Result<GroupVersion, ParseGroupVersionError> = api_version.parse();
        let Ok(version) = version else {
            return Ok(Err(format!("{api_version} is not an API version")));
        };
        let gvk = version.with_kind(kind);
        let is_scalable =
            |scalable: &ScalableKind| scalable.kind == gvk.kind && scalable.group == gvk.group;
        if !self.scalable.iter().any(is_scalable) {
            let name = format!("{kind}.{}", gvk.group);
            return Ok(Err(format!(
                "the operator may not scale the kind {name}: add it to --scalable-kinds, and grant the permissions"
            )));
        }
        let known = self.resources.lock().get(&gvk).cloned();
        let resource = match known {
            Some(resource) => resource,
            None => match discovery::pinned_kind(&self.client, &gvk).await {
                Ok((resource, _)) => {
                    self.resources.lock().insert(gvk, resource.clone());
                    resource
                },
                Err(kube::Error::Discovery(_)) => {
                    return Ok(Err(format!(
                        "the cluster has no kind {kind} in {api_version}"
                    )));
                },
                Err(error) if error.class() == ErrorClass::NotFound => {
                    return Ok(Err(format!("the cluster has no API version {api_version}")));
                },
                Err(error) => return Err(error),
            },
        };
        let client = self.client.clone();
        Ok(Ok(Api::namespaced_with(client, namespace, &resource)))
    }
}

fn lookup_error(error: kube::Error) -> Result<Lookup, kube::Error> {
    match error.class() {
        ErrorClass::NotFound => Ok(Lookup::NotFound),
        ErrorClass::Forbidden => Ok(Lookup::Forbidden(runtime_kit::chain(&error).to_string())),
        ErrorClass::AlreadyExists
        | ErrorClass::Quota
        | ErrorClass::RateLimited
        | ErrorClass::Unauthenticated
        | ErrorClass::Invalid
        | ErrorClass::Conflict
        | ErrorClass::Transient => Err(error),
    }
}

fn write_error(error: kube::Error) -> Result<Written, kube::Error> {
    let text = || runtime_kit::chain(&error).to_string();
    match error.class() {
        ErrorClass::NotFound | ErrorClass::Conflict => Ok(Written::Changed),
        ErrorClass::Forbidden => Ok(Written::Forbidden(text())),
        ErrorClass::Transient => Ok(Written::Unknown(text())),
        ErrorClass::AlreadyExists
        | ErrorClass::Quota
        | ErrorClass::RateLimited
        | ErrorClass::Unauthenticated
        | ErrorClass::Invalid => Err(error),
    }
}

fn describe(object: &DynamicObject, replicas: u32) -> Target {
    // A Deployment without ready replicas has a status without the field.
    let has_status = object.data.pointer("/status/observedGeneration").is_some();
    let ready = object.data.pointer("/status/readyReplicas");
    let ready = ready
        .and_then(to_replicas)
        .or_else(|| has_status.then_some(0));
    let conditions = object.data.pointer("/status/conditions").cloned();
    let conditions: Vec<Condition> = conditions
        .and_then(|list| serde_json::from_value(list).ok())
        .unwrap_or_default();
    let withheld = c::find(&conditions, c::WITHHELD).filter(|withheld| withheld.status == "True");
    Target {
        uid: object.uid().unwrap_or_default(),
        replicas,
        ready,
        capacity_limit: withheld.map(|withheld| withheld.message.clone()),
        other_writer: find_writer(object.managed_fields()),
        leases_per_member: count_leases_per_member(object),
    }
}

fn count_leases_per_member(object: &DynamicObject) -> Option<u32> {
    let template = object.data.pointer("/spec/template/spec")?;
    let max_leases = to_replicas(template.get("maxLeases")?)?;
    let is_set = |field| template.get(field) == Some(&Value::Bool(true));
    let accepts_none = is_set("cordoned") || is_set("drain");
    Some(if accepts_none { 0 } else { max_leases })
}

fn to_replicas(value: &Value) -> Option<u32> {
    u32::deserialize(value).ok()
}

/// Returns the manager that has set `spec.replicas` last, if it is not the operator.
fn find_writer(fields: &[ManagedFieldsEntry]) -> Option<String> {
    let sets_replicas = |entry: &&ManagedFieldsEntry| {
        let fields = entry.fields_v1.as_ref();
        fields.is_some_and(|fields| fields.0.pointer("/f:spec/f:replicas").is_some())
    };
    let writers = fields.iter().filter(sets_replicas);
    let last = writers.max_by_key(|entry| entry.time.as_ref().map(|time| time.0))?;
    let manager = last.manager.clone()?;
    (manager != FIELD_MANAGER).then_some(manager)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(value: Value) -> DynamicObject {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn ready_replicas_are_read_from_kinds_that_have_them() {
        let ready = |status: Value| {
            let object = object(json!({"metadata": {"name": "a"}, "status": status}));
            describe(&object, 3).ready
        };
        assert_eq!(
            ready(json!({"observedGeneration": 1, "readyReplicas": 2})),
            Some(2)
        );
        assert_eq!(ready(json!({"observedGeneration": 1})), Some(0));
        assert_eq!(ready(json!({})), None);
    }

    #[test]
    fn the_last_writer_of_the_replicas_is_named_unless_it_is_the_operator() {
        let entry = |manager: &str, time: &str, field: &str| {
            json!({
                "manager": manager,
                "time": time,
                "fieldsType": "FieldsV1",
                "fieldsV1": {"f:spec": {field: {}}},
            })
        };
        let writer = |entries: Value| {
            let object = object(json!({"metadata": {"name": "a", "managedFields": entries}}));
            describe(&object, 3).other_writer
        };
        let argo = entry("argocd", "2026-01-01T00:00:00Z", "f:replicas");
        let helm = entry("helm", "2026-01-03T00:00:00Z", "f:template");
        let own = entry(FIELD_MANAGER, "2026-01-02T00:00:00Z", "f:replicas");
        assert_eq!(writer(json!([argo, helm])), Some("argocd".into()));
        assert_eq!(writer(json!([argo, helm, own])), None);
        assert_eq!(writer(json!([helm])), None);
    }
}
