//! `spec.failure` of a report, and the successes that end a failure.

use std::sync::Arc;

use aggregated_api::error::FieldError;
use crawl_api::lease_report::{Failure, LeaseReportSpec, ReportResult, RequestCounts};
use crawl_api::target;

use super::binding::Binding;
use super::{LeaseStrategy, pace};
use crate::allocator::host_records::HostNews;

pub(super) fn validate_report(report: &LeaseReportSpec) -> Option<FieldError> {
    let failure = report.failure.as_ref()?;
    if report.result != ReportResult::Ok {
        let detail = "needs the result OK, because the exit is not at fault";
        return Some(FieldError::forbidden("spec.failure", detail));
    }
    if report.fallback_worked == Some(true) {
        let detail = "says that no page has come: leave out spec.fallbackWorked";
        return Some(FieldError::forbidden("spec.failure", detail));
    }
    let error = target::host(&failure.host).err()?;
    Some(FieldError::forbidden(
        "spec.failure.host",
        &error.to_string(),
    ))
}

/// What the report itself says of the host. Its `traffic` counts like that of a renewal.
fn success_in(report: &LeaseReportSpec) -> Option<HostNews> {
    if report.result == ReportResult::Ok && pace::shows_acceptance(report) {
        return Some(HostNews::Page);
    }
    let pace = report.pace.as_ref()?;
    if pace.successes > 0 && !pace.unconfirmed {
        return Some(HostNews::Page);
    }
    (pace.successes > 0 || pace.tunnels > Some(0)).then_some(HostNews::Unconfirmed)
}

/// A holder may count a refused request as a success too, so the successes must outnumber the refusals.
fn success_in_counts(counts: RequestCounts) -> Option<HostNews> {
    let outweighs = |successes: i32| i64::from(successes) > i64::from(counts.refusals);
    if outweighs(counts.seen_successes()) {
        return Some(HostNews::Page);
    }
    outweighs(counts.traffic.ok).then_some(HostNews::Unconfirmed)
}

impl LeaseStrategy {
    /// Remembers the failure or the success in a valid report. `site` is the registrable domain that it is about.
    pub(super) fn note_report(&self, binding: &Binding, report: &LeaseReportSpec, site: &str) {
        if let Some(failure) = &report.failure {
            self.note_failure(binding, failure);
        } else if site == &*binding.target {
            self.note_news(binding, success_in(report));
        }
    }

    pub(super) fn note_counts(&self, binding: &Binding, counts: RequestCounts) {
        self.note_news(binding, success_in_counts(counts));
    }

    fn note_news(&self, binding: &Binding, news: Option<HostNews>) {
        if let Some((host, news)) = binding.host.as_ref().zip(news) {
            self.allocator
                .observe_host(&binding.lease.namespace, host, news);
        }
    }

    fn note_failure(&self, binding: &Binding, failure: &Failure) {
        let Ok(host) = target::host(&failure.host) else {
            return;
        };
        // Successes count for the target of the lease, which may be the whole domain. They must be able to end the failure.
        let is_own_site = target::domain_of(&host) == &*binding.target;
        let of_lease = binding.host.as_deref().filter(|_| is_own_site);
        let failure = Failure::new(failure.owner, &*host, &failure.answer);
        let news = HostNews::Failure(failure, Arc::clone(&binding.proxy_uid));
        self.allocator
            .observe_host(&binding.lease.namespace, of_lease.unwrap_or(&host), news);
    }
}
