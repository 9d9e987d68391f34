//! Counts the requests of a held lease.

use std::sync::atomic::{AtomicI64, Ordering};

use crawl_api::lease_report::{RequestCounts, Traffic};

const MAX_REQUESTS: i32 = 1_000_000_000;

/// Traffic that was not reported yet.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// The successes without the tunnels.
    ok: AtomicI64,
    tunnels: AtomicI64,
    refusals: AtomicI64,
    errors: AtomicI64,
    bytes: AtomicI64,
}

impl Counters {
    pub(crate) fn add(&self, counts: RequestCounts) {
        let Traffic { errors, bytes, .. } = counts.traffic;
        for (counter, more) in [
            (&self.ok, counts.seen_successes().into()),
            (&self.tunnels, counts.tunnels.unwrap_or(0).into()),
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
        let requests = |counter| -> i32 {
            take(counter, MAX_REQUESTS.into())
                .try_into()
                .unwrap_or_default()
        };
        let tunnels = requests(&self.tunnels);
        let traffic = Traffic {
            ok: (requests(&self.ok) + tunnels).min(MAX_REQUESTS),
            errors: requests(&self.errors),
            bytes: take(&self.bytes, 1 << 50),
        };
        let mut counts = RequestCounts::new(traffic, requests(&self.refusals).unsigned_abs());
        counts.tunnels = (tunnels > 0).then_some(tunnels.unsigned_abs());
        (counts != RequestCounts::default()).then_some(counts)
    }
}
