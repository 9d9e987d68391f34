//! Checks a DigitalOcean account: the token's *scopes* (its permissions), and the image, size, SSH
//! keys and firewall of its *droplets* (machines).
//!
//! The API has no dry run and does not list the scopes of a token. So the check tries each write
//! with a request that cannot succeed, and looks only at whether it is forbidden.

use runtime_kit::{Classify, ErrorClass};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::config::DigitalOceanConfig;
use super::{DigitalOcean, sizes, tags};
use crate::Error;
use crate::OutOfStock;

#[derive(Deserialize)]
struct ImageResponse {
    image: Image,
}

#[derive(Deserialize)]
struct Image {
    regions: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Firewall {
    tags: Option<Vec<String>>,
    inbound_rules: Option<Vec<Rule>>,
    outbound_rules: Option<Vec<Rule>>,
}

#[derive(Deserialize)]
struct Rule {
    protocol: String,
    #[serde(default)]
    ports: String,
}

/// Traffic that a proxy needs the firewall to allow.
struct Traffic {
    protocol: &'static str,
    port: u16,
    /// What it is needed for, as the message says it.
    purpose: &'static str,
}

const OUTBOUND_TRAFFIC: [Traffic; 3] = [
    Traffic {
        protocol: "tcp",
        port: 80,
        purpose: "packages and sites",
    },
    Traffic {
        protocol: "tcp",
        port: 443,
        purpose: "packages and sites",
    },
    Traffic {
        protocol: "udp",
        port: 53,
        purpose: "DNS",
    },
];

/// Checks the account. It reports all problems at once, because a token's scopes cannot be changed
/// and each correction needs a new token.
pub(super) async fn check(provider: &DigitalOcean) -> Result<(), Error> {
    let mut check = AccountCheck {
        provider,
        missing_scopes: Vec::new(),
        problems: Vec::new(),
        lack_of_stock: None,
    };
    check.try_reads().await?;
    check.try_writes().await?;
    check.check_ssh_keys().await?;
    check.check_image().await?;
    check.check_size().await?;
    check.check_firewalls().await?;
    check.into_result()
}

/// A check of an account, with what it has found so far. Its steps fail only if the check cannot go
/// on, for example because the API does not answer.
struct AccountCheck<'a> {
    provider: &'a DigitalOcean,
    missing_scopes: Vec<&'static str>,
    problems: Vec<String>,
    lack_of_stock: Option<OutOfStock>,
}

