//! Builds the call that creates an instance at EC2.

use crawl_api::names;
use crawl_api::proxy::Placement;
use data_encoding::BASE64;
use runtime_kit::ErrorClass;

use super::client::Call;
use super::config::{Ec2Config, Region};
use super::launch::Launch;
use crate::{Error, InstanceRequest, Tags};

/// The largest size of the user data that EC2 accepts, before it is encoded.
const MAX_USER_DATA_BYTES: usize = 16 * 1024;

/// The placement of a request, completed with the provider's defaults.
pub(super) struct Choice<'a> {
    pub(super) region: &'a Region,
    pub(super) zone: &'a str,
    subnet: &'a str,
    pub(super) instance_type: &'a str,
    pub(super) image: &'a str,
}

impl<'a> Choice<'a> {
    /// Completes the placement of a request.
    ///
    /// # Errors
    /// The request has something that EC2 does not support, or a zone that is not configured.
    pub(super) fn of(config: &'a Ec2Config, request: &'a InstanceRequest) -> Result<Self, Error> {
        let Placement {
            zone: _, // `choose_zone` reads it
            machine_type,
            image,
            network,
            subnetwork,
            spot: _, // `build` reads it
        } = &request.placement;
        let invalid = |message: String| Error::new(ErrorClass::Invalid, message);
        if let Some(network) = network {
            return Err(invalid(format!(
                "in EC2 the subnet decides the network: remove placement.network {network:?}"
            )));
        }
        request.check_cloud_init_size("EC2", MAX_USER_DATA_BYTES)?;
        let names = config.zone_names();
        let name = request.choose_zone("ec2.regions", &names)?;
        let found = config.zones().find(|(_, zone)| zone.name == name);
        let (region, zone) = found.ok_or_else(|| invalid(format!("there is no zone {name}")))?;
        Ok(Self {
            region,
            zone: &zone.name,
            subnet: subnetwork.as_ref().unwrap_or(&zone.subnet),
            instance_type: machine_type.as_ref().unwrap_or(&config.instance_type),
            image: image.as_ref().unwrap_or(&config.image),
        })
    }

    /// The key under which a [`Launch`] is cached. It has everything that the `Launch` depends on.
    pub(super) fn key(&self) -> String {
        format!("{} {} {}", self.region.name, self.instance_type, self.image)
    }
}

/// A request with which the check of an account tries its permissions. It has the provider's
/// defaults, and the tag that the IAM policy asks for.
pub(super) fn for_dry_run(region: &Region) -> InstanceRequest {
    InstanceRequest {
        name: "dry-run".into(),
        placement: Placement {
            zone: region.zones.first().map(|zone| zone.name.clone()),
            ..Placement::default()
        },
        cloud_init: None,
        port: 0,
        auth: None,
        allowed_cidrs: Vec::new(),
        built_in_template: None,
        tags: Tags::from([(names::TAG_CLUSTER.into(), "dry-run".into())]),
    }
}

/// Builds the call `RunInstances`.
pub(super) fn build(
    config: &Ec2Config,
    request: &InstanceRequest,
    choice: &Choice<'_>,
    launch: &Launch,
) -> Call {
    // The port, the credentials and the networks are not sent, because the cloud-init already contains them.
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
    let user_data = cloud_init
        .as_ref()
        .map(|text| BASE64.encode(text.as_bytes()));
    let credits = if launch.is_burstable {
        config.cpu_credits.as_ref()
    } else {
        None
    };
    // Without further options, a spot request is made once, has no maximum price, and ends with a termination.
    let market = placement.spot.then_some("spot");
    let groups = &choice.region.security_groups;
    let mut call = Call::new("RunInstances")
        .with("MinCount", 1)
        .with("MaxCount", 1)
        .with("ImageId", &launch.image.image_id)
        .with("InstanceType", choice.instance_type)
        .with("Placement.AvailabilityZone", choice.zone)
        .with("NetworkInterface.1.DeviceIndex", 0)
        .with("NetworkInterface.1.SubnetId", choice.subnet)
        .with_list("NetworkInterface.1.SecurityGroupId", groups)
        .with("NetworkInterface.1.AssociatePublicIpAddress", true)
        .with("NetworkInterface.1.DeleteOnTermination", true)
        // An image may ask to keep its disk, which would then cost money for ever.
        .with("BlockDeviceMapping.1.DeviceName", &launch.image.root_device_name)
        .with("BlockDeviceMapping.1.Ebs.DeleteOnTermination", true)
        .with_optional("BlockDeviceMapping.1.Ebs.VolumeSize", launch.image.root_size())
        // The metadata service has the user data, so it must not answer a plain request that comes through the proxy.
        .with("MetadataOptions.HttpTokens", "required")
        .with("MetadataOptions.HttpPutResponseHopLimit", 1)
        .with_optional("UserData", user_data)
        .with_optional("KeyName", config.key_name.as_ref())
        .with_optional("CreditSpecification.CpuCredits", credits)
        .with_optional("InstanceMarketOptions.MarketType", market);

    // The instance and each resource that is created with it get all tags.
    let mut all_tags = config.tags.clone();
    all_tags.extend(tags.clone());
    all_tags.insert("Name".into(), name.clone());
    let mut resources = vec!["instance", "volume", "network-interface"];
    if placement.spot {
        resources.push("spot-instances-request");
    }
    call = with_tags(call, &resources, &all_tags);

    // EC2 recognises a repeated create by its client token. The call includes a tag that numbers
    // the creates for a Proxy, so only a repetition of this create has the same digest.
    let token = call.digest();
    call.with("ClientToken", token)
}

/// Adds the parameters that give these tags to each of these kinds of resources.
fn with_tags(mut call: Call, resources: &[&str], tags: &Tags) -> Call {
    for (number, &resource) in (1..).zip(resources) {
        let prefix = format!("TagSpecification.{number}");
        call = call.with(&format!("{prefix}.ResourceType"), resource);
        for (tag_number, (key, value)) in (1..).zip(tags) {
            call = call
                .with(&format!("{prefix}.Tag.{tag_number}.Key"), key)
                .with(&format!("{prefix}.Tag.{tag_number}.Value"), value);
        }
    }
    call
}
