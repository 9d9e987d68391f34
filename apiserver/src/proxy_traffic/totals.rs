//! Converts what holders report into `RequestTotals`, the form in which requests are added up. A holder reports single
//! requests, or sums of them.

use crawl_api::lease_report::{LeaseReportSpec, ReportResult, RequestCounts};
use crawl_api::proxy_metrics::RequestTotals;

/// The result under which a report is counted. A `RateLimited` report that names a block page counts as `Banned`,
/// although its exit only pauses.
pub(crate) fn counted_result(report: &LeaseReportSpec) -> ReportResult {
    if report.result == ReportResult::RateLimited && report.block.is_some() {
        return ReportResult::Banned;
    }
    report.result
}

/// What a report of one request adds. With `in_traffic`, the holder's sums contain the request, so the report only tells
/// which kind of refusal it was.
pub(crate) fn totals_of_report(result: ReportResult, in_traffic: bool) -> RequestTotals {
    let mut totals = RequestTotals::default();
    let new_requests = i64::from(!in_traffic);
    match result {
        ReportResult::Ok => totals.ok = new_requests,
        ReportResult::RateLimited => {
            totals.rate_limited = 1;
            totals.refusals = new_requests;
        },
        ReportResult::Banned => {
            totals.banned = 1;
            totals.refusals = new_requests;
        },
        ReportResult::Error => totals.errors = new_requests,
    }
    totals
}

pub(crate) fn totals_of_traffic(counts: RequestCounts) -> RequestTotals {
    RequestTotals {
        ok: counts.ok.into(),
        errors: counts.errors.into(),
        bytes: counts.bytes,
        refusals: counts.refusals.into(),
        ..RequestTotals::default()
    }
}
