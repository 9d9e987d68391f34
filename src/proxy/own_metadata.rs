//! Writes the operator's own metadata of a Proxy, and restores it after somebody has replaced the
//! object with a PUT. That metadata is the finalizer, and the hash of the request with which the
//! instance was created.
//!
//! Without the finalizer, a deletion would neither drain the proxy nor respect its
//! `deletionPolicy`. Without the hash, nobody would know whether its instance is outdated. So
//! restoring them comes before everything else, and also happens while the Proxy is paused.

use controller_kit::patch_params;
use crawl_api::names;
use crawl_api::proxy::Proxy;
use kube::api::Patch;
use kube::{Api, ResourceExt};
use providers::Provider;
use serde_json::{Value, json};

use super::context::Context;
use super::failure::Error;
use super::{instance, object};
use crate::instance_facts;

/// Whether this Proxy has an instance that its deletion would leave behind.
pub(crate) fn has_lost_finalizer(proxy: &Proxy) -> bool {
    proxy.has_instance() && !object::is_deleting(proxy) && !instance_facts::has_finalizer(proxy)
}

/// Restores a lost finalizer, or else a lost hash, and returns whether it has written anything. The
/// finalizer has a write of its own, because it must not wait for the provider.
pub(super) async fn restore(ctx: &Context, proxy: &Proxy) -> Result<bool, Error> {
    let metadata = if has_lost_finalizer(proxy) {
        let annotations = json!({names::ANNOTATION_ORIGINAL_UID: proxy.uid()});
        json!({"finalizers": finalizers_with_ours(proxy), "annotations": annotations})
    } else if let Some(hash) = read_lost_hash(ctx, proxy).await {
        json!({"annotations": {names::ANNOTATION_SPEC_HASH: hash}})
    } else {
        return Ok(false);
    };
    write(ctx, proxy, proxy.resource_version(), metadata).await?;
    Ok(true)
}

/// Reads the hash from the status or else from the tags of the instance, if the Proxy lacks it.
/// After a failed call, a later reconciliation tries again.
async fn read_lost_hash(ctx: &Context, proxy: &Proxy) -> Option<String> {
    let id = object::provider_id(proxy)?;
    let has_hash = proxy
        .annotations()
        .contains_key(names::ANNOTATION_SPEC_HASH);
    if has_hash || object::is_deleting(proxy) {
        return None;
    }
    if let Some(hash) = &proxy.status.as_ref()?.spec_hash {
        return Some(hash.clone());
    }
    let backs_off = ctx.in_memory.backoff(proxy, ctx.clock.elapsed()).is_some();
    if backs_off {
        return None;
    }
    let found = ctx.provider_of(proxy)?.get(id).await.ok()?;
    instance::tagged_hash(&found?)
}

pub(super) fn finalizers_with_ours(proxy: &Proxy) -> Vec<String> {
    let mut finalizers = proxy.finalizers().to_vec();
    finalizers.push(names::FINALIZER_INSTANCE.into());
    finalizers
}

/// Merges `metadata` into the Proxy if that still has this `resourceVersion`, and returns the new version.
pub(super) async fn write(
    ctx: &Context,
    proxy: &Proxy,
    version: Option<String>,
    mut metadata: Value,
) -> Result<Option<String>, Error> {
    if let Some(version) = version {
        metadata["resourceVersion"] = json!(version);
    }
    let patch = Patch::Merge(json!({"metadata": metadata}));
    let proxies: Api<Proxy> =
        Api::namespaced(ctx.client.clone(), &proxy.namespace().unwrap_or_default());
    let patched = proxies
        .patch_metadata(&proxy.name_any(), &patch_params(), &patch)
        .await;
    let new_version = patched.map_err(Error::Write)?.metadata.resource_version;
    ctx.states.record_write(proxy, new_version.as_deref());
    Ok(new_version)
}
