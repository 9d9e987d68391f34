//! Computes a pool's condition `PlacementsMet`, which shows members that are not where its
//! `placements` would put them. It does no I/O.
//!
//! A *placement* is a place for machines, such as a zone. A pool either uses its placements in
//! order of preference, or has a *spread*, which gives each placement a *share* of the members by
//! its weight. Shares are pairs of a placement's index and its number of members.

use std::collections::BTreeMap;

use crawl_api::conditions::{self as c, ConditionUpdate};
use runtime_kit::plural::count;

use super::member::{Member, Readiness};
use super::obstacles::first_few;
use super::rollout::Rollout;
use super::state::PoolState;
use crate::brakes::exhaustion::EXHAUSTED_FOR;
use crate::placement;
use crate::placement::prices::{self, Price};

/// Computes the condition. Returns `None` if the members are where they belong.
pub(super) fn compute_placements_met(
    state: &PoolState,
    rollout: &Rollout,
) -> Option<ConditionUpdate> {
    let (reason, text) = if let Some(text) = describe_outside(state) {
        (c::REASON_OUTSIDE_PLACEMENTS, text)
    } else if state.spread.is_some() {
        (c::REASON_SPREAD_UNEVEN, describe_uneven(state, rollout)?)
    } else {
        describe_later_placements(state)?
    };
    Some(ConditionUpdate::new(c::PLACEMENTS_MET, false, reason, text))
}

/// The message, if members run in none of the pool's placements.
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
            "the pool has members outside its placements: {}. They stay until you replace them, which changes their addresses",
            parts.join(", ")
        )
    })
}

/// The reason and the message, if members run in later placements than the first one that is not paused.
fn describe_later_placements(state: &PoolState) -> Option<(&'static str, String)> {
    let preferred_index = state
        .placements
        .iter()
        .position(|it| !it.placement.paused)?;
    let preferred = &state.placements[preferred_index];
    let displaced = displaced_members(state, preferred_index);
    if displaced.is_empty() {
        return None;
    }
    let elsewhere = list_by_placement(state, &displaced);
    let surcharge = if preferred.placement.price_per_hour.is_some() {
        let price = prices::sum(displaced.iter().map(|it| it.member.price));
        let preferred_price = prices::sum(std::iter::repeat_n(preferred.price(), displaced.len()));
        describe_surcharge(price, preferred_price)
    } else {
        None
    };
    let reason = match surcharge {
        Some(_) => c::REASON_DEARER_PLACEMENT,
        None => c::REASON_LATER_PLACEMENT,
    };
    let advice = if displaced.iter().all(|it| it.is_surplus) {
        "You need not replace them, because the pool deletes surplus members unless it needs them again".into()
    } else if preferred.has_failed_boots {
        "Replace no member yet, because new machines have passed no probe in the preferred placement".into()
    } else if preferred.exhausted {
        advice_after_a_recent_refusal()
    } else {
        "They stay until you replace them, which changes their addresses. Begin with one, because the preferred placement may still have no room".into()
    };
    let message = format!(
        "the pool prefers {}, but has {elsewhere}. {}{advice}",
        placement::describe(&preferred.placement),
        surcharge.unwrap_or_default()
    );
    Some((reason, message))
}

/// A member that runs in a later placement than the preferred one.
struct Displaced<'a> {
    member: &'a Member,
    placement: usize,
    is_surplus: bool,
}

/// Finds the members that have had a machine in a placement after `preferred`. Surplus members
/// count too, because a pool that grows reuses them before it creates new ones.
fn displaced_members(state: &PoolState, preferred: usize) -> Vec<Displaced<'_>> {
    let needed = state.members.iter().map(|member| (member, false));
    let surplus = state.surplus.iter().map(|it| (&it.member, true));
    let mut displaced = Vec::new();
    for (member, is_surplus) in needed.chain(surplus) {
        if let Some(placement) = member.placement
            && placement > preferred
            && member.readiness != Readiness::NeverProvisioned
        {
            displaced.push(Displaced {
                member,
                placement,
                is_surplus,
            });
        }
    }
    displaced
}

