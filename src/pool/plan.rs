//! Decides what one *pass*, which is one reconciliation of a pool, does: the members that it
//! creates, changes or deletes. It does no I/O.
//!
//! Each comment `row:` names a row of the action table in docs/contributing/architecture.md. There,
//! a *roll* is a rolling update. A *placement* is a place for machines, such as a zone, and a
//! *spread* divides the members among placements by weight. A member is *surplus* if the pool has
//! shrunk and keeps it only until its leases have ended. A pool with a *list* of proxies has one
//! member for each of its lines.
//!
//! The plan starts from a [`PoolState`]. Its `members` come from the operator's cache, without the
//! surplus ones and the *terminating* ones, which are being deleted. `expected` is the number of
//! members that were just created, and that the cache does not show yet. `headroom` says how many
//! more members the pool's limits allow, in total and in each placement.

use crawl_api::pool::PoolPlacement;
use jiff::Timestamp;
use proxy_list::ListedEndpoint;

use super::deletion_order::{self, Purpose};
use super::lease_counts::LeaseCounts;
use super::list::members::ListState;
use super::member::{Member, Readiness};
use super::rollout::{Rollout, Step, failing_successors, moves_elsewhere};
use super::spread::Spread;
use super::state::PoolState;
use super::surplus::plan_surplus;
use super::trials;
use crate::placement::PlacementState;

/// The number of members that one pass may create, change or delete, even in a small pool.
pub(super) const MIN_BATCH: usize = 50;

/// How many members one pass creates, changes or deletes at most. The limit leaves time to correct a typo in `replicas`.
/// It grows with the pool, because each pass looks at all members.
pub(super) fn batch_size(members: usize) -> usize {
    MIN_BATCH.max(members / 10)
}

/// What one pass does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Nothing,
    /// Become the owner of members, if they still have this resourceVersion.
    Adopt(Vec<(Member, Option<String>)>),
    /// Create this number of members in this placement, or with `None` in that of the template.
    Create(usize, Option<PoolPlacement>),
    /// Create members for lines of the list, each with this name.
    CreateListed(Vec<(String, ListedEndpoint)>),
    /// Write the Secrets with the credentials of members.
    WriteSecrets(Vec<(Member, ListedEndpoint)>),
    /// Probe working members with their new passwords, and write those that pass.
    TryPasswords(Vec<(Member, ListedEndpoint)>),
    /// Drain members whose lines were removed from the list.
    Unlist(Vec<Member>),
    /// End the drain of members whose lines are in the list again.
    Relist(Vec<Member>),
    /// Mark members as surplus, so that they get no new leases.
    MarkSurplus(Vec<Member>),
    /// Remove the marks of surplus members.
    Reuse(Vec<Member>),
    /// Annotate surplus members with the time at which their leases will be ended. `None` takes an
    /// announced time back.
    SetDeadlines(Vec<(Member, Option<Timestamp>)>),
    Delete(DeletionReason, Vec<Member>),
    /// Remove the cause of their end from members that the pool has not deleted after all.
    WithdrawCauses(Vec<Member>),
    /// Write template changes into members. Each has a patch.
    Patch(Vec<Member>),
    /// Count the leases of the members, because the choice depends on them, and plan again.
    CountLeases,
    /// Wait for the lease API, because the choice depends on leases.
    AwaitLeases,
}

