//! Reads from EC2 what a create has to know about the instance type, the image and the security
//! groups, and finds mistakes in them.

use crawl_api::proxy::Auth;
use runtime_kit::ErrorClass;
use serde::Deserialize;

use super::client::{Call, Client};
use super::config::Region;
use super::model::Set;
use super::request::Choice;
use crate::{Error, InstanceRequest};

pub(super) const IMAGE_REMEDY: &str =
    "write the ID of an image (ami-…), or OWNER/NAME with the owner's account ID or `self`";
const SSH_PORT: i32 = 22;

/// How the configuration names an image. A name needs an owner, because anybody can publish an image with any name.
#[derive(Clone, Copy)]
pub(super) enum ImageName<'a> {
    Id(&'a str),
    /// The newest image whose name matches the pattern, for the architecture of the instance type.
    Newest {
        owner: &'a str,
        pattern: &'a str,
    },
}

impl<'a> ImageName<'a> {
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let Some((owner, pattern)) = text.split_once('/') else {
            return text.starts_with("ami-").then_some(Self::Id(text));
        };
        let is_account = owner.len() == 12 && owner.bytes().all(|b| b.is_ascii_digit());
        let is_owner = is_account || matches!(owner, "self" | "amazon");
        (is_owner && !pattern.is_empty()).then_some(Self::Newest { owner, pattern })
    }
}

/// What a create has to know before it can launch an instance.
pub(super) struct Launch {
    pub(super) image: Image,
    /// Whether the instance type has CPU credits.
    pub(super) is_burstable: bool,
    groups: Vec<Group>,
}

impl Launch {
    /// Reads the instance type, the image and the security groups that `choice` names.
    pub(super) async fn read(client: &Client, choice: &Choice<'_>) -> Result<Self, Error> {
        let region = &choice.region.name;
        let name = choice.instance_type;
        let call = Call::new("DescribeInstanceTypes").with("InstanceType.1", name);
        let what = format!("read the instance type {name}");
        let Types { instance_type_set } = client.call(region, &what, &call).await?;
        let Some(found) = instance_type_set.item.into_iter().next() else {
            return Err(invalid(format!(
                "{region} has no instance type {name}: correct ec2.instanceType or placement.machineType"
            )));
        };
        let architectures = found.processor_info.supported_architectures.item;
        let image = read_image(client, choice, &architectures).await?;
        let ids = &choice.region.security_groups;
        let call = Call::new("DescribeSecurityGroups").with_list("GroupId", ids);
        let what = "read the security groups";
        let groups: Groups = client.call(region, what, &call).await?;
        Ok(Self {
            image,
            is_burstable: found.burstable_performance_supported,
            groups: groups.security_group_info.item,
        })
    }

    /// The rules of the security groups that let TCP in at the public address. Rules whose source
    /// is another group are left out, because they apply only to private addresses.
    fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.groups
            .iter()
            .flat_map(|group| &group.ip_permissions.item)
            .filter(|rule| {
                // 6 is the number of TCP, and -1 means all protocols.
                let allows_tcp = matches!(rule.ip_protocol.as_str(), "tcp" | "6" | "-1");
                let names_addresses =
                    !rule.ip_ranges.item.is_empty() || !rule.prefix_list_ids.item.is_empty();
                allows_tcp && names_addresses
            })
    }

    /// Checks that the security groups open some port other than that of SSH, that each subnet is
    /// in its zone, and that the groups and the subnets are in the same network. Whether the port
    /// of a particular Proxy is open is checked by [`Self::warning`].
    pub(super) async fn check_network(
        &self,
        client: &Client,
        region: &Region,
    ) -> Result<(), Error> {
        let opens_at_most_ssh = self
            .rules()
            .all(|rule| rule.ports() == (SSH_PORT..=SSH_PORT));
        if opens_at_most_ssh {
            return Err(invalid(self.closed_port_message("the proxy port")));
        }
        let ids: Vec<_> = region.zones.iter().map(|zone| &zone.subnet).collect();
        let call = Call::new("DescribeSubnets").with_list("SubnetId", &ids);
        let Subnets { subnet_set } = client.call(&region.name, "read the subnets", &call).await?;
        for zone in &region.zones {
            let id = &zone.subnet;
            let name = &zone.name;
            let subnet = subnet_set.item.iter().find(|each| each.subnet_id == *id);
            let Some(subnet) = subnet.filter(|subnet| subnet.availability_zone == *name) else {
                return Err(invalid(format!(
                    "{id} is not in {name}: name a subnet of that zone in ec2.regions"
                )));
            };
            let vpc = &subnet.vpc_id;
            if let Some(group) = self.groups.iter().find(|group| group.vpc_id != *vpc) {
                return Err(invalid(format!(
                    "{} is not in the network of {id}: name a security group of {vpc} in ec2.regions",
                    group.group_id
                )));
            }
        }
        Ok(())
    }

    /// The rules that let clients reach this port.
    fn rules_for(&self, port: u16) -> impl Iterator<Item = &Rule> {
        self.rules()
            .filter(move |rule| rule.ports().contains(&port.into()))
    }

    /// Returns a warning if the port of this request is closed.
    pub(super) fn warning(&self, request: &InstanceRequest) -> Option<String> {
        let port = request.port;
        let is_closed = self.rules_for(port).next().is_none();
        is_closed.then(|| self.closed_port_message(&format!("port {port}")))
    }

    /// Checks that a login, the proxy's own networks or the security groups keep strangers out.
    pub(super) fn check_not_open(&self, request: &InstanceRequest) -> Result<(), Error> {
        let port = request.port;
        let sources: Vec<_> = self
            .rules_for(port)
            .flat_map(|rule| &rule.ip_ranges.item)
            .map(|source| source.cidr_ip.clone())
            .collect();
        let is_protected = request.auth.is_some()
            || Auth::restricts_clients(&request.allowed_cidrs)
            || sources.is_empty()
            || Auth::restricts_clients(&sources);
        if is_protected {
            return Ok(());
        }
        Err(invalid(format!(
            "the security groups open port {port} to everybody, and the proxy has no password: set auth.generate or \
             auth.allowedCIDRs, or let the groups allow only your own addresses"
        )))
    }

    fn closed_port_message(&self, port: &str) -> String {
        let ids: Vec<_> = self.groups.iter().map(|each| &*each.group_id).collect();
        format!(
            "no rule of {} opens {port}: allow it for the public addresses of your crawlers and the operator, with \
             `aws ec2 authorize-security-group-ingress`",
            ids.join(" or ")
        )
    }
}

