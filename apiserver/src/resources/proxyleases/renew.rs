//! `proxyleases/renew`: the ttl of the lease begins again. If its proxy is drained, the lease ends earlier.
//!
//! If its budget is spent, or another pool serves its site now, the lease gives up its proxy instead, and waits for
//! another one.
//!
//! Both reasons depend on the requests of the *binding*, the present assignment of a proxy to the lease. A holder
//! tells of them in one of two ways:
//!
//! - The renewal carries the `counts` since the last one. They are added to the usage when the renewal commits.
//! - Reports have carried running totals, which are counted already. Their `growth` since the last renewal then takes
//!   the place of the counts.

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

use super::counts::count_on_commit;
use super::meaning::ClientKind;
use super::{LeaseStrategy, fallback, response_metadata};
use crate::allocator::joined;
use crate::allocator::lease::LeaseKey;
use crate::objects::lease::binding::Binding;
use crate::objects::lease::{fields, outage, status};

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

        // Find out whether the lease must give up its proxy. A dry run counts nothing, and always keeps the proxy.
        let counts = counts_in(body);
        let mut counting = TxnExtras::default();
        if !ctx.dry_run
            && let Some(binding) = Binding::of(&lease, &*ctx.clock)
        {
            counting = count_on_commit(strategy, &binding, counts);
            // This comes before the decision, because successes in the counts may open a closed pool again.
            strategy.observe(&binding, fallback::of_counts(counts));
            let growth = strategy.usage.since_renewal(&binding);
            if let Some(why) = strategy.cause_to_leave(&lease, &binding, counts, growth) {
                let sends_totals = growth.is_some();
                if sends_totals {
                    // A client sends its newest totals just before a renewal, so the log of the binding lacks none.
                    let are_last = true;
                    strategy.past_bindings.log().note_totals(&binding, are_last);
                }
                return Box::pin(strategy.leave_at_renewal(ctx, &lease, why, counting)).await;
            }
        }

        // The lease keeps its proxy, and gets a new end.
        let key = fields::key(&lease);
        let term = strategy.new_term(ctx, &lease);
        strategy.write_renewed_status(ctx, &mut lease, &term);
        let answer = renewal_answer(ctx, &lease, body, &term);
        let confirming = if ctx.dry_run {
            TxnExtras::default()
        } else {
            TxnExtras::with_hook(PendingRenewal {
                strategy: Arc::clone(strategy),
                key: Some(key),
                renewed_at: api_time(ctx.now).0,
                expires_at: term.end_of_ttl,
                has_response: counts.ok > 0 || counts.refusals > 0,
            })
        };
        Ok(SubresourceWrite {
            parent: Some(lease),
            extras: joined(counting, confirming),
            body: answer,
        })
    }
}

/// The time that a renewal gives a lease.
struct Term {
    /// The time until the lease ends: its ttl, or less if its proxy is drained.
    remaining: Duration,
    /// The time until the deadline of the drain, if the proxy is drained.
    until_drained: Option<Duration>,
    /// The monotonic time at which the whole ttl ends. The allocator keeps the deadline of a drain separately.
    end_of_ttl: Duration,
}

/// The counts of requests that a renewal carries. Clients of 0.8.0 send two of them beside `spec`.
fn counts_in(renewal: &LeaseRenewal) -> RequestCounts {
    let counts = renewal.spec.unwrap_or_default();
    RequestCounts {
        refusals: counts.refusals.max(renewal.refusals.unwrap_or(0)),
        tunnels: counts.tunnels.max(renewal.tunnels).filter(|it| *it > 0),
        error_pages: counts.error_pages.filter(|it| *it > 0),
        ..counts
    }
}

/// The answer to a renewal after which the lease still has its proxy.
fn renewal_answer(
    ctx: &RequestCtx,
    lease: &ProxyLease,
    request: &LeaseRenewal,
    term: &Term,
) -> LeaseRenewal {
    let from_now = |time: Duration| api_time(status::add(ctx.now, time));
    let renewed = lease.status.as_ref();
    LeaseRenewal {
        metadata: response_metadata(lease),
        status: Some(LeaseRenewalStatus {
            expires_at: from_now(term.remaining),
            remaining_seconds: i32::try_from(term.remaining.as_secs()).unwrap_or(i32::MAX),
            outage_seconds: renewed.and_then(|it| it.outage_seconds),
            drain_deadline: term.until_drained.map(from_now),
            binding: lease.binding(),
            fallback_pools: renewed
                .map(|it| it.fallback_pools.clone())
                .unwrap_or_default(),
            pace: renewed.and_then(|it| it.pace.clone()),
        }),
        spec: request.spec,
        ..LeaseRenewal::default()
    }
}

