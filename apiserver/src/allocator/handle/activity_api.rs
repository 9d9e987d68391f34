//! The allocator's methods that count requests, and show what the crawlers are doing now. Holders report most
//! requests in *batches*, and some refusals at once.

use crawl_api::lease::denial::IN_COOLDOWN;
use crawl_api::lease_review::ReviewedProxy;

use super::Allocator;
use crate::allocator::engine::activity::{self, Activity, Filter};
use crate::allocator::engine::free_slots::{self, FreeSlots};
use crate::allocator::limits::recent_requests::{Batch, Requests};
use crate::allocator::model::constraints::{Candidates, LeaseConstraints};
use crate::allocator::model::lease::LeaseKey;
use crate::allocator::model::request::LeaseRequest;

impl Allocator {
    /// Counts the requests that a lease has sent since its last batch.
    pub(crate) fn count_batch(
        &self,
        lease: &LeaseKey,
        site: &str,
        pool: Candidates,
        requests: Requests,
        error_status: Option<u16>,
    ) {
        if requests != Requests::default() {
            self.0
                .update(|state| state.count_batch(lease, site, pool, requests, error_status));
        }
    }

    /// Counts a request that was reported at once.
    pub(crate) fn count_request(
        &self,
        lease: &LeaseKey,
        site: &str,
        pool: Candidates,
        requests: Requests,
    ) {
        if requests != Requests::default() {
            self.0.update(|state| {
                let (record, now) = state.recent_requests(lease, site, pool);
                record.add(Batch {
                    requests,
                    start: now,
                    end: now,
                });
            });
        }
    }

    /// Remembers how a site has refused a request. `kind` is the status code of a refusal, or the name of a block page.
    pub(crate) fn note_refusal(
        &self,
        lease: &LeaseKey,
        site: &str,
        pool: Candidates,
        kind: String,
    ) {
        self.0.update(|state| {
            let (record, now) = state.recent_requests(lease, site, pool);
            record.refused_with.add(kind, now);
        });
    }

    /// Marks the proxies that are in cooldown only because a lease has just asked for another exit.
    pub(crate) fn mark_just_replaced(
        &self,
        proxies: &mut [ReviewedProxy],
        namespace: &str,
        site: Option<&str>,
    ) {
        let state = self.0.read();
        for reviewed in proxies {
            reviewed.just_replaced = reviewed.reason.as_deref() == Some(IN_COOLDOWN)
                && state.has_no_lasting_cooldown(&reviewed.proxy.uid, namespace, site);
        }
    }

    /// The activity of the wanted crawls.
    pub(crate) fn activity(&self, is_wanted: Filter<'_>) -> Vec<Activity> {
        let denied = self.0.denied.lock().all(self.0.clock.elapsed());
        activity::list(&mut self.0.caught_up(), is_wanted, &denied)
    }

    /// The wanted leases that have a proxy, or wait for one.
    pub(crate) fn present_leases(&self, is_wanted: Filter<'_>) -> Vec<LeaseKey> {
        self.0.read().present_leases(is_wanted)
    }

    /// What a lease with these constraints could get now.
    pub(crate) fn free_slots(&self, constraints: &LeaseConstraints) -> FreeSlots {
        free_slots::count(&mut self.0.caught_up(), &LeaseRequest::of(constraints))
    }
}
