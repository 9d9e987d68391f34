//! Finds out what the *unserved* leases of a pool lack, which are those that wait or were denied, and which of them a
//! larger pool would help.

use std::collections::HashMap;
use std::sync::Arc;

use super::crawls::Crawls;
use super::numbers::{PoolDemand, name};
use crate::allocator::engine::{LockedState, PROXIES_PER_LOCK, State, explain};
use crate::allocator::index::denied_leases::DeniedLease;
use crate::allocator::index::recent_denials;
use crate::allocator::model::member_selector::MemberSelector;
use crate::allocator::model::new_members::Prospect;
use crate::allocator::model::pool_info::PoolKey;
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{Reason, Shortage};

/// A group of unserved leases that make the same request.
pub(super) struct EqualLeases<'a> {
    pub(super) request: &'a LeaseRequest,
    pub(super) leases: usize,
    waits: bool,
    lack: Lack,
    /// Whether the crawlers of its site have reached a limit that more exits do not raise.
    is_at_site_limit: bool,
}

/// What an unserved lease lacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lack {
    /// It accepts only the exit of its session, so no other proxy would help.
    OwnExit,
    /// It would take any proxy, but this shortage keeps it from getting one.
    AnyProxy(Shortage),
}

/// The field of [`super::UnservedLeases`] in which a lease counts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Waiting,
    Denied,
    DeniedInCooldown,
}

impl EqualLeases<'_> {
    /// Where the leases count in [`PoolDemand::all`]; `None` if they do not count.
    pub(super) fn field(&self) -> Option<Field> {
        if self.waits {
            return Some(Field::Waiting);
        }
        match self.lack {
            Lack::OwnExit => None,
            Lack::AnyProxy(Shortage::Cooldown) => Some(Field::DeniedInCooldown),
            Lack::AnyProxy(Shortage::Mismatch | Shortage::Unusable | Shortage::InUse) => {
                Some(Field::Denied)
            },
        }
    }

    /// Where the leases count in [`PoolDemand::for_scaling`]; `None` if a larger pool would not help them.
    pub(super) fn field_for_scaling(&self) -> Option<Field> {
        if self.is_at_site_limit {
            return None;
        }
        match self.lack {
            Lack::OwnExit | Lack::AnyProxy(Shortage::Mismatch) => None,
            Lack::AnyProxy(Shortage::Cooldown) => Some(Field::DeniedInCooldown),
            Lack::AnyProxy(Shortage::Unusable | Shortage::InUse) => self.field(),
        }
    }
}

/// Finds out what each waiting or denied lease lacks, and counts the reasons of the denied ones in `demand`. `waiting`
/// has each request with the number of leases that make it.
pub(super) fn group_unserved<'a>(
    state: &mut impl LockedState,
    pool: &PoolKey,
    waiting: &'a [(LeaseRequest, usize)],
    denied: &'a [DeniedLease],
    demand: &mut PoolDemand,
) -> Vec<EqualLeases<'a>> {
    let mut groups = Vec::new();
    // These maps cache the results for equal leases.
    let mut prospects = Prospects::new();
    let mut shortages = HashMap::new();
    let mut limits = HashMap::new();
    let mut is_at_site_limit = |state: &State, request: &LeaseRequest| {
        request.target.as_ref().is_some_and(|domain| {
            let namespace = &request.namespace;
            let key = (Arc::clone(domain), Arc::clone(namespace));
            *limits.entry(key).or_insert_with(|| {
                let sites = &state.sites;
                sites.is_at_limit(domain, namespace, &pool.namespace, state.now)
            })
        })
    };
    for (request, leases) in waiting {
        let lack = if state.needs_own_exit(request) {
            Lack::OwnExit
        } else if !would_match_new_members(state, request, &mut prospects) {
            Lack::AnyProxy(Shortage::Mismatch)
        } else {
            let cached = shortages.entry(recent_denials::key(request));
            Lack::AnyProxy(*cached.or_insert_with(|| shortage_of_waiter(state, request)))
        };
        groups.push(EqualLeases {
            request,
            leases: *leases,
            waits: true,
            lack,
            is_at_site_limit: is_at_site_limit(state, request),
        });
    }
    for chunk in denied.chunks(PROXIES_PER_LOCK) {
        for lease in chunk {
            let lack = if state.needs_own_exit(&lease.request) {
                Lack::OwnExit
            } else if !would_match_new_members(state, &lease.request, &mut prospects) {
                Lack::AnyProxy(Shortage::Mismatch)
            } else {
                Lack::AnyProxy(lease.reason.map_or(Shortage::Unusable, Reason::shortage))
            };
            if lack != Lack::OwnExit {
                *demand.denial_reasons.entry(name(lease.reason)).or_default() += 1;
            }
            groups.push(EqualLeases {
                request: &lease.request,
                leases: 1,
                waits: false,
                lack,
                is_at_site_limit: is_at_site_limit(state, &lease.request),
            });
        }
        state.pause();
    }
    groups
}

