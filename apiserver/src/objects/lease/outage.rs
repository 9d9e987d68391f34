//! Tells the holder of a lease for how long it may go on using its proxy while the lease API is
//! unavailable. No lease expires meanwhile.

use std::time::Duration;

use crawl_api::lease::ProxyLease;

use super::status;
use crate::allocator::pool_info::PoolKey;
use crate::cluster::cache::ClusterCache;

/// The most time that an outage adds to a lease. Nobody can revoke the lease meanwhile.
const MAX_OUTAGE_SECONDS: u32 = 3600;

/// Sets `status.outageSeconds` by the pool of the lease's proxy. While that pool is unknown, as
/// after a start, the field stays as it is.
pub(crate) fn update(lease: &mut ProxyLease, cluster: &ClusterCache) {
    let Some(proxy) = lease.status.as_ref().and_then(|it| it.proxy.as_ref()) else {
        return;
    };
    let has_budget = match status::pool(lease) {
        None => false,
        Some(name) => {
            let key = PoolKey {
                namespace: proxy.namespace.as_str().into(),
                name: name.into(),
            };
            let Some(pool) = cluster.pool(&key) else {
                return;
            };
            pool.spec.budget_per_day.is_some()
        },
    };
    lease.status.get_or_insert_default().outage_seconds =
        (!has_budget).then_some(MAX_OUTAGE_SECONDS);
}

/// Lowers `status.outageSeconds` to the time between the end of the lease and the deadline of a
/// drain.
pub(crate) fn limit(lease: &mut ProxyLease, time: Duration) {
    let most = u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
    let status = lease.status.get_or_insert_default();
    status.outage_seconds = status
        .outage_seconds
        .map(|seconds| seconds.min(most))
        .filter(|seconds| *seconds > 0);
}
