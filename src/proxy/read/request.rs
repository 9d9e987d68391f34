//! Finds out which instance a Proxy asks for: reads its credentials and its cloud-init, and builds
//! the create request from them. That request is also compared with the one of an existing instance.

use std::borrow::Cow;

use crawl_api::proxy::{ManagedFields, Proxy, ProxySpec};
use crawl_api::{names, proxy_credentials};
use jiff::Timestamp;
use kube::ResourceExt;
use providers::{InstanceRequest, Provider};

use crate::proxy::built_in::{self, Template};
use crate::proxy::context::Context;
use crate::proxy::equivalent_hash::{self, EquivalentHash};
use crate::proxy::failure::ProvisioningFailure;
use crate::proxy::instance_credentials::InstanceCredentials;
use crate::proxy::naming::{identity_tags, instance_name, tag_value};
use crate::proxy::object;
use crate::proxy::secret_reader::SecretReader;
use crate::proxy::secrets::{self, CloudInitText, ProxyAuth};
use crate::spec_hash;

/// What the Secrets of a Proxy contain, as far as they could be read.
pub(super) struct Secrets {
    pub(super) auth: ProxyAuth,
    pub(super) cloud_init: Option<CloudInitText>,
    /// Why one of the Secrets cannot be used.
    pub(super) failure: Option<ProvisioningFailure>,
}

/// Reads the credentials, and then the cloud-init.
///
/// # Errors
/// A Secret cannot be used, and the Proxy has no instance. An existing instance stays in use without its Secrets.
pub(super) async fn read_secrets(
    ctx: &Context,
    proxy: &Proxy,
    reader: &mut SecretReader<'_>,
    now: Timestamp,
) -> Result<Secrets, ProvisioningFailure> {
    let provider = ctx.provider_of(proxy).map(|it| -> &dyn Provider { it });
    let template = built_in::choose(proxy, provider);
    let proxy = match template {
        Some(_) => built_in::with_default_login(proxy),
        None => Cow::Borrowed(proxy),
    };
    let (auth, failure) = match read_auth(reader, &proxy, now).await {
        Ok(auth) => {
            let rendered = read_cloud_init(provider, &proxy, reader, &auth, template).await;
            match rendered {
                Ok(cloud_init) => {
                    return Ok(Secrets {
                        auth,
                        cloud_init,
                        failure: None,
                    });
                },
                Err(failure) => (auth, failure),
            }
        },
        Err(failure) => (ProxyAuth::NoCredentials, failure),
    };
    let has_instance = proxy.is_managed() && proxy.has_instance();
    if !has_instance {
        return Err(failure);
    }
    Ok(Secrets {
        auth,
        cloud_init: None,
        failure: Some(failure),
    })
}

/// Whether a Proxy belongs to a pool and has an instance. Such a Proxy compares its instance with
/// its Secrets even while it is paused or its provider fails, because its pool must know whether it
/// is outdated.
pub(super) fn is_member_with_instance(proxy: &Proxy) -> bool {
    proxy.pool().is_some() && proxy.has_instance()
}

/// Reads the credentials that the spec asks for. A Proxy that is being deleted needs none.
async fn read_auth(
    reader: &mut SecretReader<'_>,
    proxy: &Proxy,
    now: Timestamp,
) -> Result<ProxyAuth, ProvisioningFailure> {
    if object::is_deleting(proxy) {
        return Ok(ProxyAuth::NoCredentials);
    }
    secrets::read_auth(reader, proxy, now).await
}

/// Reads the cloud-init and fills in its placeholders. Returns `None` if the instance gets none, or
/// if no instance may be created.
async fn read_cloud_init(
    provider: Option<&dyn Provider>,
    proxy: &Proxy,
    reader: &mut SecretReader<'_>,
    auth: &ProxyAuth,
    template: Option<&'static Template>,
) -> Result<Option<CloudInitText>, ProvisioningFailure> {
    let Some(provider) = provider else {
        return Ok(None);
    };
    if object::is_deleting(proxy) || (proxy.spec.paused && !is_member_with_instance(proxy)) {
        return Ok(None);
    }
    if template.is_none() {
        secrets::check_key_delivery(proxy, provider)?;
    }
    secrets::read_cloud_init(reader, proxy, auth, template).await
}

