//! Chooses the members to delete. Pure.

use std::cmp::Reverse;

use super::member::{Member, Readiness};
use super::state::PoolState;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Choice<'a> {
    pub members: Vec<&'a Member>,
    /// The choice is between members that can be leased, so it depends on their leases.
    pub depends_on_leases: bool,
}

/// Chooses the least useful members: never provisioned, failed, not ready, then those with the
/// fewest leases. Among equals outdated members go first, then the oldest.
///
/// In a spread, the fullest placement decides among the idle members, and among those that have leases. But outdated
/// members of a placement at its quota go before both, because their successors would otherwise start elsewhere.
pub(super) fn choose<'a>(
    candidates: impl Iterator<Item = &'a Member>,
    count: usize,
    state: &PoolState,
) -> Choice<'a> {
    let lease_counts = &state.lease_counts;
    let mut members: Vec<_> = candidates.collect();
    members.sort_by_cached_key(|member| {
        let Member {
            readiness,
            outdated,
            created,
            name,
            ..
        } = *member;
        (
            *readiness,
            lease_counts.of(member),
            outdated.is_none(),
            *created,
            name,
        )
    });
    if let Some(spread) = &state.spread {
        let loads = spread.loads_before_leaving(&state.members, &members);
        let mut ranked: Vec<_> = members.into_iter().zip(loads).collect();
        ranked.sort_by_key(|(it, load)| {
            let placement = it.placement.map(|index| &state.placements[index]);
            let frees_quota =
                it.outdated.is_some() && placement.is_some_and(|it| it.has_reached_quota);
            (
                it.readiness,
                !frees_quota,
                lease_counts.of(it) > 0,
                Reverse(*load),
            )
        });
        members = ranked.into_iter().map(|(member, _)| member).collect();
    }
    let kept = members.split_off(count.min(members.len()));
    let last = members.last();
    Choice {
        depends_on_leases: !kept.is_empty()
            && last.is_some_and(|last| last.readiness == Readiness::Ready),
        members,
    }
}
