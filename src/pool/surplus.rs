//! Decides what happens to the members that a pool no longer needs. It does no I/O.
//!
//! A pool that shrinks marks members as *surplus* instead of deleting them, because a deletion cannot be taken back and
//! ends leases after `drainTimeoutSeconds`. The mark is an annotation, so it outlasts a restart of the operator. A surplus
//! member gets no new leases. The pool deletes it when it is idle, or uses it again if it grows first. Unless `usePaidTime` is
//! false, an idle one also stays while it is paid for.
//!
//! A *rollout* is a rolling update, which replaces *outdated* members. Each comment `row:` names a
//! row of the action table in docs/contributing/architecture.md. Begin with [`plan_surplus`].
//! [`shrinking`] describes the surplus members in the pool's status.

mod shrinking;

use std::cmp::Reverse;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use jiff::{SignedDuration, Timestamp};

pub(super) use self::shrinking::compute_shrinking;
use super::lease_counts::LeaseCounts;
use super::member::{Member, Outdated, Readiness};
use super::paid_time::MARGIN_FOR_DELETION;
use super::plan::{Action, DeletionReason};
use super::rollout::{Rollout, Step};
use super::state::PoolState;

/// How long in advance the holders of leases learn that `surplusTimeoutSeconds` will end their
/// leases. With an earlier notice, they would leave exits that the pool may still reuse.
const NOTICE: SignedDuration = SignedDuration::from_mins(5);

/// The shortest time between two questions to the lease API. The pool has to ask, because no event
/// reports the end of a lease.
const MIN_POLL: Duration = Duration::from_secs(1);
/// The longest time between two questions. The time grows while a member stays surplus.
const MAX_POLL: Duration = Duration::from_secs(15);

/// A member that goes when its leases have ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SurplusMember {
    pub member: Member,
    /// For how long it has been surplus, or `None` while the cache does not show the mark.
    age: Option<Duration>,
    /// When its leases end, if the pool has `surplusTimeoutSeconds`.
    deadline: Option<Timestamp>,
    /// The deadline that the holders of its leases should know by now.
    deadline_to_announce: Option<Timestamp>,
    /// The deadline that the member's annotation has now.
    announced_deadline: Option<Timestamp>,
    /// The `deadline` has passed.
    is_overdue: bool,
    has_address: bool,
    /// It would get leases if it were not surplus.
    is_usable: bool,
    /// The end of its paid hour, unless that is near or the pool would not want the member back.
    paid_hour_ends: Option<Timestamp>,
}

impl SurplusMember {
    pub(super) fn new(pool: &ProxyPool, proxy: &Proxy, member: Member, now: Timestamp) -> Self {
        let since = proxy.surplus_since();
        let deadline = if member.is_paused {
            None
        } else {
            end_of_leases(pool, since)
        };
        let paid_hour_ends = match member.paid_until {
            Some(end)
                if end.duration_since(now) > MARGIN_FOR_DELETION
                    && is_wanted_back(pool, proxy, &member) =>
            {
                Some(end)
            },
            Some(_) | None => None,
        };
        Self {
            age: since.map(|since| now.duration_since(since).try_into().unwrap_or_default()),
            deadline,
            deadline_to_announce: deadline.filter(|end| end.duration_since(now) <= NOTICE),
            announced_deadline: proxy.surplus_deadline(),
            is_overdue: deadline.is_some_and(|end| end <= now),
            has_address: proxy.endpoint().is_some(),
            is_usable: member.readiness == Readiness::Ready && !proxy.spec.cordoned,
            paid_hour_ends,
            member,
        }
    }

    /// Whether it can replace a member at once, in place of a new machine.
    pub(super) fn is_spare(&self) -> bool {
        self.is_usable && self.member.is_reusable()
    }

    /// Whether it stays even without leases, because its hour is paid for. A pool that is above a
    /// limit keeps no member for that reason.
    fn is_kept_for_paid_time(&self, state: &PoolState) -> bool {
        self.paid_hour_ends.is_some() && !state.headroom.exceeded
    }

    /// The time until the pool looks at its leases and its deadline again.
    pub(super) fn next_check(&self) -> Duration {
        (self.age.unwrap_or_default() / 4).clamp(MIN_POLL, MAX_POLL)
    }

