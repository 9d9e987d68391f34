//! Reads the Secrets that a Proxy refers to, and writes the one with generated credentials.
//!
//! The *marks* of such a Secret are the metadata that tie it to its Proxy, such as an
//! ownerReference. They can get lost in a restore from a backup, and the operator then writes them
//! again.
//!
//! [`read_auth`] comes first, and the [`ProxyAuth`] that it returns steers the rest: whether
//! [`read_cloud_init`] can fill in the placeholders, whether [`write_generated`] creates or
//! overwrites the Secret, and what [`write_missing_marks`] writes. Every problem with a Secret
//! becomes a [`ProvisioningFailure`], which the status shows.

use std::sync::Arc;

use controller_kit::{patch_params, post_params};
use crawl_api::logins::{LoginKind, SigningKey};
use crawl_api::proxy::{CloudInit, Proxy, SecretVersion};
use crawl_api::proxy_credentials::Credentials;
use crawl_api::proxy_secret::{self, ProxySecret};
use crawl_api::{conditions, names};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch};
use kube::{Api, Client, ResourceExt};
use providers::Provider;
use rand::RngExt;
use runtime_kit::{Classify, ErrorClass};
use serde_json::json;

use super::built_in::{self, Template};
use super::cloud_init::{self, TemplateError, Values};
use super::failure::{ProvisioningFailure, Source};
use super::generated_secret::{self, Origin};
use super::secret_permission::{self, is_controlled_by};
use super::secret_reader::SecretReader;
use crate::{references, secret_access};

/// The credentials that clients of the proxy need.
#[derive(Clone, Debug)]
pub(super) enum ProxyAuth {
    /// The spec asks for none, or they were not read.
    NoCredentials,
    Credentials(SecretCredentials),
    /// Generated credentials that are older than `auth.rotateSeconds`.
    RotationDue(SecretCredentials),
    /// `auth.generate` is set, and the Secret does not exist.
    NotGenerated,
    /// `auth.generate` is set, but the Secret is that of an earlier Proxy, or was generated before
    /// `auth.perLease` changed. The value is the metadata with which this Proxy takes it over.
    Unusable(Box<ObjectMeta>),
}

/// The credentials in a version of a Secret.
#[derive(Clone, Debug)]
pub(super) struct SecretCredentials {
    pub(super) credentials: ProxySecret,
    pub(super) secret: SecretVersion,
    /// The metadata that a Secret of the operator lacks.
    missing_marks: Option<Box<ObjectMeta>>,
}

impl ProxyAuth {
    pub(super) fn credentials(&self) -> Option<&ProxySecret> {
        self.in_secret().map(|found| &found.credentials)
    }

    /// The Secret that has the credentials.
    pub(super) fn secret(&self) -> Option<&SecretVersion> {
        self.in_secret().map(|found| &found.secret)
    }

    fn in_secret(&self) -> Option<&SecretCredentials> {
        match self {
            Self::Credentials(found) | Self::RotationDue(found) => Some(found),
            Self::NoCredentials | Self::NotGenerated | Self::Unusable(_) => None,
        }
    }

    /// Whether nothing has to be written into the Secret.
    pub(super) fn is_complete(&self) -> bool {
        match self {
            Self::NoCredentials => true,
            Self::Credentials(found) => found.missing_marks.is_none(),
            Self::RotationDue(_) | Self::NotGenerated | Self::Unusable(_) => false,
        }
    }

    /// Whether credentials have to be generated before the next instance is created.
    pub(super) fn must_be_generated(&self) -> bool {
        matches!(
            self,
            Self::NotGenerated | Self::Unusable(_) | Self::RotationDue(_)
        )
    }
}

