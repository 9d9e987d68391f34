//! The resource `leasereviews`: which proxies a lease could get now, and why not the others. The answer also has
//! the failures and block pages that the namespace has reported for them.
//!
//! With `spec.onlyLimitedSites`, no proxy is reviewed, and the answer only lists the sites that have limits.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{
    ComputedResource, CreateStrategy, InvalidResource, RequestCtx, ReviewStrategy,
};
use async_trait::async_trait;
use crawl_api::lease::{Holder, LeasedProxy, ProxyLease, ProxyLeaseSpec, denial};
use crawl_api::lease_review::{
    LeaseReview, LeaseReviewSpec, LeaseReviewStatus, ReviewedProxy, ReviewedReason,
};
use crawl_api::target;

use super::holder::token_pod;
use super::{LeaseStrategy, invalid};
use crate::allocator::constraints::Candidates;
use crate::allocator::host_records::MEMORY_SECONDS;
use crate::allocator::quotas::ExceededQuota;
use crate::allocator::{Exclusion, ProxyVerdict, describe_reason};
use crate::objects::cooldown_fields::wall_time;
use crate::objects::lease::{MIN_TTL, fields};
use crate::objects::site_fields::reported_failure;

/// The most proxies in a response.
const MAX_PROXIES: usize = 1000;

struct Review(Arc<LeaseStrategy>);

pub(super) fn resource(
    strategy: Arc<LeaseStrategy>,
) -> Result<ComputedResource<LeaseReview>, InvalidResource> {
    Ok(ComputedResource::new()?.review(Arc::new(Review(strategy))))
}

#[async_trait]
impl ReviewStrategy<LeaseReview> for Review {
    /// Checks the same fields and permissions as the create of a lease.
    async fn review(
        &self,
        ctx: &RequestCtx,
        mut review: LeaseReview,
    ) -> Result<LeaseReview, ApiError> {
        let Self(strategy) = self;
        let mut lease = lease(&review.spec);
        strategy.prepare(ctx, &mut lease)?;
        let mut errors = strategy.validate_size(&lease);
        if errors.is_empty() {
            errors = strategy.validate(ctx, &lease);
        }
        if !errors.is_empty() {
            return Err(invalid(&lease, &errors));
        }
        let constraints = strategy.constraints(ctx, &mut lease).await?;
        if review.spec.only_limited_sites == Some(true) {
            let pool_namespace = review
                .spec
                .pool_ref
                .as_ref()
                .and_then(|pool| pool.namespace.as_deref())
                .unwrap_or(&ctx.namespace);
            review.status = Some(LeaseReviewStatus {
                limited_sites: Some(
                    strategy
                        .allocator
                        .limited_sites(&ctx.namespace, pool_namespace),
                ),
                ..LeaseReviewStatus::default()
            });
            return Ok(review);
        }
        let verdicts = strategy.allocator.review(&constraints).await?;
        // Quotas depend only on the namespace and the pod, so the lease needs no other details.
        lease.metadata.namespace = Some(ctx.namespace.clone());
        let holder = Holder {
            pod_uid: token_pod(&ctx.user).map(|pod| pod.uid.to_owned()),
            ..Holder::default()
        };
        let exceeded = strategy
            .allocator
            .exceeded_quota(&strategy.new_lease(ctx, &lease, &holder));
        let mut status = status(ctx, verdicts, exceeded.as_ref());
        strategy.add_reports(ctx, constraints.target.as_deref(), &mut status);
        // The first of `pools` is the lease's own. If another one was chosen, that is a fallback pool.
        if let Candidates::Pool(pool) = &constraints.candidates
            && constraints.pools.first().is_some_and(|own| own != pool)
        {
            status.fallback_pool = Some(pool.name.to_string());
        }
        let named = fields::pool(&ctx.namespace, &lease.spec);
        let reviewed = named.as_ref().zip(status.fallback_pool.as_deref());
        let reviewed = reviewed.map(|(own, fallback)| own.sibling(fallback));
        for key in named.iter().chain(&reviewed) {
            let pool = strategy.cluster.pool(key);
            let is_open = strategy.is_open(key, pool.as_deref(), &ctx.namespace);
            status.needs_verb |= !is_open.await?;
        }
        review.status = Some(status);
        Ok(review)
    }
}

