//! Computes the hashes that show whether an instance still matches its spec. One covers the request
//! that creates an instance, and the other a pool's template. If a hash changes, which is called
//! *drift*, the instance has to be replaced.
//!
//! Each hash has a version. A release that hashes other fields uses another version, and stores its
//! own hash instead of replacing the existing instances. It does so only where the earlier hash still
//! matches, because it would otherwise forget an update that is under way.
//!
//! `spec.scheme` is not hashed, because `cloudInit` decides which protocol an instance speaks. The
//! field also has no default, because a default could contradict `endpoint.scheme` of an External
//! proxy.

use crawl_api::logins::LoginKind;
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

/// The version of the hashes of create requests.
const REQUEST_VERSION: &str = "v2";
/// The version of releases up to 0.8.0. It has the same fields, but these releases neither normalised
/// the cloud-init nor sorted its networks.
const FIRST_REQUEST_VERSION: &str = "v1";

/// What the hash of a create request covers.
#[derive(Serialize)]
struct HashedRequest<'a> {
    zone: Option<&'a str>,
    machine_type: Option<&'a str>,
    image: Option<&'a str>,
    network: Option<&'a str>,
    subnetwork: Option<&'a str>,
    spot: bool,
    /// The owner's cloud-init with its values.
    cloud_init: Option<&'a str>,
    port: u16,
    /// Whether there are credentials. Their values are hashed as part of the cloud-init.
    auth: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    per_lease: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    built_in: Option<HashedTemplate<'a>>,
}

/// The name and the values of a built-in template, which take the place of its text.
#[derive(Serialize)]
struct HashedTemplate<'a> {
    name: &'a str,
    username: Option<&'a str>,
    password_or_key: Option<&'a str>,
    networks: &'a [String],
}

impl<'a> HashedRequest<'a> {
    /// The fields of a request without a cloud-init.
    fn bare(placement: &'a Placement, port: u16, login: Option<LoginKind>) -> Self {
        let Placement {
            zone,
            machine_type,
            image,
            network,
            subnetwork,
            spot,
        } = placement;
        Self {
            zone: zone.as_deref(),
            machine_type: machine_type.as_deref(),
            image: image.as_deref(),
            network: network.as_deref(),
            subnetwork: subnetwork.as_deref(),
            spot: *spot,
            cloud_init: None,
            port,
            auth: login.is_some(),
            per_lease: login == Some(LoginKind::PerLease),
            built_in: None,
        }
    }

    fn of(request: &'a InstanceRequest) -> Self {
        let InstanceRequest {
            name: _,
            placement,
            cloud_init,
            port,
            auth,
            allowed_cidrs,
            built_in_template,
            tags: _,
        } = request;
        let auth = auth.as_ref();
        let built_in = built_in_template.map(|name| HashedTemplate {
            name,
            username: auth.and_then(ProxySecret::password).map(|it| &*it.username),
            password_or_key: auth.map(ProxySecret::reveal),
            networks: allowed_cidrs,
        });
        Self {
            cloud_init: cloud_init.as_deref().filter(|_| built_in.is_none()),
            built_in,
            ..Self::bare(placement, *port, auth.map(ProxySecret::kind))
        }
    }
}

/// The hash of a create request, including the cloud-init with its values.
pub(crate) fn of_request(request: &InstanceRequest) -> String {
    versioned(REQUEST_VERSION, &HashedRequest::of(request))
}

/// The hash that releases up to 0.8.0 stored for this request.
pub(crate) fn first_version_of_request(request: &InstanceRequest) -> String {
    versioned(FIRST_REQUEST_VERSION, &HashedRequest::of(request))
}

/// Whether a release up to 0.8.0 has stored this hash of a request.
pub(crate) fn is_first_version(hash: &str) -> bool {
    version(hash) == Some(FIRST_REQUEST_VERSION)
}

/// Whether `hash` may be that of the request for this spec without any cloud-init. That cannot be
/// ruled out if its version is unknown.
pub(crate) fn may_be_bare(hash: &str, spec: &ProxySpec) -> bool {
    let Some(known @ (FIRST_REQUEST_VERSION | REQUEST_VERSION)) = version(hash) else {
        return true;
    };
    let placement = spec.placement.clone().unwrap_or_default();
    let auth = spec.auth.as_ref();
    let has_credentials = auth.is_some_and(|auth| auth.generate || auth.secret_ref.is_some());
    let login = has_credentials.then(|| spec.login_kind());
    hash == versioned(known, &HashedRequest::bare(&placement, spec.port, login))
}

fn version(hash: &str) -> Option<&str> {
    hash.split_once(':').map(|(version, _)| version)
}

/// The version, a colon, and 16 hexadecimal digits of SHA-256.
pub(crate) fn versioned(version: &str, hashed: &impl Serialize) -> String {
    #[expect(
        clippy::expect_used,
        reason = "strings, numbers and booleans always become JSON"
    )]
    let text = serde_json::to_vec(hashed).expect("a plain struct becomes JSON");
    format!("{version}:{}", &digest(&text)[..16])
}

/// SHA-256 in hexadecimal digits.
pub(crate) fn digest(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(bytes))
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
    const PLAIN_REQUEST: &str = "v2:6e44958b18f0f155";
    const FIRST_PLAIN_REQUEST: &str = "v1:6e44958b18f0f155";
    const BUILT_IN_REQUEST: &str = "v2:b3dc120a36de5263";
    const PLAIN_TEMPLATE: &str = "v2:1a52b64348a922c0";

    fn request() -> InstanceRequest {
        InstanceRequest {
            name: "proxy-a".into(),
            placement: Placement::default(),
            cloud_init: None,
            port: 3128,
            auth: None,
            allowed_cidrs: Vec::new(),
            built_in_template: None,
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
        assert_eq!(first_version_of_request(&request()), FIRST_PLAIN_REQUEST);
    }

    #[test]
    fn the_name_and_the_values_of_a_built_in_template_are_hashed_but_not_its_text() {
        let hash_after = |change: fn(&mut InstanceRequest)| {
            let mut request = InstanceRequest {
                cloud_init: Some("text".into()),
                auth: Some(auth("p")),
                allowed_cidrs: vec!["10.0.0.0/8".into()],
                built_in_template: Some("squid"),
                ..request()
            };
            change(&mut request);
            of_request(&request)
        };
        let with_other_text = hash_after(|request| request.cloud_init = Some("newer".into()));
        assert_eq!(with_other_text, BUILT_IN_REQUEST);
        let changes: [fn(&mut InstanceRequest); 4] = [
            |request| request.built_in_template = Some("squid-allowlist"),
            |request| request.auth = Some(auth("q")),
            |request| request.allowed_cidrs.clear(),
            |request| request.port = 8080,
        ];
        for change in changes {
            assert_ne!(hash_after(change), BUILT_IN_REQUEST);
        }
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