/// Reads the credentials of a proxy.
pub(super) async fn read_auth(
    reader: &mut SecretReader<'_>,
    proxy: &Proxy,
    now: Timestamp,
) -> Result<ProxyAuth, ProvisioningFailure> {
    let Some(name) = proxy.credentials_secret() else {
        return Ok(ProxyAuth::NoCredentials);
    };
    let generate = proxy.spec.auth.as_ref().is_some_and(|auth| auth.generate);
    let kind = proxy.spec.login_kind();
    // The name of a generated Secret is derived from the name of the Proxy.
    let field_of_name = if generate {
        "metadata.name"
    } else {
        "spec.auth.secretRef.name"
    };
    let Some(secret) = read_secret(reader, proxy, field_of_name, &name).await? else {
        if generate && proxy.is_managed() {
            return Ok(ProxyAuth::NotGenerated);
        }
        let advice = if proxy.is_managed() {
            RESTORE_ADVICE
        } else {
            ""
        };
        return Err(not_found(format!(
            "Secret {name} does not exist: create it with {}{advice}",
            kind.describe_keys()
        )));
    };

    // An error of `parsed` is returned only after it is known that the Proxy may use the Secret, and cannot overwrite it.
    let parsed = ProxySecret::read(&secret, kind, proxy.spec.exit.session.as_ref());
    // The Secret has a password where a key for the logins of leases is needed, or the reverse.
    let has_other_kind = parsed.is_err() && ProxySecret::read_any(&secret).is_some();
    let marks = || Box::new(generated_secret::marks(proxy, &secret));
    let missing_marks = match generated_secret::origin(proxy, &secret) {
        Origin::Own | Origin::OwnUnmarked if has_other_kind => {
            return Ok(ProxyAuth::Unusable(marks()));
        },
        Origin::Own => None,
        Origin::OwnUnmarked => Some(marks()),
        Origin::Predecessor => return Ok(ProxyAuth::Unusable(marks())),
        Origin::Foreign => {
            secret_permission::check_credentials(proxy, &secret)?;
            secret_permission::missing_endpoint(proxy, &secret).map(Box::new)
        },
    };
    let credentials = SecretCredentials {
        credentials: parsed?,
        secret: SecretVersion {
            resource_version: secret.resource_version().unwrap_or_default(),
            name,
        },
        missing_marks,
    };
    if generate && is_rotation_due(proxy, &secret, now) {
        Ok(ProxyAuth::RotationDue(credentials))
    } else {
        Ok(ProxyAuth::Credentials(credentials))
    }
}

/// Whether generated credentials are older than `auth.rotateSeconds`. The operator never changes a
/// Secret that the Proxy does not control.
fn is_rotation_due(proxy: &Proxy, secret: &Secret, now: Timestamp) -> bool {
    let auth = proxy.spec.auth.as_ref();
    let Some(seconds) = auth.and_then(|auth| auth.rotate_seconds) else {
        return false;
    };
    if !is_controlled_by(proxy, secret) {
        return false;
    }
    let rotated = secret
        .annotations()
        .get(names::ANNOTATION_ROTATED_AT)
        .and_then(|at| at.parse::<Timestamp>().ok());
    let created = secret.metadata.creation_timestamp.as_ref().map(|at| at.0);
    rotated.or(created).is_some_and(|since| {
        now.duration_since(since) >= SignedDuration::from_secs(i64::from(seconds))
    })
}

/// The cloud-init of a Proxy.
pub(super) struct CloudInitText {
    /// The template as it was read.
    pub source: String,
    /// The normalised template with its placeholders filled in. This is what the instance gets.
    pub rendered: String,
    /// The name of the template, if it is a built-in one.
    pub built_in_template: Option<&'static str>,
}

