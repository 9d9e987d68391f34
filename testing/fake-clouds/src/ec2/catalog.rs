//! What the fake account has in every region: instance types, images, subnets and security groups.
//!
//! It also looks up the ones that a request names, and checks that those of a launch fit together.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::ApiError;
use super::wire::{items, text};

/// A security group that opens the ports from 1024 to one range of addresses.
pub const GROUP: &str = "sg-00000000000000001";
/// A security group that opens every port to everybody.
pub const OPEN_GROUP: &str = "sg-00000000000000002";
/// A security group that opens SSH to everybody, and all other ports only to its own members.
pub const CLOSED_GROUP: &str = "sg-00000000000000003";
/// Like [`GROUP`], but in another network than the subnets.
pub const FOREIGN_GROUP: &str = "sg-00000000000000004";
const VPC: &str = "vpc-00000000000000001";

/// The subnet of a zone that ends with `a`, `b` or `c`.
pub fn subnet(zone: &str) -> String {
    let letter = zone.chars().last().unwrap_or_default();
    format!("subnet-0000000000000000{letter}")
}

pub(super) fn subnets(region: &str) -> Vec<Value> {
    let zones = ['a', 'b', 'c'].map(|letter| format!("{region}{letter}"));
    let to_json =
        |zone: &String| json!({"subnetId": subnet(zone), "availabilityZone": zone, "vpcId": VPC});
    zones.iter().map(to_json).collect()
}

pub(super) fn groups() -> Vec<Value> {
    let everybody = json!([{"cidrIp": "0.0.0.0/0"}]);
    let high_ports = json!([{
        "ipProtocol": "tcp", "fromPort": 1024, "toPort": 65535,
        "groups": [], "ipRanges": [{"cidrIp": "203.0.113.0/24"}], "prefixListIds": [],
    }]);
    let all = json!([{"ipProtocol": "-1", "ipRanges": everybody}]);
    let ssh = json!([
        {"ipProtocol": "tcp", "fromPort": 22, "toPort": 22, "ipRanges": everybody},
        {"ipProtocol": "icmp", "fromPort": -1, "toPort": -1, "ipRanges": everybody},
        {"ipProtocol": "-1", "groups": [{"groupId": CLOSED_GROUP}], "ipRanges": []},
    ]);
    let group =
        |id, vpc, rules: &Value| json!({"groupId": id, "vpcId": vpc, "ipPermissions": rules});
    vec![
        group(GROUP, VPC, &high_ports),
        group(OPEN_GROUP, VPC, &all),
        group(CLOSED_GROUP, VPC, &ssh),
        group(FOREIGN_GROUP, "vpc-00000000000000002", &high_ports),
    ]
}

pub(super) fn instance_types() -> Vec<Value> {
    let to_json = |(name, architecture): (&str, &str)| {
        json!({
            "instanceType": name, "burstablePerformanceSupported": name.starts_with('t'),
            "processorInfo": {"supportedArchitectures": [architecture]},
        })
    };
    let types = [
        ("t4g.nano", "arm64"),
        ("t4g.small", "arm64"),
        ("t3.nano", "x86_64"),
        ("c7g.medium", "arm64"),
    ];
    types.map(to_json).into()
}

/// Returns all images. The two newest are traps for a client: one has backports, and a stranger has published
/// the other.
pub(super) fn images() -> Vec<Value> {
    let to_json = |(number, owner, name, month): (u8, &str, &str, u8)| {
        json!({
            "imageId": format!("ami-0000000000000000{number}"), "imageOwnerId": owner,
            "name": format!("debian-12-{name}-20260{month}01-1"), "imageState": "available",
            "architecture": if name.ends_with("arm64") { "arm64" } else { "x86_64" },
            "creationDate": format!("2026-0{month}-01T12:00:00.000Z"), "rootDeviceName": "/dev/xvda",
            "blockDeviceMapping": [
                {"deviceName": "/dev/sdb", "virtualName": "ephemeral0"},
                {"deviceName": "/dev/xvda", "ebs": {"volumeSize": 8}},
            ],
        })
    };
    let debian = "136693071363";
    // Each row has the last digit of the ID, the owner, the variable part of the name, and the
    // month of publication.
    let images = [
        (1, debian, "arm64", 1),
        (2, debian, "arm64", 3),
        (3, debian, "arm64", 2),
        (4, debian, "amd64", 4),
        (5, debian, "backports-arm64", 5),
        (6, "444455556666", "arm64", 6),
    ];
    images.map(to_json).into()
}

