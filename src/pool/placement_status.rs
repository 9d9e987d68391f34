//! Computes the condition `PlacementsMet`, which shows members that are not where `placements` would put them. Pure.

use std::collections::BTreeMap;

use crawl_api::conditions::{self as c, ConditionUpdate};
use runtime_kit::plural::count;

use super::placement;
use super::rollout::Rollout;
use super::state::PoolState;

/// Returns `None` if the members are where they belong.
pub(super) fn compute_placements_met(
    state: &PoolState,
    rollout: &Rollout,
) -> Option<ConditionUpdate> {
    let outside = describe_outside(state).map(|text| (c::REASON_OUTSIDE_PLACEMENTS, text));
    let (reason, text) =
        outside.or_else(|| Some((c::REASON_SPREAD_UNEVEN, describe_uneven(state, rollout)?)))?;
    Some(ConditionUpdate::new(c::PLACEMENTS_MET, false, reason, text))
}

fn describe_outside(state: &PoolState) -> Option<String> {
    let mut places: BTreeMap<&str, usize> = BTreeMap::new();
    for place in state.members.iter().filter_map(|it| it.outside.as_deref()) {
        *places.entry(place).or_default() += 1;
    }
    let parts: Vec<_> = places
        .into_iter()
        .map(|(place, members)| format!("{} in {place}", count(members, "member")))
        .collect();
    (!parts.is_empty()).then(|| {
        format!(
            "the pool has members outside its placements: {}. They stay until you replace them",
            parts.join(", ")
        )
    })
}

/// A pool that grows, shrinks or rolls is uneven for a moment, which is not worth a condition.
fn describe_uneven(state: &PoolState, rollout: &Rollout) -> Option<String> {
    let is_at_rest = rollout.outdated == 0 && state.members.len() == rollout.desired;
    let spread = state.spread.as_ref().filter(|_| is_at_rest)?;
    let counts = spread.count(&state.members);
    let shares = spread.shares_if_uneven(&counts)?.into_iter();
    let parts: Vec<_> = shares
        .filter(|(index, share)| counts[*index] != *share)
        .map(|(index, share)| {
            let place = placement::describe(&state.placements[index].placement);
            let members = count(counts[index], "member");
            format!("{place} has {members} instead of {share}")
        })
        .collect();
    Some(format!(
        "{}. New members even this out, and running ones stay until you replace them",
        parts.join(", ")
    ))
}
