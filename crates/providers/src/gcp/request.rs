//! Builds the request with which Compute Engine creates, or *inserts*, an instance.
//!
//! Each insert carries a *request ID*, which is derived from its content. For an hour, Compute
//! Engine answers a repeated ID with the *operation* (its record of the create) that the first
//! request has started. A replacement for an instance has the same content, so its ID also depends
//! on the name of the previous operation.

use data_encoding::HEXLOWER;
use google_cloud_compute::model::access_config::Type as AccessType;
use google_cloud_compute::model::metadata::Items;
use google_cloud_compute::model::network_interface::StackType;
use google_cloud_compute::model::scheduling::{
    InstanceTerminationAction, OnHostMaintenance, ProvisioningModel,
};
use google_cloud_compute::model::{
    AccessConfig, AttachedDisk, AttachedDiskInitializeParams, Instance, Metadata, NetworkInterface,
    Scheduling, ServiceAccount, Tags,
};
use runtime_kit::ErrorClass;
use sha2::{Digest, Sha256};

use super::config::{DEFAULT_IMAGE, Disk, GcpConfig};
use crate::{Error, InstanceRequest};

#[derive(Clone, Debug, PartialEq)]
pub(super) struct InsertRequest {
    pub(super) zone: String,
    pub(super) instance: Instance,
    /// The labels of `instance` in sorted order, for [`InsertRequest::request_id`].
    labels: crate::Tags,
    project: String,
}

