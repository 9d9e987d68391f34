//! The arithmetic of a pool's rolling update, or *rollout*: how many members may be created or
//! deleted now. It does no I/O.
//!
//! The rules are those of a Deployment: at most `replicas + maxSurge` members, and at least
//! `replicas - maxUnavailable` of them available. Unlike there, terminating members count until
//! their instances are gone, because these still cost money and quota.
//!
//! In this file, *old* members are those that have to be replaced, and *new* members are all
//! others. *Successors* are the new members whose health shows whether the update works. A *surge*
//! creates members beyond `replicas`. If the cloud or a limit has no room for that, the rollout
//! *deletes first*. `status.deleteFirst` remembers this, because trying again for each member would
//! cost a refused create and a wait. The rollout surges again when the next old member is at
//! another provider than the quota, because its deletion would make no room.
//!
//! Begin with [`Rollout::of`]. It runs for every pool, even if no member is old. The file also says
//! which members move to another placement ([`moves_elsewhere`] and [`failing_successors`]), because
//! a member that can still move does not halt the rollout.

use std::collections::BTreeSet;

use crawl_api::pool::ProxyPool;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::deletion_order::{self, Purpose};
use super::limits::LimitedBy;
use super::member::{Member, Outdated, Readiness};
use super::state::PoolState;
use super::trials::describe_avoided;
use crate::placement::PlacementState;

/// What a rollout does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// No member is outdated.
    Complete,
    /// Create this number of new members.
    Create(usize),
    /// Delete this number of outdated members.
    Delete(usize),
    /// Wait until new members are available, or deleted ones are gone.
    Wait,
    /// Stop, because new members fail or a Secret of the template cannot be used.
    Halt,
}

impl Step {
    /// Creates members if any may be created, or else deletes some, or else waits.
    fn create_or_delete(creatable: usize, deletable: usize) -> Self {
        if creatable > 0 {
            Self::Create(creatable)
        } else if deletable > 0 {
            Self::Delete(deletable)
        } else {
            Self::Wait
        }
    }
}

/// The state of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Rollout {
    /// `replicas`, or fewer if limits allow no more.
    pub desired: usize,
    /// How many members there may be beyond `desired`.
    pub surge: usize,
    /// How many members must stay available.
    pub min_available: usize,
    /// How many members the rollout still has to replace. Paused ones do not count.
    pub outdated: usize,
    /// There is no capacity for a surge, so members are deleted before others are created.
    pub delete_first: bool,
    /// Why old members are deleted, which decides which of them may go.
    pub purpose: Purpose,
    /// Why successors fail. It is empty unless more than a tenth of them fail, which halts the rollout.
    pub failures: Vec<String>,
    pub step: Step,
}

/// The members of a pool, as the rollout sees them.
struct Groups<'a> {
    old: Vec<&'a Member>,
    new: Vec<&'a Member>,
    /// A subset of `new`.
    successors: Vec<&'a Member>,
}

impl<'a> Groups<'a> {
    fn of(state: &'a PoolState) -> Self {
        let (old, new): (Vec<_>, Vec<_>) = state.members.iter().partition(|it| it.is_leaving());
        let successors = successors(&old, &new);
        Self {
            old,
            new,
            successors,
        }
    }
}

/// Which comes first: the creation of a successor, or the deletion of the old member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    /// The pool surges, as far as `maxSurge` allows.
    CreateFirst,
    /// The pool's own limits allow no further member. Deleting any old member makes room.
    DeleteForLimit,
    /// A cloud's quota allows no further member. Only a deletion at that provider makes room.
    DeleteForQuota,
}

impl Order {
    /// Chooses the order of a rollout that is in progress.
    fn choose(state: &PoolState, new: &[&Member], desired: usize, obtainable: usize) -> Self {
        let has_surged = count_with_terminating(state) > desired;
        if obtainable == 0 && !has_surged && !are_all_placements_closed(state) {
            return Self::DeleteForLimit;
        }
        // The status does not say why the last member was deleted first. Until its successor
        // exists, the stricter rule for a quota applies, even if the cause was a limit.
        if awaits_successor(state, desired) {
            return Self::DeleteForQuota;
        }
        let lacks_quota = state.delete_first || is_surge_refused(state, new);
        if lacks_quota && next_deletion_may_free_quota(state) {
            return Self::DeleteForQuota;
        }
        Self::CreateFirst
    }
}

