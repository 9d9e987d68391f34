//! `proxyleases/renew`: the ttl of the lease begins again. If its proxy is drained, the lease ends earlier.
//!
//! If its budget is spent, or another pool serves its site now, the lease gives up its proxy instead, and waits for
//! another one. A renewal may also carry the counts of requests for its *binding*, the present assignment of a proxy
//! to the lease.

use std::sync::Arc;
use std::time::Duration;

use aggregated_api::error::ApiError;
use aggregated_api::registry::{
    CommitHook, RequestCtx, SubresourceStrategy, SubresourceWrite, TxnExtras,
};
use aggregated_api::store::Revision;
use async_trait::async_trait;
use crawl_api::conditions::api_time;
use crawl_api::lease::{LeaseRenewal, LeaseRenewalStatus, ProxyLease};
use crawl_api::lease_report::RequestCounts;
use jiff::Timestamp;
use kube::ResourceExt;

use super::meaning::ClientKind;
use super::{LeaseStrategy, fallback, response_metadata};
use crate::allocator::joined;
use crate::allocator::lease::LeaseKey;
use crate::objects::lease::binding::Binding;
use crate::objects::lease::{fields, status};

pub(super) struct Renew(pub(super) Arc<LeaseStrategy>);

#[async_trait]
impl SubresourceStrategy<ProxyLease> for Renew {
    type Body = LeaseRenewal;
    const NAME: &'static str = "renew";
    const KIND: &'static str = "LeaseRenewal";

    async fn plan(
        &self,
        ctx: &RequestCtx,
        mut lease: ProxyLease,
        body: &LeaseRenewal,
    ) -> Result<SubresourceWrite<ProxyLease, LeaseRenewal>, ApiError> {
        let Self(strategy) = self;
        let name = lease.name_any();
        check_name(body, &name)?;
        strategy.check_holder(ctx, &lease, "renew").await?;
        strategy.check_usable(ctx, &mut lease, "renewed").await?;
        strategy.update_fallback_pools(ctx, &mut lease).await;

        // Count the requests that the renewal carries, and find out whether the lease must give up its proxy.
        let mut counts =
            RequestCounts::new(body.spec.unwrap_or_default(), body.refusals.unwrap_or(0));
        counts.tunnels = body.tunnels.filter(|it| *it > 0);
        let binding = Binding::of(&lease, &*ctx.clock).filter(|_| !ctx.dry_run);
        let counting = count_on_commit(strategy, binding.as_ref(), Some(counts));
        if let Some(binding) = &binding {
            strategy.observe(binding, fallback::of_counts(counts));
            let growth = strategy.usage.since_renewal(binding);
            if let Some(why) = strategy.cause_to_leave(&lease, binding, counts, growth) {
                if growth.is_some() {
                    // A client sends its newest totals just before a renewal.
                    let are_last = true;
                    strategy.past_bindings.log().note_totals(binding, are_last);
                }
                return Box::pin(strategy.leave_at_renewal(ctx, &lease, why, counting)).await;
            }
        }

        // The lease keeps its proxy, and gets a new end.
        let key = fields::key(&lease);
        let now = ctx.now;
        let elapsed = ctx.clock.elapsed();
        let ttl = fields::ttl(&lease.spec);
        let tracked = strategy.allocator.lease(&key.uid);
        let until_drained = tracked
            .and_then(|lease| lease.drain_deadline)
            .map(|deadline| deadline.saturating_sub(elapsed));
        let remaining = until_drained.map_or(ttl, |drain| drain.min(ttl));
        let expires_at = api_time(status::add(now, remaining));
        let renewed_at = api_time(now);
        let status = lease.status.get_or_insert_default();
        status.expires_at = Some(expires_at.clone());
        status.renewed_at = Some(renewed_at.clone());
        status.host_has_worked = strategy.allocator.host_has_worked(&key.uid).then_some(true);
        let leased = status.proxy.as_ref();
        if let Some(proxy) = leased.and_then(|leased| strategy.allocator.proxy(&leased.uid)) {
            status::set_proxy_details(status, &proxy, now);
        }

        if !ctx.dry_run {
            strategy.update_pace(&mut lease);
        }

        let answer = LeaseRenewal {
            metadata: response_metadata(&lease),
            status: Some(LeaseRenewalStatus {
                expires_at,
                remaining_seconds: i32::try_from(remaining.as_secs()).unwrap_or(i32::MAX),
                drain_deadline: until_drained.map(|drain| api_time(status::add(now, drain))),
                binding: lease.binding(),
                fallback_pools: lease
                    .status
                    .as_ref()
                    .map(|it| it.fallback_pools.clone())
                    .unwrap_or_default(),
                pace: lease.status.as_ref().and_then(|status| status.pace.clone()),
            }),
            spec: body.spec,
            ..LeaseRenewal::default()
        };
        let extras = if ctx.dry_run {
            TxnExtras::default()
        } else {
            TxnExtras::with_hook(PendingRenewal {
                strategy: Arc::clone(strategy),
                key: Some(key),
                renewed_at: renewed_at.0,
                expires_at: elapsed + ttl,
                has_response: counts.traffic.ok > 0 || counts.refusals > 0,
            })
        };
        Ok(SubresourceWrite {
            parent: Some(lease),
            extras: joined(counting, extras),
            body: answer,
        })
    }
}

