//! The block `hetzner` of the providers file. Its keys are described in
//! `docs/providers/hetzner.md`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use url::Url;

use super::Hetzner;
use super::client::Client;
use crate::providers::{
    BuildContext, Error, Limits, Provider, ProviderConfig, Rate, Tags, endpoint,
};

/// A project at Hetzner Cloud, and the defaults of its servers.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(in crate::providers) struct HetznerConfig {
    pub(super) token_file: PathBuf,
    /// The locations for servers, at least one. Proxies without `placement.zone` use the first.
    pub(super) locations: Vec<String>,
    /// `None`: the public API.
    #[serde(default)]
    pub(super) endpoint: Option<Url>,
    #[serde(default = "default_server_type")]
    pub(super) server_type: String,
    #[serde(default = "default_image")]
    pub(super) image: String,
    /// Without any, Hetzner Cloud sets a root password and mails it to the owner of the account.
    #[serde(default)]
    pub(super) ssh_keys: Vec<SshKey>,
    /// Ids of private networks.
    #[serde(default)]
    pub(super) networks: Vec<u64>,
    /// Ids.
    #[serde(default)]
    pub(super) firewalls: Vec<u64>,
    /// Whether servers have a public IPv4 address, which costs extra.
    #[serde(default = "yes")]
    pub(super) ipv4: bool,
    /// Whether servers have a public IPv6 network.
    #[serde(default = "yes")]
    pub(super) ipv6: bool,
    #[serde(default)]
    pub(super) labels: Tags,
}

/// The API takes a string for a name, even if it has only digits.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(
    untagged,
    expecting = "hetzner.sshKeys: write the ID of a key as a number, or its name in quotes"
)]
pub(super) enum SshKey {
    Id(u64),
    Name(String),
}

fn default_server_type() -> String {
    "cx23".into()
}

fn default_image() -> String {
    "debian-12".into()
}

fn yes() -> bool {
    true
}

#[async_trait]
impl ProviderConfig for HetznerConfig {
    fn example() -> &'static str {
        "{tokenFile: FILE, locations: [LOCATION]}"
    }

    /// A token is valid for one project, which it does not name.
    fn account(&self) -> String {
        self.token_file.display().to_string()
    }

    fn default_limits(&self) -> Limits {
        Limits {
            calls: Rate::new(3_600, Duration::from_hours(1), u32::MAX),
            creates: Rate::new(30, Duration::from_mins(1), u32::MAX),
        }
    }

    async fn build(&self, context: BuildContext) -> Result<Arc<dyn Provider>, Error> {
        Ok(Arc::new(Hetzner {
            client: Client::new(self, context)?,
            config: self.clone(),
        }))
    }

    fn validate(&self) -> Result<(), (String, &'static str)> {
        let Self {
            token_file,
            locations,
            endpoint: url,
            server_type,
            image,
            ssh_keys,
            networks,
            firewalls,
            ipv4,
            ipv6,
            labels,
        } = self;
        if token_file.as_os_str().is_empty() {
            let remedy = "name the file that holds the project's API token";
            return Err(("hetzner.tokenFile is empty".into(), remedy));
        }
        check_locations(locations)?;
        if let Some(url) = url
            && !endpoint::is_safe(url)
        {
            let what = format!("hetzner.endpoint {url} cannot be used");
            return Err((what, endpoint::REMEDY));
        }
        let texts = [("serverType", server_type), ("image", image)];
        let keys = ssh_keys.iter().filter_map(|key| match key {
            SshKey::Id(_) => None,
            SshKey::Name(name) => Some(("sshKeys", name)),
        });
        for (key, text) in texts.into_iter().chain(keys) {
            if text.trim().is_empty() {
                let remedy = "give it a value, or leave the key out";
                return Err((format!("hetzner.{key} has an empty value"), remedy));
            }
        }
        if networks.contains(&0) || firewalls.contains(&0) || ssh_keys.contains(&SshKey::Id(0)) {
            let remedy = "write the numbers that the console shows";
            return Err((
                "hetzner.networks, hetzner.firewalls or hetzner.sshKeys has a 0".into(),
                remedy,
            ));
        }
        if !ipv4 && !ipv6 {
            let remedy = "let one of them be true: a proxy without a public address has no exit";
            return Err(("hetzner.ipv4 and hetzner.ipv6 are false".into(), remedy));
        }
        check_labels(labels)
    }
}

fn check_locations(locations: &[String]) -> Result<(), (String, &'static str)> {
    if locations.is_empty() {
        let remedy = "name at least one location, for example fsn1";
        return Err(("hetzner.locations is empty".into(), remedy));
    }
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    for (index, location) in locations.iter().enumerate() {
        if location.is_empty() || !location.bytes().all(inner) {
            let remedy = "write locations like fsn1";
            return Err((format!("hetzner.locations has {location:?}"), remedy));
        }
        let mut earlier = locations.iter().take(index);
        if earlier.any(|earlier| earlier == location) {
            let remedy = "name each location once";
            return Err((format!("hetzner.locations has {location} twice"), remedy));
        }
    }
    Ok(())
}

fn check_labels(labels: &Tags) -> Result<(), (String, &'static str)> {
    for (key, value) in labels {
        if !is_label(key) || !(value.is_empty() || is_label(value)) {
            let remedy = "use at most 63 letters, digits, and inner dashes, underscores and dots";
            return Err((format!("hetzner.labels has {key:?}: {value:?}"), remedy));
        }
        if key.starts_with("crawl-") {
            let remedy = "labels that begin with crawl- are the operator's: use another name";
            return Err((format!("hetzner.labels has {key:?}"), remedy));
        }
    }
    Ok(())
}

/// The rule for keys and values of labels.
fn is_label(text: &str) -> bool {
    let edge = |c: char| c.is_ascii_alphanumeric();
    let inner = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
    text.len() <= 63 && text.starts_with(edge) && text.ends_with(edge) && text.bytes().all(inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(more: &str) -> HetznerConfig {
        let yaml = format!("{{tokenFile: t, locations: [fsn1, nbg1], {more}}}");
        serde_saphyr::from_str(&yaml).unwrap()
    }

    #[test]
    fn optional_keys_have_defaults() {
        let config = config("");
        config.validate().unwrap();
        assert_eq!(config.server_type, "cx23");
        assert_eq!(config.image, "debian-12");
        assert!(config.ipv4 && config.ipv6);
    }

    #[test]
    fn every_problem_has_a_remedy() {
        for (more, what) in [
            ("endpoint: 'http://example.com'", "hetzner.endpoint"),
            ("serverType: ' '", "hetzner.serverType"),
            ("image: ''", "hetzner.image"),
            ("sshKeys: ['']", "hetzner.sshKeys"),
            ("networks: [0]", "hetzner.networks"),
            ("ipv4: false, ipv6: false", "hetzner.ipv4"),
            ("labels: {team: -x}", "hetzner.labels"),
            ("labels: {'a b': x}", "hetzner.labels"),
            ("labels: {crawl-cluster: x}", "hetzner.labels"),
        ] {
            let (problem, remedy) = config(more).validate().unwrap_err();
            assert!(problem.starts_with(what), "{more}: {problem}");
            assert!(!remedy.is_empty(), "{more}");
        }
        for locations in ["[]", "[FSN1]", "[fsn1, fsn1]", "['']"] {
            let yaml = format!("{{tokenFile: t, locations: {locations}}}");
            let config: HetznerConfig = serde_saphyr::from_str(&yaml).unwrap();
            let (problem, _) = config.validate().unwrap_err();
            assert!(problem.starts_with("hetzner.locations"), "{problem}");
        }
    }
}
