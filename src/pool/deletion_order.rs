//! The order in which members leave a pool, whether it shrinks or replaces them. It does no I/O.
//!
//! A *placement* is an entry of the pool's `placements`, such as a zone. A pool with a *spread*
//! divides its members among its placements by weight. A member is *outdated* if it has to be
//! replaced, and *falls due* at the time when it becomes so.

use std::cmp::Reverse;

use jiff::{SignedDuration, Timestamp};

use super::limits::Price;
use super::member::{Member, Outdated, Readiness};
use super::placement;
use super::state::PoolState;

/// Members that fall due within this time after the first one count as equally urgent, so that the
/// later rules decide their order. Members notice a changed Secret one after the other, and that
/// order should not matter.
const EQUALLY_URGENT_WITHIN: SignedDuration = SignedDuration::from_mins(1);

/// Why members have to leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The pool has too many members.
    Shrink,
    /// An update replaces its old members.
    Replace,
    /// An update deletes old members first, so that a cloud's quota has room for their successors.
    FreeQuota,
}

impl Purpose {
    /// Whether this member may be chosen. A paused one never is.
    pub(super) fn admits(self, member: &Member) -> bool {
        match self {
            Self::Shrink => !member.is_paused,
            Self::Replace | Self::FreeQuota => {
                member.is_leaving() && member.outdated != Some(Outdated::BannedButKept)
            },
        }
    }
}

/// The members that leave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Choice<'a> {
    pub members: Vec<&'a Member>,
    /// The choice is between members that can be leased, so it depends on their leases.
    pub depends_on_leases: bool,
}

/// The criteria that count before a member's leases (rules 1 to 3 of [`choose`]). The member with
/// the lowest rank goes first, and the fields are compared in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_drained: Reverse<bool>,
    readiness: Readiness,
    /// When the member fell due. It is `None` when the pool shrinks.
    due: Option<Timestamp>,
    /// The update has to free a quota, and this member is at another provider.
    frees_nothing: bool,
    /// The member is outdated, and its own placement has reached a quota.
    frees_quota: Reverse<bool>,
    /// The member's price if a spread lacks the money for an update, and otherwise 0.
    freed_money: Reverse<Price>,
}

/// All criteria of [`choose`] except the spread. The fields are compared in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    rank: Rank,
    leases: i32,
    is_up_to_date: bool,
    placement_position: Reverse<usize>,
    paid_until: Option<Timestamp>,
    created: Timestamp,
    name: &'a str,
}

/// Chooses the members that leave. Each of these rules decides only among the members that are equal so far:
///
/// 1. Drained members go first, and then those that are not ready.
/// 2. In a rolling update, the member that has waited longest for its replacement goes first.
/// 3. In an update or a spread, an outdated member goes first if its own placement has reached a
///    quota. When a spread is updated and lacks money, dearer members go first.
/// 4. Idle members go first, then those in the fullest placement of a spread, and then those with fewer leases.
/// 5. Outdated members go first, and then those in the least preferred placement.
/// 6. Members whose paid time ends soonest go first, and then older ones.
///
/// An update that has to free a quota stops before the first member whose deletion would free none.
/// So the choice can have fewer members than `count`.
pub(super) fn choose(state: &PoolState, purpose: Purpose, count: usize) -> Choice<'_> {
    let leases = &state.lease_counts;
    let mut members: Vec<_> = state
        .members
        .iter()
        .filter(|it| purpose.admits(it))
        .collect();
    let ready = members.iter().filter(|it| it.readiness == Readiness::Ready);
    let first_due = ready.filter_map(|it| it.due_since).min();
    let equally_urgent_until = first_due.and_then(|at| at.checked_add(EQUALLY_URGENT_WITHIN).ok());
    let is_spread = state.spread.is_some();
    // The price limit rules out at least one placement that could otherwise get new members.
    let lacks_money =
        state.headroom.placements.len() < placement::candidates(&state.placements).len();
    let is_update = purpose != Purpose::Shrink;
    let quota_counts = is_spread || is_update;
    let money_counts = is_spread && is_update && lacks_money;
    let frees_nothing =
        |member: &Member| purpose == Purpose::FreeQuota && !state.may_free_quota(member);
    let rank = |member: &Member| {
        let due = member.due_since.filter(|_| is_update);
        let placement = member.placement.map(|index| &state.placements[index]);
        let is_at_quota = placement.is_some_and(|it| it.has_reached_quota);
        Rank {
            is_drained: Reverse(member.is_drained),
            readiness: member.readiness,
            // All members that fall due until `equally_urgent_until` get that same time.
            due: due.and_then(|at| Some(at).max(equally_urgent_until)),
            frees_nothing: frees_nothing(member),
            frees_quota: Reverse(quota_counts && member.outdated.is_some() && is_at_quota),
            freed_money: Reverse(if money_counts { member.price } else { 0 }),
        }
    };
    members.sort_by_cached_key(|&member| SortKey {
        rank: rank(member),
        leases: leases.of(member),
        is_up_to_date: member.outdated.is_none(),
        placement_position: Reverse(state.preference(member)),
        paid_until: member.paid_until,
        created: member.created,
        name: member.name.as_str(),
    });
    if let Some(spread) = &state.spread {
        let loads = spread.loads_before_leaving(&state.members, &members);
        let mut ranked: Vec<_> = members.into_iter().zip(loads).collect();
        // The sort is stable, so the order from above still decides among equals.
        ranked.sort_by_cached_key(|(member, load)| {
            let is_leased = leases.of(member) > 0;
            (rank(member), is_leased, Reverse(*load))
        });
        members = ranked.into_iter().map(|(member, _)| member).collect();
    }
    let useful = members.iter().take_while(|it| !frees_nothing(it)).count();
    let kept = members.split_off(count.min(useful));
    let last = members.last();
    Choice {
        depends_on_leases: !kept.is_empty()
            && last.is_some_and(|last| last.readiness == Readiness::Ready),
        members,
    }
}