impl Action {
    /// How many members the action creates, changes or deletes.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Nothing | Self::CountLeases | Self::AwaitLeases => 0,
            Self::Create(count, _) => *count,
            Self::Adopt(members) => members.len(),
            Self::CreateListed(lines) => lines.len(),
            Self::WriteSecrets(members) | Self::TryPasswords(members) => members.len(),
            Self::SetDeadlines(members) => members.len(),
            Self::Unlist(members)
            | Self::Relist(members)
            | Self::MarkSurplus(members)
            | Self::Reuse(members)
            | Self::Delete(_, members)
            | Self::WithdrawCauses(members)
            | Self::Patch(members) => members.len(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeletionReason {
    /// There are more members than `replicas`, and these never had an address.
    TooMany,
    /// They are surplus, and have no leases.
    Idle,
    /// They have been surplus for `surplusTimeoutSeconds`.
    Overdue,
    /// They get no working instance in their placement, and another one has capacity.
    NoCapacity,
    /// Their machines have passed no probe in time, and another placement may do better.
    FailedBoot,
    /// Updated members replace them.
    Outdated,
    /// Their lines were removed from the list, and their leases have ended.
    Unlisted,
}

/// Chooses the action of this pass, which is that of the first row that applies.
#[expect(
    clippy::match_same_arms,
    reason = "each arm is a row of the action table"
)]
pub(super) fn plan(state: &PoolState) -> Action {
    if !state.ownerless.is_empty() {
        return Action::Adopt(state.first_batch(&state.ownerless)); // row: without an ownerReference
    }
    // Deleting a member without its finalizer would leave its instance behind. So the whole pool waits
    // until the Proxy controller has put the finalizer back.
    if state.live_members().any(|it| it.has_lost_finalizer) {
        return Action::Nothing; // row: finalizer lost
    }
    let rollout = Rollout::of(state);
    if let Some(action) = plan_surplus(state, &rollout) {
        return action;
    }
    if let Some(list) = &state.list {
        return plan_list(state, list);
    }
    let missing = count_missing(state, &rollout);
    if missing > 0 {
        return create(state, missing); // row: too few
    }
    let excess = count_excess(state, &rollout);
    if excess > 0 {
        return act_on_least_useful(state, Purpose::Shrink, excess, delete_or_mark_surplus); // row: too many
    }
    let relocated = members_to_relocate(state);
    if !relocated.is_empty() {
        return Action::Delete(DeletionReason::NoCapacity, relocated); // row: no capacity where they are
    }
    let moved = trials::members_to_move(state);
    if !moved.is_empty() {
        return Action::Delete(DeletionReason::FailedBoot, moved); // row: failed boots
    }
    if let Some(placement) = trials::place_for_trial(state, &rollout) {
        return Action::Create(1, Some(placement)); // row: stopped, without a trial
    }
    let patched = members_to_patch(state);
    if !patched.is_empty() {
        return Action::Patch(patched); // row: changed in place
    }
    match rollout.step {
        Step::Complete => Action::Nothing, // row: as it should be
        Step::Halt => Action::Nothing,     // row: roll, halted
        Step::Wait => Action::Nothing,     // row: roll, waiting
        Step::Create(count) => create(state, count), // row: roll, surge
        Step::Delete(count) => {
            let delete = |members| Action::Delete(DeletionReason::Outdated, members);
            act_on_least_useful(state, rollout.purpose, count, delete)
        }, // row: roll, retire
    }
}

/// Plans one pass over a pool whose members come from a list: the first step that has something to do.
/// Members go before others are created, so that a quota for Proxies does not stop the exchange of a list.
fn plan_list(state: &PoolState, list: &ListState) -> Action {
    let ListState {
        missing,
        outdated_secrets,
        new_passwords,
        relisted,
        unlisted,
        drained,
        ..
    } = list;
    let patched = members_to_patch(state);
    if !relisted.is_empty() {
        Action::Relist(relisted.clone()) // row: line came back
    } else if !outdated_secrets.is_empty() {
        Action::WriteSecrets(outdated_secrets.clone()) // row: password changed
    } else if !new_passwords.is_empty() {
        Action::TryPasswords(state.first_batch(new_passwords)) // row: downloaded password changed
    } else if !unlisted.is_empty() {
        Action::Unlist(state.first_batch(unlisted)) // row: line removed
    } else if !drained.is_empty() {
        Action::Delete(DeletionReason::Unlisted, state.first_batch(drained)) // row: drained
    } else if !missing.is_empty() {
        Action::CreateListed(state.first_batch(missing)) // row: new line
    } else if !patched.is_empty() {
        Action::Patch(patched) // row: changed in place
    } else {
        Action::Nothing // row: as it should be
    }
}

/// Plans the creation of up to `count` members. One pass creates members in only one placement, so
/// in a spread the next passes serve the others.
fn create(state: &PoolState, count: usize) -> Action {
    let count = count.min(state.batch_size());
    if let Some(spread) = &state.spread {
        return create_in_spread(state, spread, count);
    }
    Action::Create(count, preferred_placement(state))
}

/// The first placement, in the pool's order of preference, that may get new members.
fn preferred_placement(state: &PoolState) -> Option<PoolPlacement> {
    let &(index, _affordable) = state.headroom.placements.first()?;
    Some(state.placements[index].placement.clone())
}

/// Plans the creation of members in the placement that the spread chooses for the next member. That
/// placement gets its part of the next `count` members, as far as the price limit allows.
fn create_in_spread(state: &PoolState, spread: &Spread, count: usize) -> Action {
    if state.expected > 0 {
        return Action::Nothing; // the cache does not show yet where the last members went
    }
    // For each member to create, in order, the index of its placement in `state.placements`.
    let mut destinations = spread.next_placements(state);
    destinations.truncate(count);
    let Some(&chosen) = destinations.first() else {
        return Action::Nothing;
    };
    let Some(affordable) = count_affordable(state, chosen) else {
        return Action::Nothing;
    };
    let wanted = destinations.iter().filter(|it| **it == chosen).count();
    let placement = state.placements[chosen].placement.clone();
    Action::Create(wanted.min(affordable), Some(placement))
}

