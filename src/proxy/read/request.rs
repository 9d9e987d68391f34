//! Finds out which instance a Proxy asks for: reads its credentials and its cloud-init, and builds
//! the create request from them. That request is also compared with the one of an existing instance.

use crawl_api::names;
use crawl_api::proxy::{ManagedFields, Proxy};
use jiff::Timestamp;
use kube::ResourceExt;
use providers::InstanceRequest;

use crate::proxy::context::Context;
use crate::proxy::failure::ProvisioningFailure;
use crate::proxy::naming::{identity_tags, instance_name, tag_value};
use crate::proxy::object;
use crate::proxy::secret_reader::SecretReader;
use crate::proxy::secrets::{self, ProxyAuth};
use crate::spec_hash;

/// What the Secrets of a Proxy contain, as far as they could be read.
pub(super) struct Secrets {
    pub(super) auth: ProxyAuth,
    /// The cloud-init with its placeholders filled in.
    pub(super) cloud_init: Option<String>,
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
    let (auth, failure) = match read_auth(reader, proxy, now).await {
        Ok(auth) => {
            let rendered = read_cloud_init(ctx, proxy, reader, &auth).await;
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

/// Reads the cloud-init and fills in its placeholders. Returns `None` if the spec has none, or if
/// no instance may be created.
async fn read_cloud_init(
    ctx: &Context,
    proxy: &Proxy,
    reader: &mut SecretReader<'_>,
    auth: &ProxyAuth,
) -> Result<Option<String>, ProvisioningFailure> {
    let Some(provider) = ctx.provider_of(proxy) else {
        return Ok(None);
    };
    if object::is_deleting(proxy) || (proxy.spec.paused && !is_member_with_instance(proxy)) {
        return Ok(None);
    }
    secrets::check_key_delivery(proxy, provider)?;
    secrets::read_cloud_init(reader, proxy, auth).await
}

/// Builds the create request that the spec asks for, or `None` for an external Proxy.
pub(super) fn build_request(
    ctx: &Context,
    proxy: &Proxy,
    cloud_init: Option<String>,
    auth: &ProxyAuth,
) -> Option<InstanceRequest> {
    // Without `..`, so that a new field cannot be forgotten here.
    let ManagedFields {
        placement,
        port,
        cloud_init: _, // the parameter has it with its values
        auth: _,       // the parameter has the credentials
    } = proxy.spec.instance_fields().managed?;
    let mut tags = identity_tags(&ctx.settings.cluster_id, proxy);
    let namespace = proxy.namespace().unwrap_or_default();
    tags.insert(names::TAG_NAMESPACE.into(), tag_value(&namespace));
    tags.insert(names::TAG_NAME.into(), tag_value(&proxy.name_any()));
    let mut request = InstanceRequest {
        name: instance_name(&ctx.settings.name_prefix, &proxy.uid().unwrap_or_default()),
        placement,
        cloud_init,
        port,
        auth: auth.credentials().cloned(),
        tags,
    };
    let hash = spec_hash::to_tag(&spec_hash::of_request(&request));
    request.tags.insert(names::TAG_SPEC_HASH.into(), hash);
    Some(request)
}