/// Names the members of each placement, as in `1 member in placement b (spot), namely eu-x`.
fn list_by_placement(state: &PoolState, displaced: &[Displaced<'_>]) -> String {
    let mut names_by_placement: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for it in displaced {
        let mark = if it.is_surplus { " (surplus)" } else { "" };
        let names = names_by_placement.entry(it.placement).or_default();
        names.push(format!("{}{mark}", it.member.name));
    }
    let mut parts = Vec::new();
    for (index, mut names) in names_by_placement {
        names.sort();
        let members = count(names.len(), "member");
        let place = placement::describe(&state.placements[index].placement);
        let first_names = first_few(names).unwrap_or_default();
        parts.push(format!("{members} in {place}, namely {first_names}"));
    }
    parts.join("; ")
}

/// A sentence on how much more the members cost than they would where they belong, if they do.
fn describe_surcharge(price: Price, intended_price: Price) -> Option<String> {
    const HOURS_PER_DAY: Price = 24;
    let surcharge = price.checked_sub(intended_price).filter(|it| *it > 0)?;
    Some(format!(
        "That costs {} more a day ({} an hour instead of {}). ",
        prices::format_price(surcharge.saturating_mul(HOURS_PER_DAY)),
        prices::format_price(price),
        prices::format_price(intended_price)
    ))
}

fn advice_after_a_recent_refusal() -> String {
    let minutes = EXHAUSTED_FOR.as_secs() / 60;
    format!(
        "Replace no member yet, unless you know that the cloud has room again: it has refused a machine within the last {minutes} minutes"
    )
}

/// The message, if the placements of a spread do not have their shares. A pool that is growing,
/// shrinking or replacing members gets none, because it is uneven only for a moment.
fn describe_uneven(state: &PoolState, rollout: &Rollout) -> Option<String> {
    let is_settled = rollout.outdated == 0 && state.members.len() == rollout.desired;
    if !is_settled {
        return None;
    }
    let spread = state.spread.as_ref()?;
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
    let present: Vec<_> = shares
        .iter()
        .map(|(index, _)| (*index, counts[*index]))
        .collect();
    let has_prices = shares
        .iter()
        .all(|(index, _)| state.placements[*index].placement.price_per_hour.is_some());
    let surcharge = if has_prices {
        describe_surcharge(
            price_of_spread(state, &present),
            price_of_spread(state, &shares),
        )
    } else {
        None
    };
    Some(format!(
        "{}. {}{}",
        parts.join(", "),
        surcharge.unwrap_or_default(),
        describe_remedy(state, &counts, &shares)
    ))
}

/// The price of a spread, in which each entry has the index of a placement and its number of members.
fn price_of_spread(state: &PoolState, spread: &[(usize, usize)]) -> Price {
    prices::sum(spread.iter().map(|(index, members)| {
        let members = Price::try_from(*members).unwrap_or(Price::MAX);
        state.placements[*index].price().saturating_mul(members)
    }))
}

/// Tells the owner whether replacing members would even out the spread. Each replacement costs an IP address.
fn describe_remedy(state: &PoolState, counts: &[usize], shares: &[(usize, usize)]) -> String {
    let mut below_share = shares
        .iter()
        .filter(|(index, share)| counts[*index] < *share);
    let is_avoided = below_share.any(|(index, _)| state.placements[*index].exhausted);
    let price_limit = state.headroom.price_limit;
    let is_too_dear = price_limit.is_some_and(|limit| limit < price_of_spread(state, shares));
    if is_avoided {
        advice_after_a_recent_refusal()
    } else if is_too_dear {
        "Replacing members will not help, because limits.pricePerHour cannot pay for these shares"
            .into()
    } else {
        "New members even this out, and running ones stay until you replace them, which changes their addresses".into()
    }
}
