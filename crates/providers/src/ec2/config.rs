//! The block `ec2` of the providers file. Its keys are described in `docs/providers/ec2.md`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use serde::Deserialize;
use url::Url;

use super::Ec2;
use super::client::Client;
use super::credentials::{Credentials, Variables};
use super::launch::{IMAGE_REMEDY, ImageName};
use crate::config_checks::{Problem, check_endpoint, check_not_blank, check_tags, check_zones};
use crate::http::Http;
use crate::{BuildContext, Error, Limits, Provider, ProviderConfig, Rate, Tags};

/// An AWS account, and the defaults of its instances.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Ec2Config {
    /// The regions for instances. Proxies without `placement.zone` use the first zone of the first
    /// one.
    pub(super) regions: Vec<Region>,
    /// The file with the account's keys. Without it, the identity of the pod is used.
    #[serde(default)]
    pub(super) credentials_file: Option<PathBuf>,
    /// The URL of the API, if it is not the public one of each region.
    #[serde(default)]
    pub(super) endpoint: Option<Url>,
    #[serde(default = "default_instance_type")]
    pub(super) instance_type: String,
    /// `standard` or `unlimited`, for instance types with CPU credits. Without this key, the
    /// account's default applies. Unless somebody has changed that default, it lets a new instance
    /// boot at full speed.
    #[serde(default)]
    pub(super) cpu_credits: Option<String>,
    /// The image, in one of the forms of [`ImageName`].
    #[serde(default = "default_image")]
    pub(super) image: String,
    #[serde(default)]
    pub(super) key_name: Option<String>,
    #[serde(default)]
    pub(super) tags: Tags,
    /// For how long reads may not find an instance after its create was sent.
    #[serde(default = "default_consistency_delay_seconds")]
    pub(super) consistency_delay_seconds: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Region {
    pub(super) name: String,
    /// The IDs of at least one group. Without any, EC2 would use the network's default group,
    /// whatever that allows.
    pub(super) security_groups: Vec<String>,
    pub(super) zones: Vec<Zone>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Zone {
    pub(super) name: String,
    pub(super) subnet: String,
}

fn default_instance_type() -> String {
    "t4g.nano".into()
}

/// The newest Debian 12 of Debian's own account. The pattern matches `amd64` and `arm64`, but not
/// the images with backports.
pub(super) fn default_image() -> String {
    "136693071363/debian-12-a??64-*".into()
}

fn default_consistency_delay_seconds() -> u32 {
    60
}

impl Ec2Config {
    pub(super) fn zones(&self) -> impl Iterator<Item = (&Region, &Zone)> {
        self.regions
            .iter()
            .flat_map(|region| region.zones.iter().map(move |zone| (region, zone)))
    }

    pub(super) fn zone_names(&self) -> Vec<String> {
        self.zones().map(|(_, zone)| zone.name.clone()).collect()
    }

    fn region_names(&self) -> Vec<String> {
        self.regions.iter().map(|each| each.name.clone()).collect()
    }

    /// Builds the provider. It reads environment variables through `variables`, so that tests can
    /// set them.
    pub(super) fn build_with(
        &self,
        context: BuildContext,
        variables: Variables<'_>,
    ) -> Result<Arc<dyn Provider>, Error> {
        let http = Http::new(Arc::clone(&context.clock))?;
        Ok(Arc::new(Ec2 {
            client: Client {
                credentials: Credentials::new(self, variables, &http)?,
                endpoint: self.endpoint.clone(),
                http,
            },
            config: self.clone(),
            clock: context.clock,
            launches: Mutex::default(),
        }))
    }
}

#[async_trait]
impl ProviderConfig for Ec2Config {
    fn example() -> &'static str {
        "{regions: [{name: REGION, securityGroups: [ID], zones: [{name: ZONE, subnet: ID}]}]}"
    }

    /// Identifies the account by its credentials file and its regions, because credentials do not
    /// name their account, and EC2 limits the calls in each region.
    fn account(&self) -> String {
        let regions = self.region_names().join(",");
        match &self.credentials_file {
            Some(file) => format!("{} {regions}", file.display()),
            None => regions,
        }
    }

    /// These limits stay below those of EC2, which allows 100 reads at once and then 20 a second,
    /// and 2 creates a second. The last argument of each rate is its burst.
    fn default_limits(&self) -> Limits {
        Limits {
            calls: Rate::new(900, Duration::from_mins(1), 100),
            creates: Rate::new(60, Duration::from_mins(1), 10),
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "EKS hands a pod its identity in variables"
    )]
    async fn build(&self, context: BuildContext) -> Result<Arc<dyn Provider>, Error> {
        self.build_with(context, &|name| std::env::var(name).ok())
    }

    fn validate(&self) -> Result<(), Problem> {
        let Self {
            regions,
            credentials_file: _, // `build` reads it
            endpoint,
            instance_type,
            cpu_credits,
            image,
            key_name,
            tags,
            consistency_delay_seconds,
        } = self;
        check_zones("ec2.regions", &self.region_names())?;
        regions.iter().try_for_each(check_region)?;
        check_zones("ec2.regions.zones", &self.zone_names())?;
        check_endpoint("ec2.endpoint", endpoint.as_ref())?;
        check_not_blank("ec2.instanceType", instance_type)?;
        if let Some(credits) = cpu_credits
            && !["standard", "unlimited"].contains(&credits.as_str())
        {
            let remedy = "write standard or unlimited, or leave the key out";
            return Err((format!("ec2.cpuCredits is {credits:?}"), remedy));
        }
        if let Some(key_name) = key_name {
            check_not_blank("ec2.keyName", key_name)?;
        }
        match ImageName::parse(image) {
            None => return Err((format!("ec2.image is {image:?}"), IMAGE_REMEDY)),
            Some(ImageName::Id(_)) if regions.len() > 1 => {
                let remedy = "an ID is valid in one region only: write OWNER/NAME";
                return Err((format!("ec2.image is {image}"), remedy));
            },
            Some(_) => {},
        }
        if *consistency_delay_seconds == 0 {
            let remedy = "leave the key out: EC2 needs some time to show a new instance";
            return Err(("ec2.consistencyDelaySeconds is 0".into(), remedy));
        }
        if tags.contains_key("Name") {
            let remedy = "remove it: the operator names the instances";
            return Err(("ec2.tags has \"Name\"".into(), remedy));
        }
        check_tags("ec2.tags", tags)
    }
}

fn check_region(region: &Region) -> Result<(), Problem> {
    let Region {
        name,
        security_groups,
        zones,
    } = region;
    let problem = |what: &str, remedy| Err((format!("ec2.regions: {name} has {what}"), remedy));
    if security_groups.is_empty() || !security_groups.iter().all(|id| id.starts_with("sg-")) {
        let remedy = "write the ID (sg-…) of a group that lets your crawlers reach the proxy port";
        return problem(&format!("the securityGroups {security_groups:?}"), remedy);
    }
    if zones.is_empty() {
        return problem("no zones", "add {name: ZONE, subnet: ID} for each zone");
    }
    for zone in zones {
        if zone.name == *name || !zone.name.starts_with(name) {
            let remedy = "name zones of this region, such as eu-west-1a for eu-west-1. A region ends with a digit";
            return problem(&format!("the zone {:?}", zone.name), remedy);
        }
        if !zone.subnet.starts_with("subnet-") {
            let remedy = "write the ID (subnet-…) of a public subnet in the zone";
            return problem(&format!("the subnet {:?}", zone.subnet), remedy);
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "config_tests.rs"]
mod tests;
