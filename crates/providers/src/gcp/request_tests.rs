//! Tests the request with which Compute Engine creates an instance: its fields, and the ID by which
//! a repetition is recognised.

use crawl_api::names;
use crawl_api::proxy::Placement;
use runtime_kit::Classify;
use serde_json::{Value, json};

use super::*;
use crate::Tags;

fn config(yaml: &str) -> GcpConfig {
    serde_saphyr::from_str(yaml).unwrap()
}

fn request() -> InstanceRequest {
    InstanceRequest {
        name: "proxy-xj4bnp4pahh6uqkb".into(),
        placement: Placement::default(),
        cloud_init: None,
        port: 3128,
        auth: None,
        allowed_cidrs: Vec::new(),
        built_in_template: None,
        tags: Tags::from([
            (names::TAG_CLUSTER.into(), "0d1f".into()),
            (names::TAG_PROXY_UID.into(), "77aa".into()),
        ]),
    }
}

/// The request as JSON.
fn json_of(config: &GcpConfig, request: &InstanceRequest) -> Value {
    serde_json::to_value(build(config, request).unwrap().instance).unwrap()
}

/// Without options, a request has the fields that the reference of `instances.insert` requires.
#[test]
fn a_request_without_options_has_the_required_fields_only() {
    let config = config("{project: p-1, zones: [europe-west1-b, europe-west1-c]}");
    assert_eq!(build(&config, &request()).unwrap().zone, "europe-west1-b");
    assert_eq!(
        json_of(&config, &request()),
        json!({
            "name": "proxy-xj4bnp4pahh6uqkb",
            "machineType": "zones/europe-west1-b/machineTypes/e2-micro",
            "labels": {"crawl-cluster": "0d1f", "crawl-proxy-uid": "77aa"},
            "disks": [{
                "boot": true,
                "autoDelete": true,
                "initializeParams": {
                    "sourceImage": "projects/ubuntu-os-cloud/global/images/family/ubuntu-2404-lts-amd64",
                    "diskSizeGb": "10",
                },
            }],
            "networkInterfaces": [{
                "network": "global/networks/default",
                "accessConfigs": [{"type": "ONE_TO_ONE_NAT", "name": "External NAT"}],
            }],
        })
    );
}

#[test]
fn every_option_of_config_and_placement_has_its_field() {
    let config = config(
        "
project: p-1
zones: [europe-west1-b, us-central1-f]
machineType: e2-small
image: own-image
disk: {type: pd-balanced, sizeGigabytes: 20}
network: crawl
subnetwork: exits
networkTags: [crawl-proxy]
ipv6: true
serviceAccount: {email: m@p-1.iam.gserviceaccount.com, scopes: [scope-a, scope-b]}
labels: {team: crawl}
",
    );
    let mut request = request();
    request.placement.zone = Some("us-central1-f".into());
    request.placement.spot = true;
    request.cloud_init = Some("#cloud-config\n".into());
    assert_eq!(
        json_of(&config, &request),
        json!({
            "name": "proxy-xj4bnp4pahh6uqkb",
            "machineType": "zones/us-central1-f/machineTypes/e2-small",
            "labels": {"crawl-cluster": "0d1f", "crawl-proxy-uid": "77aa", "team": "crawl"},
            "disks": [{
                "boot": true,
                "autoDelete": true,
                "initializeParams": {
                    "sourceImage": "global/images/own-image",
                    "diskType": "zones/us-central1-f/diskTypes/pd-balanced",
                    "diskSizeGb": "20",
                },
            }],
            "networkInterfaces": [{
                "network": "global/networks/crawl",
                "subnetwork": "regions/us-central1/subnetworks/exits",
                "stackType": "IPV4_IPV6",
                "accessConfigs": [{"type": "ONE_TO_ONE_NAT", "name": "External NAT"}],
                "ipv6AccessConfigs": [{"type": "DIRECT_IPV6", "name": "External IPv6"}],
            }],
            "tags": {"items": ["crawl-proxy"]},
            "metadata": {"items": [{"key": "user-data", "value": "#cloud-config\n"}]},
            "serviceAccounts": [
                {"email": "m@p-1.iam.gserviceaccount.com", "scopes": ["scope-a", "scope-b"]},
            ],
            "scheduling": {
                "provisioningModel": "SPOT",
                "instanceTerminationAction": "STOP",
                "onHostMaintenance": "TERMINATE",
                "automaticRestart": false,
            },
        })
    );
}

