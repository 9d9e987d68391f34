//! The pace of a lease, in its status and in reports.

use std::time::Duration;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::RequestCtx;
use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_report::{AfterReport, LeaseReportSpec, ReportResult};
use crawl_api::pace::Evidence;

use super::binding::Binding;
use super::{LeaseStrategy, fields, status};
use crate::allocator::sites::{PaceOutcome, Refusal, Verdict};
use crate::resources::{check_proxies_listed, target_domain};

/// A share that falls to this part of the stored one causes no write.
const SMALL_FALL: f64 = 0.9;

pub(super) fn validate_spec(spec: &ProxyLeaseSpec) -> Option<FieldError> {
    let has_no_site = fields::keeps_pace(spec) && spec.target.is_none();
    has_no_site.then(|| FieldError::forbidden(fields::KEEPS_PACE, "needs spec.target"))
}

/// `target` is the registrable domain that the report names.
pub(super) fn validate_report(
    lease: &ProxyLease,
    report: &LeaseReportSpec,
    target: Option<&str>,
) -> Option<FieldError> {
    let hosts = &report.pace.as_ref()?.hosts;
    let is_in_name = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:*".contains(&byte);
    if let Some(host) = hosts.iter().find(|it| !it.name.bytes().all(is_in_name)) {
        let detail = "must be a host name without a scheme or a path, or *";
        return Some(FieldError::invalid(
            "spec.pace.hosts.name",
            &host.name,
            detail,
        ));
    }
    if !fields::keeps_pace(&lease.spec) {
        let detail = "needs a lease with spec.keepsPace";
        return Some(FieldError::forbidden("spec.pace", detail));
    }
    let is_other_site = target.is_some() && target != target_domain::of(&lease.spec).as_deref();
    let detail = "is only for the target of the lease: leave out spec.target";
    is_other_site.then(|| FieldError::forbidden("spec.pace", detail))
}

/// Whether a report only carries counts, a failure or the name of a block, or asks for the next pace or exit, and tells of no single request.
pub(super) fn is_routine(report: &LeaseReportSpec) -> bool {
    if report.failure.is_some() {
        return true;
    }
    let has_only_counts = report.in_traffic == Some(true) && report.then.is_none();
    (has_only_counts
        || report.block.is_some()
        || report.pace.is_some()
        || report.rotation.is_some())
        && report.result == ReportResult::Ok
}

/// Whether a report of `OK` means that the holder has seen a good page. A rotation is reported as `OK` too, and the forwarder
/// counts a 403 as a success for the pace.
pub(super) fn shows_acceptance(spec: &LeaseReportSpec) -> bool {
    !is_routine(spec)
        && spec.then != Some(AfterReport::Replace)
        && spec.fallback_worked != Some(true)
}

/// Whether the response was a rate limit, whatever the report calls it. `Banned` is the default of the forwarder's `/report`.
pub(super) fn looks_like_rate_limit(spec: &LeaseReportSpec) -> bool {
    let is_busy = spec.http_status == Some(503) && spec.retry_after_seconds.is_some();
    (spec.http_status == Some(429) || is_busy) && spec.block.is_none()
}

/// What the holder has observed around a refusal. A block page never says that there were too many requests.
pub(super) fn evidence(report: &LeaseReportSpec) -> Option<Evidence> {
    let mut evidence = report.pace.as_ref().and_then(|pace| pace.evidence);
    if report.block.is_some() {
        evidence.get_or_insert_default().unexplained = true;
    }
    evidence
}

/// Whether the site has refused a request without saying that there were too many.
pub(super) fn is_unexplained(report: &LeaseReportSpec) -> bool {
    evidence(report).is_some_and(|evidence| evidence.unexplained)
}

/// Whether a refusal was a 5xx or no response at all, as from a host that is down.
fn is_error(report: &LeaseReportSpec) -> bool {
    report.block.is_none() && report.http_status.is_none_or(|status| status >= 500)
}

/// Whether a response has come through the proxy.
pub(super) fn has_response(report: &LeaseReportSpec) -> bool {
    match report.result {
        ReportResult::Ok if report.pace.is_none() => {
            let counts = report.rotation.map(|it| it.traffic).or(report.traffic);
            !is_routine(report) || counts.is_some_and(|it| it.traffic.ok > 0)
        },
        ReportResult::Ok => report.pace.as_ref().is_none_or(|pace| pace.successes > 0),
        ReportResult::RateLimited => {
            !is_unexplained(report) || report.http_status.is_some() || report.block.is_some()
        },
        ReportResult::Banned => true,
        ReportResult::Error => false,
    }
}

