//! Chooses the members to delete. Pure.

use super::lease_counts::LeaseCounts;
use super::member::{Member, Readiness};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Choice<'a> {
    pub members: Vec<&'a Member>,
    /// The choice is between members that can be leased, so it depends on their leases.
    pub depends_on_leases: bool,
}

/// Chooses the least useful members: never provisioned, failed, not ready, then those with the
/// fewest leases. Among equals outdated members go first, then the oldest.
pub(super) fn choose<'a>(
    candidates: impl Iterator<Item = &'a Member>,
    count: usize,
    lease_counts: &LeaseCounts,
) -> Choice<'a> {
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
    let kept = members.split_off(count.min(members.len()));
    let last = members.last();
    Choice {
        depends_on_leases: !kept.is_empty()
            && last.is_some_and(|last| last.readiness == Readiness::Ready),
        members,
    }
}
