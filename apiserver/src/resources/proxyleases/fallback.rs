//! Fallback pools: which ones a lease may get, and what its reports and renewals say about its present pool.
//!
//! A pool that a site keeps refusing is *closed* for that site, and later *on trial*: leases use it again, but one
//! refusal closes it. In both states it counts as *refused*. A *binding* is one assignment of a proxy to a lease.

use std::sync::Arc;

use aggregated_api::error::ApiError;
use aggregated_api::registry::RequestCtx;
use crawl_api::lease::ProxyLease;
use crawl_api::lease_report::RequestCounts;

use super::LeaseStrategy;
use super::meaning::{ClientKind, Event, ParsedReport};
use crate::allocator::closed_pools::Observation;
use crate::allocator::pool_info::PoolKey;
use crate::allocator::sites::SiteKey;
use crate::objects::lease::binding::Binding;
use crate::objects::lease::{fields, status};
use crate::resources::check_proxies_listed;

/// What a holder's counts of requests show about its pool: good pages, or only working tunnels. Returns `None` if they
/// include an error or a refusal, because the successes may have come before it.
pub(super) fn of_counts(counts: RequestCounts) -> Option<Observation> {
    let has_only_successes = counts.ok > 0 && counts.errors == 0 && counts.refusals == 0;
    if !has_only_successes {
        None
    } else if counts.seen_successes() > 0 {
        Some(Observation::Success)
    } else {
        Some(Observation::Tunnels)
    }
}

/// The success that a report shows: a good page, or counts without any error or refusal.
fn success_in(report: &ParsedReport) -> Option<Observation> {
    if report.has_page() {
        return Some(Observation::Success);
    }
    report.routine_counts().and_then(of_counts)
}

/// The refusal in a report that counts towards closing its pool. A rate limit does not count.
fn refusal_in(report: &ParsedReport, exit: Arc<str>) -> Option<Observation> {
    if report.says_rate_limit {
        return None;
    }
    match report.event {
        Event::Refusal { evidence, .. } => {
            let may_be_ban = evidence.is_some_and(|it| it.unexplained && !it.has_passed);
            may_be_ban.then_some(Observation::Refusal)
        },
        Event::Ban {
            client: ClientKind::ReportsOnlyBans,
        } => Some(Observation::PlainBan(exit)),
        Event::Ban {
            client: ClientKind::SeesResponses,
        } => Some(Observation::Ban(exit)),
        Event::Routine | Event::Response => report
            .has_fallen_back()
            .then_some(Observation::FallbackWorked),
        Event::Failure | Event::Page | Event::Error => None,
    }
}

/// The site and the pool of a binding. Returns `None` if its proxy is in no pool.
fn site_and_pool(binding: &Binding) -> Option<(SiteKey, PoolKey)> {
    let site = SiteKey {
        namespace: Arc::clone(&binding.lease.namespace),
        domain: Arc::clone(&binding.target),
    };
    let pool = PoolKey {
        namespace: Arc::clone(&binding.proxy_namespace),
        name: binding.pool.clone()?,
    };
    Some((site, pool))
}

impl LeaseStrategy {
    /// The fallback pools that the user of this request may lease, and that can serve the lease.
    pub(super) async fn fallback_pools(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
    ) -> Result<Vec<String>, ApiError> {
        check_proxies_listed(&self.cluster)?;
        let mut allowed = Vec::new();
        // Pools are closed for a site, so a lease without one never falls back.
        if lease.spec.target.is_none() {
            return Ok(allowed);
        }
        let Some(own) = fields::pool(&ctx.namespace, &lease.spec) else {
            return Ok(allowed);
        };
        let Some(pool) = self.cluster.pool(&own) else {
            return Ok(allowed);
        };
        for name in &pool.spec.fallback_pools {
            let key = own.sibling(name);
            let Some(fallback) = self.cluster.pool(&key) else {
                continue;
            };
            let can_serve = fields::constraints(&ctx.namespace, &lease.spec)
                .is_ok_and(|constraints| self.allocator.can_ever_serve(&constraints, &key));
            if can_serve && self.may_lease(ctx, &key, Some(&fallback)).await? {
                allowed.push(name.clone());
            }
        }
        Ok(allowed)
    }

