//! Counts the requests that holders report in *batches*, for the speed that [`super::activity`] shows for each site.

use std::sync::Arc;

use super::State;
use crate::allocator::limits::recent_requests::{Batch, Requests, SiteRequests};
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::lease::LeaseKey;

/// The batches of ended leases are forgotten when there are more batches than twice the leases plus this number.
const SPARE_BATCHES: usize = 1000;

impl State {
    /// Returns the request statistics of a site for the lease's namespace, and the present time in seconds.
    pub(crate) fn recent_requests(
        &mut self,
        lease: &LeaseKey,
        site: &str,
        pool: Candidates,
    ) -> (&mut SiteRequests, f64) {
        let now = self.now.as_secs_f64();
        let record = self.recent_requests.site(&lease.namespace, site, pool, now);
        (record, now)
    }

    /// Adds a batch to the speed of its site. A lease's first batch covers the time since its grant or its last renewal.
    /// After a restart of the server, that time is unknown, so the requests of the first batch are left out.
    pub(crate) fn count_batch(
        &mut self,
        lease: &LeaseKey,
        site: &str,
        pool: Candidates,
        requests: Requests,
        error_status: Option<u16>,
    ) {
        let tracked = self.leases.get(&lease.uid).filter(|it| it.proxy.is_some());
        let renewed_at = tracked.map(|it| it.expires_at.saturating_sub(it.ttl).as_secs_f64());
        let (requests, start) = match self.recent_requests.last_batches.get(&lease.uid) {
            Some(Some(last)) => (requests, Some(last.end)),
            // The lease was restored from the store, and this is its first batch since then.
            Some(None) => (Requests::default(), None),
            // This is the first batch of a lease that this process has granted.
            None => (requests, renewed_at),
        };
        let (record, end) = self.recent_requests(lease, site, pool);
        if let Some(status) = error_status {
            record.error_statuses.add(status.to_string(), end);
        }
        let batch = record.add(Batch {
            requests,
            start: start.unwrap_or(end),
            end,
        });
        let batches = &mut self.recent_requests.last_batches;
        if batches.len() > 2 * self.leases.iter().len() + SPARE_BATCHES {
            batches.retain(|uid, _| self.leases.get(uid).is_some());
        }
        batches.insert(Arc::clone(&lease.uid), Some(batch));
    }
}
