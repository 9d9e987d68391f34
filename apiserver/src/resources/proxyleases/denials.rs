//! Builds the errors with which a lease is denied, and counts each of them in the metrics.

use aggregated_api::error::ApiError;
use aggregated_api::registry::RequestCtx;
use crawl_api::lease::{ProxyLease, REASON_NO_PROXY_AVAILABLE, denial};
use crawl_api::names::GROUP;
use http::StatusCode;
use kube::ResourceExt;

use super::LeaseStrategy;
use crate::allocator::Denial;
use crate::allocator::constraints::LeaseConstraints;
use crate::allocator::quotas::ExceededQuota;
use crate::resources::memory_share;

/// `Retry-After` while the custom resources are not installed.
const RETRY_NOT_INSTALLED_SECONDS: u32 = 10;

impl LeaseStrategy {
    /// Counts a denial in the metrics. Dry runs do not count, because `kubectl px doctor`, the dashboard and waiting
    /// crawlers use them only to ask for the reason.
    fn count_denial(&self, ctx: &RequestCtx, reason: &str) {
        if !ctx.dry_run {
            self.metrics.count_denial(reason);
        }
    }

    /// The error for a cluster that lacks the custom resources of proxies and pools.
    pub(super) fn not_installed(&self, ctx: &RequestCtx, lease: &ProxyLease) -> ApiError {
        self.count_denial(ctx, "NotInstalled");
        let text = format!(
            "the CustomResourceDefinitions proxies.{GROUP} and proxypools.{GROUP} are not installed in this cluster"
        );
        let message = format!("no proxy can be leased: {text}");
        ApiError::new(StatusCode::CONFLICT, REASON_NO_PROXY_AVAILABLE, message)
            .regarding(self.resource(), &lease.name_any())
            .retry_after(RETRY_NOT_INSTALLED_SECONDS)
            .cause("CRDsNotInstalled", text, "")
    }

    /// The error for a lease that would exceed a quota of its namespace or its pod.
    pub(super) fn quota_error(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        exceeded: &ExceededQuota,
    ) -> ApiError {
        self.count_denial(ctx, denial::QUOTA_EXCEEDED);
        let why = exceeded.to_string();
        let error = ApiError::forbidden(self.resource(), &lease.name_any(), &why);
        match exceeded {
            ExceededQuota::Leases { .. } => error.cause(denial::QUOTA_EXCEEDED, why, ""),
            // These errors get no cause. It would tell clients to release a lease, which does not help with these quotas.
            ExceededQuota::Finalizers { .. } | ExceededQuota::Selectors => error,
        }
    }

    /// Fails if the namespace's share of memory has no room for another lease.
    pub(super) async fn check_memory(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
    ) -> Result<(), ApiError> {
        let checked = memory_share::check_create(&self.context, ctx, lease).await;
        checked.inspect_err(|error| {
            if error.code() == StatusCode::FORBIDDEN {
                self.count_denial(ctx, denial::QUOTA_EXCEEDED);
            }
        })
    }

    /// The error for a lease for which the allocator has found no proxy.
    pub(super) fn denial_error(
        &self,
        ctx: &RequestCtx,
        lease: &ProxyLease,
        constraints: &LeaseConstraints,
        denial: &Denial,
    ) -> ApiError {
        self.count_denial(ctx, denial.main_reason());
        let now = ctx.clock.elapsed();
        denial.to_error(self.resource(), &lease.name_any(), constraints, now)
    }
}
