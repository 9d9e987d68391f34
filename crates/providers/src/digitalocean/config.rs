//! The block `digitalocean` of the providers file. Its keys are described in `docs/providers/digitalocean.md`.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use url::Url;

use super::{DigitalOcean, error, tags};
use crate::config_checks::{Problem, check_endpoint, check_token_file, check_zones};
use crate::json_api::{ApiSettings, JsonApi};
use crate::{BuildContext, Error, Limits, Provider, ProviderConfig, Rate};

const CALLS_PER_HOUR: u32 = 5_000;
/// The most calls that the operator makes without a pause. DigitalOcean allows 250 calls in a
/// minute. Beside this burst, the hourly rate adds about 80 calls in a minute, and the other 30 are
/// kept for creates, which do not wait for the rate limiter.
const BURST: u32 = 140;

/// A team at DigitalOcean, and the defaults of its droplets.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct DigitalOceanConfig {
    pub(super) token_file: PathBuf,
    /// The regions for droplets. Proxies without `placement.zone` use the first.
    pub(super) regions: Vec<String>,
    /// At least one SSH key. Without any, DigitalOcean sets an expired root password, with which
    /// packages can fail to install.
    pub(super) ssh_keys: Vec<Identifier>,
    /// The URL of the API, if it is not the public one.
    #[serde(default)]
    endpoint: Option<Url>,
    #[serde(default = "default_size")]
    pub(super) size: String,
    #[serde(default = "default_image")]
    pub(super) image: Identifier,
    /// Firewalls apply to droplets by these tags.
    #[serde(default = "default_tags")]
    pub(super) tags: Vec<String>,
    /// The port that the check expects a firewall to open.
    #[serde(default = "default_proxy_port")]
    pub(super) proxy_port: u16,
    /// For how long reads may not find a droplet after its create was sent.
    #[serde(default = "default_consistency_delay")]
    pub(super) consistency_delay_seconds: u32,
}

/// The ID of an image or an SSH key, or its slug or fingerprint. The API takes an ID only as a number.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(untagged, expecting = "write an ID, a slug or a fingerprint")]
pub(super) enum Identifier {
    Id(u64),
    Name(String),
}

impl Identifier {
    pub(super) fn parse(text: &str) -> Self {
        text.parse()
            .map_or_else(|_| Self::Name(text.into()), Self::Id)
    }
}

impl fmt::Display for Identifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

fn default_size() -> String {
    "s-1vcpu-1gb".into()
}

/// The default is Debian 13, because DigitalOcean does not offer Debian 12.
pub(super) fn default_image() -> Identifier {
    Identifier::parse("debian-13-x64")
}

fn default_tags() -> Vec<String> {
    vec!["crawl-proxy".into()]
}

fn default_proxy_port() -> u16 {
    3128
}

fn default_consistency_delay() -> u32 {
    60
}

