//! Finds the credentials that the instance of a Proxy accepts, and keeps a copy of them in a Secret that the Proxy owns.
//!
//! An instance keeps its credentials when their Secret changes. Without the copy, neither probes nor leases could use it
//! after a restart. `status.credentialsSecret` still names the original, so lease-apiserver needs the copy only after a
//! change, and a proxy works without one.
//!
//! A deletion in the foreground removes a Proxy's Secrets while it still drains, so the operator restores the copy from
//! memory. A finalizer on the Secret would block the deletion of its namespace, which takes away the operator's permission to
//! remove it.

use controller_kit::{patch_params, post_params};
use crawl_api::names;
use crawl_api::proxy::{Proxy, SecretVersion};
use crawl_api::proxy_credentials;
use crawl_api::proxy_secret::ProxySecret;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ObjectMeta, Patch};
use kube::{Resource, ResourceExt};

use super::context::Context;
use super::observed::Observed;
use super::secret_permission::is_controlled_by;
use super::{instance, object, secrets};
use crate::spec_hash;

/// The credentials that an instance was created with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InstanceCredentials {
    pub credentials: ProxySecret,
    /// The last version of their Secret that is known to have them.
    pub secret: SecretVersion,
    /// The hash of the instance's create request. It shows to which of the Proxy's successive instances the credentials belong.
    pub request_hash: String,
}

impl InstanceCredentials {
    /// The credentials of an instance that is created now.
    pub(super) fn of_request(observed: &Observed) -> Option<Self> {
        let request_hash = spec_hash::of_request(observed.request.as_ref()?);
        Self::in_secret(observed, request_hash)
    }

    /// The credentials that the original Secret has now.
    fn in_secret(observed: &Observed, request_hash: String) -> Option<Self> {
        Some(Self {
            credentials: observed.auth.credentials()?.clone(),
            secret: observed.auth.secret()?.clone(),
            request_hash,
        })
    }

    /// Reads the credentials from their copy. Returns `None` unless the copy was made for this Proxy.
    pub(super) fn from_copy(proxy: &Proxy, copy: &Secret) -> Option<Self> {
        Some(Self {
            secret: proxy_credentials::original_of(copy, &proxy.uid()?)?,
            request_hash: copy.annotations().get(names::ANNOTATION_SPEC_HASH)?.clone(),
            credentials: ProxySecret::read_any(copy)?,
        })
    }

    fn build_copy(&self, proxy: &Proxy) -> Secret {
        let original = proxy_credentials::copy_annotation(&self.secret);
        let annotations = [
            (names::ANNOTATION_COPY_OF.into(), original),
            (
                names::ANNOTATION_SPEC_HASH.into(),
                self.request_hash.clone(),
            ),
        ];
        Secret {
            metadata: ObjectMeta {
                name: Some(proxy_credentials::copy_name(&proxy.name_any())),
                annotations: Some(annotations.into()),
                owner_references: proxy.controller_owner_ref(&()).map(|owner| vec![owner]),
                ..ObjectMeta::default()
            },
            data: Some(self.credentials.to_data()),
            ..Secret::default()
        }
    }
}

/// Finds the credentials that the instance accepts, in their Secret, in memory or in their copy.
/// Returns `None` if there is no instance, if it needs no credentials, or if they are unknown.
pub(super) async fn read(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
) -> Option<InstanceCredentials> {
    let has_instance = object::provider_id(proxy).is_some();
    if !has_instance {
        return None;
    }
    if instance::has_hash_of_request(proxy, observed) {
        return InstanceCredentials::of_request(observed);
    }
    // The instance may be outdated, so the original Secret may have other credentials by now.
    let shown = proxy.status.as_ref()?.credentials_secret.as_ref()?;
    let hash = proxy.annotations().get(names::ANNOTATION_SPEC_HASH)?;
    let kept = match read_kept(ctx, proxy, hash).await {
        Ok(kept) => kept,
        Err(error) => {
            let secret = proxy_credentials::copy_name(&proxy.name_any());
            let error = runtime_kit::chain(&error).to_string();
            tracing::debug!(secret, error, "cannot read the copy of credentials");
            return None;
        },
    };
    let current = InstanceCredentials::in_secret(observed, hash.clone());
    choose(kept, current, shown)
}

/// Finds the credentials of the instance whose create request has this hash, in memory or else in their copy.
async fn read_kept(
    ctx: &Context,
    proxy: &Proxy,
    request_hash: &str,
) -> Result<Option<InstanceCredentials>, kube::Error> {
    if let Some(remembered) = ctx.in_memory.credentials(proxy)
        && remembered.credentials.request_hash == request_hash
    {
        return Ok(Some(remembered.credentials));
    }
    let name = proxy_credentials::copy_name(&proxy.name_any());
    let Some(copy) = secrets::api(&ctx.client, proxy).get_opt(&name).await? else {
        return Ok(None);
    };
    let copied = InstanceCredentials::from_copy(proxy, &copy);
    Ok(copied.filter(|copied| copied.request_hash == request_hash))
}

/// Chooses the credentials of an outdated instance. `kept` comes from memory or from the copy,
/// `current` has the present content of the Secret, and `shown` is `status.credentialsSecret`.
fn choose(
    kept: Option<InstanceCredentials>,
    current: Option<InstanceCredentials>,
    shown: &SecretVersion,
) -> Option<InstanceCredentials> {
    let Some(current) = current else {
        return kept;
    };
    let is_secret_unchanged = match &kept {
        Some(kept) => kept.credentials == current.credentials,
        None => current.secret == *shown,
    };
    if is_secret_unchanged {
        Some(current)
    } else {
        kept
    }
}

