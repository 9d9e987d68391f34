//! Handles what a report says about the health of a host or a proxy.
//!
//! `spec.failure` says that requests keep failing. Its *owner* is the one at fault: the proxy or the host. `spec.block`
//! names a block page. A later success ends the failure. A *binding* is the assignment of a proxy to a lease that the
//! report is about.

use std::sync::Arc;

use aggregated_api::error::FieldError;
use crawl_api::lease_report::{
    Failure, FailureOwner, LeaseReportSpec, MAX_BLOCK_CHARS, ReportResult, RequestCounts,
    is_block_name,
};
use crawl_api::target;

use super::LeaseStrategy;
use super::meaning::{Event, ParsedReport};
use crate::allocator::host_records::HostNews;
use crate::objects::lease::binding::Binding;

pub(super) fn validate_report(report: &LeaseReportSpec) -> Option<FieldError> {
    if let Some(error) = validate_block("spec.block", report.block.as_deref()) {
        return Some(error);
    }
    if report.block.is_some() && report.result == ReportResult::Error {
        let detail = "names a response, so the result must be OK, RateLimited or Banned";
        return Some(FieldError::forbidden("spec.block", detail));
    }
    match &report.failure {
        Some(failure) => validate_failure(report, failure),
        None => None,
    }
}

/// Checks `spec.failure`, and that the rest of the report agrees with it.
fn validate_failure(report: &LeaseReportSpec, failure: &Failure) -> Option<FieldError> {
    if let Some(error) = validate_block("spec.failure.block", failure.block.as_deref()) {
        return Some(error);
    }
    if failure.block.is_some() && failure.owner != FailureOwner::Host {
        let detail = "needs the owner Host, because a block page comes from the site";
        return Some(FieldError::forbidden("spec.failure.block", detail));
    }
    if report.result != ReportResult::Ok {
        let detail = "needs the result OK, because the exit is not at fault";
        return Some(FieldError::forbidden("spec.failure", detail));
    }
    if report.fallback_worked == Some(true) {
        let detail = "says that no page has come: leave out spec.fallbackWorked";
        return Some(FieldError::forbidden("spec.failure", detail));
    }
    if let Err(error) = target::host(&failure.host) {
        return Some(FieldError::forbidden(
            "spec.failure.host",
            &error.to_string(),
        ));
    }
    None
}

/// Checks the name of a block page. The error does not repeat the name, which may be any text.
fn validate_block(field: &str, name: Option<&str>) -> Option<FieldError> {
    if name.is_none_or(is_block_name) {
        return None;
    }
    let detail = format!(
        "must be a name such as aws-waf: at most {MAX_BLOCK_CHARS} lower-case letters, digits and hyphens, with no \
         hyphen at the start"
    );
    Some(FieldError::forbidden(field, &detail))
}

/// The block page that a report names, by itself or in its failure.
fn block_in(report: &LeaseReportSpec) -> Option<&str> {
    let of_failure = report.failure.as_ref().and_then(|it| it.block.as_deref());
    report.block.as_deref().or(of_failure)
}

/// The HTTP status of a report, if it is that of a refusal.
fn refusal_status_in(report: &ParsedReport) -> Option<u16> {
    let status = report.spec.http_status?;
    if matches!(report.event, Event::Refusal { .. } | Event::Ban { .. }) {
        return Some(status);
    }
    // In a report that only carries counts, the HTTP status is that of the refusals among these counts.
    let has_only_counts = report.event == Event::Routine && report.spec.in_traffic == Some(true);
    (has_only_counts && status >= 400).then_some(status)
}

/// The name under which news of a `site` is recorded: the host in the lease's target if it is on that site, and
/// otherwise `reported`.
fn recorded_host<'a>(binding: &'a Binding, site: &str, reported: &'a str) -> &'a str {
    match binding.host.as_deref() {
        Some(host) if site == &*binding.target => host,
        Some(_) | None => reported,
    }
}

/// The success that the report itself shows, apart from its counts. It is *unconfirmed* if requests or tunnels went
/// through the proxy, but the holder has not seen a good page.
fn success_in(report: &ParsedReport) -> Option<HostNews> {
    if report.has_page() {
        return Some(HostNews::Page);
    }
    let pace = report.spec.pace.as_ref()?;
    let has_traffic = pace.successes > 0 || pace.tunnels.is_some_and(|tunnels| tunnels > 0);
    has_traffic.then_some(HostNews::Unconfirmed)
}

/// The success that counts show. A holder may count a refused request as a success too, so the successes must
/// outnumber the refusals.
fn success_in_counts(counts: RequestCounts) -> Option<HostNews> {
    let outweighs = |successes: i32| i64::from(successes) > i64::from(counts.refusals);
    if outweighs(counts.seen_successes()) {
        return Some(if counts.refusals > 0 {
            HostNews::PagesAndRefusals
        } else {
            HostNews::Page
        });
    }
    outweighs(counts.ok).then_some(HostNews::Unconfirmed)
}

impl LeaseStrategy {
    /// Remembers what a valid report says of its site: the block page or the status of a refusal, and a failure or a success.
    /// `site` is the registrable domain that the report is about.
    pub(super) fn note_report(&self, binding: &Binding, report: &ParsedReport, site: &str) {
        let block = block_in(&report.spec);
        let status = refusal_status_in(report);
        if let Some(status) = status {
            self.traffic
                .add_refusal_status(&binding.proxy_uid, site, status);
        }
        let refused_with = match block {
            Some(name) => Some(name.to_owned()),
            None => status.map(|code| code.to_string()),
        };
        if let Some(refused_with) = refused_with {
            let pool = binding.candidates();
            self.allocator
                .note_refusal(&binding.lease, site, pool, refused_with);
        }
        if let Some(name) = block {
            let host = recorded_host(binding, site, site);
            let namespace = &binding.lease.namespace;
            self.traffic
                .add_block(namespace, &binding.proxy_uid, host, name);
        }
        if let Some(failure) = &report.spec.failure {
            self.note_failure(binding, failure);
        } else if site == &*binding.target {
            self.note_success(binding, success_in(report));
        }
    }

    pub(super) fn note_counts(&self, binding: &Binding, counts: RequestCounts) {
        self.note_success(binding, success_in_counts(counts));
    }

    /// Passes a success on to the records of the exit and of the host.
    fn note_success(&self, binding: &Binding, news: Option<HostNews>) {
        if matches!(news, Some(HostNews::Page | HostNews::PagesAndRefusals)) {
            self.allocator
                .count_page(&binding.lease.uid, &binding.proxy_uid);
        }
        if let Some((host, news)) = binding.host.as_ref().zip(news) {
            self.allocator
                .observe_host(&binding.lease.namespace, host, news);
        }
    }

    fn note_failure(&self, binding: &Binding, failure: &Failure) {
        let Ok(host) = target::host(&failure.host) else {
            return;
        };
        // A failure on the lease's own site is recorded under the lease's target, which may be the whole domain. Later
        // successes are recorded there too, and so can end the failure.
        let recorded = recorded_host(binding, target::domain_of(&host), &host);
        let normalized = Failure::new(failure.owner, &*host, &failure.answer)
            .with_block(failure.block.as_deref());
        let news = HostNews::Failure(normalized, Arc::clone(&binding.proxy_uid));
        self.allocator
            .observe_host(&binding.lease.namespace, recorded, news);
    }
}