/// Builds the request, with the provider's defaults for whatever the Proxy leaves open.
///
/// # Errors
/// The zone of the request is not configured. Only configured zones are listed, so the instance
/// would never be found again.
pub(super) fn build(config: &GcpConfig, request: &InstanceRequest) -> Result<InsertRequest, Error> {
    let GcpConfig {
        project,
        zones,
        credentials_file: _,
        endpoint: _,
        machine_type,
        image,
        disk,
        network,
        subnetwork,
        network_tags,
        ipv6,
        service_account,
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
    let zone = request.choose_zone("gcp.zones", zones)?;
    let machine_type = placement.machine_type.as_ref().unwrap_or(machine_type);
    let image = placement.image.as_ref().unwrap_or(image);
    let network = placement.network.as_ref().unwrap_or(network);
    let subnetwork = placement.subnetwork.as_ref().or(subnetwork.as_ref());

    let mut all_labels = labels.clone();
    all_labels.extend(tags.clone());
    let mut interface = network_interface(zone, network, subnetwork.map(String::as_str));
    if *ipv6 {
        interface = interface
            .set_stack_type(StackType::Ipv4Ipv6)
            .set_ipv_6_access_configs([AccessConfig::new()
                .set_type(AccessType::DirectIpv6)
                .set_name("External IPv6")]);
    }
    let mut instance = Instance::new()
        .set_name(name)
        .set_machine_type(complete_path(
            machine_type,
            &format!("zones/{zone}/machineTypes"),
        ))
        .set_labels(&all_labels)
        .set_disks([boot_disk(zone, image, disk)])
        .set_network_interfaces([interface]);
    if !network_tags.is_empty() {
        instance = instance.set_tags(Tags::new().set_items(network_tags));
    }
    if let Some(cloud_init) = cloud_init {
        let user_data = Items::new().set_key("user-data").set_value(cloud_init);
        instance = instance.set_metadata(Metadata::new().set_items([user_data]));
    }
    if let Some(account) = service_account {
        let identity = ServiceAccount::new()
            .set_email(&account.email)
            .set_scopes(&account.scopes);
        instance = instance.set_service_accounts([identity]);
    }
    if placement.spot {
        instance = instance.set_scheduling(spot_scheduling());
    }
    Ok(InsertRequest {
        zone: zone.to_owned(),
        instance,
        labels: all_labels,
        project: project.clone(),
    })
}

/// The boot disk, which is deleted with its instance.
fn boot_disk(zone: &str, image: &str, disk: &Disk) -> AttachedDisk {
    let disk_type = disk
        .type_
        .as_ref()
        .map(|name| complete_path(name, &format!("zones/{zone}/diskTypes")));
    let parameters = AttachedDiskInitializeParams::new()
        .set_source_image(complete_path(image, "global/images"))
        .set_or_clear_disk_type(disk_type)
        .set_disk_size_gb(i64::from(disk.size_gigabytes));
    AttachedDisk::new()
        .set_boot(true)
        .set_auto_delete(true)
        .set_initialize_params(parameters)
}

/// A network interface with an external IPv4 address.
fn network_interface(zone: &str, network: &str, subnetwork: Option<&str>) -> NetworkInterface {
    let external_address = AccessConfig::new()
        .set_type(AccessType::OneToOneNat)
        .set_name("External NAT");
    let interface = NetworkInterface::new()
        .set_network(complete_path(network, "global/networks"))
        .set_access_configs([external_address]);
    let Some(subnetwork) = subnetwork else {
        return interface;
    };
    // The zone `europe-west1-b` is in the region `europe-west1`.
    let region = zone.rsplit_once('-').map_or(zone, |(region, _)| region);
    let folder = format!("regions/{region}/subnetworks");
    interface.set_subnetwork(complete_path(subnetwork, &folder))
}

fn spot_scheduling() -> Scheduling {
    Scheduling::new()
        .set_provisioning_model(ProvisioningModel::Spot)
        // A preempted instance is stopped and not deleted, so that we can tell a preemption
        // from a deletion by somebody else.
        .set_instance_termination_action(InstanceTerminationAction::Stop)
        .set_on_host_maintenance(OnHostMaintenance::Terminate)
        .set_automatic_restart(false)
}

/// Warns if nothing on the image reads the cloud-init. It is no error, because a startup script of the project may
/// install the proxy.
pub(super) fn image_warning(config: &GcpConfig, request: &InstanceRequest) -> Option<String> {
    let (field, image) = match &request.placement.image {
        Some(image) => ("placement.image", image),
        None => ("gcp.image in the providers file", &config.image),
    };
    let is_debian = image.contains("projects/debian-cloud/");
    if request.cloud_init.is_some() && is_debian {
        return Some(format!(
            "the image {image} has no cloud-init, so cloudInit will not run: set {field} to {DEFAULT_IMAGE}"
        ));
    }
    None
}

/// Returns the path of a resource. A bare name is put into `folder`, and a path stays as it is.
fn complete_path(name_or_path: &str, folder: &str) -> String {
    if name_or_path.contains('/') {
        name_or_path.to_owned()
    } else {
        format!("{folder}/{name_or_path}")
    }
}

impl InsertRequest {
    /// The request id. Identical requests have the same, so that Compute Engine recognises a
    /// repetition. `after_operation` is the finished operation of an earlier, identical request, if
    /// there is one.
    pub(super) fn request_id(&self, after_operation: Option<&str>) -> Result<String, Error> {
        let Self {
            zone,
            instance,
            labels,
            project,
        } = self;
        // The labels are hashed separately and sorted, because the library keeps them in random
        // order.
        let without_labels = instance.clone().set_labels::<_, String, String>([]);
        let (Ok(instance_json), Ok(labels_json)) = (
            serde_json::to_string(&without_labels),
            serde_json::to_string(labels),
        ) else {
            return Err(Error::new(
                ErrorClass::Invalid,
                "the request cannot be encoded",
            ));
        };
        let after_operation = after_operation.unwrap_or_default();
        let mut hash = Sha256::new();
        for part in [project, zone, &instance_json, &labels_json, after_operation] {
            hash.update(part);
            hash.update([0]);
        }
        Ok(format_as_uuid(&hash.finalize()))
    }
}

/// Writes the first 16 bytes of a digest as a UUID of version 8 (RFC 9562).
fn format_as_uuid(digest: &[u8]) -> String {
    let mut bytes = [0_u8; 16];
    for (to, from) in bytes.iter_mut().zip(digest) {
        *to = *from;
    }
    // These bits mark the version and the variant of the UUID.
    bytes[6] = (bytes[6] & 0x0f) | 0x80;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    let text = HEXLOWER.encode(&bytes);
    let groups = [
        &text[..8],
        &text[8..12],
        &text[12..16],
        &text[16..20],
        &text[20..],
    ];
    groups.join("-")
}

#[cfg(test)]
#[path = "request_tests.rs"]
mod tests;