/// Why the copy was not written.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("a Secret of this name exists and has another use: give that Secret another name")]
    NameTaken,
    #[error(transparent)]
    Api(#[from] kube::Error),
}

/// Remembers the credentials, and writes their copy unless it is up to date. After a failure the proxy goes on, and its
/// next reconciliation tries again.
pub(super) async fn keep(
    ctx: &Context,
    proxy: &Proxy,
    observed: &Observed,
    credentials: InstanceCredentials,
) {
    let earlier_attempt = ctx
        .in_memory
        .credentials(proxy)
        .filter(|kept| kept.credentials == credentials);
    let was_copied = earlier_attempt.as_ref().is_some_and(|kept| kept.is_copied);
    let has_failed_before = earlier_attempt.is_some_and(|kept| !kept.is_copied);
    // While the original Secret still has these credentials, nobody reads the copy, so it is not checked again.
    if was_copied && observed.auth.secret() == Some(&credentials.secret) {
        return;
    }
    let written = write_copy(ctx, proxy, &credentials).await;
    ctx.in_memory
        .record_credentials(proxy, credentials, written.is_ok());
    if let Err(error) = written
        && !has_failed_before
    {
        tracing::warn!(
            secret = proxy_credentials::copy_name(&proxy.name_any()),
            error = runtime_kit::chain(&error).to_string(),
            "cannot copy the credentials of an instance, so a restart after a change of their Secret would lose them"
        );
    }
}

async fn write_copy(
    ctx: &Context,
    proxy: &Proxy,
    credentials: &InstanceCredentials,
) -> Result<(), CopyError> {
    let api = secrets::api(&ctx.client, proxy);
    let mut copy = credentials.build_copy(proxy);
    let name = copy.name_any();
    let Some(existing) = api.get_opt(&name).await? else {
        api.create(&post_params(), &copy).await?;
        return Ok(());
    };
    if InstanceCredentials::from_copy(proxy, &existing).as_ref() == Some(credentials) {
        return Ok(());
    }
    if credentials.secret.name == name || !may_overwrite(proxy, &existing) {
        return Err(CopyError::NameTaken);
    }
    copy.metadata.resource_version = existing.resource_version();
    let data = secrets::data_patch(&credentials.credentials);
    let patch = serde_json::json!({"metadata": copy.metadata, "data": data});
    api.patch(&name, &patch_params(), &Patch::Merge(patch))
        .await?;
    Ok(())
}

/// Whether the operator may overwrite the Secret that has the name of the copy. It must be a copy or belong to this
/// Proxy. It must also lack the annotation with allowed hosts, with which a user lets other proxies use a Secret.
fn may_overwrite(proxy: &Proxy, existing: &Secret) -> bool {
    let annotations = existing.annotations();
    (annotations.contains_key(names::ANNOTATION_COPY_OF) || is_controlled_by(proxy, existing))
        && !annotations.contains_key(names::ANNOTATION_ALLOWED_HOSTS)
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy::ProxySpec;
    use crawl_api::proxy_credentials::Credentials;

    use super::*;

    fn proxy(uid: &str) -> Proxy {
        let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
        proxy.metadata.uid = Some(uid.into());
        proxy
    }

    fn login(password: &str, version: &str) -> InstanceCredentials {
        InstanceCredentials {
            credentials: ProxySecret::Password(Credentials {
                username: "me".into(),
                password: password.into(),
            }),
            secret: SecretVersion {
                name: "shared".into(),
                resource_version: version.into(),
            },
            request_hash: "v1:a".into(),
        }
    }

    #[test]
    fn an_outdated_instance_keeps_the_credentials_that_it_was_created_with() {
        let old = || Some(login("old", "1"));
        let chosen = |kept, current| choose(kept, current, &login("old", "1").secret);
        assert_eq!(chosen(old(), Some(login("new", "2"))), old());
        assert_eq!(chosen(old(), None), old(), "the Secret cannot be used");
        let relabelled = || Some(login("old", "2"));
        assert_eq!(chosen(old(), relabelled()), relabelled());
    }

    #[test]
    fn without_a_copy_only_the_version_in_the_status_has_the_credentials() {
        let old = login("old", "1");
        let chosen = |current| choose(None, Some(current), &old.secret);
        assert_eq!(chosen(old.clone()), Some(old.clone()));
        assert_eq!(chosen(login("new", "2")), None);
    }

    #[test]
    fn a_proxy_overwrites_the_copy_of_its_predecessor_but_never_reads_it() {
        let earlier = proxy("earlier");
        let later = proxy("later");
        let copy = login("old", "1").build_copy(&earlier);
        let read = |proxy| InstanceCredentials::from_copy(proxy, &copy);
        assert_eq!(read(&earlier), Some(login("old", "1")));
        assert_eq!(read(&later), None);
        assert!(!proxy_credentials::allows_endpoint(&copy, "later", None));
        assert!(may_overwrite(&later, &copy));
    }

    #[test]
    fn a_secret_with_another_use_is_not_overwritten() {
        let proxy = proxy("uid");
        assert!(!may_overwrite(&proxy, &Secret::default()));
        let mut opened = login("old", "1").build_copy(&proxy);
        let annotations = opened.annotations_mut();
        annotations.insert(names::ANNOTATION_ALLOWED_HOSTS.into(), "*".into());
        assert!(!may_overwrite(&proxy, &opened));
    }
}
