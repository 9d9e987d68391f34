//! Wakes a pool's AutoScaler when a lease begins to wait, so that the pool grows before the metrics are next polled.
//!
//! It watches Pending leases. A long poll of `leasedemands` would also see denied ones, but each poll would occupy a
//! seat in kube-apiserver's priority and fairness.

use std::collections::HashSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use controller_kit::watch::SharedWatch;
use crawl_api::autoscale::auto_scaler::AutoScaler;
use crawl_api::lease::ProxyLease;
use futures::{Stream, StreamExt, stream};
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use kube::runtime::watcher;
use parking_lot::Mutex;
use runtime_kit::tasks::Spawner;

use super::context::Context;

/// How long leases that begin to wait are collected into one group, which causes one evaluation. Crawlers often start together.
const GROUP_TIME: Duration = Duration::from_millis(250);
/// The number of leases with which a group ends early.
const GROUP_SIZE: usize = 1024;

/// What the watch of Pending leases needs to start, and which AutoScalers it has woken.
pub(super) struct WaitingLeases {
    namespaces: Vec<String>,
    tasks: Spawner,
    /// The UIDs of the AutoScalers for whose pool a lease has begun to wait since their last reconcile.
    due: Mutex<HashSet<String>>,
}

impl WaitingLeases {
    pub(super) fn new(namespaces: &[String], tasks: &Spawner) -> Self {
        Self {
            namespaces: namespaces.to_vec(),
            tasks: tasks.clone(),
            due: Mutex::default(),
        }
    }

    /// Returns whether a lease has begun to wait for this AutoScaler's pool, and forgets that.
    pub(super) fn take(&self, scaler: &AutoScaler) -> bool {
        self.due.lock().remove(&scaler.uid().unwrap_or_default())
    }
}

/// Yields an AutoScaler whenever leases begin to wait for its pool.
///
/// The watch of leases starts only when some AutoScaler has a metric with a `poolRef`, because a cluster may have no lease API.
/// While the watch fails, the regular polls still notice waiting leases.
pub(crate) fn scalers_of_waiting_leases(
    scalers: &SharedWatch<AutoScaler>,
    ctx: &Arc<Context>,
) -> impl Stream<Item = ObjectRef<AutoScaler>> + Send + use<> {
    let leases = watch_pending_leases(scalers, Arc::clone(ctx));
    let pools = leases.filter_map(|lease| ready(pool_of(&lease)));
    let groups = tokio_stream::StreamExt::chunks_timeout(pools, GROUP_SIZE, GROUP_TIME);
    let ctx = Arc::clone(ctx);
    groups.flat_map(move |group| stream::iter(mark_scalers_as_due(&ctx, &group)))
}

/// Waits for the first AutoScaler with a `poolRef`, and then yields the leases that are Pending.
fn watch_pending_leases(
    scalers: &SharedWatch<AutoScaler>,
    ctx: Arc<Context>,
) -> impl Stream<Item = Arc<ProxyLease>> + Send + use<> {
    let with_pool = scalers
        .applied_objects()
        .filter(|scaler| ready(pools_of(scaler).next().is_some()));
    // `once` drops the subscription to the AutoScalers, which `take` would keep.
    let first_with_pool = stream::once(async move { Box::pin(with_pool).next().await });
    first_with_pool.filter_map(ready).flat_map(move |_| {
        let pending = watcher::Config::default().fields("status.phase=Pending");
        let WaitingLeases {
            namespaces, tasks, ..
        } = &ctx.waiting_leases;
        SharedWatch::<ProxyLease>::start_selected(
            pending,
            &["status"],
            &ctx.client,
            namespaces,
            tasks,
        )
        .applied_objects()
    })
}

/// Notes that leases wait for these pools, and returns the AutoScalers that have a metric for one of them.
fn mark_scalers_as_due(ctx: &Context, pools: &[Pool]) -> Vec<ObjectRef<AutoScaler>> {
    let mut scalers = ctx.owners.scalers.state();
    scalers.retain(|scaler| pools_of(scaler).any(|pool| pools.contains(&pool)));
    let uids = scalers.iter().filter_map(|scaler| scaler.uid());
    ctx.waiting_leases.due.lock().extend(uids);
    scalers
        .iter()
        .map(|scaler| ObjectRef::from_obj(&**scaler))
        .collect()
}

/// The namespace and the name of a pool.
type Pool = (String, String);

fn pool_of(lease: &ProxyLease) -> Option<Pool> {
    let pool = lease.spec.pool_ref.clone()?;
    Some((pool.namespace.or_else(|| lease.namespace())?, pool.name))
}

fn pools_of(scaler: &AutoScaler) -> impl Iterator<Item = Pool> {
    scaler
        .spec
        .metrics
        .iter()
        .filter_map(|metric| Some((scaler.namespace()?, metric.pool_ref.clone()?.name)))
}
