//! Checks of an [`InstanceRequest`] that several providers make before they call their cloud.

use runtime_kit::ErrorClass;

use super::{Error, InstanceRequest};

impl InstanceRequest {
    /// Returns the zone that the request asks for, or else the first of `zones`, which are the
    /// provider's. `key` names that list in the providers file, for the error message.
    ///
    /// # Errors
    /// The zone is not one of `zones`, so the operator might never find the instance again.
    pub(super) fn choose_zone<'a>(&self, key: &str, zones: &'a [String]) -> Result<&'a str, Error> {
        let wanted = self.placement.zone.as_ref();
        let is_wanted = |zone: &&String| wanted.is_none_or(|wanted| wanted == *zone);
        let zone = zones.iter().find(is_wanted).map(String::as_str);
        zone.ok_or_else(|| {
            let message = format!(
                "zone {:?} is not one of the provider's: use one of {}, or add it to {key}",
                wanted.map_or("", String::as_str),
                zones.join(", ")
            );
            Error::new(ErrorClass::Invalid, message)
        })
    }

    /// Checks the size of the cloud-init.
    ///
    /// # Errors
    /// The cloud-init is longer than `cloud` allows.
    pub(super) fn check_cloud_init_size(&self, cloud: &str, max_bytes: usize) -> Result<(), Error> {
        let length = self.cloud_init.as_ref().map_or(0, String::len);
        if length <= max_bytes {
            return Ok(());
        }
        let message = format!(
            "cloudInit has {length} bytes, and {cloud} allows {max_bytes}: shorten it, or download \
             the rest in it"
        );
        Err(Error::new(ErrorClass::Invalid, message))
    }
}
