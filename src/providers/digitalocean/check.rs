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
use crate::providers::Error;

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

/// What the check has found so far.
struct Findings<'a> {
    provider: &'a DigitalOcean,
    missing_scopes: Vec<&'static str>,
    problems: Vec<String>,
}

impl Findings<'_> {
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

/// Checks the account. It reports all problems at once, because a token's scopes cannot be changed
/// and each correction needs a new token.
pub(super) async fn check(provider: &DigitalOcean) -> Result<(), Error> {
    let DigitalOcean { config, api, .. } = provider;
    let mut findings = Findings {
        provider,
        missing_scopes: Vec::new(),
        problems: Vec::new(),
    };
    let one_item = [("per_page", "1".to_owned())];
    for (scope, path) in [("droplet:read", "droplets"), ("tag:read", "tags")] {
        let listed = api
            .get::<IgnoredAny>(&format!("list the {path}"), path, &one_item)
            .await;
        findings.record_call(scope, listed)?;
    }
    let what = "try the scopes of the token";
    for (scope, path) in [("droplet:create", "droplets"), ("tag:create", "tags")] {
        let created = api.post::<IgnoredAny>(what, path, &json!({})).await;
        findings.record_trial_write(scope, created)?;
    }
    // The deletes name a droplet and a tag that cannot exist: IDs begin with 1, and no tag consists
    // of the prefix alone.
    let no_tag = format!("tags/{}", tags::INSTANCE_PREFIX);
    for (scope, path) in [("droplet:delete", "droplets/0"), ("tag:delete", &no_tag)] {
        let deleted = api.delete(what, path).await;
        findings.record_trial_write(scope, deleted)?;
    }
    for key in &config.ssh_keys {
        let read = api
            .find::<IgnoredAny>("read an SSH key", &format!("account/keys/{key}"))
            .await;
        let readable_key = findings.record_call("ssh_key:read", read)?;
        if readable_key.is_some_and(|found_key| found_key.is_none()) {
            findings.problems.push(format!(
                "the team has no SSH key {key}: set digitalocean.sshKeys to an ID from `doctl compute ssh-key list`"
            ));
        }
    }
    let read = api
        .find("read the image", &format!("images/{}", config.image))
        .await;
    let image = findings.record_call("image:read", read)?;
    if let Some(image) = image {
        findings.problems.extend(check_image(config, image));
    }
    let mut lack_of_stock = None;
    let read = provider.list_pages("sizes", None).await;
    let listed_sizes = findings.record_call("sizes:read", read)?;
    if let Some((all, _)) = listed_sizes {
        findings.problems.extend(sizes::find_mistake(config, &all));
        lack_of_stock = sizes::find_lack_of_stock(config, &all);
    }
    let read = provider.list_pages("firewalls", None).await;
    let listed_firewalls = findings.record_call("firewall:read", read)?;
    if let Some((firewalls, _)) = listed_firewalls {
        findings.problems.extend(check_firewalls(config, firewalls));
    }
    if !findings.missing_scopes.is_empty() {
        let scopes = findings.missing_scopes.join(", ");
        let message =
            format!("the token lacks {scopes}: create a token that also has these scopes");
        return Err(Error::new(ErrorClass::Forbidden, message));
    }
    if !findings.problems.is_empty() {
        return Err(Error::new(
            ErrorClass::Invalid,
            findings.problems.join("; "),
        ));
    }
    match lack_of_stock {
        Some(stock) => Err(Error::new(ErrorClass::Quota, stock.to_string())),
        None => Ok(()),
    }
}

/// Says what is wrong if the image does not exist, or is not in every region.
fn check_image(config: &DigitalOceanConfig, found: Option<ImageResponse>) -> Option<String> {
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
fn check_firewalls(config: &DigitalOceanConfig, mut firewalls: Vec<Firewall>) -> Option<String> {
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
    // Each row has the direction, its rules, the protocol, the port, and what the port is needed
    // for.
    let needed = [
        (
            "inbound",
            &inbound,
            "tcp",
            config.proxy_port,
            "your cluster (digitalocean.proxyPort)",
        ),
        ("outbound", &outbound, "tcp", 80, "packages and sites"),
        ("outbound", &outbound, "tcp", 443, "packages and sites"),
        ("outbound", &outbound, "udp", 53, "DNS"),
    ];
    let missing = needed
        .into_iter()
        .filter_map(|(direction, rules, protocol, port, purpose)| {
            let is_open = rules
                .iter()
                .any(|rule| rule.protocol == protocol && rule.covers(port));
            (!is_open).then(|| format!("{direction} {protocol} {port} for {purpose}"))
        })
        .collect::<Vec<_>>()
        .join(", ");
    (!missing.is_empty())
        .then(|| format!("the firewall of the tag {tags} lacks rules: allow {missing}"))
}

impl Rule {
    /// Whether the rule applies to this port. `ports` is one port, a range such as `80-443`, or `0`
    /// or `all` for every port.
    fn covers(&self, port: u16) -> bool {
        let ports = self.ports.as_str();
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        let range = first.parse::<u16>().ok().zip(last.parse().ok());
        matches!(ports, "0" | "all")
            || range.is_some_and(|(first, last)| (first..=last).contains(&port))
    }
}