    /// Updates `status.fallbackPools` after changes of the pool or of the holder's permissions. If these cannot be
    /// read, the list stays as it is.
    pub(super) async fn update_fallback_pools(&self, ctx: &RequestCtx, lease: &mut ProxyLease) {
        if !status::is_held_by(lease, &ctx.user.name) {
            self.context
                .access
                .remove_denied_fallback_pools(lease)
                .await;
        } else if let Ok(pools) = self.fallback_pools(ctx, lease).await {
            lease.status.get_or_insert_default().fallback_pools = pools;
        }
    }

    /// Whether the pool of a binding is closed or on trial for its site. The answer depends on `client`, because for a
    /// client that reports only bans, a working tunnel counts as a success.
    pub(super) fn is_pool_refused(&self, binding: &Binding, client: ClientKind) -> bool {
        if !binding.can_fall_back {
            return false;
        }
        let Some((site, pool)) = site_and_pool(binding) else {
            return false;
        };
        let reports_only_bans = client == ClientKind::ReportsOnlyBans;
        self.allocator.is_refused(&site, &pool, reports_only_bans)
    }

    /// Tells the allocator what a report shows about its pool. Returns whether the report is a refusal in a closed pool.
    pub(super) fn observe_report(&self, binding: &Binding, report: &ParsedReport) -> bool {
        // If the lease has already given up this proxy, only a ban still counts.
        let is_outdated = binding.ended_at.is_some() && !matches!(report.event, Event::Ban { .. });
        if !binding.can_fall_back || is_outdated {
            return false;
        }
        let refusal = refusal_in(report, self.counted_exit(binding));
        let is_refusal = refusal.is_some();
        let clear_success = success_in(report);
        let mixed_success = report
            .counts
            .and_then(|counts| self.success_in_mixed_counts(binding, counts));
        self.observe(
            binding,
            [clear_success, mixed_success, refusal]
                .into_iter()
                .flatten(),
        );
        if !is_refusal {
            return false;
        }
        let client = if let Event::Ban { client } = report.event {
            client
        } else {
            ClientKind::SeesResponses
        };
        self.is_pool_refused(binding, client)
    }

    /// The success that counts show if they have more successes than refusals, and at least two. It keeps a pool open,
    /// but does not end a trial, because a holder may count a refused request as a success too.
    fn success_in_mixed_counts(
        &self,
        binding: &Binding,
        counts: RequestCounts,
    ) -> Option<Observation> {
        let to_exceed = i64::from(counts.refusals.max(1));
        let mostly_pages = i64::from(counts.seen_successes()) > to_exceed;
        if mostly_pages && !self.is_pool_refused(binding, ClientKind::SeesResponses) {
            return Some(Observation::Success);
        }
        let mostly_tunnels = i64::from(counts.ok) > to_exceed;
        if mostly_tunnels && !self.is_pool_refused(binding, ClientKind::ReportsOnlyBans) {
            return Some(Observation::Tunnels);
        }
        None
    }

    /// Tells the allocator how requests through the pool of a binding have fared, and logs if that closes or opens the pool.
    pub(super) fn observe(&self, binding: &Binding, seen: impl IntoIterator<Item = Observation>) {
        if !binding.can_fall_back {
            return;
        }
        let Some((site, pool)) = site_and_pool(binding) else {
            return;
        };
        let has_changed = self
            .allocator
            .observe_requests(&site, &pool, seen.into_iter().collect());
        if has_changed {
            let change = if self.is_pool_refused(binding, ClientKind::SeesResponses) {
                "closed"
            } else {
                "open again"
            };
            tracing::info!(
                namespace = &*site.namespace,
                site = &*site.domain,
                pool = &*pool.name,
                "the pool is {change} for this site"
            );
        }
    }
}
