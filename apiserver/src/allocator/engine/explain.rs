//! Explains why a lease gets no proxy, by checking each proxy that it chooses from (its *candidates*). The result is
//! either a verdict for each of them, as `kubectl px why` shows it, or the counts of reasons in a denial.

use std::sync::Arc;

use super::retry_time::{self, TargetFreeAt};
use super::{LockedState, PROXIES_PER_LOCK, State, WritePending};
use crate::allocator::index::recent_denials::MIN_CANDIDATES;
use crate::allocator::index::tracked_proxy::TrackedProxy;
use crate::allocator::model::denial::{Denial, Exclusion, ProxyVerdict};
use crate::allocator::model::new_members::Prospect;
use crate::allocator::model::proxy_auth::ProxyAuth;
use crate::allocator::model::proxy_info::{ProxyId, ProxyInfo};
use crate::allocator::model::request::LeaseRequest;
use crate::allocator::rules::{AcceptedExits, LeaseFacts, Reason, Shortage};

/// Why no denial can be given.
pub(crate) enum NoDenial {
    WritePending,
    /// A proxy has become free since the choice.
    ProxyFree,
}

impl From<WritePending> for NoDenial {
    fn from(_: WritePending) -> Self {
        Self::WritePending
    }
}

/// Calls `visit` with the verdict for each of these candidates, until it fails. The lock is released for a moment
/// between chunks of candidates, but not before the first chunk or after the last.
pub(super) fn visit_candidates<E>(
    state: &mut impl LockedState,
    request: &LeaseRequest,
    candidates: &[ProxyId],
    mut visit: impl FnMut(&State, &LeaseFacts<'_>, ProxyId, Result<(), Reason>) -> Result<(), E>,
) -> Result<(), E> {
    for (number, chunk) in candidates.chunks(PROXIES_PER_LOCK).enumerate() {
        if number > 0 {
            state.pause();
        }
        state.proxies.count_inspected(chunk.len());
        let lease = state.lease_facts(request);
        for id in chunk {
            visit(state, &lease, *id, state.proxies.check(&lease, *id))?;
        }
    }
    Ok(())
}

/// Calls `visit` with each candidate and with what excludes it. Fails if a write is pending or a lease is about to expire,
/// because a slot may then be free in a moment.
///
/// The time it takes does not depend on the number of leases.
fn visit_exclusions<E: From<WritePending>>(
    state: &mut impl LockedState,
    request: &LeaseRequest,
    candidates: &[ProxyId],
    mut visit: impl FnMut(&ProxyInfo, Option<Exclusion>) -> Result<(), E>,
) -> Result<(), E> {
    let mut target_free_at = TargetFreeAt::new();
    visit_candidates(state, request, candidates, |state, lease, id, verdict| {
        let Some(proxy) = state.proxies.facts(id) else {
            return Ok(());
        };
        if state
            .proxies
            .get(id)
            .is_some_and(TrackedProxy::needs_resync)
        {
            return Err(WritePending.into());
        }
        let Err(reason) = verdict else {
            return visit(proxy.info, None);
        };
        let ends_at = state.end_of(reason, lease, &proxy, &mut target_free_at);
        let is_about_to_be_free =
            reason.shortage() == Shortage::InUse && ends_at.is_some_and(|end| end <= state.now);
        // One exit that becomes free does not help a lease that needs several for the shares of other namespaces.
        if is_about_to_be_free && lease.holdback.missing_exits <= 1 {
            return Err(WritePending.into());
        }
        visit(
            proxy.info,
            Some(Exclusion {
                reason: reason.name(),
                ends_at,
            }),
        )
    })
}

/// The verdict for each candidate of a lease.
pub(crate) fn review(
    state: &mut impl LockedState,
    request: &LeaseRequest,
) -> Result<Vec<ProxyVerdict>, WritePending> {
    let mut verdicts = Vec::new();
    let candidates = state.explained_candidates(request);
    visit_exclusions::<WritePending>(state, request, &candidates, |info, excluded| {
        verdicts.push(ProxyVerdict {
            namespace: Arc::clone(&info.namespace),
            name: Arc::clone(&info.name),
            uid: Arc::clone(&info.uid),
            excluded,
        });
        Ok(())
    })?;
    Ok(verdicts)
}

/// Builds the denial for a lease that has found no proxy.
pub(crate) fn denial(
    state: &mut impl LockedState,
    request: &LeaseRequest,
) -> Result<Denial, NoDenial> {
    let selected = request.selected();
    state.proxies.add_group(&selected);
    let size = state.proxies.size_of(&selected);
    // If no member will ever match the selector, none has to be looked at.
    if size == 0
        && state.prospect(request) == Prospect::NoMatch
        && !state.session_facts(request).is_blocked
    {
        let members = state.proxies.size_of(&request.candidates);
        return Ok(Denial {
            candidates: members,
            counts: [(Reason::SelectorMismatch.name(), members)].into(),
            ..Denial::default()
        });
    }
    let mut denial = if size >= MIN_CANDIDATES {
        count_reasons_in_large_pool(state, request, size)?
    } else {
        count_all_reasons(state, request)?
    };
    if denial.candidates == 0 && state.session_facts(request).is_blocked {
        denial.counts.insert(Reason::SiteBlocked.name(), 0);
    }
    denial.expected_at = state.expected_at(request, &denial);
    Ok(denial)
}

/// Counts the reasons in a pool of `size` proxies with two shortcuts. It checks only the proxies of the lease's session
/// if no others are accepted, and shares one result among the leases that are denied for the same reasons.
fn count_reasons_in_large_pool(
    state: &mut impl LockedState,
    request: &LeaseRequest,
    size: usize,
) -> Result<Denial, NoDenial> {
    let lease = state.lease_facts(request);
    if lease.is_blocked {
        return count_all_reasons(state, request);
    }
    if let AcceptedExits::Only(of_session) = &lease.exits {
        let outside = state.required_outside_selector(request).len();
        let other_exits = (size + outside).saturating_sub(of_session.len());
        return count_reasons(state, request, of_session, other_exits);
    }
    if is_denied_like_any_other(state, &lease) {
        return count_all_reasons(state, &for_any_site_and_exit(request));
    }
    count_all_reasons(state, request)
}

/// Whether the pool is full, and neither the site nor the session of the lease adds a reason. Such leases share one
/// count of the reasons, so that thousands of sites do not cause thousands of counts in a second.
fn is_denied_like_any_other(state: &State, lease: &LeaseFacts<'_>) -> bool {
    let is_held_back = lease.holdback.paced_until.is_some() || lease.holdback.missing_exits > 1;
    lease.exits == AcceptedExits::Any
        && !is_held_back
        && state.proxies.is_full_for_any_target(lease.request)
}

/// The same request without its target, and without insisting on the exit of its session.
fn for_any_site_and_exit(request: &LeaseRequest) -> LeaseRequest {
    let mut request = request.clone();
    request.host = None;
    request.target = None;
    if let Some(session) = &mut request.session {
        session.required = false;
        session.waits = false;
    }
    request
}

/// Counts the reasons that exclude all candidates, or reuses the counts from a moment ago.
fn count_all_reasons(
    state: &mut impl LockedState,
    request: &LeaseRequest,
) -> Result<Denial, NoDenial> {
    let now = state.now;
    if let Some(recent) = state.recent_denials.get(request, now) {
        return Ok(recent);
    }
    let candidates = state.explained_candidates(request);
    let denial = count_reasons(state, request, &candidates, 0)?;
    state.recent_denials.add(request, &denial, now);
    Ok(denial)
}

/// Builds a denial from the reasons that exclude `candidates`, without [`Denial::expected_at`]. `other_exits` is the
/// number of further candidates, which are excluded because they lack the exit of the session.
fn count_reasons(
    state: &mut impl LockedState,
    request: &LeaseRequest,
    candidates: &[ProxyId],
    other_exits: usize,
) -> Result<Denial, NoDenial> {
    let mut denial = Denial::default();
    if other_exits > 0 {
        denial.candidates = other_exits;
        denial.counts.insert(Reason::OtherExit.name(), other_exits);
    }
    visit_exclusions::<NoDenial>(state, request, candidates, |info, excluded| {
        let Exclusion { reason, ends_at } = excluded.ok_or(NoDenial::ProxyFree)?;
        if reason == Reason::CredentialsUnavailable.name() && denial.credentials_problem.is_none() {
            denial.credentials_problem = info.auth.as_ref().and_then(ProxyAuth::problem);
        }
        denial.candidates += 1;
        *denial.counts.entry(reason).or_default() += 1;
        denial.free_at = denial.free_at.into_iter().chain(ends_at).min();
        Ok(())
    })?;
    denial.free_at = retry_time::with_shares(state, request, &denial)?;
    Ok(denial)
}