#[async_trait]
impl ProviderConfig for DigitalOceanConfig {
    fn example() -> &'static str {
        "{tokenFile: FILE, regions: [REGION], sshKeys: [ID]}"
    }

    /// The rate limits apply to each token.
    fn account(&self) -> String {
        self.token_file.display().to_string()
    }

    fn default_limits(&self) -> Limits {
        Limits {
            calls: Rate::new(CALLS_PER_HOUR, Duration::from_hours(1), BURST),
            creates: None,
        }
    }

    async fn build(&self, context: BuildContext) -> Result<Arc<dyn Provider>, Error> {
        let settings = ApiSettings {
            endpoint: self.endpoint.as_ref(),
            public_endpoint: "https://api.digitalocean.com",
            version: "v2",
            token_file: &self.token_file,
            token_key: "digitalocean.tokenFile",
            to_error: error::of_response,
            calls_left: |response| response.header("ratelimit-remaining")?.parse().ok(),
        };
        Ok(Arc::new(DigitalOcean {
            config: self.clone(),
            rate_limiter: context.rate_limiter.clone(),
            api: JsonApi::new(settings, context)?,
        }))
    }

    fn validate(&self) -> Result<(), Problem> {
        let Self {
            token_file,
            regions,
            ssh_keys,
            endpoint,
            size,
            image,
            tags,
            proxy_port,
            consistency_delay_seconds,
        } = self;
        check_token_file("digitalocean.tokenFile", token_file)?;
        check_zones("digitalocean.regions", regions)?;
        check_endpoint("digitalocean.endpoint", endpoint.as_ref())?;
        let problem = |what: &str, remedy| Err((format!("digitalocean.{what}"), remedy));
        for (key, slug) in [("size", size), ("image", &image.to_string())] {
            if !tags::is_valid(&slug.replace('.', "-")) {
                return problem(
                    &format!("{key} is {slug:?}"),
                    "write the slug that doctl shows",
                );
            }
        }
        let remedy = "write the ID or the fingerprint of a key from `doctl compute ssh-key list`";
        if ssh_keys.is_empty() {
            return problem("sshKeys is empty", remedy);
        }
        let is_key = |key: &String| {
            !key.is_empty() && key.bytes().all(|b| b.is_ascii_hexdigit() || b == b':')
        };
        if let Some(key) = ssh_keys
            .iter()
            .map(ToString::to_string)
            .find(|key| !is_key(key))
        {
            return problem(&format!("sshKeys has {key:?}"), remedy);
        }
        if tags.is_empty() {
            return problem(
                "tags is empty",
                "name the tag by which your firewall applies",
            );
        }
        if let Some(tag) = tags
            .iter()
            .find(|tag| !tags::is_valid(tag) || tags::is_reserved(tag))
        {
            let remedy = "use at most 255 letters, digits, colons, dashes and underscores, and no crawl-KEY:VALUE";
            return problem(&format!("tags has {tag:?}"), remedy);
        }
        if *proxy_port == 0 {
            return problem("proxyPort is 0", "write the port of your proxies");
        }
        if *consistency_delay_seconds == 0 {
            return problem(
                "consistencyDelaySeconds is 0",
                "write at least 1, or leave the key out",
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use runtime_kit::SteppedClock;

    use super::*;
    use crate::{Priority, RateLimiter};

    fn config(more: &str) -> DigitalOceanConfig {
        let keys = if more.contains("sshKeys") {
            ""
        } else {
            "sshKeys: [1],"
        };
        serde_saphyr::from_str(&format!("{{tokenFile: t, regions: [fra1], {keys} {more}}}"))
            .unwrap()
    }

    #[test]
    fn every_problem_names_its_key() {
        config("image: 7555620, size: s-1vcpu-1.5gb, sshKeys: [17, '3b:16:bf']")
            .validate()
            .unwrap();
        for more in [
            "endpoint: 'http://example.com'",
            "size: ' '",
            "image: ../account",
            "sshKeys: []",
            "sshKeys: [ops]",
            "tags: []",
            "tags: [a.b]",
            "tags: ['crawl-cluster:x']",
            "proxyPort: 0",
            "consistencyDelaySeconds: 0",
        ] {
            let (problem, _) = config(more).validate().unwrap_err();
            let (key, _) = more.split_once(':').unwrap();
            assert!(
                problem.starts_with(&format!("digitalocean.{key} ")),
                "{more}: {problem}"
            );
        }
    }

    /// Lets eight workers create droplets until the limiter refuses all of them, and returns the number
    /// of their calls. Each first lists the droplets, and only that call has to wait for the limiter.
    fn create_until_refused(limiter: &RateLimiter) -> usize {
        let mut calls = 0;
        loop {
            let mut listed = 0;
            for _worker in 0..8 {
                let taken = limiter.take(Priority::High, None);
                if taken.is_ok() {
                    listed += 1;
                }
            }
            if listed == 0 {
                break;
            }
            for _ in 0..listed {
                limiter.take_create(None).unwrap();
                limiter.add(None, 1);
            }
            // Each worker has made its list, a search by name, and its create.
            calls += 3 * listed;
        }
        calls
    }

    /// Simulates five minutes in which droplets are created as fast as the limiter allows.
    #[test]
    fn the_default_limits_allow_at_most_250_calls_in_a_minute() {
        let clock = Arc::new(SteppedClock::default());
        let limiter = RateLimiter::new("team", config("").default_limits(), clock.clone());
        let mut calls_by_second = Vec::new();
        for _second in 0..300 {
            calls_by_second.push(create_until_refused(&limiter));
            clock.advance(Duration::from_secs(1));
        }
        // The calls of one minute can fall into 61 of the simulated seconds, if both ends count.
        let most: Option<usize> = calls_by_second
            .windows(61)
            .map(|minute| minute.iter().sum())
            .max();
        assert!((200..=250).contains(&most.unwrap()), "{most:?}");
    }
}
