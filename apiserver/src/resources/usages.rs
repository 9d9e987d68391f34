//! The resources `proxyusages` and `poolusages`: the daily sums, in the namespace of the leases and in that of the pools.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{
    ComputedResource, InvalidResource, Object, ReadStrategy, RequestCtx,
};
use async_trait::async_trait;
use crawl_api::usage::{PoolUsage, ProxyUsage, UsageStatus};

use crate::allocator::pool_info::PoolKey;
use crate::usage::Usage;

pub(super) trait UsageKind: Object + Default {
    /// Chooses the namespace in which a row can be read.
    fn shown_in<'a>(lease_namespace: &'a str, pool_namespace: &'a str) -> &'a str;

    fn fill(&mut self, day: String, status: UsageStatus);
}

impl UsageKind for ProxyUsage {
    fn shown_in<'a>(lease_namespace: &'a str, _: &'a str) -> &'a str {
        lease_namespace
    }

    fn fill(&mut self, day: String, status: UsageStatus) {
        (self.spec.day, self.status) = (day, Some(status));
    }
}

impl UsageKind for PoolUsage {
    fn shown_in<'a>(_: &'a str, pool_namespace: &'a str) -> &'a str {
        pool_namespace
    }

    fn fill(&mut self, day: String, status: UsageStatus) {
        (self.spec.day, self.status) = (day, Some(status));
    }
}

struct UsageStrategy(Arc<Usage>);

pub(super) fn resource<K: UsageKind>(
    usage: &Arc<Usage>,
) -> Result<ComputedResource<K>, InvalidResource> {
    Ok(ComputedResource::new()?.read(Arc::new(UsageStrategy(Arc::clone(usage)))))
}

#[async_trait]
impl<K: UsageKind> ReadStrategy<K> for UsageStrategy {
    async fn get(&self, ctx: &RequestCtx, name: &str) -> Result<Option<K>, ApiError> {
        let all: Vec<K> = self.list(ctx).await?;
        Ok(all
            .into_iter()
            .find(|day| day.meta().name.as_deref() == Some(name)))
    }

    async fn list(&self, ctx: &RequestCtx) -> Result<Vec<K>, ApiError> {
        let mut days = BTreeMap::<_, UsageStatus>::new();
        for ((day, namespace), sums) in self.0.days() {
            let is_wanted = |pool: &PoolKey| {
                ctx.namespace.is_empty()
                    || ctx.namespace == K::shown_in(&namespace, &pool.namespace)
            };
            for row in sums.rows(&namespace, is_wanted) {
                let shown_in = K::shown_in(&namespace, &row.pool_namespace).to_owned();
                let status = days.entry((shown_in, day)).or_default();
                status.total.add(row.total);
                status.rows.push(row);
            }
        }
        let objects = days.into_iter().map(|((namespace, day), status)| {
            let mut object = K::default();
            object.meta_mut().namespace = Some(namespace);
            object.meta_mut().name = Some(day.to_string());
            object.fill(day.to_string(), status);
            object
        });
        Ok(objects.collect())
    }
}
