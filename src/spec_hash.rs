//! Computes the hashes that show whether an instance still matches its spec. One covers the request
//! that creates an instance, and the other a pool's template. If a hash changes, which is called
//! *drift*, the instance has to be replaced.
//!
//! Each hash has a version. A release that hashes other fields uses another version, and stores its
//! own hash instead of replacing the existing instances.
//!
//! `spec.scheme` is not hashed, because `cloudInit` decides which protocol an instance speaks. The
//! field also has no default, because a default could contradict `endpoint.scheme` of an External
//! proxy.

use crawl_api::proxy::{Placement, ProxySpec};
use crawl_api::proxy_secret::ProxySecret;
use providers::InstanceRequest;
use serde::Serialize;
use sha2::{Digest, Sha256};

/// How a stored hash compares with the hash of the spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Drift {
    /// The instance matches the spec.
    Same,
    /// The spec asks for another instance.
    Changed,
    /// Another version stored the hash, or there is none.
    Unknown,
}

/// Compares a stored hash with the hash of the spec.
pub(crate) fn compare(stored: Option<&str>, wanted: &str) -> Drift {
    let version = |hash: &str| hash.split_once(':').map(|(version, _)| version.to_owned());
    match stored {
        Some(stored) if stored == wanted => Drift::Same,
        Some(stored) if version(stored) == version(wanted) => Drift::Changed,
        Some(_) | None => Drift::Unknown,
    }
}

/// The hash of the fields of a pool's template that need another instance when they change.
pub(crate) fn of_template(spec: &ProxySpec) -> String {
    versioned("v2", &spec.instance_fields())
}

/// The hash of a create request, including the cloud-init with its values.
pub(crate) fn of_request(request: &InstanceRequest) -> String {
    #[derive(Serialize)]
    struct Hashed<'a> {
        zone: Option<&'a str>,
        machine_type: Option<&'a str>,
        image: Option<&'a str>,
        network: Option<&'a str>,
        subnetwork: Option<&'a str>,
        spot: bool,
        cloud_init: Option<&'a str>,
        port: u16,
        /// Whether there are credentials. Their values are hashed as part of the cloud-init.
        auth: bool,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        per_lease: bool,
    }
    let InstanceRequest {
        name: _,
        placement,
        cloud_init,
        port,
        auth,
        tags: _,
    } = request;
    let Placement {
        zone,
        machine_type,
        image,
        network,
        subnetwork,
        spot,
    } = placement;
    let hashed = Hashed {
        zone: zone.as_deref(),
        machine_type: machine_type.as_deref(),
        image: image.as_deref(),
        network: network.as_deref(),
        subnetwork: subnetwork.as_deref(),
        spot: *spot,
        cloud_init: cloud_init.as_deref(),
        port: *port,
        auth: auth.is_some(),
        per_lease: matches!(auth, Some(ProxySecret::Key(_))),
    };
    versioned("v1", &hashed)
}

/// The version, a colon, and 16 hexadecimal digits of SHA-256.
pub(crate) fn versioned(version: &str, hashed: &impl Serialize) -> String {
    #[expect(
        clippy::expect_used,
        reason = "strings, numbers and booleans always become JSON"
    )]
    let text = serde_json::to_vec(hashed).expect("a plain struct becomes JSON");
    let digest = data_encoding::HEXLOWER.encode(&Sha256::digest(text));
    format!("{version}:{}", &digest[..16])
}

/// A hash as the value of a provider's tag, which may not contain a colon.
pub(crate) fn to_tag(hash: &str) -> String {
    hash.replacen(':', "-", 1)
}

