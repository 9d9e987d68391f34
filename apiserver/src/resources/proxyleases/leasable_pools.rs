//! The resource `leasablepools`: the pools from which the user of a request may lease in its namespace.

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{ComputedResource, InvalidResource, ReadStrategy, RequestCtx};
use async_trait::async_trait;
use crawl_api::endpoint::Scheme;
use crawl_api::leasable_pool::{
    LeasableLabel, LeasablePool, LeasablePoolSpec, LeasablePoolStatus, MAX_LABELS,
};
use crawl_api::lease::{PoolRef, ProxyLeaseSpec};
use crawl_api::names::LABEL_POOL;
use futures::{StreamExt, TryStreamExt, stream};

use super::LeaseStrategy;
use crate::allocator::pool_info::PoolKey;
use crate::objects::lease::fields;
use crate::resources::check_proxies_listed;

/// How many permissions are checked at once.
const PARALLEL_CHECKS: usize = 16;

struct LeasablePools(Arc<LeaseStrategy>);

pub(in crate::resources) fn resource(
    strategy: &Arc<LeaseStrategy>,
) -> Result<ComputedResource<LeasablePool>, InvalidResource> {
    Ok(ComputedResource::new()?.read(Arc::new(LeasablePools(Arc::clone(strategy)))))
}

#[async_trait]
impl ReadStrategy<LeasablePool> for LeasablePools {
    async fn get(&self, ctx: &RequestCtx, name: &str) -> Result<Option<LeasablePool>, ApiError> {
        check_proxies_listed(&self.0.cluster)?;
        // The name of a namespace has no dot.
        let Some((namespace, name)) = name.split_once('.') else {
            return Ok(None);
        };
        let key = PoolKey {
            namespace: namespace.into(),
            name: name.into(),
        };
        self.compute(ctx, key).await
    }

    async fn list(&self, ctx: &RequestCtx) -> Result<Vec<LeasablePool>, ApiError> {
        check_proxies_listed(&self.0.cluster)?;
        let pools = stream::iter(self.0.cluster.pool_keys())
            .map(|key| self.compute(ctx, key))
            .buffer_unordered(PARALLEL_CHECKS);
        let pools: Vec<_> = pools.try_collect().await?;
        Ok(pools.into_iter().flatten().collect())
    }
}

impl LeasablePools {
    /// Returns `None` alike for a pool that does not exist and for one that the user may not use. A list of all
    /// namespaces has each pool once, as its own namespace sees it.
    async fn compute(
        &self,
        ctx: &RequestCtx,
        key: PoolKey,
    ) -> Result<Option<LeasablePool>, ApiError> {
        let Self(strategy) = self;
        let Some(pool) = strategy.cluster.pool(&key) else {
            return Ok(None);
        };
        let namespace = if ctx.namespace.is_empty() {
            &*key.namespace
        } else if strategy.cluster.is_watched(&ctx.namespace)
            && strategy.may_lease(ctx, &key, Some(&pool)).await?
        {
            &ctx.namespace
        } else {
            return Ok(None);
        };
        let pool_ref = PoolRef {
            name: key.name.to_string(),
            namespace: Some(key.namespace.to_string()),
        };
        let lease = ProxyLeaseSpec {
            pool_ref: Some(pool_ref.clone()),
            schemes: vec![Scheme::Http, Scheme::Https, Scheme::Socks5],
            ..ProxyLeaseSpec::default()
        };
        let constraints = fields::constraints(namespace, &lease)
            .map_err(|error| ApiError::internal("a pool cannot be looked up", &error))?;
        let mut slots = strategy.allocator.free_slots(&constraints);
        // A pool without members gets some for a lease that selects these.
        for (key, value) in pool.spec.template.metadata.labels.clone() {
            let values = slots.by_label.entry(key).or_default();
            values.entry(value).or_default();
        }

        let number = |count: usize| i32::try_from(count).unwrap_or(i32::MAX);
        let mut keys: Vec<_> = slots.by_label.into_iter().collect();
        keys.retain(|(key, _)| key != LABEL_POOL);
        keys.sort_by_key(|(_, values)| values.len());
        let mut labels = keys.into_iter().flat_map(|(key, values)| {
            values.into_iter().map(move |(value, free)| LeasableLabel {
                key: key.clone(),
                value,
                free_slots: number(free),
            })
        });
        let name = format!("{}.{}", key.namespace, key.name);
        let mut leasable = LeasablePool::new(&name, LeasablePoolSpec { pool_ref });
        leasable.metadata.namespace = Some(namespace.to_owned());
        leasable.metadata.labels.clone_from(&pool.metadata.labels);
        leasable.status = Some(LeasablePoolStatus {
            free_slots: number(slots.total),
            labels: labels.by_ref().take(MAX_LABELS).collect(),
            further_labels: Some(number(labels.count())).filter(|further| *further > 0),
        });
        Ok(Some(leasable))
    }
}