#[test]
fn a_placement_overrides_the_config_and_paths_stay_as_they_are() {
    let config = config("{project: p-1, zones: [europe-west1-b]}");
    let mut request = request();
    request.placement = Placement {
        zone: None,
        machine_type: Some("n2-standard-2".into()),
        image: Some("projects/other/global/images/squid-7".into()),
        network: Some("projects/host/global/networks/shared".into()),
        subnetwork: Some("projects/host/regions/europe-west1/subnetworks/s".into()),
        spot: true,
    };
    let json = json_of(&config, &request);
    for (pointer, wanted) in [
        (
            "/machineType",
            "zones/europe-west1-b/machineTypes/n2-standard-2",
        ),
        (
            "/disks/0/initializeParams/sourceImage",
            "projects/other/global/images/squid-7",
        ),
        (
            "/networkInterfaces/0/network",
            "projects/host/global/networks/shared",
        ),
        (
            "/networkInterfaces/0/subnetwork",
            "projects/host/regions/europe-west1/subnetworks/s",
        ),
        ("/scheduling/instanceTerminationAction", "STOP"),
    ] {
        assert_eq!(json.pointer(pointer), Some(&json!(wanted)), "{pointer}");
    }
}

#[test]
fn an_unknown_zone_is_refused_and_the_configured_ones_are_named() {
    let config = config("{project: p-1, zones: [europe-west1-b, europe-west1-c]}");
    let mut request = request();
    request.placement.zone = Some("asia-east1-a".into());
    let error = build(&config, &request).unwrap_err();
    assert_eq!(error.class(), ErrorClass::Invalid);
    let message = error.to_string();
    for part in [
        "asia-east1-a",
        "europe-west1-b, europe-west1-c",
        "gcp.zones",
    ] {
        assert!(message.contains(part), "{message}");
    }
}

#[test]
fn labels_of_the_config_do_not_override_the_tags_of_an_instance() {
    let mut config = config("{project: p-1, zones: [europe-west1-b]}");
    config.labels = Tags::from([(names::TAG_PROXY_UID.into(), "other".into())]);
    let json = json_of(&config, &request());
    assert_eq!(json["labels"]["crawl-proxy-uid"], "77aa");
}

#[test]
fn a_request_id_is_a_uuid_that_depends_on_the_request_only() {
    let config = config("{project: p-1, zones: [europe-west1-b]}");
    let id = |request: &InstanceRequest, after: Option<&str>| {
        let insert = build(&config, request).unwrap();
        insert.request_id(after).unwrap()
    };
    let first = id(&request(), None);
    // This is tried many times, because the library keeps labels in a random order.
    assert!((0..50).all(|_| id(&request(), None) == first));
    let groups: Vec<_> = first.split('-').map(str::len).collect();
    assert_eq!(groups, [8, 4, 4, 4, 12], "{first}");
    assert!(
        first.bytes().all(|b| b == b'-' || b.is_ascii_hexdigit()),
        "{first}"
    );
    assert_eq!(first.as_bytes()[14], b'8', "version: {first}");
    assert!(b"89ab".contains(&first.as_bytes()[19]), "variant: {first}");

    // An earlier operation, and each change of the request, lead to an ID that no other has.
    let mut others = vec![id(&request(), Some("operation-1"))];
    let mut change = |edit: &dyn Fn(&mut InstanceRequest)| {
        let mut request = request();
        edit(&mut request);
        others.push(id(&request, None));
    };
    change(&|request| request.name.push('a'));
    change(&|request| request.cloud_init = Some("x".into()));
    change(&|request| request.placement.spot = true);
    change(&|request| {
        request
            .tags
            .insert(names::TAG_PROXY_UID.into(), "other".into());
    });
    others.push(first);
    let count = others.len();
    others.sort();
    others.dedup();
    assert_eq!(others.len(), count);
}
