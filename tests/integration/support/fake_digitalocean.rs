//! Runs the fake DigitalOcean, and adds the controls that only this fake has to those of
//! [`FakeCloud`]. DigitalOcean calls an instance a *droplet*, and an account a *team*.

use std::ops::Deref;
use std::path::Path;

use http::Method;
use serde_json::{Value, json};

use crate::support::fake_cloud::FakeCloud;

pub(crate) const ZONES: [&str; 2] = ["fra1", "ams3"];
pub(crate) const TOKEN: &str = "a-token-of-a-team";

/// Returns an entry of the providers file for the fake at `url`, and writes its token file into `dir`.
pub(crate) fn account(name: &str, url: &str, dir: &Path) -> Value {
    let token = dir.join(format!("{name}-token"));
    std::fs::write(&token, TOKEN).unwrap();
    json!({
        "name": name,
        "type": "digitalocean",
        "digitalocean": {"tokenFile": token, "endpoint": url, "regions": ZONES, "sshKeys": [512_189]},
    })
}

pub(crate) struct FakeDigitalOcean(FakeCloud);

impl Deref for FakeDigitalOcean {
    type Target = FakeCloud;

    fn deref(&self) -> &FakeCloud {
        &self.0
    }
}

impl FakeDigitalOcean {
    pub(crate) async fn start(flags: &[&str]) -> Self {
        Self(FakeCloud::start("digitalocean", flags).await)
    }

    /// Replaces the team's tokens, firewalls and limits. Keys that are left out get their defaults.
    pub(crate) async fn set_team(&self, team: Value) {
        self.call(Method::PUT, "team", team.to_string()).await;
    }

    /// Switches a droplet off without the operator.
    pub(crate) async fn switch_off(&self, provider_id: &str) {
        let (_, number) = provider_id.rsplit_once('/').unwrap();
        let path = format!("switch-off?droplet={number}");
        self.call(Method::POST, &path, String::new()).await;
    }

    /// Returns the tags that belong to single droplets.
    pub(crate) async fn instance_tags(&self) -> Vec<String> {
        let tags = self.call(Method::GET, "tags", String::new()).await;
        let mut tags: Vec<String> = serde_json::from_value(tags).unwrap();
        tags.retain(|tag| tag.starts_with("crawl-instance:"));
        tags
    }
}