/// Reads the cloud-init of a proxy, unless it gets a built-in template, and fills in its placeholders.
/// Returns `None` if it has neither. While the credentials do not exist yet, the placeholders stay, and no
/// instance is created from that, because [`ProxyAuth::must_be_generated`] is true.
pub(super) async fn read_cloud_init(
    reader: &mut SecretReader<'_>,
    proxy: &Proxy,
    auth: &ProxyAuth,
    built_in: Option<&'static Template>,
) -> Result<Option<CloudInitText>, ProvisioningFailure> {
    let source = if let Some(template) = built_in {
        built_in::check(&proxy.spec).map_err(invalid_cloud_init)?;
        template.text.to_owned()
    } else if let Some(text) = read_template(reader, proxy).await? {
        text
    } else {
        return Ok(None);
    };
    let template = cloud_init::normalise(&source);
    // This is checked before credentials are generated, because an instance whose credentials are
    // of another kind is replaced.
    cloud_init::check_logins(&template, proxy.spec.login_kind()).map_err(invalid_cloud_init)?;
    let rendered = if matches!(auth, ProxyAuth::NotGenerated | ProxyAuth::Unusable(_)) {
        template
    } else {
        let networks = sorted_networks(proxy);
        let values = Values::new(proxy.spec.port, auth.credentials(), &networks);
        cloud_init::render(&template, &values).map_err(invalid_cloud_init)?
    };
    Ok(Some(CloudInitText {
        source,
        rendered,
        built_in_template: built_in.map(|template| template.name),
    }))
}

/// `auth.allowedCIDRs` in the order in which an instance gets them, whatever their order in the spec is.
pub(super) fn sorted_networks(proxy: &Proxy) -> Vec<String> {
    let auth = proxy.spec.auth.iter();
    let mut networks: Vec<_> = auth.flat_map(|auth| auth.allowed_cidrs.clone()).collect();
    networks.sort();
    networks
}

fn invalid_cloud_init(error: impl std::error::Error) -> ProvisioningFailure {
    failure(conditions::REASON_CLOUD_INIT_INVALID, error.to_string())
}

/// Returns the cloud-init with its placeholders, from the spec or from the Secret that the spec names.
async fn read_template(
    reader: &mut SecretReader<'_>,
    proxy: &Proxy,
) -> Result<Option<String>, ProvisioningFailure> {
    let Some(CloudInit { inline, secret_ref }) = &proxy.spec.cloud_init else {
        return Ok(None);
    };
    let Some(reference) = secret_ref else {
        return Ok(inline.clone());
    };
    let key_field = "spec.cloudInit.secretRef.key";
    if let Some(problem) = references::secret_key_problem(key_field, &reference.key) {
        return Err(failure(conditions::REASON_INVALID_REFERENCE, problem));
    }
    let name_field = "spec.cloudInit.secretRef.name";
    let name = &reference.name;
    let Some(secret) = read_secret(reader, proxy, name_field, name).await? else {
        return Err(not_found(format!(
            "Secret {name} of cloudInit does not exist: create it{RESTORE_ADVICE}"
        )));
    };
    secret_permission::check_cloud_init(proxy, &secret)?;
    Ok(Some(proxy_secret::text(&secret, &reference.key)?))
}

/// Follows the advice to create a missing Secret of a managed proxy.
const RESTORE_ADVICE: &str =
    ". If machines were made from it, give it its old content, because any other replaces them";

/// Fails if the operator is to generate a key, but has no way to give it to the instance.
pub(super) fn check_key_delivery(
    proxy: &Proxy,
    provider: &dyn Provider,
) -> Result<(), ProvisioningFailure> {
    let auth = proxy.spec.auth.as_ref();
    let generates_key = auth.is_some_and(|auth| auth.per_lease && auth.generate);
    if generates_key && proxy.spec.cloud_init.is_none() && !provider.runs_proxy_itself() {
        return Err(invalid_cloud_init(TemplateError::CannotCheckLogins));
    }
    Ok(())
}

/// Reads a Secret, or returns `None` if it does not exist. `field` is the field of the Proxy from
/// which the name comes.
async fn read_secret(
    reader: &mut SecretReader<'_>,
    proxy: &Proxy,
    field: &str,
    name: &str,
) -> Result<Option<Arc<Secret>>, ProvisioningFailure> {
    if let Some(problem) = references::secret_name_problem(field, name) {
        return Err(failure(conditions::REASON_INVALID_REFERENCE, problem));
    }
    let secret = reader.get(name).await;
    secret.map_err(|error| access_failure(proxy, name, &error))
}

pub(super) fn api(client: &Client, proxy: &Proxy) -> Api<Secret> {
    Api::namespaced(client.clone(), &proxy.namespace().unwrap_or_default())
}