impl LeaseStrategy {
    /// Computes how much time the lease gets.
    fn new_term(&self, ctx: &RequestCtx, lease: &ProxyLease) -> Term {
        let now = ctx.clock.elapsed();
        let ttl = fields::ttl(&lease.spec);
        let until_drained = self
            .allocator
            .lease(fields::uid(lease))
            .and_then(|tracked| tracked.drain_deadline)
            .map(|deadline| deadline.saturating_sub(now));
        Term {
            remaining: until_drained.map_or(ttl, |drain| drain.min(ttl)),
            until_drained,
            end_of_ttl: now + ttl,
        }
    }

    /// Writes the new end into the status, and refreshes what it shows of the host, the proxy and the pace.
    fn write_renewed_status(&self, ctx: &RequestCtx, lease: &mut ProxyLease, term: &Term) {
        let host_has_worked = self.allocator.host_has_worked(fields::uid(lease));
        let renewed = lease.status.get_or_insert_default();
        renewed.expires_at = Some(api_time(status::add(ctx.now, term.remaining)));
        renewed.renewed_at = Some(api_time(ctx.now));
        renewed.host_has_worked = host_has_worked.then_some(true);
        let leased = renewed.proxy.as_ref();
        if let Some(proxy) = leased.and_then(|leased| self.allocator.proxy(&leased.uid)) {
            status::set_proxy_details(renewed, &proxy, ctx.now);
        }
        outage::update(lease, &self.cluster);
        if let Some(until_drained) = term.until_drained {
            outage::limit(lease, until_drained.saturating_sub(term.remaining));
        }
        if !ctx.dry_run {
            self.update_pace(lease);
        }
    }

    /// Says why the lease must give up its proxy at this renewal, if it must. `growth` is how much the holder's
    /// running totals have grown since the last renewal, which is counted already.
    fn cause_to_leave(
        &self,
        lease: &ProxyLease,
        binding: &Binding,
        counts: RequestCounts,
        growth: Option<RequestCounts>,
    ) -> Option<&'static str> {
        if self.usage.is_spent_with(binding, counts.bytes) {
            return Some("because the namespace has spent the pool's budgetPerDay");
        }
        // A holder reports its requests either in the renewal or in running totals.
        let recent = if counts == RequestCounts::default() {
            growth.unwrap_or_default()
        } else {
            counts
        };
        if !self.must_change_pool(lease, binding, recent) {
            return None;
        }
        if self.is_pool_refused(binding, ClientKind::SeesResponses) {
            Some("because its pool is closed for the site")
        } else {
            Some("because it returns from its fallback pool")
        }
    }

    /// Whether the lease must leave a pool that its site refuses, or return from a fallback pool. `recent` are its
    /// requests since the last renewal.
    fn must_change_pool(
        &self,
        lease: &ProxyLease,
        binding: &Binding,
        recent: RequestCounts,
    ) -> bool {
        let (Some(present_pool), Some(own_pool)) = (status::pool(lease), &lease.spec.pool_ref)
        else {
            return false;
        };
        let is_in_own_pool = present_pool == own_pool.name;
        if is_in_own_pool && !self.is_pool_refused(binding, ClientKind::SeesResponses) {
            return false;
        }
        // A holder that reports no traffic may be unable to follow its lease to another proxy, so it stays in its pool.
        if recent == RequestCounts::default() {
            return false;
        }
        let Ok(constraints) = status::constraints(&binding.lease.namespace, lease) else {
            return false;
        };
        self.allocator.should_change_pool(&constraints, recent)
    }

    /// Takes the proxy from the lease. The answer looks like that at the deadline of a drain, so that every holder stops
    /// using the proxy.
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
                outage_seconds: None,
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

fn check_name(body: &LeaseRenewal, name: &str) -> Result<(), ApiError> {
    match body.metadata.name.as_deref() {
        Some(given) if !given.is_empty() && given != name => Err(ApiError::bad_request(format!(
            "the name of the object ({given}) does not match the name on the URL ({name})"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// A renewal whose transaction has not finished. The allocator gets the new end only when the store has it.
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
