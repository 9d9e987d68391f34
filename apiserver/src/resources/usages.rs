//! The resources `proxyusages` and `poolusages`: the daily sums, in the namespace of the leases and in that of the pools.
//! Today's `ProxyUsage` also shows what the crawlers are doing now.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{
    ComputedResource, InvalidResource, Object, ReadStrategy, RequestCtx,
};
use async_trait::async_trait;
use crawl_api::usage::{PoolUsage, ProxyUsage, UsageStatus, day_of};
use jiff::civil::Date;

use super::proxyleases::LeaseStrategy;
use crate::allocator::pool_info::PoolKey;
use crate::objects::site_fields::reported_failure;

/// What differs between `ProxyUsage` and `PoolUsage`.
pub(super) trait UsageKind: Object + Default {
    /// Whether today's object shows what the crawlers are doing. The owner of a pool may not read what the crawlers of other
    /// namespaces have reported about their failures.
    const HAS_ACTIVITY: bool;

    /// Chooses the namespace in which a row can be read.
    fn shown_in<'a>(lease_namespace: &'a str, pool_namespace: &'a str) -> &'a str;

    fn fill(&mut self, day: String, status: UsageStatus);
}

impl UsageKind for ProxyUsage {
    const HAS_ACTIVITY: bool = true;

    fn shown_in<'a>(lease_namespace: &'a str, _: &'a str) -> &'a str {
        lease_namespace
    }

    fn fill(&mut self, day: String, status: UsageStatus) {
        self.spec.day = day;
        self.status = Some(status);
    }
}

impl UsageKind for PoolUsage {
    const HAS_ACTIVITY: bool = false;

    fn shown_in<'a>(_: &'a str, pool_namespace: &'a str) -> &'a str {
        pool_namespace
    }

    fn fill(&mut self, day: String, status: UsageStatus) {
        self.spec.day = day;
        self.status = Some(status);
    }
}

struct UsageStrategy(Arc<LeaseStrategy>);

pub(super) fn resource<K: UsageKind>(
    leases: &Arc<LeaseStrategy>,
) -> Result<ComputedResource<K>, InvalidResource> {
    Ok(ComputedResource::new()?.read(Arc::new(UsageStrategy(Arc::clone(leases)))))
}

#[async_trait]
impl<K: UsageKind> ReadStrategy<K> for UsageStrategy {
    async fn get(&self, ctx: &RequestCtx, name: &str) -> Result<Option<K>, ApiError> {
        let mut named: Vec<K> = self.list_named(ctx, name).await?;
        Ok(named.pop())
    }

    async fn list(&self, ctx: &RequestCtx) -> Result<Vec<K>, ApiError> {
        Ok(objects(self.sums::<K>(ctx, None)))
    }

    /// The objects of one day. Today's also show what the crawlers are doing, even in a namespace that has no usage
    /// yet and is therefore missing from a plain list.
    async fn list_named(&self, ctx: &RequestCtx, name: &str) -> Result<Vec<K>, ApiError> {
        let mut days = self.sums::<K>(ctx, Some(name));
        let today = day_of(ctx.now);
        if K::HAS_ACTIVITY && name == today.to_string() {
            for status in days.values_mut() {
                status.activity = Some(Vec::new());
            }
            for (namespace, mut site, failures) in self.0.allocator.activity(&ctx.namespace) {
                let reported = |last| reported_failure(&last, &*ctx.clock);
                site.proxy_failure = failures.of_proxy.map(reported);
                site.host_failure = failures.of_host.map(reported);
                let status = days.entry((namespace.to_string(), today)).or_default();
                status.activity.get_or_insert_default().push(site);
            }
        }
        Ok(objects(days))
    }
}

/// The usage by namespace and day.
type Days = BTreeMap<(String, Date), UsageStatus>;

impl UsageStrategy {
    /// The sums of the day with this name, or of all days.
    fn sums<K: UsageKind>(&self, ctx: &RequestCtx, name: Option<&str>) -> Days {
        let mut days = Days::new();
        for ((day, namespace), sums) in self.0.usage.days() {
            if name.is_some_and(|name| name != day.to_string()) {
                continue;
            }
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
        days
    }
}

fn objects<K: UsageKind>(days: Days) -> Vec<K> {
    let objects = days.into_iter().map(|((namespace, day), status)| {
        let mut object = K::default();
        object.meta_mut().namespace = Some(namespace);
        object.meta_mut().name = Some(day.to_string());
        object.fill(day.to_string(), status);
        object
    });
    objects.collect()
}
