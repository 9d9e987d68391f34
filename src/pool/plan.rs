//! Decides what one *pass*, which is one reconciliation of a pool, does: the members that it
//! creates, changes or deletes. It does no I/O.
//!
//! Each comment `row:` names a row of the action table in docs/contributing/architecture.md. There,
//! a *roll* is a rolling update. A *placement* is a place for machines, such as a zone, and a
//! *spread* divides the members among placements by weight. A member is *surplus* if the pool has
//! shrunk and keeps it only until its leases have ended. A pool with a *list* of proxies has one
//! member for each of its lines.

use crawl_api::pool::PoolPlacement;
use jiff::Timestamp;
use proxy_dial::list::ListedEndpoint;

use super::deletion_order::{self, Purpose};
use super::lease_counts::LeaseCounts;
use super::listed_members::ListState;
use super::member::{Member, Readiness};
use super::placement::PlacementState;
use super::rollout::{Rollout, Step, failing_successors, moves_elsewhere};
use super::spread::Spread;
use super::state::PoolState;
use super::surplus::plan_surplus;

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
    /// Updated members replace them.
    Outdated,
    /// Their lines were removed from the list, and their leases have ended.
    Unlisted,
}

/// How many members there are, compared with the desired number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Balance {
    /// This number of members is missing and may be created now.
    Missing(usize),
    /// No member is missing, or none may be created now.
    Even,
    /// This number of members has to go.
    Excess(usize),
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
    match balance(state, &rollout) {
        Balance::Missing(count) => return create(state, count), // row: too few
        Balance::Excess(count) => return choose(state, Purpose::Shrink, count, shrink), // row: too many
        Balance::Even => {},
    }
    let relocated = members_to_relocate(state);
    if !relocated.is_empty() {
        return Action::Delete(DeletionReason::NoCapacity, relocated); // row: no capacity where they are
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
            choose(state, rollout.purpose, count, delete)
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
    let preferred = state.headroom.placements.first();
    let placement = preferred.map(|(index, _)| state.placements[*index].placement.clone());
    Action::Create(count, placement)
}

/// Plans the creation of those among the next `count` members that belong in the most urgent placement.
fn create_in_spread(state: &PoolState, spread: &Spread, count: usize) -> Action {
    if state.expected > 0 {
        return Action::Nothing; // the cache does not show yet where the last members went
    }
    let mut assigned = spread.next_placements(state);
    assigned.truncate(count);
    let Some(&most_urgent) = assigned.first() else {
        return Action::Nothing;
    };
    let open = &state.headroom.placements;
    let Some(&(_, affordable)) = open.iter().find(|(index, _)| *index == most_urgent) else {
        return Action::Nothing;
    };
    let share = assigned.iter().filter(|it| **it == most_urgent).count();
    let placement = state.placements[most_urgent].placement.clone();
    Action::Create(share.min(affordable), Some(placement))
}

/// Plans how these members leave a pool that shrinks. Those that never had an address are deleted
/// at once, before they get an instance. All others may have leases, so they become surplus.
fn shrink(members: Vec<Member>) -> Action {
    let (unused, others): (Vec<_>, Vec<_>) = members
        .into_iter()
        .partition(|member| member.readiness == Readiness::NeverProvisioned);
    if unused.is_empty() {
        Action::MarkSurplus(others)
    } else {
        Action::Delete(DeletionReason::TooMany, unused)
    }
}

/// Chooses the least useful members for an action. If the choice depends on leases, they are counted first.
fn choose(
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

/// Compares the number of members with what `replicas`, the limits and a rolling update allow.
fn balance(state: &PoolState, rollout: &Rollout) -> Balance {
    let present = state.members.len() + state.expected;
    let max = rollout.desired + rollout.surge;
    if present > max {
        let removable = state.members.iter().filter(|it| Purpose::Shrink.admits(it));
        // Only members in the cache count as excess. The ones that it does not show yet are the
        // least useful, so the pool waits for them instead of removing a working member.
        let excess = state.members.len().saturating_sub(max);
        return match excess.min(removable.count()) {
            0 => Balance::Even,
            excess => Balance::Excess(excess),
        };
    }
    let allowed = rollout
        .desired
        .saturating_sub(present)
        .min(state.headroom.members);
    let missing = match rollout.step {
        // Outside of a rollout, a terminating member is replaced at once.
        Step::Complete if !rollout.delete_first => allowed,
        Step::Complete | Step::Create(_) | Step::Delete(_) | Step::Wait | Step::Halt => {
            allowed.min(rollout.creatable(state))
        },
    };
    match missing {
        0 => Balance::Even,
        missing => Balance::Missing(missing),
    }
}

/// Members that are stuck in their placement, if another one has capacity.
fn members_to_relocate(state: &PoolState) -> Vec<Member> {
    let PoolState {
        members,
        placements,
        ..
    } = state;
    if !placements.iter().any(PlacementState::is_usable) {
        return Vec::new();
    }
    let is_stuck = |member: &&Member| moves_elsewhere(state, member);
    // A failing new member also moves if the owner has removed or paused its placement. Otherwise
    // it would keep the rolling update halted.
    let is_in_closed_placement = |member: &Member| {
        member
            .placement
            .is_none_or(|index| placements[index].placement.paused)
    };
    let failing = failing_successors(state)
        .into_iter()
        .filter(|it| is_in_closed_placement(it) && !is_stuck(it));
    members
        .iter()
        .filter(is_stuck)
        .chain(failing)
        .take(state.batch_size())
        .cloned()
        .collect()
}

fn members_to_patch(state: &PoolState) -> Vec<Member> {
    let patched = state.live_members().filter(|member| member.patch.is_some());
    patched.take(state.batch_size()).cloned().collect()
}
