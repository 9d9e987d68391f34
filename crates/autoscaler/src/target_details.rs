//! Reads from a workload's whole object what its scale subresource does not say, such as how many replicas are ready.

use crawl_api::autoscale::ScaleTargetRef;
use crawl_api::autoscale::auto_scaler::AutoScalerStatus;
use crawl_api::conditions as c;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde::Deserialize;
use serde_json::Value;

use super::target::Target;

/// The condition of a Deployment whose pods are refused, for example by a quota.
const REPLICA_FAILURE: &str = "ReplicaFailure";

/// Whether the operator knows the fields of this kind. In any other kind, a field of the same name can mean something else.
pub(super) fn is_known(target: &ScaleTargetRef) -> bool {
    let group = target.api_version.split_once('/').map(|(group, _)| group);
    matches!(
        (group, target.kind.as_str()),
        (Some("apps"), "Deployment" | "StatefulSet") | (Some("crawl.example.com"), "ProxyPool")
    )
}

/// Fills in the optional fields of `target` from the whole object, for a kind that [`is_known`] accepts.
pub(super) fn add_details(target: &mut Target, object: &DynamicObject) {
    // A Deployment without ready replicas has a status without the field.
    let has_status = object.data.pointer("/status/observedGeneration").is_some();
    target.ready = count_ready(object).or_else(|| has_status.then_some(0));
    target.capacity_limit = find_capacity_limit(object);
    target.last_writer = find_last_writer(object.managed_fields());
    target.leases_per_member = count_leases_per_member(object);
}

/// Fills in the optional fields of `target` for any other kind, as far as it has the usual fields of a Deployment. `status` is
/// the status of the workload's AutoScaler.
pub(super) fn add_usual_details(
    target: &mut Target,
    object: &DynamicObject,
    status: Option<&AutoScalerStatus>,
) {
    let replicas = object.data.pointer("/spec/replicas").and_then(to_count);
    // If `spec.replicas` differs from the scale subresource, the usual names mean something else in this kind.
    if replicas.is_some_and(|replicas| replicas != target.replicas) {
        return;
    }
    // Many kinds leave `readyReplicas` out while it is 0. So a missing field means 0 only if this workload has reported it before.
    let had_field = status.is_some_and(|status| {
        status.target_uid.as_ref() == Some(&target.uid) && status.ready_replicas.is_some()
    });
    target.ready = count_ready(object).or_else(|| had_field.then_some(0));
    target.last_writer = find_last_writer(object.managed_fields());
}

fn count_ready(object: &DynamicObject) -> Option<u32> {
    to_count(object.data.pointer("/status/readyReplicas")?)
}

/// The message of the condition that says why the workload cannot create all of its replicas, if it has one.
fn find_capacity_limit(object: &DynamicObject) -> Option<String> {
    let conditions = object.data.pointer("/status/conditions")?.as_array()?;
    let limit = conditions.iter().find(|condition| {
        (condition["type"] == c::WITHHELD || condition["type"] == REPLICA_FAILURE)
            && condition["status"] == "True"
    })?;
    Some(limit["message"].as_str().unwrap_or_default().to_owned())
}

/// How many leases a new member of a ProxyPool would accept. None for other kinds.
fn count_leases_per_member(object: &DynamicObject) -> Option<u32> {
    let template = object.data.pointer("/spec/template/spec")?;
    let max_leases = to_count(template.get("maxLeases")?)?;
    let is_set = |field| template.get(field) == Some(&Value::Bool(true));
    let accepts_none = is_set("cordoned") || is_set("drain");
    Some(if accepts_none { 0 } else { max_leases })
}

fn to_count(value: &Value) -> Option<u32> {
    u32::deserialize(value).ok()
}

/// Returns the manager that has set `spec.replicas` last.
fn find_last_writer(fields: &[ManagedFieldsEntry]) -> Option<String> {
    let sets_replicas = |entry: &&ManagedFieldsEntry| {
        let fields = entry.fields_v1.as_ref();
        fields.is_some_and(|fields| fields.0.pointer("/f:spec/f:replicas").is_some())
    };
    let last = fields
        .iter()
        .filter(sets_replicas)
        .max_by_key(|entry| entry.time.as_ref().map(|time| time.0))?;
    last.manager.clone()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::target;

    fn describe(object: Value) -> Target {
        let mut target = target(3, 3);
        add_details(&mut target, &serde_json::from_value(object).unwrap());
        target
    }

    #[test]
    fn a_status_without_ready_replicas_means_that_none_is_ready() {
        let ready = |status| describe(json!({"metadata": {"name": "a"}, "status": status})).ready;
        assert_eq!(
            ready(json!({"observedGeneration": 1, "readyReplicas": 2})),
            Some(2)
        );
        assert_eq!(ready(json!({"observedGeneration": 1})), Some(0));
        assert_eq!(ready(json!({})), None);
    }

    #[test]
    fn another_kind_has_ready_replicas_only_if_it_reports_them_or_has_done_so() {
        let four = json!({"readyReplicas": 4});
        let without = json!({"observedGeneration": 1});
        let reported_by = |uid: &str| json!({"targetUID": uid, "readyReplicas": 4});
        // The scale subresource says 6 replicas, and the workload's UID is `t`. A row has the workload's spec and status, the
        // AutoScaler's earlier status, and the expected ready replicas.
        for (spec, status, earlier, expected) in [
            (json!({"replicas": 6}), &four, json!({}), Some(4)),
            (json!({"size": 6}), &four, json!({}), Some(4)),
            (json!({"size": 6, "replicas": 50}), &four, json!({}), None),
            (
                json!({"replicas": 6}),
                &without,
                json!({"targetUID": "t"}),
                None,
            ),
            (json!({"replicas": 6}), &without, reported_by("t"), Some(0)),
            (json!({"replicas": 6}), &without, reported_by("old"), None),
        ] {
            let object = json!({"metadata": {"name": "a"}, "spec": spec, "status": status});
            let case = format!("{object} after {earlier}");
            let object = serde_json::from_value(object).unwrap();
            let earlier = serde_json::from_value(earlier).unwrap();
            let mut found = Target {
                ready: None,
                ..target(6, 0)
            };
            add_usual_details(&mut found, &object, Some(&earlier));
            assert_eq!(found.ready, expected, "{case}");
        }
    }

    #[test]
    fn the_last_writer_of_the_replicas_is_named() {
        let entry = |manager: &str, time: &str, field: &str| {
            json!({
                "manager": manager,
                "time": time,
                "fieldsType": "FieldsV1",
                "fieldsV1": {"f:spec": {field: {}}},
            })
        };
        let writer = |entries| {
            describe(json!({"metadata": {"name": "a", "managedFields": entries}})).last_writer
        };
        let argo = entry("argocd", "2026-01-01T00:00:00Z", "f:replicas");
        let helm = entry("helm", "2026-01-03T00:00:00Z", "f:template");
        let kubectl = entry("kubectl", "2026-01-02T00:00:00Z", "f:replicas");
        assert_eq!(writer(json!([argo, helm])), Some("argocd".into()));
        assert_eq!(writer(json!([argo, helm, kubectl])), Some("kubectl".into()));
        assert_eq!(writer(json!([helm])), None);
    }
}
