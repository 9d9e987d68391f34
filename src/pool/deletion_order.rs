//! The order in which members leave a pool, whether it shrinks or replaces them. It does no I/O.
//!
//! A *placement* is an entry of the pool's `placements`, such as a zone. A pool with a *spread*
//! divides its members among its placements by weight. A member is *outdated* if it has to be
//! replaced, and *falls due* at the time when it becomes so.

use std::cmp::Reverse;

use jiff::{SignedDuration, Timestamp};

use super::member::{Member, Outdated, Readiness};
use super::state::PoolState;
use crate::placement;
use crate::placement::prices::Price;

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
/// the lowest rank goes first, and the fields are compared in their order. So `true` in a
/// `Reverse<bool>` goes first, and `true` in a plain `bool` goes last.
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
    age: AgeOrder,
    name: &'a str,
}

/// The last rule of [`choose`]. All members of one choice have the same variant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum AgeOrder {
    NewestMachineFirst(Reverse<Timestamp>),
    OldestFirst {
        /// It is `None` when the pool shrinks.
        paid_until: Option<Timestamp>,
        created: Timestamp,
    },
}

/// Chooses the members that leave. Each of these rules decides only among the members that are equal so far:
///
/// 1. Drained members go first, and then those that are not ready.
/// 2. In a rolling update, the member that has waited longest for its replacement goes first.
/// 3. If a quota has to be freed, members at other providers go last. In an update or a spread,
///    an outdated member goes first if its own placement has reached a quota.
///    When a spread is updated and lacks money, dearer members go first.
/// 4. Idle members go first, then those in the fullest placement of a spread, and then those with fewer leases.
/// 5. Outdated members go first, and then those in the least preferred placement.
/// 6. A pool that shrinks gives up its newest machines, because sessions and allow lists know the old
///    addresses. With `maxAgeSeconds`, it gives up its oldest members, which would go soon anyway.
///    In an update, members whose paid time ends soonest go first, and then older ones.
///
/// An update that has to free a quota stops before the first member whose deletion would free none.
/// So the choice can have fewer members than `count`.
pub(super) fn choose(state: &PoolState, purpose: Purpose, count: usize) -> Choice<'_> {
    let mut members: Vec<_> = state
        .members
        .iter()
        .filter(|it| purpose.admits(it))
        .collect();
    let rules = Rules::new(state, purpose, &members);
    members.sort_by_cached_key(|&member| rules.sort_key(member));
    members = rules.apply_spread(members);

    let useful = members
        .iter()
        .take_while(|it| !rules.frees_nothing(it))
        .count();
    let kept = members.split_off(count.min(useful));
    // Only ready members can be leased, and they sort after those that are not.
    let is_last_ready = members
        .last()
        .is_some_and(|last| last.readiness == Readiness::Ready);
    Choice {
        depends_on_leases: !kept.is_empty() && is_last_ready,
        members,
    }
}

/// The rules of [`choose`], as they apply to one pool and one purpose.
struct Rules<'a> {
    state: &'a PoolState,
    purpose: Purpose,
    /// All members that fall due until this time are equally urgent. `None` if no ready member is due.
    equally_urgent_until: Option<Timestamp>,
    /// The price limit rules out at least one placement that could otherwise get new members.
    lacks_money: bool,
}

impl<'a> Rules<'a> {
    /// `candidates` are the members that may be chosen.
    fn new(state: &'a PoolState, purpose: Purpose, candidates: &[&Member]) -> Self {
        let ready = candidates
            .iter()
            .filter(|it| it.readiness == Readiness::Ready);
        let first_due = ready.filter_map(|it| it.due_since).min();
        let affordable_placements = state.headroom.placements.len();
        Self {
            state,
            purpose,
            equally_urgent_until: first_due
                .and_then(|at| at.checked_add(EQUALLY_URGENT_WITHIN).ok()),
            lacks_money: affordable_placements < placement::candidates(&state.placements).len(),
        }
    }

    /// Whether a quota has to be freed, and deleting this member would not do that.
    fn frees_nothing(&self, member: &Member) -> bool {
        self.purpose == Purpose::FreeQuota && !self.state.may_free_quota(member)
    }

    fn rank(&self, member: &Member) -> Rank {
        let is_spread = self.state.spread.is_some();
        let is_update = self.purpose != Purpose::Shrink;
        let quota_counts = is_spread || is_update;
        let money_counts = is_spread && is_update && self.lacks_money;
        let due = member.due_since.filter(|_| is_update);
        let placement = member.placement.map(|index| &self.state.placements[index]);
        let is_at_quota = placement.is_some_and(|it| it.has_reached_quota);
        Rank {
            is_drained: Reverse(member.is_drained),
            readiness: member.readiness,
            // All members that fall due until `equally_urgent_until` get that same time.
            due: due.and_then(|at| Some(at).max(self.equally_urgent_until)),
            frees_nothing: self.frees_nothing(member),
            frees_quota: Reverse(quota_counts && member.outdated.is_some() && is_at_quota),
            freed_money: Reverse(if money_counts { member.price } else { 0 }),
        }
    }

    fn sort_key(&self, member: &'a Member) -> SortKey<'a> {
        SortKey {
            rank: self.rank(member),
            leases: self.state.lease_counts.of(member),
            is_up_to_date: member.outdated.is_none(),
            placement_position: Reverse(self.state.preference(member)),
            age: self.age_order(member),
            name: member.name.as_str(),
        }
    }

    fn age_order(&self, member: &Member) -> AgeOrder {
        let is_update = self.purpose != Purpose::Shrink;
        if is_update || self.state.has_max_age {
            AgeOrder::OldestFirst {
                paid_until: member.paid_until.filter(|_| is_update),
                created: member.created,
            }
        } else {
            AgeOrder::NewestMachineFirst(Reverse(member.machine_created))
        }
    }

    /// If the pool has a spread, moves the members of its fullest placements forward (rule 4).
    ///
    /// `members` must be sorted by [`Self::sort_key`] already. How full a member's placement is when
    /// it leaves depends on the members that leave before it, so this needs a second sort.
    fn apply_spread(&self, members: Vec<&'a Member>) -> Vec<&'a Member> {
        let Some(spread) = &self.state.spread else {
            return members;
        };
        let loads = spread.loads_before_leaving(&self.state.members, &members);
        let mut ranked: Vec<_> = members.into_iter().zip(loads).collect();
        // The sort is stable, so the earlier order still decides among equals.
        ranked.sort_by_cached_key(|(member, load)| {
            let is_leased = self.state.lease_counts.of(member) > 0;
            (self.rank(member), is_leased, Reverse(*load))
        });
        ranked.into_iter().map(|(member, _)| member).collect()
    }
}