/// Finds the newest image with the chosen name that fits one of these architectures.
async fn read_image(
    client: &Client,
    choice: &Choice<'_>,
    architectures: &[String],
) -> Result<Image, Error> {
    let region = &choice.region.name;
    let name = choice.image;
    let available = Call::new("DescribeImages").filter("state", &["available"]);
    let named = match ImageName::parse(name) {
        Some(ImageName::Id(id)) => available.with("ImageId.1", id),
        Some(ImageName::Newest { owner, pattern }) => {
            available.with("Owner.1", owner).filter("name", &[pattern])
        },
        None => {
            return Err(invalid(format!(
                "placement.image is {name:?}: {IMAGE_REMEDY}"
            )));
        },
    };
    let call = named.filter("architecture", architectures);
    let what = format!("look for the image {name}");
    let Images { images_set } = client.call(region, &what, &call).await?;
    let newest = images_set
        .item
        .into_iter()
        .max_by_key(|image| (image.creation_date.clone(), image.image_id.clone()));
    newest.ok_or_else(|| {
        invalid(format!(
            "{region} has no image {name} for {}, which is {}: correct ec2.image or placement.image",
            choice.instance_type,
            architectures.join(" or ")
        ))
    })
}

fn invalid(message: String) -> Error {
    Error::new(ErrorClass::Invalid, message)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Types {
    instance_type_set: Set<InstanceType>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct InstanceType {
    #[serde(default)]
    burstable_performance_supported: bool,
    processor_info: Processor,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Processor {
    supported_architectures: Set<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Images {
    images_set: Set<Image>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_field_names, reason = "these are EC2's names")]
pub(super) struct Image {
    pub(super) image_id: String,
    pub(super) root_device_name: String,
    creation_date: String,
    #[serde(default)]
    block_device_mapping: Set<Disk>,
}

impl Image {
    /// The size of the root disk in GiB.
    pub(super) fn root_size(&self) -> Option<u32> {
        let mut disks = self.block_device_mapping.item.iter();
        let root = disks.find(|disk| disk.device_name == self.root_device_name)?;
        root.ebs.as_ref()?.volume_size
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Disk {
    device_name: String,
    ebs: Option<Volume>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume {
    volume_size: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subnets {
    subnet_set: Set<Subnet>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_field_names, reason = "these are EC2's names")]
struct Subnet {
    subnet_id: String,
    availability_zone: String,
    vpc_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Groups {
    security_group_info: Set<Group>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[expect(clippy::struct_field_names, reason = "these are EC2's names")]
struct Group {
    group_id: String,
    vpc_id: String,
    ip_permissions: Set<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    /// `-1` means all protocols and ports.
    ip_protocol: String,
    from_port: i32,
    to_port: i32,
    ip_ranges: Set<Source>,
    prefix_list_ids: Set<Source>,
}

impl Rule {
    fn ports(&self) -> std::ops::RangeInclusive<i32> {
        if self.ip_protocol == "-1" {
            return 0..=u16::MAX.into();
        }
        self.from_port..=self.to_port
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Source {
    cidr_ip: String,
}