/// How many more members the price limit allows in the placement with this index. It is `None` if
/// that placement may get no new members.
fn count_affordable(state: &PoolState, placement_index: usize) -> Option<usize> {
    for &(index, affordable) in &state.headroom.placements {
        if index == placement_index {
            return Some(affordable);
        }
    }
    None
}

/// Plans how these members leave a pool that shrinks. Those that never had an address are deleted
/// at once, before they get an instance. All others may have leases, so they become surplus.
/// A pass has only one action, so if there are both kinds, the marks are left to a later pass.
fn delete_or_mark_surplus(members: Vec<Member>) -> Action {
    let (unused, others): (Vec<_>, Vec<_>) = members
        .into_iter()
        .partition(|member| member.readiness == Readiness::NeverProvisioned);
    if unused.is_empty() {
        Action::MarkSurplus(others)
    } else {
        Action::Delete(DeletionReason::TooMany, unused)
    }
}

/// Plans `action` for up to `count` members, which are the first in the deletion order for `purpose`.
/// If that order depends on leases that are not known yet, it plans to count or await them instead.
fn act_on_least_useful(
    state: &PoolState,
    purpose: Purpose,
    count: usize,
    action: impl FnOnce(Vec<Member>) -> Action,
) -> Action {
    let choice = deletion_order::choose(state, purpose, count.min(state.batch_size()));
    if choice.members.is_empty() {
        return Action::Nothing;
    }
    if choice.depends_on_leases {
        match &state.lease_counts {
            LeaseCounts::NotRead => return Action::CountLeases,
            LeaseCounts::Awaited(_) => return Action::AwaitLeases,
            LeaseCounts::Known(_) | LeaseCounts::NoLeaseApi | LeaseCounts::Unavailable => {},
        }
    }
    action(choice.members.into_iter().cloned().collect())
}

/// How many members are missing and may be created now. It is also 0 if members are missing, but the
/// limits or a rolling update allow no further one.
fn count_missing(state: &PoolState, rollout: &Rollout) -> usize {
    let present = state.members.len() + state.expected;
    let missing = rollout.desired.saturating_sub(present);
    let within_limits = missing.min(state.headroom.members);
    let is_rolling = rollout.step != Step::Complete || rollout.delete_first;
    if is_rolling {
        // `creatable` also counts the terminating members, so a replacement may have to wait until they are gone.
        within_limits.min(rollout.creatable(state))
    } else {
        // `present` leaves out the terminating members, so they are replaced at once.
        within_limits
    }
}

/// How many members are too many and may go now. Paused members never go.
fn count_excess(state: &PoolState, rollout: &Rollout) -> usize {
    let max_members = rollout.desired + rollout.surge;
    // The `expected` members do not count. They are the least useful, so the pool waits until the
    // cache shows them, instead of removing a working member.
    let excess = state.members.len().saturating_sub(max_members);
    let removable = state.members.iter().filter(|it| Purpose::Shrink.admits(it));
    excess.min(removable.count())
}

/// The members to delete so that they are created again in another placement, if one has capacity.
///
/// These are first the members that are *stuck*: they get no working instance where they are. Then
/// come failing *successors*, the new members of a rolling update, if the owner has removed or paused
/// their placement. They would otherwise keep the update halted.
fn members_to_relocate(state: &PoolState) -> Vec<Member> {
    if !state.placements.iter().any(PlacementState::is_usable) {
        return Vec::new();
    }
    let stuck = state.members.iter().filter(|it| moves_elsewhere(state, it));
    let successors = failing_successors(state)
        .into_iter()
        .filter(|it| is_placement_removed_or_paused(state, it))
        .filter(|it| !moves_elsewhere(state, it)); // `stuck` has those already
    stuck
        .chain(successors)
        .take(state.batch_size())
        .cloned()
        .collect()
}

fn is_placement_removed_or_paused(state: &PoolState, member: &Member) -> bool {
    match member.placement {
        Some(index) => state.placements[index].placement.paused,
        None => true,
    }
}

fn members_to_patch(state: &PoolState) -> Vec<Member> {
    let patched = state.live_members().filter(|member| member.patch.is_some());
    patched.take(state.batch_size()).cloned().collect()
}