    /// Whether it has no lease, and will get none. A count of 0 is not enough, because the lease API may not have seen
    /// the mark yet.
    fn is_idle(&self, leases: &LeaseCounts) -> bool {
        let Member { uid, version, .. } = &self.member;
        let is_confirmed = match leases {
            LeaseCounts::Known(views) => {
                let view = views.get(uid).zip(version.as_ref());
                view.is_some_and(|(view, version)| view.is_idle_since(version))
            },
            LeaseCounts::NoLeaseApi => true,
            LeaseCounts::NotRead | LeaseCounts::Awaited(_) | LeaseCounts::Unavailable => false,
        };
        let is_mark_in_cache = self.age.is_some();
        // Nobody can use a member without an address, so that needs no confirmation.
        is_mark_in_cache && (is_confirmed || !self.has_address)
    }
}

/// When `surplusTimeoutSeconds` ends the leases of a member that has been surplus since this time.
fn end_of_leases(pool: &ProxyPool, surplus_since: Option<Timestamp>) -> Option<Timestamp> {
    let since = surplus_since?;
    let seconds = pool.spec.surplus_timeout_seconds?;
    since
        .checked_add(SignedDuration::from_secs(seconds.into()))
        .ok()
}

/// Whether the pool would want a member back later. Unlike a spare one, it may still be starting.
fn is_wanted_back(pool: &ProxyPool, proxy: &Proxy, member: &Member) -> bool {
    let is_in_open_placement = match member.placement {
        Some(index) => !pool.spec.placements[index].paused,
        None => pool.spec.placements.is_empty(),
    };
    let is_set_aside = proxy.spec.cordoned || !is_in_open_placement;
    member.is_reusable() && member.failure.is_none() && !is_set_aside
}

/// The next step for the surplus members, if there is one.
///
/// Reuse comes first, so that the pool deletes no member that it needs again. A deadline is
/// announced before an overdue member is deleted, so that the holders of its leases learn of it.
pub(super) fn plan_surplus(state: &PoolState, rollout: &Rollout) -> Option<Action> {
    if state.surplus.is_empty() {
        return None;
    }
    let reused = members_to_reuse(state, rollout);
    if !reused.is_empty() {
        return Some(Action::Reuse(state.first_batch(&reused))); // row: needed again
    }
    if state.lease_counts == LeaseCounts::NotRead {
        return Some(Action::CountLeases);
    }
    let is_idle = |it: &SurplusMember| it.is_idle(&state.lease_counts);
    if let Some(action) = plan_deletion(state, DeletionReason::Idle, is_idle) {
        return Some(action); // row: surplus, idle
    }
    if let Some(action) = announce_deadlines(state) {
        return Some(action); // row: surplus, deadline near
    }
    if let Some(action) = plan_deletion(state, DeletionReason::Overdue, |it| it.is_overdue) {
        return Some(action); // row: surplus, overdue
    }
    plan_deletion_of_outdated(state) // row: surplus, outdated
}

/// Plans to delete the surplus members to which a reason `applies`, unless they are paused or paid
/// for. Returns `None` if there are none.
fn plan_deletion(
    state: &PoolState,
    reason: DeletionReason,
    applies: impl Fn(&SurplusMember) -> bool,
) -> Option<Action> {
    let mut members = Vec::new();
    for surplus in &state.surplus {
        let has_to_stay = surplus.member.is_paused || surplus.is_kept_for_paid_time(state);
        if !has_to_stay && applies(surplus) {
            members.push(surplus.member.clone());
        }
    }
    if members.is_empty() {
        return None;
    }
    Some(Action::Delete(reason, state.first_batch(&members)))
}

/// Plans to delete the surplus members that are outdated. Those that the owner has outdated go only
/// after the update has replaced all other members. So a template that does not work ends none of
/// their leases.
fn plan_deletion_of_outdated(state: &PoolState) -> Option<Action> {
    let is_updating = state
        .members
        .iter()
        .any(|member| member.is_leaving() && member.outdated.is_some_and(Outdated::is_by_owner));
    let is_due = |surplus: &SurplusMember| match surplus.member.outdated {
        Some(Outdated::Age) => true,
        Some(reason) => reason.is_by_owner() && !is_updating,
        None => false,
    };
    plan_deletion(state, DeletionReason::Outdated, is_due)
}