impl Rollout {
    /// Computes the state of the rollout, and its next step.
    pub(super) fn of(state: &PoolState) -> Self {
        let groups = Groups::of(state);
        let desired = count_desired(state);
        let in_progress = !groups.old.is_empty() || awaits_successor(state, desired);
        let obtainable = if in_progress {
            count_obtainable(state)
        } else {
            state.headroom.members
        };
        let order = if in_progress {
            Order::choose(state, &groups.new, desired, obtainable)
        } else {
            Order::CreateFirst
        };
        let delete_first = order != Order::CreateFirst;
        let surge = if delete_first || groups.old.is_empty() {
            0
        } else {
            resolve(&state.strategy.max_surge, desired, Rounding::Up)
        };
        let mut rollout = Self {
            desired,
            surge,
            min_available: min_available(state, desired, surge),
            outdated: groups.old.len(),
            delete_first,
            purpose: match order {
                Order::CreateFirst | Order::DeleteForLimit => Purpose::Replace,
                Order::DeleteForQuota => Purpose::FreeQuota,
            },
            failures: halting_failures(state, &groups.successors),
            step: Step::Wait,
        };
        // The step is computed last, because it depends on the other fields.
        rollout.step = rollout.next_step(state, &groups, obtainable);
        rollout
    }

    /// Decides what the rollout does next. `obtainable` is the number of further members that the
    /// pool can get.
    fn next_step(&self, state: &PoolState, groups: &Groups<'_>, obtainable: usize) -> Step {
        let Groups {
            old,
            new,
            successors,
        } = groups;
        if old.is_empty() {
            return Step::Complete;
        }
        if are_all_placements_closed(state) {
            return Step::Wait;
        }
        if !self.failures.is_empty() || state.template_problem.is_some() {
            return Step::Halt;
        }
        if self.is_blocked_by_limit(state) {
            return Step::Wait;
        }
        let still_needed = self.desired.saturating_sub(new.len() + state.expected);
        let creatable = self.creatable(state).min(obtainable).min(still_needed);
        let deletable = self.deletable(state, old, new);
        if successors.iter().any(|member| member.available) {
            Step::create_or_delete(creatable, deletable)
        } else {
            self.first_step(state, successors, creatable, deletable)
        }
    }

    /// The step while no successor is available. The first successor is a *canary*: until it is
    /// available, members are deleted only to make room for it.
    fn first_step(
        &self,
        state: &PoolState,
        successors: &[&Member],
        creatable: usize,
        deletable: usize,
    ) -> Step {
        let present = count_present(state);
        let has_canary = !successors.is_empty() || state.expected > 0;
        // A canary without capacity waits for the instance of an old member.
        let lacks_capacity = state.expected == 0 && successors.iter().all(|it| it.lacks_capacity);
        let canary_needs_room = self.delete_first && lacks_capacity;
        if has_canary && !canary_needs_room {
            Step::Wait
        } else if self.surge > 0 {
            // If the surge is full already, only members beyond `desired` go to make room.
            let excess = present.saturating_sub(self.desired);
            Step::create_or_delete(creatable.min(1), deletable.min(excess))
        } else if present >= self.desired && deletable > 0 {
            // One member goes. The pool then lacks a member, and `plan` creates that as the canary.
            Step::Delete(1)
        } else {
            Step::Wait
        }
    }

    /// Whether outdated members stay because the pool has more members than a limit allows, so that
    /// deleted ones could not be replaced.
    pub(super) fn is_blocked_by_limit(&self, state: &PoolState) -> bool {
        self.outdated > 0 && self.delete_first && state.headroom.exceeded
    }

    /// How many members may be created. Terminating ones count, because they still have instances.
    pub(super) fn creatable(&self, state: &PoolState) -> usize {
        (self.desired + self.surge).saturating_sub(count_with_terminating(state))
    }

    /// How many old members may be deleted. Two rules bound that number:
    ///
    /// 1. Apart from the new members that are still starting, [`Self::min_available`] members stay.
    /// 2. A Ready member goes only while more than [`Self::min_available`] members are available.
    ///    New members that [stay unavailable](stays_unavailable) count as available here.
    ///
    /// Old members that are not Ready go first, and only the first rule applies to them.
    fn deletable(&self, state: &PoolState, old: &[&Member], new: &[&Member]) -> usize {
        let members = &state.members;
        let unavailable = new.iter().filter(|member| !member.available);
        let never_available = unavailable
            .clone()
            .filter(|it| stays_unavailable(it, old))
            .count();
        let starting = unavailable.count() - never_available;
        let max_deleted = members.len().saturating_sub(self.min_available + starting);

        let available = members.iter().filter(|member| member.available).count();
        let max_ready_deleted = (available + never_available).saturating_sub(self.min_available);

        let old_ready = old
            .iter()
            .filter(|member| member.readiness == Readiness::Ready)
            .count();
        let not_ready_deleted = (old.len() - old_ready).min(max_deleted);
        let ready_deleted = old_ready
            .min(max_deleted - not_ready_deleted)
            .min(max_ready_deleted);
        not_ready_deleted + ready_deleted
    }
}

