//! The resource `leasedemands`: how many leases of each pool are in use and wanted.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{ComputedResource, InvalidResource, ReadStrategy, RequestCtx};
use async_trait::async_trait;
use crawl_api::conditions::api_time;
use crawl_api::lease_demand::{LeaseDemand, LeaseDemandSpec, LeaseDemandStatus, ScalingDemand};
use crawl_api::pool::ProxyPool;
use kube::ResourceExt;

use super::check_proxies_listed;
use crate::allocator::Allocator;
use crate::allocator::demand::PoolDemand;
use crate::allocator::pool_info::PoolKey;
use crate::cluster::cache::ClusterCache;

struct LeaseDemands {
    allocator: Allocator,
    cluster: Arc<ClusterCache>,
}

pub fn resource(
    allocator: Allocator,
    cluster: Arc<ClusterCache>,
) -> Result<ComputedResource<LeaseDemand>, InvalidResource> {
    let strategy = Arc::new(LeaseDemands { allocator, cluster });
    Ok(ComputedResource::new()?.read(strategy))
}

#[async_trait]
impl ReadStrategy<LeaseDemand> for LeaseDemands {
    async fn get(&self, ctx: &RequestCtx, name: &str) -> Result<Option<LeaseDemand>, ApiError> {
        check_proxies_listed(&self.cluster)?;
        let key = PoolKey {
            namespace: ctx.namespace.as_str().into(),
            name: name.into(),
        };
        Ok(self.compute(ctx, &key))
    }

    async fn list(&self, ctx: &RequestCtx) -> Result<Vec<LeaseDemand>, ApiError> {
        check_proxies_listed(&self.cluster)?;
        let mut pools = self.cluster.pool_keys();
        pools.retain(|pool| ctx.namespace.is_empty() || *pool.namespace == *ctx.namespace);
        let demands = pools.iter().filter_map(|pool| self.compute(ctx, pool));
        Ok(demands.collect())
    }
}

impl LeaseDemands {
    /// Computes the `LeaseDemand` of a pool. Returns `None` if there is no such pool.
    fn compute(&self, ctx: &RequestCtx, key: &PoolKey) -> Option<LeaseDemand> {
        let pool = self.cluster.pool(key)?;
        let spec = LeaseDemandSpec {
            pool_uid: pool.uid().unwrap_or_default(),
        };
        let mut demand = LeaseDemand::new(&key.name, spec);
        demand.metadata.namespace = Some(key.namespace.to_string());
        demand.metadata.labels.clone_from(&pool.metadata.labels);
        let mut first_cooldown_seconds = None;
        let mut bans = None;
        let mut ignored_bans = None;
        // Only a pool that replaces banned members needs to know about bans.
        if pool.spec.replace_banned.is_some() {
            let first_cooldown = self.allocator.ban_times().first_cooldown;
            first_cooldown_seconds = first_cooldown.as_secs().try_into().ok();
            let (member_bans, ignored) = self.allocator.member_bans(key);
            bans = Some(member_bans);
            ignored_bans = Some(ignored.try_into().unwrap_or(u32::MAX));
        }
        demand.status = Some(LeaseDemandStatus {
            first_cooldown_seconds,
            as_of: Some(api_time(ctx.now)),
            bans,
            ignored_bans,
            ..status(&self.allocator.demand(key), &pool)
        });
        Some(demand)
    }
}

/// Converts the allocator's numbers. The time and the fields about bans are left to the caller.
fn status(demand: &PoolDemand, pool: &ProxyPool) -> LeaseDemandStatus {
    let number = |number: usize| i32::try_from(number).unwrap_or(i32::MAX);
    let unless_zero = |count: usize| (count > 0).then(|| number(count));
    let by_reason = |counts: &BTreeMap<&str, usize>| {
        counts
            .iter()
            .map(|(reason, count)| ((*reason).to_owned(), number(*count)))
            .collect()
    };
    let all = demand.all;
    let scaling = demand.for_scaling;
    let for_scaling = ScalingDemand {
        waiting: number(scaling.waiting),
        denied: number(scaling.denied),
        denied_in_cooldown: number(scaling.denied_in_cooldown),
        largest_target_wanted: number(scaling.largest_target_wanted),
        largest_target_wanted_with_cooldown: number(scaling.largest_target_wanted_with_cooldown),
    };
    LeaseDemandStatus {
        first_cooldown_seconds: None,
        as_of: None,
        active: number(demand.active),
        waiting: number(all.waiting),
        denied: number(all.denied),
        denied_in_cooldown: number(all.denied_in_cooldown),
        denial_reasons: by_reason(&demand.denial_reasons),
        largest_target_wanted: number(all.largest_target_wanted),
        largest_target_wanted_with_cooldown: number(all.largest_target_wanted_with_cooldown),
        proxies_wanted_with_cooldown: unless_zero(demand.proxies_wanted_with_cooldown),
        max_leases_per_target: pool.spec.max_leases_per_target,
        leasable: number(demand.leasable),
        capacity: number(demand.capacity),
        not_leasable: by_reason(&demand.not_leasable),
        duplicate_exits: unless_zero(demand.duplicate_exits),
        need_own_exit: unless_zero(demand.need_own_exit),
        fit_no_proxy: unless_zero(demand.fit_no_proxy),
        at_site_limit: unless_zero(demand.at_site_limit),
        extra: unless_zero(demand.extra),
        spare: unless_zero(demand.spare),
        for_scaling,
        bans: None,
        ignored_bans: None,
    }
}