/// The order in which surplus members are used again. The lowest comes first, and the fields are
/// compared in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReuseOrder {
    is_unusable: bool,
    is_outdated: bool,
    /// The position of the member's zone or machine type in the pool's order of preference.
    placement_position: usize,
    /// The oldest address comes back first, as it has left last. It is `None` with `maxAgeSeconds`.
    machine_created: Option<Timestamp>,
    paid_until: Reverse<Option<Timestamp>>,
    /// The member that has been surplus longest has the nearest deadline.
    surplus_for: Reverse<Option<Duration>>,
    name: String,
}

/// The surplus members that the pool could use again, the best first.
fn rank_for_reuse(state: &PoolState) -> Vec<&SurplusMember> {
    let mut candidates: Vec<_> = state.surplus.iter().collect();
    // The pool's owner has drained these on purpose, so they are not used again.
    candidates.retain(|surplus| !surplus.member.is_drained);
    candidates.sort_by_cached_key(|surplus| ReuseOrder {
        is_unusable: !surplus.is_usable,
        is_outdated: surplus.member.outdated.is_some(),
        placement_position: state.preference(&surplus.member),
        machine_created: (!state.has_max_age).then_some(surplus.member.machine_created),
        paid_until: Reverse(surplus.member.paid_until),
        surplus_for: Reverse(surplus.age),
        name: surplus.member.name.clone(),
    });
    if let Some(spread) = &state.spread {
        let members: Vec<_> = candidates.iter().map(|it| &it.member).collect();
        let loads = spread.loads_after_joining(&state.members, &members);
        let mut ranked: Vec<_> = candidates.into_iter().zip(loads).collect();
        // Among members that are equally useful, those in the emptiest placement come first.
        ranked.sort_by_key(|(it, load)| (!it.is_usable, it.member.outdated.is_some(), *load));
        candidates = ranked.into_iter().map(|(surplus, _)| surplus).collect();
    }
    candidates
}

/// The surplus members that save the pool a new instance.
fn members_to_reuse(state: &PoolState, rollout: &Rollout) -> Vec<Member> {
    if state.list.is_some() {
        // The marks are from before the pool had a list, which alone decides about its members now.
        return state.surplus.iter().map(|it| it.member.clone()).collect();
    }
    let present = state.members.len() + state.expected;
    let missing = state.replicas.saturating_sub(present);
    // The number of members that could be replaced now: by the rollout, or because they have no machine or one that has never worked.
    let substitutes = match rollout.step {
        Step::Create(surge) => surge,
        Step::Complete | Step::Delete(_) | Step::Wait | Step::Halt => state
            .members
            .iter()
            .filter(|member| !member.is_paused)
            .filter(|it| it.is_expendable() || it.readiness == Readiness::NeverProvisioned)
            .count(),
    };
    // Earlier passes may have taken back members for some of them.
    let substitutes =
        substitutes.saturating_sub(present.saturating_sub(rollout.desired + rollout.surge));
    let mut reused = Vec::new();
    for surplus in rank_for_reuse(state) {
        // This candidate is reused if fewer than `wanted` members have been chosen before it.
        let wanted = match surplus.member.outdated {
            // A spare member can also replace a failing one. The pool then has too many members,
            // and marks the least useful one as surplus.
            None if surplus.is_spare() => missing.max(substitutes),
            None => missing,
            // Without a surge, a missing member is the room that a rollout has made for a new one.
            Some(_) if rollout.surge > 0 => missing,
            Some(_) => 0,
        };
        if reused.len() < wanted {
            reused.push(surplus.member.clone());
        }
    }
    reused
}

/// Plans to write the deadlines that the holders of leases should know by now. This also takes a
/// deadline back if `surplusTimeoutSeconds` was raised or removed.
fn announce_deadlines(state: &PoolState) -> Option<Action> {
    let changed: Vec<_> = state
        .surplus
        .iter()
        .filter(|surplus| surplus.announced_deadline != surplus.deadline_to_announce)
        .map(|surplus| (surplus.member.clone(), surplus.deadline_to_announce))
        .collect();
    (!changed.is_empty()).then(|| Action::SetDeadlines(state.first_batch(&changed)))
}
