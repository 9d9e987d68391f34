//! The block `gcp` of the providers file. Its keys are described in `docs/providers/gcp.md`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde::Deserialize;
use url::Url;

use super::Gcp;
use crate::{BuildContext, Error, Limits, Provider, ProviderConfig, Rate, Tags, config_checks};

/// A project at Compute Engine, and the defaults of its instances.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct GcpConfig {
    /// The project's id.
    pub(super) project: String,
    /// The zones for instances, at least one. Proxies without `placement.zone` use the first.
    pub(super) zones: Vec<String>,
    /// The file with the credentials. Without it, the application default credentials are used.
    #[serde(default)]
    pub(super) credentials_file: Option<PathBuf>,
    /// The URL of the API, if it is not the public one.
    #[serde(default)]
    pub(super) endpoint: Option<Url>,
    #[serde(default = "default_machine_type")]
    pub(super) machine_type: String,
    #[serde(default = "default_image")]
    pub(super) image: String,
    #[serde(default)]
    pub(super) disk: Disk,
    #[serde(default = "default_network")]
    pub(super) network: String,
    #[serde(default)]
    pub(super) subnetwork: Option<String>,
    /// The tags by which firewall rules apply to the instances.
    #[serde(default)]
    pub(super) network_tags: Vec<String>,
    /// Whether instances have an external IPv6 address beside the IPv4 one.
    #[serde(default)]
    pub(super) ipv6: bool,
    #[serde(default)]
    pub(super) service_account: Option<ServiceAccount>,
    #[serde(default)]
    pub(super) labels: Tags,
}

/// The boot disk.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
pub(super) struct Disk {
    /// The type of the disk. Without it, Compute Engine chooses one that the machine series
    /// supports.
    #[serde(rename = "type")]
    pub(super) type_: Option<String>,
    pub(super) size_gigabytes: u16,
}

/// The identity of instances.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ServiceAccount {
    pub(super) email: String,
    /// What the instance's tokens may be used for.
    #[serde(default = "default_scopes")]
    pub(super) scopes: Vec<String>,
}

fn default_machine_type() -> String {
    "e2-micro".into()
}

/// The default image. It is Ubuntu, because Google's Debian images have no cloud-init.
pub(super) const DEFAULT_IMAGE: &str =
    "projects/ubuntu-os-cloud/global/images/family/ubuntu-2404-lts-amd64";

pub(super) fn default_image() -> String {
    DEFAULT_IMAGE.into()
}

fn default_network() -> String {
    "default".into()
}

fn default_scopes() -> Vec<String> {
    vec!["https://www.googleapis.com/auth/cloud-platform".into()]
}

impl Default for Disk {
    fn default() -> Self {
        Self {
            type_: None,
            size_gigabytes: 10,
        }
    }
}

/// The smallest boot disk on which the public images fit.
const MIN_DISK_GIGABYTES: u16 = 10;

#[async_trait]
impl ProviderConfig for GcpConfig {
    fn example() -> &'static str {
        "{project: PROJECT, zones: [ZONE]}"
    }

    fn account(&self) -> String {
        self.project.clone()
    }

    fn default_limits(&self) -> Limits {
        const MINUTE: Duration = Duration::from_mins(1);
        Limits {
            calls: Rate::new(1_500, MINUTE, 300),
            // With `u32::MAX`, the burst is the largest that `Rate::new` allows.
            creates: Rate::new(60, MINUTE, u32::MAX),
        }
    }

    async fn build(&self, context: BuildContext) -> Result<Arc<dyn Provider>, Error> {
        Ok(Arc::new(Gcp::new(self.clone(), context.clock).await?))
    }

    fn validate(&self) -> Result<(), (String, &'static str)> {
        let Self {
            project,
            zones,
            credentials_file: _,
            endpoint,
            machine_type,
            image,
            disk,
            network,
            subnetwork,
            network_tags,
            ipv6: _,
            service_account,
            labels,
        } = self;
        let is_allowed_in_project =
            |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"-.:".contains(&b);
        if project.is_empty() || !project.bytes().all(is_allowed_in_project) {
            let remedy = "write the project's id, as `gcloud projects list` shows it";
            return Err((format!("gcp.project {project:?} is no project id"), remedy));
        }
        let is_zone = |zone: &String| is_resource_name(zone) && zone.contains('-');
        if let Some(zone) = zones.iter().find(|zone| !is_zone(zone)) {
            let remedy = "write zones like europe-west1-b";
            return Err((format!("gcp.zones has {zone:?}"), remedy));
        }
        config_checks::check_zones("gcp.zones", zones)?;
        config_checks::check_endpoint("gcp.endpoint", endpoint.as_ref())?;
        if disk.size_gigabytes < MIN_DISK_GIGABYTES {
            let remedy = "give it 10 or more";
            let what = format!(
                "gcp.disk.sizeGigabytes {} is too small",
                disk.size_gigabytes
            );
            return Err((what, remedy));
        }
        let email = service_account.as_ref().map(|account| &account.email);
        let texts = [
            ("machineType", Some(machine_type)),
            ("image", Some(image)),
            ("disk.type", disk.type_.as_ref()),
            ("network", Some(network)),
            ("subnetwork", subnetwork.as_ref()),
            ("serviceAccount.email", email),
        ];
        for (key, text) in texts {
            if text.is_some_and(|text| text.trim().is_empty()) {
                let remedy = "give it a value, or leave the key out";
                return Err((format!("gcp.{key} is empty"), remedy));
            }
        }
        if let Some(tag) = network_tags.iter().find(|tag| !is_resource_name(tag)) {
            let remedy = "use lower-case letters, digits and inner dashes, beginning with a letter";
            return Err((format!("gcp.networkTags has {tag:?}"), remedy));
        }
        for (key, value) in labels {
            let is_allowed =
                |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_';
            let begins_with_letter = key.starts_with(|c: char| c.is_ascii_lowercase());
            let is_label_text = |text: &str| text.len() <= 63 && text.bytes().all(is_allowed);
            if !begins_with_letter || !is_label_text(key) || !is_label_text(value) {
                let remedy = "use at most 63 lower-case letters, digits, dashes and underscores";
                return Err((format!("gcp.labels has {key:?}: {value:?}"), remedy));
            }
            if key.starts_with("crawl-") {
                let remedy = "labels that begin with crawl- are the operator's: use another name";
                return Err((format!("gcp.labels has {key:?}"), remedy));
            }
        }
        Ok(())
    }
}

/// Whether a name follows the rule of RFC 1035, as Compute Engine applies it.
fn is_resource_name(text: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let has_valid_edges =
        text.starts_with(|c: char| c.is_ascii_lowercase()) && !text.ends_with('-');
    text.len() <= 63 && has_valid_edges && text.bytes().all(is_allowed)
}
