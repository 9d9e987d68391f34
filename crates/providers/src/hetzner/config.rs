//! The block `hetzner` of the providers file. Its keys are described in
//! `docs/providers/hetzner.md`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use url::Url;

use super::{Hetzner, error};
use crate::config_checks::{
    Problem, check_endpoint, check_not_blank, check_tags, check_token_file, check_zones,
};
use crate::json_api::{ApiSettings, JsonApi};
use crate::{BuildContext, Error, Limits, Provider, ProviderConfig, Rate, Tags};

/// A project at Hetzner Cloud, and the defaults of its servers.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct HetznerConfig {
    pub(super) token_file: PathBuf,
    /// The locations for servers, at least one. Proxies without `placement.zone` use the first.
    pub(super) locations: Vec<String>,
    /// The URL of the API, if it is not the public one.
    #[serde(default)]
    pub(super) endpoint: Option<Url>,
    #[serde(default = "default_server_type")]
    pub(super) server_type: String,
    #[serde(default = "default_image")]
    pub(super) image: String,
    /// The SSH keys for servers. Without any, Hetzner Cloud sets a root password and mails it to
    /// the owner of the account.
    #[serde(default)]
    pub(super) ssh_keys: Vec<SshKey>,
    /// Ids of private networks.
    #[serde(default)]
    pub(super) networks: Vec<u64>,
    /// Ids of firewalls.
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

/// The ID or the name of an SSH key. The API takes a string for a name, even if it has only digits.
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

pub(super) fn default_image() -> String {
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

    /// Identifies the account by its token file, because a token belongs to one project but does
    /// not name it.
    fn account(&self) -> String {
        self.token_file.display().to_string()
    }

    /// Hetzner Cloud allows 3,600 calls an hour. With `u32::MAX`, each burst is the largest that
    /// [`Rate::new`] allows.
    fn default_limits(&self) -> Limits {
        Limits {
            calls: Rate::new(3_600, Duration::from_hours(1), u32::MAX),
            creates: Rate::new(30, Duration::from_mins(1), u32::MAX),
        }
    }

    async fn build(&self, context: BuildContext) -> Result<Arc<dyn Provider>, Error> {
        let settings = ApiSettings {
            endpoint: self.endpoint.as_ref(),
            public_endpoint: "https://api.hetzner.cloud",
            version: "v1",
            token_file: &self.token_file,
            token_key: "hetzner.tokenFile",
            to_error: error::api_error,
            calls_left: |response| response.header("ratelimit-remaining")?.parse().ok(),
        };
        Ok(Arc::new(Hetzner {
            clock: Arc::clone(&context.clock),
            client: JsonApi::new(settings, context)?,
            config: self.clone(),
        }))
    }

    fn validate(&self) -> Result<(), Problem> {
        let Self {
            token_file,
            locations,
            endpoint,
            server_type,
            image,
            ssh_keys,
            networks,
            firewalls,
            ipv4,
            ipv6,
            labels,
        } = self;
        check_token_file("hetzner.tokenFile", token_file)?;
        check_zones("hetzner.locations", locations)?;
        check_endpoint("hetzner.endpoint", endpoint.as_ref())?;
        check_not_blank("hetzner.serverType", server_type)?;
        check_not_blank("hetzner.image", image)?;
        for key in ssh_keys {
            if let SshKey::Name(name) = key {
                check_not_blank("hetzner.sshKeys", name)?;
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
        check_tags("hetzner.labels", labels)
    }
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
        assert!(config.ipv4);
        assert!(config.ipv6);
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
