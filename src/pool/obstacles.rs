//! Builds the parts of a pool's status that name *obstacles*: members that keep the pool from
//! reaching its spec, because they do not become ready, are paused, or still have an old password.
//! It does no I/O.

use crawl_api::conditions::{self as c, ConditionUpdate};
use jiff::{SignedDuration, Timestamp};

use super::limits::LimitedBy;
use super::member::Member;
use super::rollout::{Rollout, Step};
use super::state::PoolState;
use super::trials::describe_avoided;

/// How long a member with an old password may wait for its replacement before the pool reports it,
/// even if the rolling update makes progress.
const LONGEST_WAIT: SignedDuration = SignedDuration::from_hours(1);

/// How many members a condition names.
const MAX_NAMES: usize = 3;

/// Joins the first few texts, and counts the others. Returns `None` if there are none.
pub(super) fn first_few(texts: impl IntoIterator<Item = String>) -> Option<String> {
    let mut texts = texts.into_iter();
    let mut parts: Vec<_> = texts.by_ref().take(MAX_NAMES).collect();
    match texts.count() {
        0 => {},
        more => parts.push(format!("and {more} more")),
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// A clause for the end of a message, which says what the pool waits for. It is empty if members are simply starting.
pub(super) fn describe_wait(state: &PoolState, needs_new_members: bool) -> String {
    let stuck = first_few(state.members.iter().filter_map(|it| it.obstacle.clone()));
    let mut clause = stuck
        .map(|names| format!("; the pool waits for {names}"))
        .unwrap_or_default();
    if needs_new_members && state.headroom.limited_by == Some(LimitedBy::PausedPlacements) {
        clause += "; every placement is paused, so no member is created";
    }
    if let Some(avoided) = describe_avoided(state) {
        clause = format!("{clause}; {avoided}");
    }
    if let Some(remedy) = state.members.iter().find_map(|it| it.stock_remedy.as_ref()) {
        clause = format!("{clause}; {remedy}");
    }
    clause
}

/// The condition `Withheld`, if the pool has to replace or delete members that are paused.
pub(super) fn compute_paused(state: &PoolState, rollout: &Rollout) -> Option<ConditionUpdate> {
    // These are the members whose deletion has already been decided.
    let mut names = state.paused_terminating.clone();
    if let Some(list) = &state.list {
        names.extend_from_slice(&list.paused);
    }
    let has_too_many = state.members.len() > rollout.desired + rollout.surge;
    let cannot_shrink = has_too_many && state.members.iter().all(|it| it.is_paused);
    for member in &state.members {
        let should_go = cannot_shrink || member.outdated.is_some();
        if should_go && member.is_paused {
            names.push(member.name.clone());
        }
    }
    for surplus in &state.surplus {
        if surplus.member.is_paused {
            names.push(surplus.member.name.clone());
        }
    }
    withheld_by_pause(names)
}

/// The condition `Withheld` for paused members with these names, or `None` if there are none.
pub(super) fn withheld_by_pause(
    members: impl IntoIterator<Item = String>,
) -> Option<ConditionUpdate> {
    let names = first_few(members)?;
    let message =
        format!("the pool neither replaces nor deletes {names} until you unset spec.paused");
    Some(ConditionUpdate::new(
        c::WITHHELD,
        true,
        c::REASON_MEMBERS_PAUSED,
        message,
    ))
}

/// The condition `PasswordsRotated`, if a password is older than `auth.rotateSeconds` and its
/// member is not about to be replaced: it is paused, the rolling update is stuck, or it has waited
/// for [`LONGEST_WAIT`].
pub(super) fn compute_overdue_passwords(
    state: &PoolState,
    rollout: &Rollout,
    now: Timestamp,
) -> Option<ConditionUpdate> {
    let is_stuck = !is_update_moving(state, rollout);
    let has_waited = |it: &Member| {
        it.due_since
            .is_some_and(|since| now.duration_since(since) >= LONGEST_WAIT)
    };
    let overdue = state
        .members
        .iter()
        .filter(|it| it.has_old_password)
        .filter(|it| it.is_paused || is_stuck || has_waited(it));
    let names = first_few(overdue.map(|it| it.name.clone()))?;
    let message = format!(
        "a password that is older than auth.rotateSeconds stays in use, because the pool cannot replace {names}. Its \
         other conditions say why"
    );
    Some(ConditionUpdate::new(
        c::PASSWORDS_ROTATED,
        false,
        c::REASON_PASSWORD_OVERDUE,
        message,
    ))
}

/// Whether the rolling update has a next step, or waits for something that ends by itself.
fn is_update_moving(state: &PoolState, rollout: &Rollout) -> bool {
    let is_starting = |it: &Member| !it.available && it.obstacle.is_none() && !it.is_paused;
    let has_next_step = matches!(rollout.step, Step::Create(_) | Step::Delete(_));
    let awaits_new_members = state.expected > 0 || state.members.iter().any(is_starting);
    let awaits_deletions = state.terminating > state.paused_terminating.len();
    has_next_step || awaits_new_members || awaits_deletions
}
