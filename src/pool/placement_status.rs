//! Computes the condition `PlacementsMet`, which shows members that are not where `placements` would put them. Pure.

use std::collections::BTreeMap;

use crawl_api::conditions::{self as c, ConditionUpdate};
use runtime_kit::plural::count;

use super::limits::{self, Price};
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
    let shares = spread.shares_if_uneven(&counts)?;
    let parts: Vec<_> = shares
        .iter()
        .filter(|(index, share)| counts[*index] != *share)
        .map(|(index, share)| {
            let place = placement::describe(&state.placements[*index].placement);
            let members = count(counts[*index], "member");
            format!("{place} has {members} instead of {share}")
        })
        .collect();
    Some(format!(
        "{}. {}",
        parts.join(", "),
        describe_remedy(state, &counts, &shares)
    ))
}

/// Tells the owner whether replacing members would even out the spread. Each replacement costs an IP address.
fn describe_remedy(state: &PoolState, counts: &[usize], shares: &[(usize, usize)]) -> String {
    let mut short = shares
        .iter()
        .filter(|(index, share)| counts[*index] < *share);
    let is_avoided = short.any(|(index, _)| state.placements[*index].exhausted);
    let price = |(index, share): &(usize, usize)| {
        let members = Price::try_from(*share).unwrap_or(Price::MAX);
        state.placements[*index].price().saturating_mul(members)
    };
    let price_of_spread = limits::sum(shares.iter().map(price));
    if is_avoided {
        let minutes = placement::EXHAUSTED_FOR.as_secs() / 60;
        format!(
            "Replace no member yet: the pool avoids a placement for {minutes} minutes after it has refused a machine"
        )
    } else if state
        .headroom
        .price_limit
        .is_some_and(|limit| limit < price_of_spread)
    {
        "Replacing members will not help, because limits.pricePerHour cannot pay for these shares"
            .into()
    } else {
        "New members even this out, and running ones stay until you replace them".into()
    }
}
