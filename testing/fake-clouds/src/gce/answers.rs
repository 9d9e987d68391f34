//! Builds the responses of the fake Compute Engine: errors, instances, operations, consoles and
//! lists.

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use serde_json::{Map, Value, json};

use super::state::{Instance, Operation};
use crate::faults::InjectedError;

const SERVICE: &str = "https://www.googleapis.com/compute/v1";

/// An error of the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ApiError {
    pub(super) status: u16,
    pub(super) reason: String,
    detailed_reason: Option<String>,
    pub(super) message: String,
    pub(super) retry_after: Option<String>,
}

impl ApiError {
    pub(super) fn new(status: u16, reason: &str, message: String) -> Self {
        Self {
            status,
            reason: reason.into(),
            detailed_reason: None,
            message,
            retry_after: None,
        }
    }

    pub(super) fn invalid(message: String) -> Self {
        Self::new(400, "invalid", message)
    }

    pub(super) fn not_found(project: &str, zone: &str, kind: &str, key: &str) -> Self {
        let resource = format!("projects/{project}/zones/{zone}/{kind}/{key}");
        Self::new(
            404,
            "notFound",
            format!("The resource '{resource}' was not found"),
        )
    }

    pub(super) fn body(&self) -> Value {
        let Self {
            status,
            reason,
            detailed_reason,
            message,
            retry_after: _,
        } = self;
        let mut error = json!({
            "code": status,
            "message": message,
            "errors": [{"message": message, "domain": "global", "reason": reason}],
        });
        if *status == 401
            && let Some(error) = error.as_object_mut()
        {
            error.insert("status".into(), json!("UNAUTHENTICATED"));
        }
        if let Some(reason) = detailed_reason
            && let Some(error) = error.as_object_mut()
        {
            // Compute Engine spells the key `metadatas`, unlike Google's other APIs.
            let info = json!({
                "@type": "type.googleapis.com/google.rpc.ErrorInfo",
                "reason": reason,
                "domain": "compute.googleapis.com",
                "metadatas": {"containerType": "PROJECT"},
            });
            error.insert("details".into(), json!([info]));
        }
        json!({"error": error})
    }
}

impl From<InjectedError> for ApiError {
    fn from(refusal: InjectedError) -> Self {
        let InjectedError {
            status,
            reason,
            detailed_reason,
            message,
            retry_after,
        } = refusal;
        Self {
            status,
            reason,
            detailed_reason,
            message,
            retry_after,
        }
    }
}

/// Formats a time as Compute Engine does, in its own time zone.
fn time(at: Timestamp) -> String {
    let zone = Offset::from_hours(-8).map_or(TimeZone::UTC, TimeZone::fixed);
    at.to_zoned(zone)
        .strftime("%Y-%m-%dT%H:%M:%S.%3f%:z")
        .to_string()
}

fn zone_url(project: &str, zone: &str) -> String {
    format!("{SERVICE}/projects/{project}/zones/{zone}")
}

/// Returns an instance as the API shows it: its request, and the fields that Compute Engine adds.
pub(super) fn instance(instance: &Instance, status: &str) -> Value {
    let Instance {
        id,
        project,
        zone,
        name,
        body,
        created,
        address,
        ..
    } = instance;
    let mut fields = body.as_object().cloned().unwrap_or_default();
    let url = zone_url(project, zone);
    let added_fields = json!({
        "kind": "compute#instance",
        "id": id.to_string(),
        "creationTimestamp": time(*created),
        "status": status,
        "zone": url,
        "selfLink": format!("{url}/instances/{name}"),
        "labelFingerprint": "42WmSpB8rSM=",
        "startRestricted": false,
        "deletionProtection": false,
        "disks": [{
            "kind": "compute#attachedDisk",
            "type": "PERSISTENT",
            "mode": "READ_WRITE",
            "source": format!("{url}/disks/{name}"),
            "deviceName": "persistent-disk-0",
            "index": 0,
            "boot": true,
            "autoDelete": body.pointer("/disks/0/autoDelete").cloned().unwrap_or(json!(false)),
        }],
    });
    fields.extend(added_fields.as_object().cloned().unwrap_or_default());
    if let Some(machine_type) = body.get("machineType").and_then(Value::as_str) {
        let path = machine_type.trim_start_matches(&format!("projects/{project}/"));
        let full = format!("{SERVICE}/projects/{project}/{path}");
        fields.insert("machineType".into(), json!(full));
    }
    let has_addresses = matches!(status, "RUNNING" | "STOPPING");
    let interfaces = fields
        .get_mut("networkInterfaces")
        .and_then(Value::as_array_mut);
    for (index, interface) in interfaces.into_iter().flatten().enumerate() {
        let Some(interface) = interface.as_object_mut() else {
            continue;
        };
        interface.insert("kind".into(), json!("compute#networkInterface"));
        interface.insert("name".into(), json!(format!("nic{index}")));
        interface.insert(
            "networkIP".into(),
            json!(format!("10.128.0.{}", id % 250 + 2)),
        );
        if has_addresses {
            give_addresses(interface, address, *id);
        }
    }
    Value::Object(fields)
}

