//! Decides whom the Secret of `auth.generate` belongs to.
//!
//! The operator *marks* a Secret that it generates with an ownerReference, and with an annotation that has the Proxy's UID.
//! A restore from a backup removes ownerReferences and gives the Proxy another UID. The restored Proxy then takes over the
//! Secret, but overwrites the credentials. Otherwise whoever may create Proxies could get them by imitating a restored Proxy.

use crawl_api::names;
use crawl_api::proxy::Proxy;
use k8s_openapi::api::core::v1::Secret;
use kube::api::ObjectMeta;
use kube::{Resource, ResourceExt};

use super::secret_permission::is_controlled_by;

/// Where the credentials in a Secret come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// They were generated for this Proxy.
    Own,
    /// They were generated for this Proxy, but the Secret lacks its ownerReference or the
    /// annotation with the Proxy's UID.
    OwnUnmarked,
    /// They were generated for an earlier Proxy of this name, and have to be overwritten.
    Predecessor,
    /// Somebody else manages the Secret.
    Foreign,
}

/// Finds out where the credentials in a Secret come from. `secret` is the one that
/// [`Proxy::credentials_secret`] names.
pub(super) fn origin(proxy: &Proxy, secret: &Secret) -> Origin {
    let auth = proxy.spec.auth.as_ref();
    let generates =
        proxy.is_managed() && auth.is_some_and(|auth| auth.generate && auth.secret_ref.is_none());
    if !generates {
        return Origin::Foreign;
    }
    let is_controller = is_controlled_by(proxy, secret);
    let annotations = secret.annotations();
    let has_other_use = !secret.owner_references().is_empty()
        || annotations.contains_key(names::ANNOTATION_ALLOWED_HOSTS);
    if has_other_use && !is_controller {
        return Origin::Foreign;
    }
    match annotations.get(names::ANNOTATION_GENERATED_FOR) {
        // This Proxy may even own the Secret, if a restore has overwritten the one that it had.
        Some(uid) if Some(uid) != proxy.metadata.uid.as_ref() => Origin::Predecessor,
        Some(_) if is_controller => Origin::Own,
        None if !is_controller => Origin::Foreign,
        // The Secret has only one of its two marks.
        Some(_) | None => Origin::OwnUnmarked,
    }
}

/// The metadata that gives a Secret to the Proxy. As a merge patch, it applies only to this version of the Secret.
pub(super) fn marks(proxy: &Proxy, secret: &Secret) -> ObjectMeta {
    let annotation = (
        names::ANNOTATION_GENERATED_FOR.to_owned(),
        proxy.uid().unwrap_or_default(),
    );
    let missing_owner = if is_controlled_by(proxy, secret) {
        None
    } else {
        proxy.controller_owner_ref(&())
    };
    ObjectMeta {
        resource_version: secret.resource_version(),
        annotations: Some([annotation].into()),
        owner_references: missing_owner.map(|owner| vec![owner]),
        ..ObjectMeta::default()
    }
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy::{ProxySpec, SecretRef};

    use super::*;

    fn proxy(uid: &str) -> Proxy {
        let mut proxy = Proxy::new("p", ProxySpec::managed("local"));
        proxy.metadata.uid = Some(uid.into());
        proxy.spec.auth.get_or_insert_default().generate = true;
        proxy
    }

    /// A Secret with these UIDs in its annotation and in its ownerReference.
    fn secret(generated_for: Option<&str>, owner: Option<&str>) -> Secret {
        let marks = |uid| marks(&proxy(uid), &Secret::default());
        let mut secret = Secret::default();
        secret.metadata.annotations = generated_for.and_then(|uid| marks(uid).annotations);
        secret.metadata.owner_references = owner.and_then(|uid| marks(uid).owner_references);
        secret
    }

    #[test]
    fn credentials_are_only_those_of_the_proxy_whose_uid_the_secret_names() {
        // The Proxy has the UID `new`, and an earlier Proxy of its name had `old`.
        for (generated_for, owner, wanted) in [
            (Some("new"), Some("new"), Origin::Own),
            (Some("new"), None, Origin::OwnUnmarked),
            (None, Some("new"), Origin::OwnUnmarked),
            (Some("old"), None, Origin::Predecessor),
            (Some("old"), Some("new"), Origin::Predecessor),
            (Some("old"), Some("old"), Origin::Foreign),
            (Some("new"), Some("old"), Origin::Foreign),
            (None, Some("old"), Origin::Foreign),
            (None, None, Origin::Foreign),
        ] {
            let found = origin(&proxy("new"), &secret(generated_for, owner));
            assert_eq!(found, wanted, "{generated_for:?} {owner:?}");
        }
    }

    #[test]
    fn a_secret_is_not_taken_over_through_secret_ref_or_if_it_names_allowed_hosts() {
        let mut restored = secret(Some("old"), None);
        let mut referring = proxy("new");
        referring.spec.auth.get_or_insert_default().secret_ref =
            Some(SecretRef { name: "s".into() });
        assert_eq!(origin(&referring, &restored), Origin::Foreign);
        restored
            .annotations_mut()
            .insert(names::ANNOTATION_ALLOWED_HOSTS.into(), "*".into());
        assert_eq!(origin(&proxy("new"), &restored), Origin::Foreign);
    }
}