/// Builds the create request that the spec asks for, or `None` for an external Proxy. The second
/// value says whether the stored hash is another one for the same instance.
pub(super) fn build_request(
    ctx: &Context,
    proxy: &Proxy,
    cloud_init: Option<CloudInitText>,
    auth: &ProxyAuth,
) -> Option<(InstanceRequest, Option<EquivalentHash>)> {
    // Without `..`, so that a new field cannot be forgotten here.
    let ManagedFields {
        placement,
        port,
        cloud_init: _, // the parameter has it with its values
        auth: _,       // the parameter has the credentials, and the networks are sorted below
    } = proxy.spec.instance_fields().managed?;
    let mut tags = identity_tags(&ctx.settings.cluster_id, proxy);
    let namespace = proxy.namespace().unwrap_or_default();
    tags.insert(names::TAG_NAMESPACE.into(), tag_value(&namespace));
    tags.insert(names::TAG_NAME.into(), tag_value(&proxy.name_any()));
    let built_in_template = cloud_init.as_ref().and_then(|it| it.built_in_template);
    let (source, rendered) = cloud_init.map(|it| (it.source, it.rendered)).unzip();
    let mut request = InstanceRequest {
        name: instance_name(&ctx.settings.name_prefix, &proxy.uid().unwrap_or_default()),
        placement,
        cloud_init: rendered,
        port,
        auth: auth.credentials().cloned(),
        allowed_cidrs: secrets::sorted_networks(proxy),
        built_in_template,
        tags,
    };
    let hash = spec_hash::to_tag(&spec_hash::of_request(&request));
    request.tags.insert(names::TAG_SPEC_HASH.into(), hash);
    let equivalent = equivalent_hash::recognise(proxy, &request, source.as_deref());
    Some((request, equivalent))
}

/// Whether a member would keep its machine and the credentials of that machine if its spec were
/// `edited`. It reads the Secrets afresh, and writes nothing.
///
/// # Errors
/// A Secret or the cloud-init of `edited` cannot be used.
pub(crate) async fn keeps_machine(
    ctx: &Context,
    member: &Proxy,
    edited: &ProxySpec,
) -> Result<bool, ProvisioningFailure> {
    let has_same_provider = edited.provider == member.spec.provider;
    if !has_same_provider || ctx.provider_of(member).is_none() {
        return Ok(false);
    }
    let mut proxy = member.clone();
    proxy.spec = edited.clone();
    // The cloud-init of a paused Proxy without an instance would not be read.
    proxy.spec.paused = false;
    let mut reader = SecretReader::without_cache(ctx, &proxy);
    let Secrets {
        auth,
        cloud_init,
        failure,
    } = read_secrets(ctx, &proxy, &mut reader, ctx.clock.now()).await?;
    if let Some(failure) = failure {
        return Err(failure);
    }
    if matches!(auth, ProxyAuth::NotGenerated | ProxyAuth::Unusable(_)) {
        return Ok(false);
    }
    let Some((request, equivalent)) = build_request(ctx, &proxy, cloud_init, &auth) else {
        return Ok(false);
    };
    let stored = member.annotations().get(names::ANNOTATION_SPEC_HASH);
    if equivalent.is_none() && stored != Some(&spec_hash::of_request(&request)) {
        return Ok(false);
    }
    has_credentials(&mut reader, member, &auth).await
}

/// Whether the machine of a member has these credentials, if they come from another Secret than
/// before. The hash does not show that unless the cloud-init contains them.
async fn has_credentials(
    reader: &mut SecretReader<'_>,
    member: &Proxy,
    auth: &ProxyAuth,
) -> Result<bool, ProvisioningFailure> {
    let status = member.status.as_ref();
    let before = status.and_then(|status| status.credentials_secret.as_ref());
    if before.map(|it| &it.name) == auth.secret().map(|it| &it.name) {
        return Ok(true);
    }
    let name = proxy_credentials::copy_name(&member.name_any());
    let copy = reader.get(&name).await;
    let copy = copy.map_err(|error| secrets::access_failure(member, &name, &error))?;
    let kept = copy.and_then(|copy| InstanceCredentials::from_copy(member, &copy));
    Ok(kept.is_some_and(|kept| Some(&kept.credentials) == auth.credentials()))
}