/// Generates credentials and writes them into a new Secret, or over those that are due for rotation or
/// cannot be used.
///
/// # Errors
/// The API server refused the write.
pub(super) async fn write_generated(
    client: &Client,
    proxy: &Proxy,
    name: &str,
    auth: &ProxyAuth,
    now: Timestamp,
) -> Result<(), kube::Error> {
    let secrets = api(client, proxy);
    let credentials = generate_credentials(proxy.spec.login_kind());
    // If the Secret exists, this is the metadata with which it is patched.
    let metadata_patch = match auth {
        ProxyAuth::RotationDue(_) => Some(json!({})),
        ProxyAuth::Unusable(marks) => Some(json!(marks)),
        ProxyAuth::NoCredentials | ProxyAuth::Credentials(_) | ProxyAuth::NotGenerated => None,
    };
    let written = if let Some(mut metadata) = metadata_patch {
        metadata["annotations"][names::ANNOTATION_ROTATED_AT] = json!(conditions::api_time(now));
        let rotated = json!({"metadata": metadata, "data": data_patch(&credentials)});
        secrets
            .patch(name, &patch_params(), &Patch::Merge(rotated))
            .await
    } else {
        let secret = Secret {
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                ..generated_secret::marks(proxy, &Secret::default())
            },
            data: Some(credentials.to_data()),
            ..Secret::default()
        };
        secrets.create(&post_params(), &secret).await
    };
    match written {
        Ok(_) => Ok(()),
        // The Secret has appeared since it was read. The next reconciliation checks whose it is.
        Err(error) if error.class() == ErrorClass::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Writes the metadata that a Secret of the operator lacks. After a failure the proxy goes on, and
/// its next reconciliation tries again.
pub(super) async fn write_missing_marks(client: &Client, proxy: &Proxy, auth: &ProxyAuth) {
    let Some(SecretCredentials {
        secret,
        missing_marks: Some(marks),
        ..
    }) = auth.in_secret()
    else {
        return;
    };
    let patch = Patch::Merge(json!({"metadata": marks}));
    if let Err(error) = api(client, proxy)
        .patch(&secret.name, &patch_params(), &patch)
        .await
    {
        let error = runtime_kit::chain(&error).to_string();
        tracing::warn!(
            secret = secret.name,
            error,
            "cannot write the metadata of a Secret"
        );
    }
}

/// Generates a random key for the logins of leases, or else a user name and a password.
fn generate_credentials(kind: LoginKind) -> ProxySecret {
    const KEY_LENGTH: usize = 48;
    const USERNAME_LENGTH: usize = 12;
    const PASSWORD_LENGTH: usize = 32;
    let random_text = |alphabet: &[u8], length| -> String {
        let mut rng = rand::rng();
        let characters = (0..length).map(|_| alphabet[rng.random_range(0..alphabet.len())]);
        characters.map(char::from).collect()
    };
    // A user name has only letters, because some proxy servers create a system user of this name.
    let letters = b"abcdefghijkmnpqrstuvwxyz";
    let all = b"abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";
    if kind == LoginKind::PerLease {
        #[expect(clippy::expect_used, reason = "the text is longer than a key must be")]
        let key = SigningKey::new(&random_text(all, KEY_LENGTH)).expect("a long key");
        return ProxySecret::Key(key);
    }
    ProxySecret::Password(Credentials {
        username: random_text(letters, USERNAME_LENGTH),
        password: random_text(all, PASSWORD_LENGTH),
    })
}

/// The data of a merge patch that writes these credentials into a Secret, and removes those of the other kind.
pub(super) fn data_patch(credentials: &ProxySecret) -> serde_json::Value {
    let data = credentials.to_data();
    let entries = ProxySecret::KEYS.map(|key| (key, json!(data.get(key))));
    entries.into_iter().collect()
}

/// The failure for a Secret to which the API server has refused access, or has not answered.
pub(super) fn access_failure(
    proxy: &Proxy,
    name: &str,
    error: &kube::Error,
) -> ProvisioningFailure {
    let namespace = proxy.namespace().unwrap_or_default();
    let (reason, message) = secret_access::describe_error(&namespace, name, error);
    failure(reason, message)
}

fn not_found(message: String) -> ProvisioningFailure {
    failure(conditions::REASON_SECRET_NOT_FOUND, message)
}

/// A failure because of a Secret. Its class is `Transient`, so that the Secret is read again,
/// because no watch reports a changed permission.
fn failure(reason: &'static str, message: String) -> ProvisioningFailure {
    ProvisioningFailure {
        source: Source::Secret,
        class: ErrorClass::Transient,
        reason,
        message,
        retry_after: None,
    }
}

impl From<proxy_secret::Error> for ProvisioningFailure {
    fn from(error: proxy_secret::Error) -> Self {
        not_found(error.to_string())
    }
}

impl From<secret_permission::NotPermitted> for ProvisioningFailure {
    fn from(error: secret_permission::NotPermitted) -> Self {
        Self {
            class: ErrorClass::Forbidden,
            ..failure(
                conditions::REASON_SECRET_REF_NOT_PERMITTED,
                error.to_string(),
            )
        }
    }
}

/// Credentials in this version of the Secret `s`, for tests.
#[cfg(test)]
pub(super) fn secret_credentials(resource_version: &str) -> SecretCredentials {
    SecretCredentials {
        credentials: ProxySecret::Password(Credentials {
            username: "u".into(),
            password: "p".into(),
        }),
        secret: SecretVersion {
            name: "s".into(),
            resource_version: resource_version.into(),
        },
        missing_marks: None,
    }
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy::{Auth, ProxySpec};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
    use kube::Resource;

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn a_forbidden_secret_has_a_reason_of_its_own_and_the_command_that_allows_it() {
        let refused = |code, reason| {
            let status = kube::core::Status::failure("secrets \"s\" is forbidden", reason);
            kube::Error::Api(Box::new(status.with_code(code)))
        };
        let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
        proxy.metadata.namespace = Some("shop".into());
        let failure = access_failure(&proxy, "s", &refused(403, "Forbidden"));
        assert_eq!(failure.reason, "SecretForbidden");
        assert_eq!(
            failure.message,
            "the operator may not use Secret s: secrets \"s\" is forbidden (403); allow it with: \
             kubectl create rolebinding proxy-operator-secrets -n shop \
             --clusterrole=proxy-operator-secrets --serviceaccount=proxy-operator:proxy-operator && \
             kubectl create rolebinding lease-apiserver-secrets -n shop \
             --clusterrole=lease-apiserver-secrets --serviceaccount=proxy-operator:lease-apiserver"
        );
        let failure = access_failure(&proxy, "s", &refused(503, "ServiceUnavailable"));
        assert_eq!(failure.reason, "SecretUnreadable");
    }

    #[test]
    fn only_credentials_that_the_operator_generated_are_rotated() {
        let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
        proxy.metadata.uid = Some("u".into());
        proxy.spec.auth = Some(Auth {
            generate: true,
            rotate_seconds: Some(300),
            ..Auth::default()
        });
        let owner = proxy.controller_owner_ref(&()).unwrap();
        let mut secret = Secret::default();
        secret.metadata.creation_timestamp = Some(Time(at(1_000)));
        let due = |proxy: &Proxy, secret: &Secret, now| is_rotation_due(proxy, secret, at(now));
        assert!(
            !due(&proxy, &secret, 9_999),
            "the operator did not create the Secret"
        );
        secret.metadata.owner_references = Some(vec![owner]);
        // The Secret was created at second 1,000, and is due 300 seconds after that or its last rotation.
        assert!(!due(&proxy, &secret, 1_299));
        assert!(due(&proxy, &secret, 1_300));
        let rotated = (names::ANNOTATION_ROTATED_AT.into(), at(1_300).to_string());
        secret.metadata.annotations = Some([rotated].into());
        assert!(!due(&proxy, &secret, 1_599));
        assert!(due(&proxy, &secret, 1_600));
        proxy.spec.auth.as_mut().unwrap().rotate_seconds = None;
        assert!(!due(&proxy, &secret, 9_999));
    }
}
