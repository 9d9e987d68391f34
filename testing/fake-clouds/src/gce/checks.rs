//! Checks a request to create (*insert*) an instance in the fake Compute Engine. These are the
//! rules that Google's machine-readable API description lacks. They come from the reference
//! (resource "instances", "Naming resources", "Labels", "Spot VMs").

use regex::Regex;
use serde_json::Value;

const MAX_METADATA_VALUE_BYTES: usize = 262_144;
const MAX_LABELS: usize = 64;
/// The pattern of a name by RFC 1035.
const NAME: &str = "[a-z](?:[-a-z0-9]{0,61}[a-z0-9])?";

/// Returns the error message of Compute Engine for an invalid insert.
pub(super) fn check(zone: &str, body: &Value) -> Result<(), String> {
    check_name(body)?;
    check_machine_type(zone, body)?;
    check_boot_disk(zone, body)?;
    check_network_interfaces(body)?;
    check_labels(body)?;
    check_network_tags(body)?;
    check_metadata(body)?;
    check_scheduling(body)
}

fn check_name(body: &Value) -> Result<(), String> {
    let name = text_at(body, "/name");
    if !matches(NAME, name) {
        return refuse(
            "name",
            name,
            "Must be a match of the naming rule of RFC 1035.",
        );
    }
    Ok(())
}

fn check_machine_type(zone: &str, body: &Value) -> Result<(), String> {
    let machine_type = text_at(body, "/machineType");
    let of_zone = format!(
        "(?:projects/[^/]+/)?zones/{}/machineTypes/[^/]+",
        regex::escape(zone)
    );
    if !matches(&of_zone, machine_type) {
        let why = "The URL is malformed: it has to name a machine type of the zone.";
        return refuse("machineType", machine_type, why);
    }
    Ok(())
}

fn check_boot_disk(zone: &str, body: &Value) -> Result<(), String> {
    let boot = items_at(body, "/disks").first();
    let Some(boot) = boot.filter(|disk| disk.get("boot") == Some(&Value::Bool(true))) else {
        return refuse("disks", "", "At least one boot disk is required.");
    };
    let image = text_at(boot, "/initializeParams/sourceImage");
    let image_url =
        r"(?:https://[^/]+/compute/v1/)?projects/[^/]+/global/images/.+|global/images/.+";
    if !matches(image_url, image) && text_at(boot, "/source").is_empty() {
        return refuse(
            "disks[0].initializeParams.sourceImage",
            image,
            "The URL is malformed.",
        );
    }
    let disk_type = text_at(boot, "/initializeParams/diskType");
    let of_zone = format!(
        "(?:projects/[^/]+/)?zones/{}/diskTypes/[^/]+",
        regex::escape(zone)
    );
    if !disk_type.is_empty() && !matches(&of_zone, disk_type) {
        return refuse(
            "disks[0].initializeParams.diskType",
            disk_type,
            "The URL is malformed.",
        );
    }
    Ok(())
}

fn check_network_interfaces(body: &Value) -> Result<(), String> {
    if items_at(body, "/networkInterfaces").is_empty() {
        return refuse(
            "networkInterfaces",
            "",
            "At least one network interface is required.",
        );
    }
    for interface in items_at(body, "/networkInterfaces") {
        let stack = interface.get("stackType").and_then(Value::as_str);
        if interface.get("ipv6AccessConfigs").is_some() && stack.is_none_or(|s| s == "IPV4_ONLY") {
            let why = "IPv6 access configs need a stack type with IPv6.";
            return refuse("networkInterfaces[0].ipv6AccessConfigs", "", why);
        }
    }
    Ok(())
}

fn check_labels(body: &Value) -> Result<(), String> {
    let labels = body.get("labels").and_then(Value::as_object);
    for (count, (key, value)) in labels.into_iter().flatten().enumerate() {
        let value = value.as_str().unwrap_or_default();
        if count >= MAX_LABELS
            || !matches("[a-z][-_a-z0-9]{0,62}", key)
            || !matches("[-_a-z0-9]{0,63}", value)
        {
            return refuse(&format!("labels.{key}"), value, "The label is malformed.");
        }
    }
    Ok(())
}

