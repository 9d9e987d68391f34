//! Tests that each mistake in the block `ec2` of the providers file is reported with its key and a
//! remedy.

use serde_json::{Value, json};

use super::*;

fn region(name: &str) -> Value {
    let zones = json!([{"name": format!("{name}a"), "subnet": "subnet-1"}]);
    json!({"name": name, "securityGroups": ["sg-1"], "zones": zones})
}

#[test]
fn every_problem_names_its_key_and_a_remedy() {
    let valid = json!({
        "regions": [region("eu-west-1"), region("us-east-2")],
        "endpoint": null, "image": "self/proxy-*", "instanceType": "t3.nano", "keyName": "ops",
        "tags": {}, "cpuCredits": "standard", "consistencyDelaySeconds": 1,
    });
    let validate = |config| {
        let config: Ec2Config = serde_json::from_value(config).unwrap();
        config.validate()
    };
    validate(valid.clone()).unwrap();
    // Each case writes one value at a JSON pointer, and names a part of the expected message.
    for (place, value, wanted) in [
        ("/regions", json!([]), "ec2.regions"),
        ("/regions/1", region("eu-west-1"), "twice"),
        ("/regions/0/name", json!("eu.example/"), "ec2.regions"),
        ("/regions/0/securityGroups", json!([]), "securityGroups"),
        ("/regions/0/securityGroups/0", json!("web"), "\"web\""),
        ("/regions/1/zones", json!([]), "us-east-2 has no zones"),
        ("/regions/0/zones/0/name", json!("us-east-2b"), "the zone"),
        ("/regions/0/zones/0/name", json!("eu-west-1"), "the zone"),
        ("/regions/0/zones/0/subnet", json!("vpc-1"), "the subnet"),
        ("/endpoint", json!("http://ec2.invalid"), "ec2.endpoint"),
        // Anybody can publish an image with any name.
        ("/image", json!("debian-12-*"), "ec2.image"),
        ("/image", json!("/debian-12-*"), "ec2.image"),
        ("/image", json!("ami-1"), "ec2.image"),
        ("/instanceType", json!(" "), "ec2.instanceType"),
        ("/cpuCredits", json!("Standard"), "ec2.cpuCredits"),
        ("/keyName", json!(""), "ec2.keyName"),
        ("/tags", json!({"Name": "a"}), "ec2.tags"),
        ("/tags", json!({"crawl-cluster": "a"}), "ec2.tags"),
        ("/consistencyDelaySeconds", json!(0), "ec2.consistency"),
    ] {
        let mut config = valid.clone();
        *config.pointer_mut(place).unwrap() = value;
        let (problem, remedy) = validate(config).unwrap_err();
        assert!(problem.contains(wanted), "{place}: {problem}");
        assert!(!remedy.is_empty(), "{place}");
    }
}
