//! Refuses the writes that would let a namespace grow beyond its share of the server's memory.

use aggregated_api::error::{ApiError, GroupResource};
use aggregated_api::registry::{Object, RequestCtx};
use crawl_api::lease::denial::QUOTA_EXCEEDED;
use kube::ResourceExt;

use super::metadata_size::has_grown;
use crate::controllers::ControllerContext;

/// The bytes by which updates may exceed the share. So a full namespace can still make small
/// changes, such as the block of a site with `kubectl apply`.
const UPDATE_MARGIN: usize = 1 << 20;

pub(super) async fn check_create(
    context: &ControllerContext,
    ctx: &RequestCtx,
    new: &impl Object,
) -> Result<(), ApiError> {
    let margin = 0;
    check(context, ctx, new, margin).await
}

/// Only the metadata can grow much, so an update that does not enlarge them always passes.
pub(super) async fn check_update<T: Object>(
    context: &ControllerContext,
    ctx: &RequestCtx,
    new: &T,
    old: &T,
) -> Result<(), ApiError> {
    if !has_grown(new.meta(), old.meta()) {
        return Ok(());
    }
    check(context, ctx, new, UPDATE_MARGIN).await
}

async fn check<T: Object>(
    context: &ControllerContext,
    ctx: &RequestCtx,
    new: &T,
    margin: usize,
) -> Result<(), ApiError> {
    let namespace = &ctx.namespace;
    let has_room = if ctx.dry_run {
        context.can_make_room(namespace, margin)
    } else {
        context.make_room(namespace, margin).await?
    };
    if has_room {
        return Ok(());
    }
    let mebibytes = context.allocator.memory(namespace).share >> 20;
    let why = format!(
        "the leases, ProxySites and ProxyCooldowns of namespace {namespace:?} fill its share of \
         lease-apiserver's memory, which is {mebibytes} MiB: delete some, shorten their labels and \
         annotations, remove the finalizers of deleted ones, or ask an administrator to raise \
         --max-leases-per-namespace"
    );
    let resource = GroupResource {
        group: T::group(&()).into_owned(),
        resource: T::plural(&()).into_owned(),
    };
    // With this cause, clients give up their idle leases and try again, as for any other quota.
    Err(ApiError::forbidden(&resource, &new.name_any(), &why).cause(QUOTA_EXCEEDED, why, ""))
}
