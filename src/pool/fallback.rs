//! Says in a condition which of a pool's `fallbackPools` do not exist. Falling back itself is the job of lease-apiserver.

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::pool::{ProxyPool, ProxyPoolStatus};
use jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::reflector::{ObjectRef, Store};

/// The pools that have `fallback` in their `fallbackPools`.
pub(crate) fn pools_falling_back_to(
    pools: &Store<ProxyPool>,
    fallback: &ProxyPool,
) -> Vec<ObjectRef<ProxyPool>> {
    let name = fallback.name_any();
    let referring_pools = pools.state_filter(|pool| {
        pool.metadata.namespace == fallback.metadata.namespace
            && pool.spec.fallback_pools.contains(&name)
    });
    referring_pools
        .iter()
        .map(|pool| ObjectRef::from_obj(&**pool))
        .collect()
}

/// Sets the condition `FallbackPoolsFound` if a fallback pool is missing, and removes it otherwise.
pub(super) fn set_condition(
    status: &mut ProxyPoolStatus,
    pool: &ProxyPool,
    pools: &Store<ProxyPool>,
    now: Timestamp,
) {
    let namespace = pool.namespace().unwrap_or_default();
    let mut missing = pool.spec.fallback_pools.clone();
    missing.retain(|name| {
        pools
            .get(&ObjectRef::new(name).within(&namespace))
            .is_none()
    });
    if missing.is_empty() {
        c::remove(&mut status.conditions, c::FALLBACK_POOLS_FOUND);
        return;
    }
    let message = format!(
        "spec.fallbackPools: namespace {namespace} has no pool named {}, so no lease falls back to it",
        missing.join(" or ")
    );
    let update = ConditionUpdate::new(
        c::FALLBACK_POOLS_FOUND,
        false,
        c::REASON_POOL_NOT_FOUND,
        message,
    );
    c::set(
        &mut status.conditions,
        update,
        pool.metadata.generation,
        now,
    );
}
