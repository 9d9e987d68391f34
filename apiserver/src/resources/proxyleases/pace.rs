//! Handles the *pace* of a lease: the rate that its holder is told to keep, and the *pause* of its exit after a
//! refusal. A holder with `spec.keepsPace` reports its requests in `spec.pace`, and gets the next pace in the
//! response.
//!
//! If a site has a ceiling, each such lease gets a part of that rate, its *share*. A *binding* is the assignment of a
//! proxy to a lease that a report is about.

use std::time::Duration;

use aggregated_api::error::{ApiError, FieldError};
use aggregated_api::registry::RequestCtx;
use crawl_api::lease::{ProxyLease, ProxyLeaseSpec};
use crawl_api::lease_report::LeaseReportSpec;

use super::LeaseStrategy;
use super::effect::Effect;
use super::meaning::{Event, ParsedReport};
use crate::allocator::sites::{PaceOutcome, Refusal, Verdict};
use crate::objects::lease::binding::Binding;
use crate::objects::lease::{fields, status};
use crate::objects::target_domain;
use crate::resources::check_proxies_listed;

/// The fraction of its stored value to which a lease's share of a ceiling may fall before the lease must be written.
const SMALL_FALL: f64 = 0.9;

pub(super) fn validate_spec(spec: &ProxyLeaseSpec) -> Option<FieldError> {
    let has_no_site = fields::keeps_pace(spec) && spec.target.is_none();
    has_no_site.then(|| FieldError::forbidden(fields::KEEPS_PACE, "needs spec.target"))
}

/// Checks `spec.pace` of a report. `target` is the registrable domain that the report names.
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

/// The refusal that a report tells of, as the allocator needs it to learn the site's rate.
fn refusal_in(report: &ParsedReport) -> Option<Refusal> {
    let Event::Refusal { evidence, is_error } = report.event else {
        return None;
    };
    let spec = &report.spec;
    let is_block = spec.block.is_some();
    Some(Refusal {
        evidence,
        is_error,
        is_block,
        status: if is_block { None } else { spec.http_status },
        retry_after: spec
            .retry_after_seconds
            .map(|seconds| Duration::from_secs(seconds.into())),
    })
}

impl LeaseStrategy {
    /// Counts `spec.pace` of a report. The result is `None` if the report has none.
    pub(super) fn count_pace(
        &self,
        report: &ParsedReport,
        binding: &Binding,
    ) -> Result<Option<PaceOutcome>, ApiError> {
        let Some(pace) = &report.spec.pace else {
            return Ok(None);
        };
        let refusal = refusal_in(report);
        if binding.ended_at.is_some() {
            if let Some(refusal) = refusal {
                let exit = self.counted_exit(binding);
                self.allocator
                    .pause_left_exit(&binding.lease.uid, &exit, refusal);
            }
            // The answer still has a pace. Without one, the holder would conclude that the site has no limit.
            return Ok(Some(PaceOutcome {
                pace: self.allocator.pace(&binding.lease.uid),
                ..PaceOutcome::default()
            }));
        }
        // The shares of a ceiling are unknown until the proxies are listed.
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

    /// Whether a lease gets another exit because of a refusal. A session keeps its exit as long as the refusal may be a
    /// rate limit or an outage of the host.
    pub(super) fn should_move(
        &self,
        lease: &ProxyLease,
        report: &ParsedReport,
        effect: &Effect,
    ) -> bool {
        let may_move = report.spec.pace.as_ref().is_some_and(|pace| pace.may_move);
        if !may_move {
            return false;
        }
        if effect.is_pool_closed {
            return true;
        }
        let has_free_exit = || {
            let constraints = status::constraints(&fields::key(lease).namespace, lease);
            constraints.is_ok_and(|constraints| self.allocator.has_unpaused_exit(&constraints))
        };
        let has_session = lease.spec.session.is_some();
        let is_error = matches!(report.event, Event::Refusal { is_error: true, .. });
        let may_be_ban = report.is_unexplained() && !is_error;
        match effect.verdict {
            Verdict::Continues => false,
            Verdict::Waits => !has_session && has_free_exit(),
            Verdict::Closed => (!has_session || may_be_ban) && has_free_exit(),
            Verdict::Cooldown => true,
        }
    }

    /// Writes the present pace into the status of a lease.
    pub(super) fn update_pace(&self, lease: &mut ProxyLease) {
        if fields::keeps_pace(&lease.spec) {
            let pace = self.allocator.pace(fields::uid(lease));
            lease.status.get_or_insert_default().pace = pace;
            self.update_share(lease);
        }
    }

    /// Writes its share of a ceiling into the status of a lease. Returns whether the lease must be stored for that: a
    /// restarted server must know of each rise, but a small fall can wait.
    pub(super) fn update_share(&self, lease: &mut ProxyLease) -> bool {
        let share = self.allocator.share_of_ceiling(fields::uid(lease));
        let stored = &mut lease.status.get_or_insert_default().share_of_ceiling;
        let earlier = std::mem::replace(stored, share);
        match (earlier, share) {
            (Some(old), Some(new)) => {
                let tolerated = SMALL_FALL * old.0..=old.0;
                !tolerated.contains(&new.0)
            },
            (old, new) => old != new,
        }
    }

    /// Tells the creator of a lease that keeps no pace that the ceiling of its site does not bind it.
    pub(super) fn warn_of_ceiling(&self, ctx: &RequestCtx, lease: &ProxyLease) {
        if fields::keeps_pace(&lease.spec) {
            return;
        }
        let Some(domain) = lease.status.as_ref().and_then(|it| it.target.as_deref()) else {
            return;
        };
        let pool_namespace = lease
            .spec
            .pool_ref
            .as_ref()
            .and_then(|pool| pool.namespace.as_deref())
            .unwrap_or(&ctx.namespace);
        if self
            .allocator
            .has_ceiling(domain, &ctx.namespace, pool_namespace)
        {
            ctx.warn(format!(
                "the ProxySite {domain} has a ceiling, but this lease does not keep pace: keep the rate yourself, or \
                 use a client that does, such as the Python client or kubectl px connect"
            ));
        }
    }
}
