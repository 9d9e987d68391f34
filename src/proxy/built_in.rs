//! The *built-in templates*, which make a squid of an instance that has no `cloudInit` and the
//! default image of its cloud. This module chooses the template and the login. It does no I/O.
//!
//! The text of such a template is in no hash, so a new operator replaces no instance.
//! `status.builtInTemplate` records which text an instance has.

use std::borrow::Cow;

use crawl_api::endpoint::Scheme;
use crawl_api::names;
use crawl_api::proxy::{Auth, BuiltInTemplate, Proxy, ProxySpec};
use kube::ResourceExt;
use providers::Provider;

use crate::spec_hash;

/// The most leases of a proxy with a login for each. The CRD has the same limit for `auth.perLease`.
const MAX_LEASES_WITH_OWN_LOGIN: i32 = 1000;

/// A built-in template.
#[derive(Debug)]
pub(super) struct Template {
    /// The name of its file in `config/cloud-init`. It is hashed, so it must never change.
    pub name: &'static str,
    pub text: &'static str,
    /// The text of release 0.8.0, which owners had to copy into a Secret. It is never sent to a
    /// cloud, and only identifies the instances that were made from it.
    pub text_of_0_8_0: &'static str,
}

static PER_LEASE: Template = Template {
    name: "squid-per-lease",
    text: include_str!("../../config/cloud-init/squid-per-lease.yaml"),
    text_of_0_8_0: include_str!("built_in/0.8.0/squid-per-lease.yaml"),
};

static ONE_PASSWORD: Template = Template {
    name: "squid",
    text: include_str!("../../config/cloud-init/squid.yaml"),
    text_of_0_8_0: include_str!("built_in/0.8.0/squid.yaml"),
};

static ALLOWLIST: Template = Template {
    name: "squid-allowlist",
    text: include_str!("../../config/cloud-init/squid-allowlist.yaml"),
    text_of_0_8_0: include_str!("built_in/0.8.0/squid-allowlist.yaml"),
};

/// Why a spec cannot have a built-in template.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsuitable {
    #[error(
        "without cloudInit the instance runs squid, which has the scheme http: remove scheme, or \
         set a cloudInit that installs another proxy server"
    )]
    Scheme,
    #[error(
        "without auth each lease has its own login, so maxLeases must be at most \
         {MAX_LEASES_WITH_OWN_LOGIN}: lower it, or set auth.generate for one password"
    )]
    TooManyLeases,
    #[error(
        "auth has no credentials and auth.allowedCIDRs is the whole Internet, so everybody could \
         use the proxy: remove auth, or name the networks of the crawlers and of the operator"
    )]
    Open,
}

impl Template {
    pub(super) fn named(name: &str) -> Option<&'static Self> {
        [&PER_LEASE, &ONE_PASSWORD, &ALLOWLIST]
            .into_iter()
            .find(|template| template.name == name)
    }

    /// The entry of the status for an instance that has this version of the template.
    pub(super) fn record(&self, version: Option<String>) -> BuiltInTemplate {
        BuiltInTemplate {
            name: self.name.into(),
            outdated: version != Some(version_of(self.text)),
            version,
        }
    }
}

/// The version of a template with this text.
pub(super) fn version_of(text: &str) -> String {
    spec_hash::digest(text.as_bytes())[..8].to_owned()
}

/// The built-in template that the present instance has, according to the status.
pub(super) fn recorded(proxy: &Proxy) -> Option<&BuiltInTemplate> {
    proxy.status.as_ref()?.built_in_template.as_ref()
}

/// Chooses the template for a Proxy, or returns `None` if it gets no built-in one.
///
/// An existing instance keeps the choice that was made at its create, because neither a new
/// operator nor another image in the providers file may replace it.
pub(super) fn choose(proxy: &Proxy, provider: Option<&dyn Provider>) -> Option<&'static Template> {
    let spec = &proxy.spec;
    if !spec.is_managed() || spec.cloud_init.is_some() {
        return None;
    }
    let placement = spec.placement.clone().unwrap_or_default();
    let has_default_image = provider.is_some_and(|it| it.has_default_image(&placement));
    let gets_template = if recorded(proxy).is_some() {
        has_default_image || placement.image.is_none()
    } else {
        has_default_image && !keeps_bare_instance(proxy)
    };
    gets_template.then(|| match &spec.auth {
        Some(auth) if has_credentials(auth) && !auth.per_lease => &ONE_PASSWORD,
        Some(auth) if has_only_networks(auth) => &ALLOWLIST,
        Some(_) | None => &PER_LEASE,
    })
}

/// Whether the Proxy has an instance that may have been created for this spec without any cloud-init.
fn keeps_bare_instance(proxy: &Proxy) -> bool {
    let stored = proxy.annotations().get(names::ANNOTATION_SPEC_HASH);
    proxy.has_instance() && stored.is_none_or(|hash| spec_hash::may_be_bare(hash, &proxy.spec))
}

fn has_credentials(auth: &Auth) -> bool {
    auth.generate || auth.secret_ref.is_some()
}

fn has_only_networks(auth: &Auth) -> bool {
    !has_credentials(auth) && !auth.allowed_cidrs.is_empty()
}

/// The Proxy as a built-in template sees it: if `auth` asks for nothing, it asks for a generated
/// key and a login for each lease. The result is never written to the API server.
pub(super) fn with_default_login(proxy: &Proxy) -> Cow<'_, Proxy> {
    let auth = proxy.spec.auth.as_ref();
    if auth.is_some_and(|auth| has_credentials(auth) || has_only_networks(auth)) {
        return Cow::Borrowed(proxy);
    }
    let mut completed = proxy.clone();
    completed.spec.auth = Some(Auth {
        generate: true,
        per_lease: true,
        ..Auth::default()
    });
    Cow::Owned(completed)
}

/// Checks that a built-in template can serve this spec, which already has its default login.
pub(super) fn check(spec: &ProxySpec) -> Result<(), Unsuitable> {
    let auth = spec.auth.clone().unwrap_or_default();
    if spec.instance_scheme() != Scheme::Http {
        Err(Unsuitable::Scheme)
    } else if auth.per_lease && spec.max_leases > MAX_LEASES_WITH_OWN_LOGIN {
        Err(Unsuitable::TooManyLeases)
    } else if !has_credentials(&auth) && !auth.limits_networks() {
        Err(Unsuitable::Open)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::cloud_init::normalise;

    #[test]
    fn the_texts_are_normalised_so_that_a_copy_in_a_secret_has_the_same_version() {
        for template in [&PER_LEASE, &ONE_PASSWORD, &ALLOWLIST] {
            assert_eq!(normalise(template.text), template.text);
            assert_eq!(normalise(template.text_of_0_8_0), template.text_of_0_8_0);
        }
    }

    #[test]
    fn the_earlier_text_is_the_one_that_was_released() {
        let released = include_str!("../../tests/released/0.8.0/squid-per-lease.yaml");
        assert_eq!(PER_LEASE.text_of_0_8_0, released);
    }
}
