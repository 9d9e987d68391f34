//! The resources `proxyusages` and `poolusages`: the daily sums, in the namespace of the leases and in that of the pools.
//! Today's `ProxyUsage` also shows what the crawlers are doing now.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{
    ComputedResource, InvalidResource, Object, ReadStrategy, RequestCtx,
};
use async_trait::async_trait;
use crawl_api::usage::{PoolUsage, ProxyUsage, UsageRow, UsageStatus, day_of};
use jiff::civil::Date;

use super::proxyleases::LeaseStrategy;
use crate::allocator::pool_info::PoolKey;
use crate::objects::site_fields::reported_failure;
use crate::usage::name_if_deleted;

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
                let shown_in = K::shown_in(&namespace, &pool.namespace);
                let is_asked_for = ctx.namespace.is_empty() || ctx.namespace == shown_in;
                is_asked_for && name_if_deleted(shown_in).is_none()
            };
            for row in sums.rows(&namespace, is_wanted) {
                let shown_in = K::shown_in(&namespace, &row.pool_namespace).to_owned();
                add_row(days.entry((shown_in, day)).or_default(), row);
            }
        }
        days
    }
}

/// Adds a row to a day. A deleted namespace is shown with the name that it had, so it shares its rows with later
/// namespaces of that name.
fn add_row(status: &mut UsageStatus, mut row: UsageRow) {
    status.total.add(row.total);
    for namespace in [&mut row.namespace, &mut row.pool_namespace] {
        if let Some(name) = name_if_deleted(namespace) {
            *namespace = name.to_owned();
        }
    }
    // The rows of one leasing namespace follow each other.
    let same_row = status
        .rows
        .iter_mut()
        .rev()
        .take_while(|it| it.namespace == row.namespace)
        .find(|it| {
            it.site == row.site && it.pool == row.pool && it.pool_namespace == row.pool_namespace
        });
    match same_row {
        Some(same_row) => same_row.total.add(row.total),
        None => status.rows.push(row),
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
