//! The public images of Compute Engine. The fake assumes that images of other projects exist and run cloud-init.

use serde_json::Value;

use super::answers::ApiError;

/// The path of Debian's images. Google builds them without cloud-init
/// (GoogleCloudPlatform/compute-image-tools).
const DEBIAN: &str = "projects/debian-cloud/global/images/";
const UBUNTU: &str = "projects/ubuntu-os-cloud/global/images/";

/// The *families* that exist below each path. A family is a name that stands for its newest image.
const FAMILIES: [(&str, &[&str]); 2] = [
    (DEBIAN, &["debian-12", "debian-12-arm64", "debian-13"]),
    (
        UBUNTU,
        &[
            "ubuntu-2204-lts",
            "ubuntu-2404-lts-amd64",
            "ubuntu-2404-lts-arm64",
        ],
    ),
];

/// Checks that the family of a public boot image exists. A retired or mistyped one gets a 404, not a failed
/// operation.
pub(super) fn check_exists(instance: &Value) -> Result<(), ApiError> {
    let image = boot_image(instance);
    for (project, families) in FAMILIES {
        if let Some((_, family)) = image.split_once(&format!("{project}family/"))
            && !families.contains(&family)
        {
            let message = format!("The resource '{project}family/{family}' was not found");
            return Err(ApiError::new(404, "notFound", message));
        }
    }
    Ok(())
}

/// Whether the instance has `user-data` that nothing on its image reads.
pub(super) fn ignores_user_data(instance: &Value) -> bool {
    boot_image(instance).contains(DEBIAN) && user_data(instance).is_some()
}

pub(super) fn user_data(instance: &Value) -> Option<&str> {
    let items = instance.pointer("/metadata/items")?.as_array()?;
    let item = items.iter().find(|item| item["key"] == "user-data")?;
    Some(item["value"].as_str().unwrap_or_default())
}

fn boot_image(instance: &Value) -> &str {
    let image = instance.pointer("/disks/0/initializeParams/sourceImage");
    image.and_then(Value::as_str).unwrap_or_default()
}