/// Counts the members, including those that were just created and are not in the cache yet.
fn count_present(state: &PoolState) -> usize {
    state.members.len() + state.expected
}

/// Counts the present members and the terminating ones, whose instances may still exist.
fn count_with_terminating(state: &PoolState) -> usize {
    count_present(state) + state.terminating
}

/// Computes [`Rollout::desired`]. The limits already count terminating and surplus members, so the
/// places of the terminating and the reusable ones are added to what the limits still allow.
fn count_desired(state: &PoolState) -> usize {
    let reusable = state.surplus.iter().filter(|it| it.member.is_reusable());
    let existing = count_with_terminating(state) + reusable.count();
    let allowed = existing.saturating_add(state.headroom.members);
    state.replicas.min(allowed)
}

/// How many more members the pool can get, by creating them or by reusing surplus ones.
fn count_obtainable(state: &PoolState) -> usize {
    let spares = state.surplus.iter().filter(|it| it.is_spare());
    room_for_successors(state).saturating_add(spares.count())
}

/// Computes [`Rollout::min_available`].
fn min_available(state: &PoolState, desired: usize, surge: usize) -> usize {
    let max_unavailable = resolve(&state.strategy.max_unavailable, desired, Rounding::Down);
    // Without a surge, one member must be allowed to be unavailable, or nothing could move.
    let unavailable = if surge == 0 {
        max_unavailable.max(1)
    } else {
        max_unavailable
    };
    desired.saturating_sub(unavailable)
}

/// Whether a member that was deleted first has no successor yet. The rollout is then still in
/// progress, even if no old member is left.
fn awaits_successor(state: &PoolState, desired: usize) -> bool {
    state.delete_first && count_present(state) < desired
}

/// Whether no placement gets new members, so that a deletion would make no room either.
fn are_all_placements_closed(state: &PoolState) -> bool {
    matches!(
        state.headroom.limited_by,
        Some(LimitedBy::PausedPlacements | LimitedBy::FailedBoots)
    )
}

/// Whether the rollout must not wait for a new member that is unavailable, because it would wait
/// for ever. That is so if the member was drained or paused on purpose. It is also so if the member
/// fails, and the rollout only serves `replaceRequests` that have left it out.
fn stays_unavailable(member: &Member, old: &[&Member]) -> bool {
    let is_requested_later = |leaving: &&Member| {
        let Some(Outdated::Requested(index)) = leaving.outdated else {
            return false;
        };
        member.later_requests.contains(&index)
    };
    let is_set_aside = member.is_drained || member.is_paused;
    is_set_aside || (member.failure.is_some() && old.iter().all(is_requested_later))
}

/// The new members whose health shows whether the rollout works. This leaves out members that are
/// drained or paused, and members that are older than a running entry of `replaceRequests`. It also
/// leaves out those that were running before a Secret changed, which may not have noticed it yet.
fn successors<'a>(old: &[&Member], new: &[&'a Member]) -> Vec<&'a Member> {
    let mut last_drift = None;
    let mut requests = BTreeSet::new();
    for outdated in old.iter().filter_map(|member| member.outdated) {
        match outdated {
            Outdated::Drifted(since) => last_drift = last_drift.max(Some(since)),
            Outdated::Requested(index) => {
                requests.insert(index);
            },
            Outdated::Template | Outdated::Age | Outdated::Banned | Outdated::BannedButKept => {},
        }
    }
    let is_older = |member: &Member| {
        member.later_requests.iter().any(|it| requests.contains(it))
            || (member.available && Some(member.created) < last_drift)
    };
    new.iter()
        .copied()
        .filter(|it| !it.is_drained && !it.is_paused && !is_older(it))
        .collect()
}

/// The successors that fail, if the rollout is due to a changed Secret or to `replaceRequests`. The
/// pool may move them to another placement. For any other rollout the result is empty, because an
/// older release may have begun it, and an upgrade of the operator must delete no machine.
pub(super) fn failing_successors(state: &PoolState) -> Vec<&Member> {
    let Groups {
        old,
        mut successors,
        ..
    } = Groups::of(state);
    let may_relocate = old
        .iter()
        .filter_map(|it| it.outdated)
        .any(|it| matches!(it, Outdated::Drifted(_) | Outdated::Requested(_)));
    successors.retain(|it| may_relocate && it.is_expendable());
    successors
}

