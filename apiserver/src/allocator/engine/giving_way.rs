//! Decides whether a lease has to hand its exit over to a lease that waits in a full pool.
//!
//! A *crawl* is the set of leases that one process has for one site, and that rotate through the exits of a pool. Its
//! holder regularly offers the exit of each lease back. The lease then *gives way*, which means that it ends, if a lease
//! waits whose namespace or crawl has fewer leases. It also gives way if it is *extra*: its crawl has more leases than
//! it needs.

use std::cell::LazyCell;
use std::sync::Arc;

use super::State;
use crate::allocator::index::wait_queue::Position;
use crate::allocator::model::counts::Counts;
use crate::allocator::model::proxy_info::ProxyId;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::Shortage;

/// The most proxies whose leases are counted. In a larger pool, these proxies serve as a sample.
const MAX_COUNTED_PROXIES: usize = 1024;
/// The most waiting leases of each queue that are considered.
const MAX_CONSIDERED_WAITERS: usize = 1024;

/// What would become free if a lease gave way.
pub(super) struct OfferedSlot {
    pub(super) proxy: ProxyId,
    /// The site of that lease.
    pub(super) target: Option<Arc<str>>,
}

/// The number of leases that each namespace has in a pool.
#[derive(Default)]
struct LeaseCounts {
    all: Counts,
    /// Only the leases of crawls.
    rotating: Counts,
}

/// The order in which waiting leases get an offered exit. The fields are compared from top to bottom, and the smallest
/// comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WaiterPriority {
    leases_of_namespace: usize,
    leases_of_crawl: usize,
    position_in_queue: Position,
}

impl State {
    /// The uid of the waiting lease to which the lease `uid` has to give way, if there is one. `offering` is the request
    /// of the lease `uid`.
    pub(super) fn find_preferred_waiter(
        &mut self,
        uid: &str,
        offering: &LeaseRequest,
    ) -> Option<Arc<str>> {
        let lease = self.leases.get(uid)?;
        let proxy = lease.proxy?;
        let offers_extra_lease = self.leases.is_extra(lease);
        let mut waiters = self
            .waiting
            .first_of_each_request(MAX_CONSIDERED_WAITERS, |candidates| {
                self.proxies.is_candidate(candidates, proxy)
            });
        let offered = [OfferedSlot {
            proxy,
            target: offering.target.clone(),
        }];
        waiters.retain(|waiter| {
            waiter.request.crawl != offering.crawl && self.would_get(&waiter.request, &offered)
        });
        if waiters.is_empty() {
            return None;
        }

        // Leases for the same site compete for its exits, and any others compete for the slots of the pool.
        let members = self
            .proxies
            .first_candidates(&offering.candidates, MAX_COUNTED_PROXIES);
        let for_site = LazyCell::new(|| self.count_leases(&members, offering.target.as_ref()));
        let for_all_sites = LazyCell::new(|| self.count_leases(&members, None));
        let entitled = waiters.into_iter().filter_map(|waiter| {
            let counts = if waiter.request.target == offering.target {
                &*for_site
            } else {
                &*for_all_sites
            };
            let is_entitled =
                offers_extra_lease || self.has_fewer_leases(&waiter.request, offering, counts);
            let priority = WaiterPriority {
                leases_of_namespace: counts.all.get(Some(&waiter.request.namespace)),
                leases_of_crawl: self.leases.held_by(waiter.request.crawl.as_deref()),
                position_in_queue: waiter.position,
            };
            is_entitled.then_some((priority, waiter.uid))
        });
        entitled.min().map(|(_, uid)| uid)
    }

    /// Whether the namespace or crawl of a waiting lease has fewer leases than that of the offering lease.
    fn has_fewer_leases(
        &self,
        waiting: &LeaseRequest,
        offering: &LeaseRequest,
        counts: &LeaseCounts,
    ) -> bool {
        let of_namespace = |request: &LeaseRequest| counts.all.get(Some(&request.namespace));
        let of_crawl = |request: &LeaseRequest| self.leases.held_by(request.crawl.as_deref());
        let waiter_rotates = waiting.crawl.is_some();
        let (waiter_has, offerer_has) = if waiting.namespace != offering.namespace {
            // The two namespaces are compared.
            (of_namespace(waiting), of_namespace(offering))
        } else if waiter_rotates {
            // Within one namespace, the two crawls are compared.
            (of_crawl(waiting), of_crawl(offering))
        } else {
            // The leases of the namespace that do not rotate are compared with those that do.
            let rotating = counts.rotating.get(Some(&offering.namespace));
            (of_namespace(offering) - rotating, rotating)
        };
        if waiter_rotates {
            waiter_has < offerer_has
        } else {
            // Leases that do not rotate never give an exit back, so they must not end up with the larger part.
            waiter_has + 1 < offerer_has
        }
    }

    /// Whether a waiting lease could have one of the offered slots, if its present lease ended.
    pub(super) fn would_get(&mut self, request: &LeaseRequest, offered: &[OfferedSlot]) -> bool {
        let lease = self.lease_facts(request);
        let would_be_usable = |slot: &OfferedSlot| {
            // Only a lease for the same site frees a place on the exit for this site.
            let freed_places = usize::from(slot.target == request.target);
            let is_merely_in_use = self
                .proxies
                .check(&lease, slot.proxy)
                .is_err_and(|reason| reason.shortage() == Shortage::InUse);
            let is_within_fair_share = lease.holdback.missing_exits <= freed_places;
            let has_room_for_site = self
                .proxies
                .facts(slot.proxy)
                .is_some_and(|proxy| lease.target_excess(&proxy) <= freed_places);
            is_merely_in_use && is_within_fair_share && has_room_for_site
        };
        lease.holdback.paced_until.is_none() && offered.iter().any(would_be_usable)
    }

    /// Counts the leases on `members` for one site, or for all sites if `target` is `None`.
    fn count_leases(&self, members: &[ProxyId], target: Option<&Arc<str>>) -> LeaseCounts {
        let mut counts = LeaseCounts::default();
        let leases = members
            .iter()
            .flat_map(|id| self.leases.on_proxy(*id, target))
            .filter_map(|(uid, _)| self.leases.get(uid))
            .filter(|lease| !lease.releasing);
        for lease in leases {
            counts.all.add(&lease.key.namespace, 1);
            if lease.crawl.is_some() {
                counts.rotating.add(&lease.key.namespace, 1);
            }
        }
        counts
    }
}