/// The prospect of each selector in one pool.
type Prospects = HashMap<Arc<MemberSelector>, Prospect>;

/// Whether new members are known to match the selector of a lease, if it has one.
fn would_match_new_members(
    state: &mut impl LockedState,
    request: &LeaseRequest,
    prospects: &mut Prospects,
) -> bool {
    let Some(selector) = &request.selector else {
        return true;
    };
    let prospect = prospects.entry(Arc::clone(selector)).or_insert_with(|| {
        state.pause();
        state.prospect(request)
    });
    *prospect == Prospect::Match
}

/// Counts the unserved leases that a larger pool would not help.
pub(super) fn count_beyond_help(groups: &[EqualLeases<'_>], demand: &mut PoolDemand) {
    let leases_with = |lack: Lack| {
        let groups = groups.iter().filter(|group| group.lack == lack);
        groups.map(|group| group.leases).sum()
    };
    demand.need_own_exit = leases_with(Lack::OwnExit);
    demand.fit_no_proxy = leases_with(Lack::AnyProxy(Shortage::Mismatch));
    let at_site_limit = groups.iter().filter(|group| {
        let is_counted_above = matches!(
            group.lack,
            Lack::OwnExit | Lack::AnyProxy(Shortage::Mismatch)
        );
        group.is_at_site_limit && !is_counted_above
    });
    demand.at_site_limit = at_site_limit.map(|group| group.leases).sum();
}

/// Removes from `groups` the leases that their crawl does not need, and those that will get the exit of an extra
/// lease. Of the others, it counts in [`PoolDemand::spare`] the waiting ones whose crawl already has an exit.
///
/// [`PoolDemand::extra`] must be set, and `crawls` must have counted the active leases.
pub(super) fn keep_needed(
    state: &mut impl LockedState,
    groups: &mut Vec<EqualLeases<'_>>,
    mut crawls: Crawls,
    demand: &mut PoolDemand,
) {
    let mut unclaimed_extras = demand.extra;
    groups.retain_mut(|group| {
        let request = group.request;
        group.leases = crawls.count_needed(
            state,
            request.crawl.as_ref(),
            request.host.as_deref(),
            group.leases,
        );
        if group.field_for_scaling() == Some(Field::Waiting) {
            let served_by_extras = group.leases.min(unclaimed_extras);
            if served_by_extras > 0 {
                if state.would_get(request, &crawls.offered) {
                    group.leases -= served_by_extras;
                    unclaimed_extras -= served_by_extras;
                }
                state.pause();
            }
            if state.leases.held_by(request.crawl.as_deref()) > 0 {
                demand.spare += group.leases;
            }
        }
        group.leases > 0
    });
}

/// What a waiting lease lacks. It is the shortage of the [`super::main_reason`] that the lease would get if it were denied
/// now.
fn shortage_of_waiter(state: &mut impl LockedState, request: &LeaseRequest) -> Shortage {
    if state.session_facts(request).is_blocked {
        return Reason::SiteBlocked.shortage();
    }
    let mut shortage = Shortage::Unusable;
    // In a busy pool, the first candidates decide. Collecting all of them for each waiting lease would take long, so a
    // second round visits all of them only if there are more, and none of the first is merely in use.
    for limit in [PROXIES_PER_LOCK, usize::MAX] {
        let candidates = state.proxies.first_candidates(&request.selected(), limit);
        let visited = explain::visit_candidates(state, request, &candidates, |_, _, _, verdict| {
            shortage = shortage.max(verdict.err().map_or(Shortage::InUse, Reason::shortage));
            // No shortage ranks above `InUse`, so the error only ends the visit early.
            if shortage == Shortage::InUse {
                Err(())
            } else {
                Ok(())
            }
        });
        state.pause();
        if visited.is_err() || candidates.len() < limit {
            break;
        }
    }
    shortage
}