/// How many members the pool's strategy replaces at a time.
pub(super) fn width(pool: &ProxyPool) -> usize {
    let replicas = usize::try_from(pool.replicas()).unwrap_or_default();
    let surge = resolve(&pool.spec.strategy.max_surge, replicas, Rounding::Up);
    let unavailable = resolve(
        &pool.spec.strategy.max_unavailable,
        replicas,
        Rounding::Down,
    );
    (surge + unavailable).max(1)
}

/// How many more members the limits allow. If the pool is spread over placements, it is 0 when the
/// price limit pays only for placements that have their share already.
fn room_for_successors(state: &PoolState) -> usize {
    let spread = state
        .spread
        .as_ref()
        .filter(|_| state.headroom.price_limit.is_some());
    if spread.is_some_and(|spread| spread.next_placements(state).is_empty()) {
        return 0;
    }
    state.headroom.members
}

/// Whether a new member gets no machine, no other placement is left to try, and a deletion would free a quota. If only stock is
/// lacking, the old members stay, because the cloud would sell a freed machine to somebody else. They also stay
/// if new machines have passed no probe, because the template may be the cause.
fn is_surge_refused(state: &PoolState, new: &[&Member]) -> bool {
    if state
        .placements
        .iter()
        .any(|it| it.is_usable() || it.has_failed_boots)
    {
        return false;
    }
    let has_reached_quota = state.placements.iter().any(|it| it.has_reached_quota);
    new.iter()
        .filter(|member| member.lacks_capacity && !member.is_paused)
        .any(|member| has_reached_quota || member.stock_remedy.is_none())
}

/// Whether the old member that goes next is at the provider that lacks quota.
fn next_deletion_may_free_quota(state: &PoolState) -> bool {
    let next = deletion_order::choose(state, Purpose::FreeQuota, 1);
    !next.members.is_empty()
}

/// Whether a member is stuck in its placement, and the pool replaces it with one in another placement.
pub(super) fn moves_elsewhere(state: &PoolState, member: &Member) -> bool {
    let is_stuck = match member.placement {
        Some(index) => member.relocatable && state.placements[index].exhausted,
        // Its placement was removed from the pool, for example to correct a wrong zone.
        None => {
            member.readiness == Readiness::NeverProvisioned
                && (member.relocatable || member.failure.is_some())
        },
    };
    is_stuck && !member.is_paused && state.placements.iter().any(PlacementState::is_usable)
}

/// The failures of successors if more than a tenth of them fail. A member that can still try another placement has not failed.
///
/// One that gets no machine has failed if the machines of other placements have passed no probe.
fn halting_failures(state: &PoolState, successors: &[&Member]) -> Vec<String> {
    let avoided = describe_avoided(state);
    let failure = |member: &Member| {
        let elsewhere = avoided.as_ref().filter(|_| member.relocatable);
        let without_machine = elsewhere.map(|it| format!("it gets no machine, and {it}"));
        member.failure.clone().or(without_machine)
    };
    let failures: Vec<_> = successors
        .iter()
        .filter(|member| !moves_elsewhere(state, member))
        .filter_map(|member| Some(format!("{}: {}", member.name, failure(member)?)))
        .collect();
    if failures.len() * 10 > successors.len() {
        failures
    } else {
        Vec::new()
    }
}

#[derive(Clone, Copy)]
enum Rounding {
    Up,
    Down,
}

/// A number, or a percentage of `total`.
fn resolve(value: &IntOrString, total: usize, rounding: Rounding) -> usize {
    match value {
        IntOrString::Int(number) => usize::try_from(*number).unwrap_or_default(),
        IntOrString::String(text) => {
            // The schema allows only percentages.
            let percent = text.strip_suffix('%').and_then(|text| text.parse().ok());
            let share = total.saturating_mul(percent.unwrap_or(0_usize));
            match rounding {
                Rounding::Up => share.div_ceil(100),
                Rounding::Down => share / 100,
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_rounded_as_a_deployment_rounds_them() {
        let percent = |text: &str| IntOrString::String(text.into());
        assert_eq!(resolve(&percent("25%"), 3, Rounding::Up), 1);
        assert_eq!(resolve(&percent("25%"), 3, Rounding::Down), 0);
        assert_eq!(resolve(&percent("25%"), 10, Rounding::Up), 3);
        assert_eq!(resolve(&percent("25%"), 10, Rounding::Down), 2);
        assert_eq!(resolve(&percent("0%"), 10, Rounding::Up), 0);
        assert_eq!(resolve(&IntOrString::Int(7), 3, Rounding::Up), 7);
    }
}