/// The hash from the value of a provider's tag.
pub(crate) fn from_tag(tag: &str) -> String {
    tag.replacen('-', ":", 1)
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy::SecretRef;
    use crawl_api::proxy_credentials::Credentials;

    use super::*;

    // If one of these has to change, change its version too. Otherwise the upgrade replaces every
    // instance.
    const PLAIN_REQUEST: &str = "v1:6e44958b18f0f155";
    const PLAIN_TEMPLATE: &str = "v2:1a52b64348a922c0";

    fn request() -> InstanceRequest {
        InstanceRequest {
            name: "proxy-a".into(),
            placement: Placement::default(),
            cloud_init: None,
            port: 3128,
            auth: None,
            tags: [("a".to_owned(), "b".to_owned())].into(),
        }
    }

    fn auth(password: &str) -> ProxySecret {
        ProxySecret::Password(Credentials {
            username: "u".into(),
            password: password.into(),
        })
    }

    #[test]
    fn the_hash_of_a_plain_request_never_changes_within_a_version() {
        assert_eq!(of_request(&request()), PLAIN_REQUEST);
    }

    #[test]
    fn each_field_that_needs_another_instance_changes_the_hash() {
        let changes: [fn(&mut InstanceRequest); 9] = [
            |request| request.placement.zone = Some("x".into()),
            |request| request.placement.machine_type = Some("x".into()),
            |request| request.placement.image = Some("x".into()),
            |request| request.placement.network = Some("x".into()),
            |request| request.placement.subnetwork = Some("x".into()),
            |request| request.placement.spot = true,
            |request| request.cloud_init = Some("x".into()),
            |request| request.port = 8080,
            |request| request.auth = Some(auth("p")),
        ];
        let mut hashes = vec![of_request(&request())];
        for change in changes {
            let mut changed = request();
            change(&mut changed);
            hashes.push(of_request(&changed));
        }
        let count = hashes.len();
        hashes.sort();
        hashes.dedup();
        assert_eq!(hashes.len(), count);
    }

    #[test]
    fn names_tags_and_passwords_are_not_hashed() {
        let renamed = InstanceRequest {
            name: "b".into(),
            tags: [].into(),
            ..request()
        };
        assert_eq!(of_request(&renamed), of_request(&request()));
        let with = |password| InstanceRequest {
            auth: Some(auth(password)),
            ..request()
        };
        assert_eq!(of_request(&with("p")), of_request(&with("q")));
    }

    #[test]
    fn drift_needs_two_hashes_of_one_version() {
        assert_eq!(compare(Some("v1:a"), "v1:a"), Drift::Same);
        assert_eq!(compare(Some("v1:b"), "v1:a"), Drift::Changed);
        assert_eq!(compare(Some("v0:a"), "v1:a"), Drift::Unknown);
        assert_eq!(compare(Some(""), "v1:a"), Drift::Unknown);
        assert_eq!(compare(None, "v1:a"), Drift::Unknown);
    }

    #[test]
    fn from_tag_restores_the_hash() {
        let hash = of_request(&request());
        assert_eq!(from_tag(&to_tag(&hash)), hash);
    }

    fn plain() -> ProxySpec {
        ProxySpec::managed("local")
    }

    #[test]
    fn the_revision_of_a_plain_template_never_changes_within_a_version() {
        assert_eq!(of_template(&plain()), PLAIN_TEMPLATE);
    }

    #[test]
    fn only_fields_that_need_another_instance_change_the_revision() {
        let replacing: [fn(&mut ProxySpec); 6] = [
            |spec| spec.provider = Some("other".into()),
            |spec| spec.port = 8080,
            |spec| spec.placement.get_or_insert_default().spot = true,
            |spec| spec.cloud_init.get_or_insert_default().inline = Some("x".into()),
            |spec| spec.auth.get_or_insert_default().generate = true,
            |spec| {
                spec.auth.get_or_insert_default().secret_ref = Some(SecretRef { name: "s".into() });
            },
        ];
        let mut all = vec![of_template(&plain())];
        for change in replacing {
            let mut spec = plain();
            change(&mut spec);
            all.push(of_template(&spec));
        }
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), count);

        let in_place: [fn(&mut ProxySpec); 6] = [
            |spec| spec.max_leases = 9,
            |spec| spec.cordoned = true,
            |spec| spec.health_check.interval_seconds = 9,
            |spec| spec.drain_timeout_seconds = 9,
            |spec| spec.allowed_targets = vec!["example.com".into()],
            |spec| spec.placement = Some(Placement::default()),
        ];
        for change in in_place {
            let mut spec = plain();
            change(&mut spec);
            assert_eq!(of_template(&spec), of_template(&plain()));
        }
    }
}