impl LeaseStrategy {
    /// Counts `spec.pace` of a report. The result is `None` if the report has none.
    pub(super) fn count_pace(
        &self,
        ctx: &RequestCtx,
        report: &LeaseReportSpec,
        binding: &Binding,
    ) -> Result<Option<PaceOutcome>, ApiError> {
        let Some(pace) = &report.pace else {
            return Ok(None);
        };
        let asked = report.retry_after_seconds;
        let refusal = (report.result == ReportResult::RateLimited).then_some(Refusal {
            evidence: evidence(report),
            is_error: is_error(report),
            is_block: report.block.is_some(),
            status: report.http_status.filter(|_| report.block.is_none()),
            retry_after: asked.map(|seconds| Duration::from_secs(seconds.into())),
        });
        if ctx.dry_run || binding.ended_at.is_some() {
            if let Some(refusal) = refusal.filter(|_| !ctx.dry_run) {
                let exit = self
                    .allocator
                    .counted_exit(&binding.proxy_uid, &binding.exit);
                self.allocator
                    .pause_left_exit(&binding.lease.uid, &exit, refusal);
            }
            // Without a pace, the holder would conclude that the site has no limit.
            let pace = (!ctx.dry_run).then(|| self.allocator.pace(&binding.lease.uid));
            return Ok(Some(PaceOutcome {
                pace: pace.flatten(),
                ..PaceOutcome::default()
            }));
        }
        // Until then, the shares of a ceiling are unknown.
        check_proxies_listed(&self.cluster)?;
        let outcome = self
            .allocator
            .report_pace(&binding.lease.uid, pace, refusal);
        for host in &outcome.changes {
            tracing::info!(
                namespace = &*binding.lease.namespace,
                site = &*binding.target,
                host = &*host.name,
                requests_per_second = host.learned.rate,
                for_all_exits = host.learned.is_total,
                "the learned rate has changed, because {}",
                host.last_change.map_or("", |(_, cause)| cause.meaning()),
            );
        }
        Ok(Some(outcome))
    }

    /// Whether a lease gets another exit because of a refusal. A session keeps its exit while that may be a rate limit
    /// or an outage.
    pub(super) fn moves(
        &self,
        lease: &ProxyLease,
        report: &LeaseReportSpec,
        verdict: Verdict,
        is_pool_closed: bool,
    ) -> bool {
        let has_free_exit = || {
            let constraints = status::constraints(&fields::key(lease).namespace, lease);
            constraints.is_ok_and(|constraints| self.allocator.has_unpaused_exit(&constraints))
        };
        let has_session = lease.spec.session.is_some();
        report.pace.as_ref().is_some_and(|pace| pace.may_move)
            && match verdict {
                _ if is_pool_closed => true,
                Verdict::Continues => false,
                Verdict::Waits => !has_session && has_free_exit(),
                Verdict::Closed => {
                    (!has_session || (is_unexplained(report) && !is_error(report)))
                        && has_free_exit()
                },
                Verdict::Cooldown => true,
            }
    }

    /// Writes the present pace into the status of a lease.
    pub(super) fn update_pace(&self, lease: &mut ProxyLease) {
        if fields::keeps_pace(&lease.spec) {
            let pace = self.allocator.pace(&fields::key(lease).uid);
            lease.status.get_or_insert_default().pace = pace;
            self.update_share(lease);
        }
    }

    /// Writes its share of a ceiling into the status of a lease. Returns whether the lease must be stored for that: a
    /// restarted server must know of each rise, but a small fall can wait.
    pub(super) fn update_share(&self, lease: &mut ProxyLease) -> bool {
        let share = self.allocator.share_of_ceiling(&fields::key(lease).uid);
        let stored = &mut lease.status.get_or_insert_default().share_of_ceiling;
        match (std::mem::replace(stored, share), share) {
            (Some(old), Some(new)) => !(SMALL_FALL * old.0..=old.0).contains(&new.0),
            (old, new) => old != new,
        }
    }

    /// Tells the creator of a lease that keeps no pace that the ceiling of its site does not bind it.
    pub(super) fn warn_of_ceiling(&self, ctx: &RequestCtx, lease: &ProxyLease) {
        let status = lease.status.as_ref();
        let domain = status.and_then(|status| status.target.as_deref());
        let pool = lease.spec.pool_ref.as_ref();
        let owner = pool.and_then(|pool| pool.namespace.as_deref());
        if let Some(domain) = domain.filter(|_| !fields::keeps_pace(&lease.spec))
            && (self.allocator).has_ceiling(domain, &ctx.namespace, owner.unwrap_or(&ctx.namespace))
        {
            ctx.warn(format!(
                "the ProxySite {domain} has a ceiling, but this lease does not keep pace: keep the rate yourself, or \
                 use a client that does, such as the Python client or kubectl px connect"
            ));
        }
    }
}
