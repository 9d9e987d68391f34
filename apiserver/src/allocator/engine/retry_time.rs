//! Estimates when a denied client should try again. The estimates decide nothing.
//!
//! A lease may have to wait for a slot, for room on an exit for its target, for the end of a cooldown, or until
//! enough is free for the fair *shares* of other namespaces in a shared pool. A denial has two estimates:
//!
//! - [`Denial::free_at`] assumes that all leases run until they expire. It is the earliest [`State::end_of`] among the
//!   proxies, which [`with_shares`] then delays.
//! - [`Denial::expected_at`] comes from [`State::expected_at`], which goes by how often leases are released, and by
//!   whether the pool grows.
//!
//! The *holdback* of a lease says how many slots and exits must still become free for the shares of others, and until
//! when new leases for its target are spaced out. All results are monotonic times.

use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::denial::EndedBy;

use super::{LockedState, PROXIES_PER_LOCK, State, WritePending};
use crate::allocator::model::constraints::Candidates;
use crate::allocator::model::denial::Denial;
use crate::allocator::model::new_members::Prospect;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{LeaseFacts, ProxyFacts, Reason};

/// The most leases whose ends are looked up. If more must end before a slot is free, the time is unknown.
const MAX_ENDS: usize = 64;

/// Nobody knows when a new proxy will be ready, so a client that waits for one asks again after this time.
const NEW_PROXY_RETRY: Duration = Duration::from_secs(5);

/// A cache of the times at which exits have room for another lease for the target. The key has the exit IP, and the
/// number of leases that must end first.
pub(super) type TargetFreeAt = HashMap<(Arc<str>, usize), Option<Duration>>;

impl State {
    /// When a proxy that is excluded for `reason` can be leased if no lease is renewed; `None` if that is unknown.
    pub(super) fn end_of(
        &self,
        reason: Reason,
        lease: &LeaseFacts<'_>,
        proxy: &ProxyFacts<'_>,
        target_free_at: &mut TargetFreeAt,
    ) -> Option<Duration> {
        if reason == Reason::BudgetSpent {
            return Some(self.next_budgets_at);
        }
        // The end of this reason depends on the whole pool, so `with_shares` computes it.
        if reason == Reason::AboveFairShare {
            return None;
        }
        let is_timed = match reason.ended_by() {
            EndedBy::ReleaseInPool | EndedBy::ReleaseForTarget | EndedBy::Time => true,
            EndedBy::AnyRelease | EndedBy::Recovery | EndedBy::Repair | EndedBy::Nothing => false,
        };
        if !is_timed {
            return None;
        }
        let LeaseRequest {
            target, namespace, ..
        } = lease.request;
        // The proxy is free once all its obstacles have ended, and not only `reason`. One that it does not have ends at zero.
        let ends = self.leases.on_proxy(proxy.id, None).map(|(_, end)| end);
        let slot_free = nth_end(proxy.slot_excess(), ends)?;
        let target_free = match lease.target_excess(proxy) {
            0 => Duration::ZERO,
            excess => {
                let end = *target_free_at
                    .entry((proxy.exit.into(), excess))
                    .or_insert_with(|| self.nth_end_on_exit(excess, proxy.exit, target.as_ref()));
                end?
            },
        };
        let cooldown_end = proxy.cooldown_end(target.as_deref(), namespace);
        let other_ends = cooldown_end.into_iter().chain(lease.holdback.paced_until);
        Some(other_ends.fold(slot_free.max(target_free), Duration::max))
    }

    /// When `number` leases for a target will have ended on the proxies of an exit.
    fn nth_end_on_exit(
        &self,
        number: usize,
        exit: &str,
        target: Option<&Arc<str>>,
    ) -> Option<Duration> {
        let mut ends: Vec<_> = self
            .proxies
            .proxies_with_exit(exit)
            .flat_map(|id| self.leases.on_proxy(id, target).take(MAX_ENDS))
            .map(|(_, end)| end)
            .collect();
        ends.sort_unstable();
        nth_end(number, ends.into_iter())
    }

    /// When another attempt is worth making, because other leases are released or a new proxy may be ready.
    pub(super) fn expected_at(
        &mut self,
        request: &LeaseRequest,
        denial: &Denial,
    ) -> Option<Duration> {
        let expects_new_proxy = self.expects_new_proxy(request, denial);
        let new_proxy = expects_new_proxy.then_some(self.now + NEW_PROXY_RETRY);
        let release = self.expected_release(request, denial);
        release.into_iter().chain(new_proxy).min()
    }

    /// Whether the pool grows for a lease that has found exits in cooldown. The end of a cooldown then says nothing about
    /// how long the client has to wait.
    fn expects_new_proxy(&mut self, request: &LeaseRequest, denial: &Denial) -> bool {
        let Candidates::Pool(pool) = &request.candidates else {
            return false;
        };
        let is_at_site_limit = |domain: &Arc<str>| {
            self.sites
                .is_at_limit(domain, &request.namespace, &pool.namespace, self.now)
        };
        let info = self.proxies.pool(pool);
        let would_grow = info.is_some_and(|info| info.grows_for_cooldowns)
            && denial.reasons().any(|reason| reason == Reason::InCooldown);
        would_grow
            && !request.target.as_ref().is_some_and(is_at_site_limit)
            && !self.needs_own_exit(request)
            && self.prospect(request) == Prospect::Match
    }

