//! The zones and credentials of the fake EC2, and the provider settings that use them.

use std::path::Path;

use fake_clouds::ec2::{ACCESS_KEY, GROUP, subnet};
use serde_json::{Value, json};

/// Two zones in different regions.
pub(crate) const ZONES: [&str; 2] = ["eu-west-1a", "us-east-2b"];
pub(crate) const SECRET_KEY: &str = "a-secret-access-key";

pub(crate) fn credentials(key: &str, secret: &str) -> String {
    format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n")
}

/// An entry of the providers file for a fake at `url`. Writes its credentials into `dir`.
pub(crate) fn account(name: &str, url: &str, dir: &Path) -> Value {
    let file = dir.join(format!("{name}-credentials"));
    std::fs::write(&file, credentials(ACCESS_KEY, SECRET_KEY)).unwrap();
    let regions = ZONES.map(|zone| {
        json!({
            "name": zone[..zone.len() - 1],
            "securityGroups": [GROUP],
            "zones": [{"name": zone, "subnet": subnet(zone)}],
        })
    });
    let block = json!({"credentialsFile": file, "endpoint": url, "regions": regions});
    json!({"name": name, "type": "ec2", "ec2": block})
}
