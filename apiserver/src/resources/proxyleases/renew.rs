//! `proxyleases/renew`: the ttl of the lease begins again. If its proxy is drained, the lease ends earlier.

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
use crawl_api::lease_report::Traffic;
use jiff::Timestamp;
use kube::ResourceExt;

use super::binding::Binding;
use super::{LeaseStrategy, fields, response_metadata, status};
use crate::allocator::lease::LeaseKey;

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
        strategy.check_bound(&lease, "renewed")?;

        let key = fields::key(&lease);
        let (now, elapsed) = (ctx.now, ctx.clock.elapsed());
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
        let leased = status.proxy.as_ref();
        if let Some(proxy) = leased.and_then(|leased| strategy.allocator.proxy(&leased.uid)) {
            status::set_target_lists(status, &proxy);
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
                renewal: Some((key, renewed_at.0, elapsed + ttl)),
                traffic: body.spec.and_then(|traffic| {
                    let binding = Binding::of(&lease, &*ctx.clock)?;
                    Some((traffic, binding))
                }),
            })
        };
        Ok(SubresourceWrite {
            parent: Some(lease),
            extras,
            body: answer,
        })
    }
}

impl LeaseStrategy {
    pub(super) fn count_traffic(&self, binding: &Binding, traffic: Traffic) {
        self.metrics.count_traffic(traffic);
        self.past_bindings.log().count_traffic(binding, traffic);
        self.traffic
            .add_traffic(&binding.proxy_uid, &binding.target, traffic);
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
    /// The lease, when it was renewed, and the monotonic time at which it expires.
    renewal: Option<(LeaseKey, Timestamp, Duration)>,
    /// The proxy had this traffic.
    traffic: Option<(Traffic, Binding)>,
}

impl CommitHook for PendingRenewal {
    fn committed(mut self: Box<Self>, _: Revision) {
        let Some((key, renewed_at, expires_at)) = self.renewal.take() else {
            return;
        };
        let strategy = &self.strategy;
        let allocator = &strategy.allocator;
        allocator.confirm_renewal(&key.uid, renewed_at, expires_at);
        if let Some((traffic, binding)) = &self.traffic {
            strategy.count_traffic(binding, *traffic);
            if traffic.ok > 0 {
                allocator.report_success(&key.uid, renewed_at);
            }
        }
    }
}

impl Drop for PendingRenewal {
    fn drop(&mut self) {
        // The store may have committed the renewal although its response was lost. Then the lease must not end early.
        if let Some((key, ..)) = self.renewal.take() {
            self.strategy.allocator.request_resync(key);
        }
    }
}