/// Adds the external IPv4 and IPv6 addresses to a network interface, as far as its request has
/// asked for them.
fn give_addresses(interface: &mut Map<String, Value>, address: &str, id: u64) {
    let set_in_each = |interface: &mut Map<String, Value>, key: &str, field: &str, value: &str| {
        let configs = interface.get_mut(key).and_then(Value::as_array_mut);
        for config in configs.into_iter().flatten() {
            if let Some(config) = config.as_object_mut() {
                config.insert(field.into(), json!(value));
            }
        }
    };
    set_in_each(interface, "accessConfigs", "natIP", address);
    let v6 = format!("2600:1900:4000:1::{:x}", id % 0xffff);
    set_in_each(interface, "ipv6AccessConfigs", "externalIpv6", &v6);
}

pub(super) fn operation(operation: &Operation, done: bool) -> Value {
    let Operation {
        id,
        name,
        project,
        zone,
        kind,
        target,
        target_name,
        started,
        failure,
        ..
    } = operation;
    let url = zone_url(project, zone);
    let mut answer = json!({
        "kind": "compute#operation",
        "id": id.to_string(),
        "name": name,
        "zone": url,
        "operationType": kind,
        "targetLink": format!("{url}/instances/{target_name}"),
        "targetId": target.to_string(),
        "user": "operator@project.iam.gserviceaccount.com",
        "status": if done { "DONE" } else { "RUNNING" },
        "progress": if done { 100 } else { 0 },
        "insertTime": time(*started),
        "startTime": time(*started),
        "selfLink": format!("{url}/operations/{name}"),
    });
    if done && let Some(fields) = answer.as_object_mut() {
        fields.insert("endTime".into(), json!(time(*started)));
        if let Some(failure) = failure {
            let errors = json!([{"code": failure.code, "message": failure.message}]);
            fields.insert("error".into(), json!({"errors": errors}));
            fields.insert("httpErrorStatusCode".into(), json!(failure.status));
            fields.insert("httpErrorMessage".into(), json!(failure.message));
        }
    }
    answer
}

/// Returns the output of the console from the byte `start` on. A negative `start` counts from the end.
pub(super) fn console(instance: &Instance, start: i64) -> Value {
    let Instance {
        project,
        zone,
        name,
        console,
        ..
    } = instance;
    let length = i64::try_from(console.len()).unwrap_or(i64::MAX);
    let from = if start < 0 { length + start } else { start };
    let from = usize::try_from(from).unwrap_or_default();
    let contents = String::from_utf8_lossy(console.as_bytes().get(from..).unwrap_or_default());
    json!({
        "kind": "compute#serialPortOutput",
        "contents": contents,
        "start": from.to_string(),
        "next": length.to_string(),
        "selfLink": format!("{}/instances/{name}/serialPort", zone_url(project, zone)),
    })
}

pub(super) fn list(project: &str, zone: &str, items: Vec<Value>, next: Option<u64>) -> Value {
    let mut answer = json!({
        "kind": "compute#instanceList",
        "id": format!("projects/{project}/zones/{zone}/instances"),
        "selfLink": format!("{}/instances", zone_url(project, zone)),
    });
    if let Some(fields) = answer.as_object_mut() {
        // Compute Engine omits empty lists.
        if !items.is_empty() {
            fields.insert("items".into(), Value::Array(items));
        }
        if let Some(next) = next {
            fields.insert("nextPageToken".into(), json!(format!("after-{next}")));
        }
    }
    answer
}