/// Selects the items whose `field` has one of the `wanted` values, or all items if `wanted` is
/// empty. A value that no item has gives an error with this `code`.
pub(super) fn select(
    all: Vec<Value>,
    field: &str,
    wanted: &[Value],
    code: &str,
) -> Result<Vec<Value>, ApiError> {
    if wanted.is_empty() {
        return Ok(all);
    }
    let find = |id: &Value| {
        let found = all.iter().find(|each| each[field] == *id).cloned();
        found.ok_or_else(|| ApiError::new(400, code, format!("'{}' does not exist", text(id))))
    };
    wanted.iter().map(find).collect()
}

/// Checks the parameters of `RunInstances` against the account, and returns the zone.
pub(super) fn check_launch(region: &str, request: &Value) -> Result<String, ApiError> {
    let find_one = |all, field, id: &Value, code| {
        let found = select(all, field, std::slice::from_ref(id), code)?;
        Ok::<_, ApiError>(found.into_iter().next().unwrap_or_default())
    };
    let interface = &request["NetworkInterface"][0];
    let instance_type = find_one(
        instance_types(),
        "instanceType",
        &request["InstanceType"],
        "InvalidParameterValue",
    )?;
    let image = find_one(
        images(),
        "imageId",
        &request["ImageId"],
        "InvalidAMIID.NotFound",
    )?;
    let subnet = find_one(
        subnets(region),
        "subnetId",
        &interface["SubnetId"],
        "InvalidSubnetID.NotFound",
    )?;
    let groups = select(
        groups(),
        "groupId",
        items(&interface["SecurityGroupId"]),
        "InvalidGroup.NotFound",
    )?;
    let zone = &request["Placement"]["AvailabilityZone"];
    let user_data = STANDARD.decode(text(&request["UserData"]));
    let has_credits = !request["CreditSpecification"].is_null();
    let has_tags_for_spot_request = items(&request["TagSpecification"])
        .iter()
        .any(|each| each["ResourceType"] == "spot-instances-request");
    // The first rule that the request breaks gives the error.
    for (is_wrong, message) in [
        (
            request["MinCount"] != "1" || request["MaxCount"] != "1",
            "this fake launches one instance at a time",
        ),
        (
            instance_type["processorInfo"]["supportedArchitectures"][0] != image["architecture"],
            "the image has another architecture",
        ),
        (
            !zone.is_null() && *zone != subnet["availabilityZone"],
            "the subnet is in another availability zone",
        ),
        (
            groups.iter().any(|group| group["vpcId"] != subnet["vpcId"]),
            "the group and the subnet belong to different networks",
        ),
        (
            !user_data.is_ok_and(|bytes| bytes.len() <= 16_384),
            "user data is limited to 16384 bytes, in base64",
        ),
        (
            text(&request["ClientToken"]).len() > 64,
            "the client token is too long",
        ),
        (
            has_credits && instance_type["burstablePerformanceSupported"] == false,
            "the instance type has no credits",
        ),
        (
            has_tags_for_spot_request && request["InstanceMarketOptions"].is_null(),
            "there is no spot request to tag",
        ),
    ] {
        if is_wrong {
            return Err(ApiError::invalid(message));
        }
    }
    Ok(text(&subnet["availabilityZone"]).to_owned())
}