impl LeaseStrategy {
    /// Adds what the crawlers of the asking namespace have reported about the host and the reviewed proxies.
    fn add_reports(&self, ctx: &RequestCtx, host: Option<&str>, status: &mut LeaseReviewStatus) {
        let site = host.map(target::domain_of);
        self.allocator
            .mark_just_replaced(&mut status.proxies, &ctx.namespace, site);
        let reviewed: HashSet<_> = status.proxies.iter().map(|it| &*it.proxy.uid).collect();
        let failures = self.allocator.proxy_failures(&ctx.namespace, host);
        let last = failures
            .iter()
            .filter(|it| reviewed.contains(&*it.proxy_uid))
            .max_by(|a, b| a.at.total_cmp(&b.at));
        status.proxy_failure = last.map(|it| reported_failure(it, &*ctx.clock));
        let Some(host) = host else {
            return;
        };
        let last = self.allocator.host_failure(&ctx.namespace, host);
        status.host_failure = last.map(|it| reported_failure(&it, &*ctx.clock));
        status.host_has_worked = self.allocator.has_any_success(&ctx.namespace, host);
        let max_age = Duration::from_secs_f64(MEMORY_SECONDS);
        for (uid, name) in self.traffic.blocks(&ctx.namespace, host, max_age) {
            if reviewed.contains(&*uid) {
                *status.blocks.entry(name).or_default() += 1;
            }
        }
    }
}

/// The lease that the review asks about.
fn lease(spec: &LeaseReviewSpec) -> ProxyLease {
    let LeaseReviewSpec {
        pool_ref,
        selector,
        target,
        schemes,
        ..
    } = spec.clone();
    let spec = ProxyLeaseSpec {
        pool_ref,
        selector,
        target,
        schemes,
        // Everybody may lease with the shortest ttl.
        ttl_seconds: i32::try_from(MIN_TTL.as_secs()).unwrap_or(i32::MAX),
        ..ProxyLeaseSpec::default()
    };
    ProxyLease::new("", spec)
}

/// Builds the status from the verdict for each proxy. If a quota is `exceeded`, that excludes the proxies that are
/// otherwise free.
fn status(
    ctx: &RequestCtx,
    mut verdicts: Vec<ProxyVerdict>,
    exceeded: Option<&ExceededQuota>,
) -> LeaseReviewStatus {
    if exceeded.is_some() {
        for verdict in &mut verdicts {
            verdict.excluded.get_or_insert(Exclusion {
                reason: denial::QUOTA_EXCEEDED,
                ends_at: None,
            });
        }
    }
    let describe = |reason: &str| match exceeded {
        Some(exceeded) if reason == denial::QUOTA_EXCEEDED => exceeded.to_string(),
        Some(_) | None => describe_reason(reason).to_owned(),
    };
    let number = |number: usize| i32::try_from(number).unwrap_or(i32::MAX);
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for excluded in verdicts
        .iter()
        .filter_map(|verdict| verdict.excluded.as_ref())
    {
        *counts.entry(excluded.reason).or_default() += 1;
    }
    let free = verdicts.len() - counts.values().sum::<usize>();
    let mut reasons: Vec<_> = counts
        .into_iter()
        .map(|(reason, proxies)| ReviewedReason {
            reason: reason.to_owned(),
            proxies: number(proxies),
            message: describe(reason),
        })
        .collect();
    reasons.sort_by_key(|reason| -reason.proxies);

    // The free proxies come first, and then the others by reason and name.
    verdicts.sort_by(|a, b| {
        let key = |verdict: &ProxyVerdict| {
            let reason = verdict.excluded.as_ref().map(|excluded| excluded.reason);
            (reason, Arc::clone(&verdict.name))
        };
        key(a).cmp(&key(b))
    });
    verdicts.truncate(MAX_PROXIES);
    let proxies = verdicts.into_iter().map(|verdict| ReviewedProxy {
        proxy: LeasedProxy {
            namespace: verdict.namespace.to_string(),
            name: verdict.name.to_string(),
            uid: verdict.uid.to_string(),
        },
        until: verdict
            .excluded
            .as_ref()
            .and_then(|excluded| excluded.ends_at)
            .map(|end| wall_time(end, &*ctx.clock)),
        reason: verdict.excluded.map(|excluded| excluded.reason.to_owned()),
        just_replaced: false,
    });
    LeaseReviewStatus {
        free: number(free),
        reasons,
        proxies: proxies.collect(),
        ..LeaseReviewStatus::default()
    }
}
