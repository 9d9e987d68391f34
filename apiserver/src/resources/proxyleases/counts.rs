//! Passes the requests that holders report to everything that counts them: the daily usage, the activity of each
//! site, the metrics, the log of bindings, and the traffic of each proxy.
//!
//! A *binding* is one assignment of a proxy to a lease. A renewal carries the requests since the last one. A report
//! whose holder names itself as a *sender* carries its running totals for the binding.

use std::sync::Arc;

use aggregated_api::registry::{CommitHook, TxnExtras};
use aggregated_api::store::Revision;
use crawl_api::lease_report::{RequestCounts, Sender};

use super::LeaseStrategy;
use super::meaning::{Event, ParsedReport};
use crate::allocator::recent_requests::Requests;
use crate::objects::lease::binding::Binding;
use crate::proxy_traffic::{counted_result, totals_of_report, totals_of_traffic};

impl LeaseStrategy {
    /// Counts the sums that a renewal has carried.
    fn count_traffic(&self, binding: &Binding, counts: RequestCounts) {
        let requests = totals_of_traffic(counts);
        self.usage.add(binding, &binding.target, requests);
        self.count_beside_usage(binding, counts);
    }

    /// Counts the growth of a sender's running totals, and returns it.
    pub(super) fn count_totals(&self, binding: &Binding, sender: &Sender) -> Option<RequestCounts> {
        let totals = sender.totals?;
        let mut growth = self.usage.add_totals(binding, &sender.id, totals);
        growth.error_status = growth.error_pages.and(totals.error_status);
        self.past_bindings.log().note_totals(binding, sender.last);
        if growth != RequestCounts::default() {
            self.count_beside_usage(binding, growth);
        }
        Some(growth)
    }

    /// Counts requests everywhere but in the daily usage, which the caller has updated.
    fn count_beside_usage(&self, binding: &Binding, counts: RequestCounts) {
        let requests = totals_of_traffic(counts);
        self.note_counts(binding, counts);
        let recent = Requests {
            tunnels: counts.tunnels.unwrap_or(0).into(),
            error_pages: counts.error_pages.unwrap_or(0).into(),
            ..Requests::new(requests)
        };
        let pool = binding.candidates();
        self.allocator.count_batch(
            &binding.lease,
            &binding.target,
            pool,
            recent,
            counts.error_status,
        );
        self.metrics.count_traffic(counts);
        self.past_bindings.log().count_requests(binding, requests);
        self.traffic
            .add(&binding.proxy_uid, &binding.target, requests);
    }

    /// Counts the one request that a report is about. With `inTraffic`, the holder's sums contain it too.
    pub(super) fn count_request(
        &self,
        binding: &Binding,
        target: &Arc<str>,
        report: &ParsedReport,
    ) {
        let spec = &report.spec;
        let in_traffic = report.event == Event::Response || spec.in_traffic == Some(true);
        let request = totals_of_report(counted_result(spec), in_traffic);
        let recent = Requests::new(request);
        let pool = binding.candidates();
        self.allocator
            .count_request(&binding.lease, target, pool, recent);
        self.traffic.add(&binding.proxy_uid, target, request);
        self.usage.add(binding, target, request);
    }
}

/// Counts requests if the renewal that carries them succeeds. Otherwise the holder sends them again.
pub(super) fn count_on_commit(
    strategy: &Arc<LeaseStrategy>,
    binding: &Binding,
    counts: RequestCounts,
) -> TxnExtras {
    if counts == RequestCounts::default() {
        return TxnExtras::default();
    }
    TxnExtras::with_hook(PendingCounts {
        strategy: Arc::clone(strategy),
        binding: binding.clone(),
        counts,
    })
}

/// Requests that are counted when the transaction commits.
struct PendingCounts {
    strategy: Arc<LeaseStrategy>,
    binding: Binding,
    counts: RequestCounts,
}

impl CommitHook for PendingCounts {
    fn committed(self: Box<Self>, _: Revision) {
        self.strategy.count_traffic(&self.binding, self.counts);
    }
}
