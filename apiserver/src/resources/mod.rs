//! The resources of `leases.crawl.example.com`. All of them are registered here.
//!
//! To add a resource:
//!
//! 1. Declare its type in a module of `crates/crawl-api/src/lib.rs`, like `lease.rs`.
//! 2. Add its collection to [`Collections`](crate::objects::Collections), and a line to [`serve`].
//! 3. If clients may write it, add a folder with its strategies, like [`proxyleases`], and build the resource in
//!    `lease_api.rs`. If the server writes it, add a controller, like `controllers/proxy_endpoints.rs`, and start it
//!    in `controllers/mod.rs`.
//!    If its objects are not stored, add it to [`ComputedResources`] and [`needs_leader`], like `leasedemands.rs`.
//! 4. Add it to the roles in `config/rbac/lease-apiserver.yaml`.

pub mod leasedemands;
mod memory_share;
mod metadata_size;
pub mod proxycooldowns;
pub mod proxyleases;
pub mod proxymetrics;
pub mod proxysites;
mod references;
mod usages;

use std::sync::Arc;

use aggregated_api::auth::Attributes;
use aggregated_api::error::ApiError;
use aggregated_api::http::ApiServiceBuilder;
use aggregated_api::registry::{ComputedResource, InvalidResource, Resource};
use crawl_api::leasable_pool::LeasablePool;
use crawl_api::lease::ProxyLease;
use crawl_api::lease_demand::LeaseDemand;
use crawl_api::lease_review::LeaseReview;
use crawl_api::proxy_metrics::ProxyMetrics;
use crawl_api::usage::{PoolUsage, ProxyUsage};

use self::proxyleases::LeaseStrategy;
use self::proxymetrics::MetricsStrategy;
use crate::cluster::cache::{ClusterCache, WatchState};
use crate::controllers::ControllerContext;

/// The most values in a request. The largest valid lease has about 10,000. At this limit, the most wasteful request takes
/// well under 100 MB of memory.
const MAX_VALUES: usize = 12_000;

/// Resources whose objects are computed for each request.
pub struct ComputedResources {
    demands: ComputedResource<LeaseDemand>,
    leasable_pools: ComputedResource<LeasablePool>,
    metrics: ComputedResource<ProxyMetrics>,
    reviews: ComputedResource<LeaseReview>,
    proxy_usages: ComputedResource<ProxyUsage>,
    pool_usages: ComputedResource<PoolUsage>,
}

impl ComputedResources {
    pub fn new(leases: &Arc<LeaseStrategy>) -> Result<Self, InvalidResource> {
        Ok(Self {
            demands: leasedemands::resource(leases.allocator.clone(), Arc::clone(&leases.cluster))?,
            leasable_pools: proxyleases::leasable_pools::resource(leases)?,
            metrics: proxymetrics::resource(MetricsStrategy {
                allocator: leases.allocator.clone(),
                cluster: Arc::clone(&leases.cluster),
                traffic: Arc::clone(&leases.traffic),
            })?,
            reviews: proxyleases::reviews(leases)?,
            proxy_usages: usages::resource(leases)?,
            pool_usages: usages::resource(leases)?,
        })
    }
}

/// Fails until the proxies and pools are listed.
fn check_proxies_listed(cluster: &ClusterCache) -> Result<(), ApiError> {
    if cluster.proxies_and_pools_watch() == WatchState::Starting {
        return Err(proxyleases::not_listed("proxies"));
    }
    Ok(())
}

/// Whether only the leader can handle a request: it alone has the state of the allocator.
pub fn needs_leader(request: &Attributes) -> bool {
    match request {
        Attributes::Resource { verb, resource, .. } => {
            let is_computed = matches!(
                &**resource,
                "leasablepools"
                    | "leaseadmissions"
                    | "leasedemands"
                    | "proxymetrics"
                    | "proxyusages"
                    | "poolusages"
            );
            // In a full store, only the leader knows which logins have ended.
            let lists_bindings = resource == "proxyendpoints" && verb == "list";
            is_computed || lists_bindings || !matches!(&**verb, "get" | "list" | "watch")
        },
        Attributes::NonResource { .. } => false,
    }
}

/// Every resource in a collection can be read and watched. Clients can write those with strategies. The others are
/// computed for each request.
pub fn serve(
    server: ApiServiceBuilder,
    context: &ControllerContext,
    leases: Resource<ProxyLease>,
    computed: ComputedResources,
) -> ApiServiceBuilder {
    let collections = &context.collections;
    let endpoints =
        Resource::new(collections.endpoints.clone()).unstored_changes(Arc::new(context.clone()));
    server
        .max_values(MAX_VALUES)
        .computed_resource(computed.demands)
        .computed_resource(computed.leasable_pools)
        .computed_resource(computed.metrics)
        .computed_resource(computed.reviews)
        .computed_resource(computed.proxy_usages)
        .computed_resource(computed.pool_usages)
        .resource(leases)
        .resource(endpoints)
        .resource(proxycooldowns::resource(context))
        .resource(proxysites::resource(context))
}
