//! The sizes (machine types), images and SSH keys that the fake DigitalOcean offers, and the rules
//! for a create that no schema expresses. The API's OpenAPI description has no messages for these
//! rules, so the messages follow public error reports. A *slug* is the short name of a size or an
//! image.

use serde_json::{Value, json};

use super::answers::ApiError;
use super::{items, text};
use crate::faults::ActiveScript;

const MAX_USER_DATA_BYTES: usize = 64 * 1024;
const MAX_TAG_LENGTH: usize = 255;
const REGIONS: &[&str] = &["ams3", "fra1", "lon1", "nyc3", "sfo3"];
/// The slug, the disk in gigabytes and the regions of each size.
const SIZES: [(&str, u32, &[&str]); 3] = [
    ("s-1vcpu-512mb-10gb", 10, &["fra1", "sfo3"]),
    ("s-1vcpu-1gb", 25, REGIONS),
    ("s-2vcpu-2gb", 60, REGIONS),
];
/// The ID, the slug and the regions of each image. The last one is a snapshot.
const IMAGES: [(u64, Option<&str>, &[&str]); 3] = [
    (195_932_981, Some("debian-13-x64"), REGIONS),
    (168_977_420, Some("ubuntu-24-04-x64"), REGIONS),
    (7_555_620, None, &["fra1"]),
];
/// The ID and the fingerprint of the team's SSH key.
const SSH_KEY: (u64, &str) = (512_189, "3b:16:bf:e4:8b:00:8b:b8:59:8c:a9:d3:f0:19:45:fa");

/// Returns all sizes. Each lists only the regions in which it can be created now. `is_sold_out` gets a slug and
/// a region.
pub(super) fn sizes(is_sold_out: impl Fn(&str, &str) -> bool) -> Vec<Value> {
    let show = |(slug, disk, offered_in): (&str, u32, &[&str])| {
        let regions: Vec<_> = offered_in
            .iter()
            .filter(|region| !is_sold_out(slug, region))
            .collect();
        json!({
            "slug": slug, "disk": disk, "regions": regions, "available": true, "memory": 1024, "vcpus": 1,
            "transfer": 1.0, "price_monthly": 6.0, "price_hourly": 0.009, "description": "Basic",
        })
    };
    SIZES.map(show).into()
}

pub(super) fn size(slug: &str) -> Option<Value> {
    sizes(|_, _| false)
        .into_iter()
        .find(|size| size["slug"] == slug)
}

pub(super) fn image(identifier: &str) -> Option<Value> {
    let (id, slug, regions) = IMAGES
        .into_iter()
        .find(|(id, slug, _)| *slug == Some(identifier) || identifier.parse() == Ok(*id))?;
    Some(json!({"id": id, "slug": slug, "regions": regions, "status": "available"}))
}

pub(super) fn ssh_key(identifier: &str) -> Option<Value> {
    let (id, fingerprint) = SSH_KEY;
    let key = json!({"id": id, "fingerprint": fingerprint, "name": "ops", "public_key": "ssh-ed25519 AAAA"});
    (identifier == fingerprint || identifier.parse() == Ok(id)).then_some(key)
}

/// Converts the ID or the name in a request's body into the text by which [`image`] and [`ssh_key`]
/// look it up. An ID that is sent as a string keeps its quotes and is not found, because the real
/// API takes IDs only as numbers.
pub(super) fn identifier(value: &Value) -> String {
    let name = value.as_str().filter(|name| name.parse::<u64>().is_err());
    name.map_or_else(|| value.to_string(), str::to_owned)
}

pub(super) fn check_tag(name: &str) -> Result<(), ApiError> {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b":-_".contains(&b);
    if (1..=MAX_TAG_LENGTH).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(ApiError::unprocessable(format!("invalid tag {name:?}")))
}

/// Checks that the region, size, image, SSH keys, user data and tags of a create are acceptable.
pub(super) fn check_create(body: &Value, setup: &ActiveScript) -> Result<(), ApiError> {
    let refuse = |message: &str| Err(ApiError::unprocessable(message));
    let region = text(body, "region");
    let is_in_region = |offer: &Value| items(offer, "regions").iter().any(|each| each == region);
    if !REGIONS.contains(&region) {
        return refuse("You specified an invalid region for Droplet creation.");
    }
    let Some(size) = size(text(body, "size")) else {
        return refuse("You specified an invalid size for Droplet creation.");
    };
    if !is_in_region(&size) || setup.is_sold_out(text(body, "size"), region) {
        return refuse("Size is not available in this region.");
    }
    let Some(image) = image(&identifier(&body["image"])) else {
        return refuse("You specified an invalid image for Droplet creation.");
    };
    if !is_in_region(&image) {
        return refuse("The image is not available in the selected region.");
    }
    let keys = items(body, "ssh_keys");
    if keys.iter().any(|key| ssh_key(&identifier(key)).is_none()) {
        return refuse("These are invalid key identifiers for Droplet creation.");
    }
    if text(body, "user_data").len() > MAX_USER_DATA_BYTES {
        return refuse("User data is over the limit of 64 KiB.");
    }
    items(body, "tags")
        .iter()
        .try_for_each(|tag| check_tag(tag.as_str().unwrap_or_default()))
}