    /// When other leases have probably released enough slots.
    fn expected_release(&mut self, request: &LeaseRequest, denial: &Denial) -> Option<Duration> {
        let holdback = self.proxies.holdback(request, self.now);
        let is_excluded_by = |reason: Reason| denial.counts.contains_key(reason.name());
        // With `OtherExit`, the lease needs a slot of a certain exit.
        if holdback.paced_until.is_some() || is_excluded_by(Reason::OtherExit) {
            return None;
        }
        let is_ended_by =
            |event: EndedBy| denial.reasons().any(|reason| reason.ended_by() == event);
        // A proxy is excluded by the shares only if it is otherwise free.
        let has_free_exit = is_excluded_by(Reason::AboveFairShare);
        let waits_for_share_of_exits =
            holdback.missing_exits > 1 || (holdback.missing_exits == 1 && has_free_exit);
        // The lease waits either for a release for its target, or for any release in the pool (`None`).
        let target = if waits_for_share_of_exits {
            request.target.as_ref()
        } else if is_ended_by(EndedBy::ReleaseInPool) {
            None
        } else if is_ended_by(EndedBy::ReleaseForTarget) {
            request.target.as_ref()
        } else {
            return None;
        };
        let waiting = self.waiting.number_ahead_of(request);
        // The waiting leases come first. Of the missing slots, the last one lets this lease in.
        let releases_for_others = waiting + holdback.missing_slots.saturating_sub(1);
        self.proxies
            .plan_retry(request, target, releases_for_others, self.now)
    }
}

/// Returns the time for [`Denial::free_at`], delayed until enough is free for the shares of other namespaces. It is
/// `None` if that time is unknown. Fails if the missing slots are about to be free, so that the caller decides again.
pub(super) fn with_shares(
    state: &mut impl LockedState,
    request: &LeaseRequest,
    denial: &Denial,
) -> Result<Option<Duration>, WritePending> {
    let now = state.now;
    let holdback = state.proxies.holdback(request, now);
    // The lease needs both: one proxy that it may use, and enough free slots in the pool for the other shares. If several
    // exits must become free for its target, the time of the first one says nothing.
    let mut one_free = if holdback.missing_exits <= 1 {
        denial.free_at
    } else {
        None
    };
    if holdback.missing_slots == 0 {
        return Ok(one_free);
    }
    let Some(enough_free) = nth_end_of_all(state, &request.candidates, holdback.missing_slots)
    else {
        return Ok(None);
    };
    // These leases are about to expire.
    if enough_free <= now {
        return Err(WritePending);
    }
    // A proxy that only the share of slots excludes is free already.
    if denial.counts.contains_key(Reason::AboveFairShare.name()) && holdback.missing_exits == 0 {
        one_free = Some(holdback.paced_until.unwrap_or(now));
    }
    Ok(one_free.map(|at| at.max(enough_free)))
}

/// When `number` leases on these proxies will have ended.
fn nth_end_of_all(
    state: &mut impl LockedState,
    candidates: &Candidates,
    number: usize,
) -> Option<Duration> {
    if number > MAX_ENDS {
        return None;
    }
    let mut earliest = EarliestEnds::new(number);
    for chunk in state
        .proxies
        .candidates(candidates)
        .chunks(PROXIES_PER_LOCK)
    {
        for id in chunk {
            let ends = state.leases.on_proxy(*id, None);
            earliest.add(ends.map(|(_, end)| end));
        }
        state.pause();
    }
    earliest.last()
}

/// When `number` leases will have ended. `ends` is sorted.
fn nth_end(number: usize, mut ends: impl Iterator<Item = Duration>) -> Option<Duration> {
    match number {
        0 => Some(Duration::ZERO),
        1..=MAX_ENDS => ends.nth(number - 1),
        _ => None,
    }
}

/// Collects the `number` earliest ends among the leases of many proxies.
#[derive(Debug)]
struct EarliestEnds {
    number: usize,
    ends: BinaryHeap<Duration>,
}

impl EarliestEnds {
    fn new(number: usize) -> Self {
        Self {
            number,
            ends: BinaryHeap::new(),
        }
    }

    /// Adds the ends of one proxy's leases, which must be sorted.
    fn add(&mut self, ends: impl Iterator<Item = Duration>) {
        for end in ends.take(self.number) {
            if self.ends.len() == self.number {
                if self.ends.peek().is_some_and(|last| *last <= end) {
                    break;
                }
                self.ends.pop();
            }
            self.ends.push(end);
        }
    }

    /// The latest of the collected ends; `None` if there were fewer than `number` leases.
    fn last(&self) -> Option<Duration> {
        if self.ends.len() != self.number {
            return None;
        }
        self.ends.peek().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_free_slot_is_found_without_reading_all_leases() {
        // Returns when `excess` leases will have ended, and how many leases were read to find that out.
        let end = |excess| {
            let mut reads = 0;
            let ends = (1..6_000).map(Duration::from_secs);
            let end = nth_end(excess, ends.inspect(|_| reads += 1));
            (end, reads)
        };
        assert_eq!(end(0), (Some(Duration::ZERO), 0));
        assert_eq!(end(1), (Some(Duration::from_secs(1)), 1));
        assert_eq!(end(3), (Some(Duration::from_secs(3)), 3));
        assert_eq!(end(5_000), (None, 0), "maxLeases was lowered by far");
    }
}
