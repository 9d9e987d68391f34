//! Gives a Proxy its finalizer back after `kubectl replace` or another PUT has removed it.
//!
//! Without the finalizer, a deletion would neither drain the proxy nor respect its `deletionPolicy`. So this comes before
//! everything else, and also happens while the Proxy is paused or its provider is down. The hashes come back by themselves,
//! from the tags of the instance.

use crawl_api::names;
use crawl_api::proxy::Proxy;
use kube::api::Patch;
use kube::{Api, ResourceExt};
use serde_json::json;

use super::context::Context;
use super::failure::Error;
use super::object;
use crate::patch_params;

/// Whether this Proxy has an instance that its deletion would leave behind.
pub(crate) fn has_lost_finalizer(proxy: &Proxy) -> bool {
    object::provider_id(proxy).is_some()
        && !object::is_deleting(proxy)
        && !object::has_finalizer(proxy)
}

pub(super) async fn restore(ctx: &Context, proxy: &Proxy) -> Result<(), Error> {
    let mut finalizers = proxy.finalizers().to_vec();
    finalizers.push(names::FINALIZER_INSTANCE.into());
    let patch = Patch::Merge(json!({"metadata": {
        "resourceVersion": proxy.resource_version(),
        "finalizers": finalizers,
        "annotations": {names::ANNOTATION_ORIGINAL_UID: proxy.uid()},
    }}));
    let proxies: Api<Proxy> =
        Api::namespaced(ctx.client.clone(), &proxy.namespace().unwrap_or_default());
    let patched = proxies
        .patch_metadata(&proxy.name_any(), &patch_params(), &patch)
        .await;
    let version = patched.map_err(Error::Write)?.metadata.resource_version;
    ctx.states.record_write(proxy, version.as_deref());
    Ok(())
}
