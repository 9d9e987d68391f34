//! Tests the decoding of objects that have values which their types cannot hold.

use k8s_openapi::api::core::v1::Pod;
use kube::core::{PartialObjectMeta, WatchEvent};
use serde_json::json;

use super::*;

/// A time that kube-apiserver accepts, but our decoders do not.
const TOO_LATE: &str = "9999-12-31T23:59:59Z";

/// Returns an object as a watch would deliver it.
fn raw<K>(object: &Value) -> RawObject<K> {
    let line = json!({"type": "ADDED", "object": object}).to_string();
    let WatchEvent::Added(object) = serde_json::from_str(&line).unwrap() else {
        panic!("{line}");
    };
    object
}

#[test]
fn managed_fields_and_unneeded_fields_are_not_read() {
    // serde_json refuses JSON that is nested deeper than 128 levels.
    let deep = (0..200).fold(json!({}), |inner, _| json!({"f:a": inner}));
    let pod = json!({
        "metadata": {"name": "a", "managedFields": [{"time": TOO_LATE, "fieldsV1": deep}]},
        "status": {"startTime": TOO_LATE},
    });
    let pod: Pod = raw(&pod).without(&["status"]).decode().unwrap();
    assert_eq!(pod.metadata.name.as_deref(), Some("a"));
}

#[test]
fn an_unreadable_object_has_a_name_a_field_and_its_other_fields() {
    // Both `lastProbeTime` and the offset of `startTime` are unreadable, so only `phase` remains of the status.
    let condition = json!({"type": "Ready", "status": "True", "lastProbeTime": TOO_LATE});
    let pod = json!({
        "metadata": {"name": "a", "namespace": "n"},
        "status": {"conditions": [condition], "phase": "Running", "startTime": "2030-01-01T00:00:00+23:60"},
    });
    let unreadable = raw::<Pod>(&pod).decode().unwrap_err();
    let text = unreadable.to_string();
    let expected = "Pod n/a cannot be read: status.conditions[0].lastProbeTime: ";
    assert!(text.starts_with(expected), "{text}");
    let status = unreadable.readable_part.unwrap().status;
    assert_eq!(json!(status), json!({"phase": "Running"}));
}

#[test]
fn unreadable_metadata_keeps_the_uid() {
    let pod = json!({"metadata": {"uid": "u", "deletionTimestamp": TOO_LATE}});
    let part: PartialObjectMeta<Pod> = raw(&pod).readable_part().unwrap();
    assert_eq!(json!(part.metadata), json!({"uid": "u"}));
}

#[test]
fn there_is_no_readable_part_without_a_required_field() {
    #[derive(Debug, serde::Deserialize)]
    struct Required {
        #[serde(rename = "port")]
        _port: u16,
    }
    // The port does not fit into a `u16`.
    let object = json!({"metadata": {"uid": "u"}, "port": 65_536});
    let unreadable = raw::<Required>(&object).decode().unwrap_err();
    assert!(unreadable.readable_part.is_none());
    assert_eq!(unreadable.identity.uid.as_deref(), Some("u"));
}