fn check_network_tags(body: &Value) -> Result<(), String> {
    for tag in items_at(body, "/tags/items") {
        let tag = tag.as_str().unwrap_or_default();
        if !matches(NAME, tag) {
            return refuse(
                "tags",
                tag,
                "Must be a match of the naming rule of RFC 1035.",
            );
        }
    }
    Ok(())
}

fn check_metadata(body: &Value) -> Result<(), String> {
    for item in items_at(body, "/metadata/items") {
        let value = item
            .get("value")
            .and_then(Value::as_str)
            .unwrap_or_default();
        if value.len() > MAX_METADATA_VALUE_BYTES {
            return refuse(
                "metadata",
                "",
                "A value must not be longer than 262144 bytes.",
            );
        }
    }
    Ok(())
}

fn check_scheduling(body: &Value) -> Result<(), String> {
    let spot = text_at(body, "/scheduling/provisioningModel") == "SPOT";
    let action = text_at(body, "/scheduling/instanceTerminationAction");
    if !action.is_empty() && !spot {
        let why = "A termination action needs the provisioning model SPOT.";
        return refuse("scheduling.instanceTerminationAction", action, why);
    }
    if spot && body.pointer("/scheduling/automaticRestart") == Some(&Value::Bool(true)) {
        return refuse(
            "scheduling.automaticRestart",
            "true",
            "Spot VMs cannot restart.",
        );
    }
    Ok(())
}

fn refuse(field: &str, value: &str, why: &str) -> Result<(), String> {
    Err(format!(
        "Invalid value for field 'resource.{field}': '{value}'. {why}"
    ))
}

/// The text at a JSON pointer, which is empty if it is missing.
fn text_at<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// The list at a JSON pointer, which is empty if it is missing.
fn items_at<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    let array = value.pointer(pointer).and_then(Value::as_array);
    array.map(Vec::as_slice).unwrap_or_default()
}

/// Whether the whole text matches the regular expression.
fn matches(pattern: &str, text: &str) -> bool {
    Regex::new(&format!("^(?:{pattern})$")).is_ok_and(|whole| whole.is_match(text))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn good() -> Value {
        json!({
            "name": "a-1",
            "machineType": "zones/z-1/machineTypes/e2-micro",
            "disks": [{"boot": true, "initializeParams": {
                "sourceImage": "projects/debian-cloud/global/images/family/debian-12",
                "diskType": "zones/z-1/diskTypes/pd-balanced",
            }}],
            "networkInterfaces": [{"network": "global/networks/default"}],
            "labels": {"crawl-cluster": "5c1d"},
        })
    }

    #[test]
    fn a_minimal_valid_request_is_accepted() {
        check("z-1", &good()).unwrap();
    }

    #[test]
    fn invalid_requests_are_refused() {
        for (at, value) in [
            ("name", json!("A")),
            ("machineType", json!("e2-micro")),
            ("machineType", json!("zones/z-2/machineTypes/e2-micro")),
            ("disks", json!([])),
            (
                "disks",
                json!([{"boot": true, "initializeParams": {"sourceImage": "debian-12"}}]),
            ),
            ("networkInterfaces", json!([])),
            ("networkInterfaces", json!([{"ipv6AccessConfigs": []}])),
            ("labels", json!({"Team": "x"})),
            ("labels", json!({"team": "a.b"})),
            ("tags", json!({"items": ["a_b"]})),
            ("scheduling", json!({"instanceTerminationAction": "STOP"})),
            (
                "scheduling",
                json!({"provisioningModel": "SPOT", "automaticRestart": true}),
            ),
            (
                "metadata",
                json!({"items": [{"key": "k", "value": "x".repeat(262_145)}]}),
            ),
        ] {
            let mut body = good();
            body[at] = value.clone();
            assert!(check("z-1", &body).is_err(), "{at}: {value}");
        }
    }
}