impl AccountCheck<'_> {
    /// Tries to list droplets and tags.
    async fn try_reads(&mut self) -> Result<(), Error> {
        let api = &self.provider.api;
        let one_item = [("per_page", "1".to_owned())];
        for (scope, path) in [("droplet:read", "droplets"), ("tag:read", "tags")] {
            let listed = api
                .get::<IgnoredAny>(&format!("list the {path}"), path, &one_item)
                .await;
            self.record_call(scope, listed)?;
        }
        Ok(())
    }

    /// Tries to create and delete droplets and tags, with requests that cannot succeed.
    async fn try_writes(&mut self) -> Result<(), Error> {
        let api = &self.provider.api;
        let what = "try the scopes of the token";
        for (scope, path) in [("droplet:create", "droplets"), ("tag:create", "tags")] {
            let created = api.post::<IgnoredAny>(what, path, &json!({})).await;
            self.record_trial_write(scope, created)?;
        }
        // The deletes name a droplet and a tag that cannot exist: IDs begin with 1, and no tag consists
        // of the prefix alone.
        let no_tag = format!("tags/{}", tags::INSTANCE_PREFIX);
        for (scope, path) in [("droplet:delete", "droplets/0"), ("tag:delete", &no_tag)] {
            let deleted = api.delete(what, path).await;
            self.record_trial_write(scope, deleted)?;
        }
        Ok(())
    }

    /// Checks that the team has each configured SSH key.
    async fn check_ssh_keys(&mut self) -> Result<(), Error> {
        let DigitalOcean { config, api, .. } = self.provider;
        for key in &config.ssh_keys {
            let read = api
                .find::<IgnoredAny>("read an SSH key", &format!("account/keys/{key}"))
                .await;
            let Some(found_key) = self.record_call("ssh_key:read", read)? else {
                continue;
            };
            if found_key.is_none() {
                self.problems.push(format!(
                    "the team has no SSH key {key}: set digitalocean.sshKeys to an ID from `doctl compute ssh-key list`"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the image exists in every configured region.
    async fn check_image(&mut self) -> Result<(), Error> {
        let DigitalOcean { config, api, .. } = self.provider;
        let read = api
            .find("read the image", &format!("images/{}", config.image))
            .await;
        if let Some(found_image) = self.record_call("image:read", read)? {
            self.problems
                .extend(find_image_problem(config, found_image));
        }
        Ok(())
    }

    /// Checks that the default size exists, and is in stock in every configured region.
    async fn check_size(&mut self) -> Result<(), Error> {
        let config = &self.provider.config;
        let read = self.provider.list_pages("sizes", None).await;
        if let Some((all, _pages)) = self.record_call("sizes:read", read)? {
            self.problems.extend(sizes::find_mistake(config, &all));
            self.lack_of_stock = sizes::find_lack_of_stock(config, &all);
        }
        Ok(())
    }

    /// Checks that a firewall applies to the droplets, and allows their traffic.
    async fn check_firewalls(&mut self) -> Result<(), Error> {
        let config = &self.provider.config;
        let read = self.provider.list_pages("firewalls", None).await;
        if let Some((firewalls, _pages)) = self.record_call("firewall:read", read)? {
            self.problems
                .extend(find_firewall_problem(config, firewalls));
        }
        Ok(())
    }

    /// Reports the most serious kind of finding: missing scopes, then mistakes, then a lack of stock.
    fn into_result(self) -> Result<(), Error> {
        if !self.missing_scopes.is_empty() {
            let scopes = self.missing_scopes.join(", ");
            let message =
                format!("the token lacks {scopes}: create a token that also has these scopes");
            return Err(Error::new(ErrorClass::Forbidden, message));
        }
        if !self.problems.is_empty() {
            return Err(Error::new(ErrorClass::Invalid, self.problems.join("; ")));
        }
        match self.lack_of_stock {
            Some(stock) => Err(stock.into()),
            None => Ok(()),
        }
    }

    /// Takes the result of a call that needs `scope`, and counts the call for the rate limit. Notes
    /// the scope and returns `None` if the token lacks it.
    fn record_call<T>(
        &mut self,
        scope: &'static str,
        result: Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        self.provider.rate_limiter.add(None, 1);
        match result {
            Err(error) if error.class() == ErrorClass::Forbidden => {
                if !self.missing_scopes.contains(&scope) {
                    self.missing_scopes.push(scope);
                }
                Ok(None)
            },
            result => result.map(Some),
        }
    }

    /// Counts a write that cannot succeed, and notes whether the token lacks its scope.
    fn record_trial_write<T>(
        &mut self,
        scope: &'static str,
        result: Result<T, Error>,
    ) -> Result<(), Error> {
        match self.record_call(scope, result) {
            Err(error) if error.class() == ErrorClass::RateLimited => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Says what is wrong if the image does not exist, or is not in every region.
fn find_image_problem(config: &DigitalOceanConfig, found: Option<ImageResponse>) -> Option<String> {
    let image = &config.image;
    let Some(found) = found else {
        return Some(format!(
            "image {image} does not exist: set digitalocean.image to a slug from `doctl compute image list-distribution`"
        ));
    };
    let regions = found.image.regions?;
    let region = config
        .regions
        .iter()
        .find(|region| !regions.contains(region))?;
    Some(format!(
        "image {image} is not in {region}: transfer it there, or remove the region from digitalocean.regions"
    ))
}

/// Says what is wrong if the droplets would have no firewall, or one that lacks a rule. A droplet
/// gets the rules of all its firewalls. As soon as it has one, traffic in both directions needs a
/// rule.
fn find_firewall_problem(
    config: &DigitalOceanConfig,
    mut firewalls: Vec<Firewall>,
) -> Option<String> {
    let tags = config.tags.join(" or ");
    firewalls.retain(|firewall| {
        firewall
            .tags
            .iter()
            .flatten()
            .any(|tag| config.tags.contains(tag))
    });
    if firewalls.is_empty() {
        return Some(format!(
            "no firewall applies to the tag {tags}, so everybody could reach the droplets: create one for this tag"
        ));
    }
    let inbound: Vec<_> = firewalls
        .iter()
        .flat_map(|each| each.inbound_rules.iter().flatten())
        .collect();
    let outbound: Vec<_> = firewalls
        .iter()
        .flat_map(|each| each.outbound_rules.iter().flatten())
        .collect();
    let proxy_traffic = Traffic {
        protocol: "tcp",
        port: config.proxy_port,
        purpose: "your cluster (digitalocean.proxyPort)",
    };
    let mut missing = describe_missing_rules("inbound", &inbound, &[proxy_traffic]);
    missing.extend(describe_missing_rules(
        "outbound",
        &outbound,
        &OUTBOUND_TRAFFIC,
    ));
    if missing.is_empty() {
        return None;
    }
    Some(format!(
        "the firewall of the tag {tags} lacks rules: allow {}",
        missing.join(", ")
    ))
}

/// Describes each kind of `needed` traffic that none of the rules of one direction allows.
fn describe_missing_rules(direction: &str, rules: &[&Rule], needed: &[Traffic]) -> Vec<String> {
    let mut missing = Vec::new();
    for &Traffic {
        protocol,
        port,
        purpose,
    } in needed
    {
        let is_allowed = rules
            .iter()
            .any(|rule| rule.protocol == protocol && rule.covers(port));
        if !is_allowed {
            missing.push(format!("{direction} {protocol} {port} for {purpose}"));
        }
    }
    missing
}

impl Rule {
    /// Whether the rule applies to this port. `ports` is one port, a range such as `80-443`, or `0`
    /// or `all` for every port.
    fn covers(&self, port: u16) -> bool {
        let ports = self.ports.as_str();
        if matches!(ports, "0" | "all") {
            return true;
        }
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        let (Ok(lowest), Ok(highest)) = (first.parse::<u16>(), last.parse::<u16>()) else {
            return false;
        };
        (lowest..=highest).contains(&port)
    }
}
