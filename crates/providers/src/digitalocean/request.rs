//! Builds the request that creates a droplet at DigitalOcean.

use runtime_kit::ErrorClass;
use serde::Serialize;

use super::config::{DigitalOceanConfig, Identifier};
use super::tags;
use crate::{Error, InstanceRequest};

const MAX_USER_DATA_BYTES: usize = 64 * 1024;

#[derive(Debug, Serialize)]
pub(super) struct CreateDroplet<'a> {
    name: &'a str,
    pub(super) region: &'a str,
    pub(super) size: &'a str,
    image: Identifier,
    ssh_keys: Vec<Identifier>,
    tags: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_data: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    vpc_uuid: Option<&'a str>,
    /// Whether to install the agent of the web console. It is always off, because it would compete
    /// with cloud-init for the package manager.
    with_droplet_agent: bool,
}

/// Builds the body of the request, with the provider's defaults for whatever the Proxy leaves open.
///
/// # Errors
/// The request has an option that DigitalOcean does not support, or a region that is not configured.
pub(super) fn build<'a>(
    config: &'a DigitalOceanConfig,
    request: &'a InstanceRequest,
) -> Result<CreateDroplet<'a>, Error> {
    // `port` and `auth` are not sent, because the cloud-init already contains them.
    let InstanceRequest {
        name,
        placement,
        cloud_init,
        port: _,
        auth: _,
        allowed_cidrs: _,
        built_in_template: _,
        tags,
    } = request;
    let invalid = |message| Err(Error::new(ErrorClass::Invalid, message));
    if placement.spot {
        return invalid("DigitalOcean has no spot droplets: set placement.spot to false");
    }
    if placement.subnetwork.is_some() {
        return invalid("DigitalOcean has no subnets: remove placement.subnetwork");
    }
    request.check_cloud_init_size("DigitalOcean", MAX_USER_DATA_BYTES)?;
    let image = placement.image.clone();
    let keys = config.ssh_keys.iter();
    Ok(CreateDroplet {
        name,
        region: request.choose_zone("digitalocean.regions", &config.regions)?,
        size: placement.machine_type.as_ref().unwrap_or(&config.size),
        // An ID may be written in quotes.
        image: Identifier::parse(&image.unwrap_or_else(|| config.image.to_string())),
        ssh_keys: keys
            .map(|key| Identifier::parse(&key.to_string()))
            .collect(),
        tags: [config.tags.clone(), tags::encode(tags)].concat(),
        user_data: cloud_init.as_deref(),
        vpc_uuid: placement.network.as_deref(),
        with_droplet_agent: false,
    })
}
