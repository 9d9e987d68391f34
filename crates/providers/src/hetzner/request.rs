//! Builds the request that creates a server at Hetzner Cloud.

use runtime_kit::ErrorClass;
use serde::Serialize;

use super::config::{HetznerConfig, SshKey};
use crate::{Error, InstanceRequest, Tags};

const MAX_USER_DATA_BYTES: usize = 32 * 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct CreateServer {
    pub(super) name: String,
    pub(super) location: String,
    pub(super) server_type: String,
    image: String,
    labels: Tags,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_data: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ssh_keys: Vec<SshKey>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    networks: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    firewalls: Vec<Firewall>,
    public_net: PublicNet,
    start_after_create: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Firewall {
    firewall: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct PublicNet {
    enable_ipv4: bool,
    enable_ipv6: bool,
}

/// Builds the body of the request, with the provider's defaults for whatever the Proxy leaves open.
///
/// # Errors
/// The request has an option that Hetzner Cloud does not support, or a location that is not
/// configured.
pub(super) fn build(
    config: &HetznerConfig,
    request: &InstanceRequest,
) -> Result<CreateServer, Error> {
    let HetznerConfig {
        token_file: _,
        locations,
        endpoint: _,
        server_type,
        image,
        ssh_keys,
        networks,
        firewalls,
        ipv4,
        ipv6,
        labels,
    } = config;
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
    let invalid = |message: String| Err(Error::new(ErrorClass::Invalid, message));
    let location = request.choose_zone("hetzner.locations", locations)?;
    if placement.spot {
        return invalid("Hetzner Cloud has no spot servers: set placement.spot to false".into());
    }
    if let Some(subnetwork) = &placement.subnetwork {
        return invalid(format!(
            "Hetzner Cloud chooses the subnet itself, by the location: remove \
             placement.subnetwork {subnetwork:?}"
        ));
    }
    let networks = match placement.network.as_ref().map(|network| network.parse()) {
        None => networks.clone(),
        Some(Ok(network)) => vec![network],
        Some(Err(_)) => {
            return invalid(format!(
                "placement.network {:?} is not a number: write the id of the network",
                placement.network.as_deref().unwrap_or_default()
            ));
        },
    };
    request.check_cloud_init_size("Hetzner Cloud", MAX_USER_DATA_BYTES)?;
    let mut all_labels = labels.clone();
    all_labels.extend(tags.clone());
    let firewalls = firewalls.iter().map(|id| Firewall { firewall: *id });
    Ok(CreateServer {
        name: name.clone(),
        location: location.to_owned(),
        server_type: placement
            .machine_type
            .as_ref()
            .unwrap_or(server_type)
            .clone(),
        image: placement.image.as_ref().unwrap_or(image).clone(),
        labels: all_labels,
        user_data: cloud_init.clone(),
        ssh_keys: ssh_keys.clone(),
        networks,
        firewalls: firewalls.collect(),
        public_net: PublicNet {
            enable_ipv4: *ipv4,
            enable_ipv6: *ipv6,
        },
        start_after_create: true,
    })
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
