//! Decides what a request about an existing lease may get if its holder has lost its [access](crate::access). The
//! lease is first *suspended* for a grace period, and is revoked if the permission does not come back.

use aggregated_api::error::ApiError;
use aggregated_api::registry::RequestCtx;
use crawl_api::lease::{ProxyLease, REASON_ACCESS_LOST};
use crawl_api::lease_report::LeaseReportSpec;
use crawl_api::rotation::Rotation;
use kube::ResourceExt;

use super::LeaseStrategy;
use crate::access::{Access, GRACE_PERIOD, MAX_AGE_FOR_REQUESTS, MAX_AGE_OF_DENIALS};
use crate::objects::lease::{fields, status};

/// Says that a lease is suspended: it gets no other proxy, no password and no more time. The text says which
/// permission its holder lacks.
pub(super) struct Suspension(String);

impl Suspension {
    /// The answer to a holder that offers its exit for rotation: the lease keeps it, which is the default outcome.
    pub(super) fn kept_exit() -> Rotation {
        Rotation {
            retry_after_milliseconds: MAX_AGE_OF_DENIALS
                .as_millis()
                .try_into()
                .unwrap_or(u32::MAX),
            ..Rotation::default()
        }
    }

    fn describe(&self) -> String {
        format!(
            "the lease is suspended, because {}. It ends unless that permission is back within {} seconds",
            self.0,
            GRACE_PERIOD.as_secs()
        )
    }
}

impl LeaseStrategy {
    /// Checks the permissions of the holder, whoever has sent the request. If that ends the lease, `lease` shows it.
    pub(super) async fn review_access(
        &self,
        ctx: &RequestCtx,
        lease: &mut ProxyLease,
    ) -> Result<Option<Suspension>, ApiError> {
        if status::has_ended(lease) {
            return Ok(None);
        }
        let access = &self.context.access;
        if status::is_held_by(lease, &ctx.user.name) && !ctx.dry_run {
            access.observe_holder(lease, &ctx.user);
        }
        let reviewed = Box::pin(access.review(fields::uid(lease), MAX_AGE_FOR_REQUESTS)).await;
        match reviewed {
            Access::Open => Ok(None),
            Access::Lost(why) if !ctx.dry_run => {
                let key = fields::key(lease);
                Box::pin(self.context.revoke_access(&key, &why)).await?;
                let ended = self.context.read_lease(&key).await?;
                *lease = ended.ok_or_else(|| ApiError::not_found(self.resource(), &key.name))?;
                Ok(None)
            },
            Access::Suspended(why) | Access::Lost(why) => Ok(Some(Suspension(why))),
        }
    }

    /// Fails unless the lease has a proxy and is not suspended. `action` is what cannot be done then, such as "renewed".
    pub(super) async fn check_usable(
        &self,
        ctx: &RequestCtx,
        lease: &mut ProxyLease,
        action: &str,
    ) -> Result<(), ApiError> {
        let suspension = self.review_access(ctx, lease).await?;
        self.check_bound(lease, action)?;
        match suspension {
            Some(suspension) => Err(self.suspended(lease, &suspension)),
            None => Ok(()),
        }
    }

    /// The answer to a request that a suspension forbids. Our clients repeat a renewal after this error, until the lease
    /// goes on or ends. The cause tells them that the lease outlasts no outage.
    pub(super) fn suspended(&self, lease: &ProxyLease, suspension: &Suspension) -> ApiError {
        ApiError::forbidden(self.resource(), &lease.name_any(), &suspension.describe()).cause(
            REASON_ACCESS_LOST,
            "the lease is suspended",
            "",
        )
    }

    /// The answer to a report that asks for another proxy. A client that names a sender would give up its lease after a
    /// 403, but repeats the report after a temporary error.
    pub(super) fn suspended_report(
        &self,
        lease: &ProxyLease,
        report: &LeaseReportSpec,
        suspension: &Suspension,
    ) -> ApiError {
        if report.sender.is_none() {
            return self.suspended(lease, suspension);
        }
        let seconds = u32::try_from(MAX_AGE_OF_DENIALS.as_secs()).unwrap_or(u32::MAX);
        ApiError::service_unavailable(suspension.describe())
            .regarding(self.resource(), &lease.name_any())
            .retry_after(seconds)
    }
}
