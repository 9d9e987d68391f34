//! The resources `proxyusages` and `poolusages`: the daily sums, in the namespace of the leases and in that of the pools.
//! Today's objects also show what the crawlers are doing now, and the `PoolUsage` named `now` has the leases of other namespaces.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{
    ComputedResource, InvalidResource, Object, ReadStrategy, RequestCtx,
};
use async_trait::async_trait;
use crawl_api::usage::{NOW, PoolLease, PoolUsage, ProxyUsage, UsageRow, UsageStatus, day_of};
use jiff::civil::Date;

use super::proxyleases::LeaseStrategy;
use crate::allocator::pool_info::PoolKey;
use crate::objects::site_fields::reported_failure;
use crate::usage::name_if_deleted;

/// What differs between `ProxyUsage` and `PoolUsage`.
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
        self.spec.day = day;
        self.status = Some(status);
    }
}

impl UsageKind for PoolUsage {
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
        if name == NOW {
            return Ok(self.leases_of_others(ctx));
        }
        let mut days = self.sums::<K>(ctx, Some(name));
        let today = day_of(ctx.now);
        if name == today.to_string() {
            for status in days.values_mut() {
                status.activity = Some(Vec::new());
            }
            let is_wanted = |leasing: &str, owner: &str| is_asked_for::<K>(ctx, leasing, owner);
            for (mut crawl, failures) in self.0.allocator.activity(&is_wanted) {
                let shown_in = K::shown_in(&crawl.namespace, &crawl.pool_namespace).to_owned();
                let is_own = shown_in == crawl.namespace;
                let reported = |last| {
                    let failure = reported_failure(&last, &*ctx.clock);
                    if is_own {
                        failure
                    } else {
                        failure.without_details()
                    }
                };
                crawl.proxy_failure = failures.of_proxy.map(reported);
                crawl.host_failure = failures.of_host.map(reported);
                let status = days.entry((shown_in, today)).or_default();
                status.activity.get_or_insert_default().push(crawl);
            }
        }
        Ok(objects(days))
    }
}

/// Whether the request is for the namespace that shows what `leasing` does in the pools of `owner`.
fn is_asked_for<K: UsageKind>(ctx: &RequestCtx, leasing: &str, owner: &str) -> bool {
    ctx.namespace.is_empty() || ctx.namespace == K::shown_in(leasing, owner)
}

/// The usage by namespace and day.
type Days = BTreeMap<(String, Date), UsageStatus>;

impl UsageStrategy {
    /// The objects named `now`. A `ProxyUsage` shows no other namespace, so there is none of that kind.
    fn leases_of_others<K: UsageKind>(&self, ctx: &RequestCtx) -> Vec<K> {
        let is_wanted = |leasing: &str, owner: &str| {
            K::shown_in(leasing, owner) != leasing && is_asked_for::<K>(ctx, leasing, owner)
        };
        let mut keys = self.0.allocator.present_leases(&is_wanted);
        keys.sort();
        let mut by_owner = BTreeMap::<_, Vec<_>>::new();
        if is_wanted("", &ctx.namespace) {
            by_owner.insert(ctx.namespace.clone(), Vec::new());
        }
        for key in keys {
            let lease = self
                .0
                .context
                .collections
                .leases
                .get(&key.namespace, &key.name);
            // The name may belong to a newer lease by now.
            if let Some(lease) = lease.map(PoolLease::from)
                && is_wanted(&lease.namespace, &lease.pool_namespace)
            {
                let owner = lease.pool_namespace.clone();
                by_owner.entry(owner).or_default().push(lease);
            }
        }
        let objects = by_owner.into_iter().map(|(namespace, leases)| {
            let status = UsageStatus {
                leases: Some(leases),
                ..UsageStatus::default()
            };
            object(namespace, NOW.to_owned(), day_of(ctx.now), status)
        });
        objects.collect()
    }

    /// The sums of the day with this name, or of all days.
    fn sums<K: UsageKind>(&self, ctx: &RequestCtx, name: Option<&str>) -> Days {
        let mut days = Days::new();
        for ((day, namespace), sums) in self.0.usage.days() {
            if name.is_some_and(|name| name != day.to_string()) {
                continue;
            }
            let is_wanted = |pool: &PoolKey| {
                let shown_in = K::shown_in(&namespace, &pool.namespace);
                is_asked_for::<K>(ctx, &namespace, &pool.namespace)
                    && name_if_deleted(shown_in).is_none()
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
    days.into_iter()
        .map(|((namespace, day), status)| object(namespace, day.to_string(), day, status))
        .collect()
}

fn object<K: UsageKind>(namespace: String, name: String, day: Date, status: UsageStatus) -> K {
    let mut object = K::default();
    object.meta_mut().namespace = Some(namespace);
    object.meta_mut().name = Some(name);
    object.fill(day.to_string(), status);
    object
}
