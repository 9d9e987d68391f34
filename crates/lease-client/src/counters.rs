//! Counts the requests of a held lease.

use std::sync::atomic::{AtomicI64, Ordering};

use crawl_api::lease_report::{RequestCounts, Traffic};

/// Traffic that was not reported yet.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    ok: AtomicI64,
    refusals: AtomicI64,
    errors: AtomicI64,
    bytes: AtomicI64,
}

impl Counters {
    pub(crate) fn add(&self, counts: RequestCounts) {
        let Traffic { ok, errors, bytes } = counts.traffic;
        for (counter, more) in [
            (&self.ok, ok.into()),
            (&self.refusals, counts.refusals.into()),
            (&self.errors, errors.into()),
            (&self.bytes, bytes),
        ] {
            if more > 0 {
                counter.fetch_add(more, Ordering::Relaxed);
            }
        }
    }

    /// Within the limits of the API, because a refused renewal would end the lease.
    pub(crate) fn take(&self) -> Option<RequestCounts> {
        let take = |counter: &AtomicI64, max| counter.swap(0, Ordering::Relaxed).clamp(0, max);
        let requests = |counter| take(counter, 1_000_000_000).try_into().unwrap_or_default();
        let traffic = Traffic {
            ok: requests(&self.ok),
            errors: requests(&self.errors),
            bytes: take(&self.bytes, 1 << 50),
        };
        let counts = RequestCounts::new(traffic, requests(&self.refusals).unsigned_abs());
        (counts != RequestCounts::default()).then_some(counts)
    }
}