impl LeaseStrategy {
    /// Says why the lease must give up its proxy at this renewal, if it must. `growth` is how much the holder's
    /// running totals have grown since the last renewal, which is counted already.
    ///
    /// A holder that reports no traffic may be unable to follow its lease to another proxy, so it stays in its pool.
    fn cause_to_leave(
        &self,
        lease: &ProxyLease,
        binding: &Binding,
        counts: RequestCounts,
        growth: Option<RequestCounts>,
    ) -> Option<&'static str> {
        if self.usage.is_spent_with(binding, counts.traffic.bytes) {
            return Some("because the namespace has spent the pool's budgetPerDay");
        }
        let counts = growth
            .filter(|_| counts == RequestCounts::default())
            .unwrap_or(counts);
        let has_fallen_back = status::pool(lease)? != lease.spec.pool_ref.as_ref()?.name;
        let may_change_pool =
            has_fallen_back || self.is_pool_refused(binding, ClientKind::SeesResponses);
        if !may_change_pool || counts == RequestCounts::default() {
            return None;
        }
        let constraints = status::constraints(&binding.lease.namespace, lease).ok()?;
        if !self.allocator.should_change_pool(&constraints, counts) {
            return None;
        }
        if self.is_pool_refused(binding, ClientKind::SeesResponses) {
            Some("because its pool is closed for the site")
        } else {
            Some("because it returns from its fallback pool")
        }
    }

    /// Takes the proxy from the lease. The answer looks like that at the deadline of a drain, because clients of earlier
    /// releases understand this form too.
    async fn leave_at_renewal(
        &self,
        ctx: &RequestCtx,
        before: &ProxyLease,
        why: &str,
        counting: TxnExtras,
    ) -> Result<SubresourceWrite<ProxyLease, LeaseRenewal>, ApiError> {
        let mut lease = before.clone();
        status::set_replaced(&mut lease, why, ctx.now);
        let extras = self
            .leave_proxy(ctx, before, &lease, status::REASON_REPLACED, counting)
            .await?;
        let body = LeaseRenewal {
            metadata: response_metadata(&lease),
            status: Some(LeaseRenewalStatus {
                expires_at: api_time(status::add(ctx.now, fields::ttl(&lease.spec))),
                remaining_seconds: lease.spec.ttl_seconds,
                drain_deadline: Some(api_time(ctx.now)),
                binding: None,
                pace: None,
                fallback_pools: Vec::new(),
            }),
            ..LeaseRenewal::default()
        };
        Ok(SubresourceWrite {
            parent: Some(lease),
            extras,
            body,
        })
    }
}

/// Counts requests if the renewal or the report that carries them succeeds. Otherwise the holder sends them again.
pub(super) fn count_on_commit(
    strategy: &Arc<LeaseStrategy>,
    binding: Option<&Binding>,
    counts: Option<RequestCounts>,
) -> TxnExtras {
    match binding.zip(counts.filter(|it| *it != RequestCounts::default())) {
        Some((binding, counts)) => {
            TxnExtras::with_hook(PendingCounts(Arc::clone(strategy), binding.clone(), counts))
        },
        None => TxnExtras::default(),
    }
}

struct PendingCounts(Arc<LeaseStrategy>, Binding, RequestCounts);

impl CommitHook for PendingCounts {
    fn committed(self: Box<Self>, _: Revision) {
        let Self(strategy, binding, counts) = *self;
        strategy.count_traffic(&binding, counts);
    }
}

fn check_name(body: &LeaseRenewal, name: &str) -> Result<(), ApiError> {
    match body.metadata.name.as_deref() {
        Some(given) if !given.is_empty() && given != name => Err(ApiError::bad_request(format!(
            "the name of the object ({given}) does not match the name on the URL ({name})"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// A renewal whose transaction has not finished.
struct PendingRenewal {
    strategy: Arc<LeaseStrategy>,
    /// It is taken when the transaction has finished.
    key: Option<LeaseKey>,
    renewed_at: Timestamp,
    /// The monotonic time at which the lease expires.
    expires_at: Duration,
    /// Whether the counts show that a response has come through the proxy.
    has_response: bool,
}

impl CommitHook for PendingRenewal {
    fn committed(mut self: Box<Self>, _: Revision) {
        let Some(key) = self.key.take() else {
            return;
        };
        let strategy = &self.strategy;
        let allocator = &strategy.allocator;
        allocator.confirm_renewal(&key.uid, self.renewed_at, self.expires_at);
        strategy.usage.note_renewal(&key);
        if self.has_response {
            allocator.report_success(&key.uid, self.renewed_at);
        }
    }
}

impl Drop for PendingRenewal {
    fn drop(&mut self) {
        // The store may have committed the renewal although its response was lost. Then the lease must not end early.
        if let Some(key) = self.key.take() {
            self.strategy.allocator.request_resync(key);
        }
    }
}
