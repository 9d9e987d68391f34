//! Decides whether a pool has reached its spec, is on its way there, or is stuck until somebody
//! acts. GitOps tools read the answer from the conditions `Reconciling` and `Stalled`.

use crawl_api::conditions as c;
use crawl_api::progress::Progress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::member::{Outdated, Readiness};
use super::rollout::Rollout;
use super::state::PoolState;

/// Reasons of the pool's conditions that stay until somebody acts.
const NEEDS_ACTION: [&str; 11] = [
    c::REASON_BOOTS_FAILING,
    c::REASON_MEMBERS_PAUSED,
    c::REASON_UNKNOWN_FIELD,
    c::REASON_ROLLOUT_HALTED,
    c::REASON_REPLICA_LIMIT,
    c::REASON_PRICE_LIMIT,
    c::REASON_LIST_SOURCE_INVALID,
    c::REASON_LIST_EMPTY,
    c::REASON_LIST_TOO_LONG,
    c::REASON_INVALID_REFERENCE,
    c::REASON_SECRET_REF_NOT_PERMITTED,
];

/// Computes the pool's progress. `conditions` are its other conditions, computed from the same
/// state.
pub(super) fn compute_progress(
    conditions: &[Condition],
    state: &PoolState,
    rollout: &Rollout,
) -> Progress {
    if let Some(cause) = cause_of_stall(conditions) {
        return Progress::stalled(cause);
    }
    // A new pool whose members fail is stalled too. It has no rolling update that could halt, so
    // none of its conditions has a reason from `NEEDS_ACTION`.
    let has_ready_member = state
        .members
        .iter()
        .any(|it| it.readiness == Readiness::Ready);
    if !has_ready_member && let Some(failure) = rollout.failures.first() {
        let message = format!("no member is ready, and members fail, such as {failure}");
        return Progress::Stalled(c::REASON_MEMBERS_NOT_READY.into(), message);
    }
    if let Some(cause) = cause_of_reconciling(conditions, state) {
        return Progress::reconciling(cause);
    }
    if are_members_changing(state, rollout) {
        let message =
            "members are being removed or changed, or have not been ready for minReadySeconds";
        return Progress::Reconciling(c::REASON_MEMBERS_CHANGING.into(), message.into());
    }
    Progress::Done
}

/// The first condition that shows a problem which stays until somebody acts.
fn cause_of_stall(conditions: &[Condition]) -> Option<&Condition> {
    [
        c::PROGRESSING,
        c::WITHHELD,
        c::LIST_VALID,
        c::REQUESTS_VALID,
    ]
    .into_iter()
    .filter_map(|type_| c::find(conditions, type_))
    .find(|condition| NEEDS_ACTION.contains(&condition.reason.as_str()))
}

/// The first condition that shows what the pool is still working on: an update that its owner has
/// asked for, a list that it cannot use yet, or members that are not ready.
fn cause_of_reconciling<'a>(
    conditions: &'a [Condition],
    state: &PoolState,
) -> Option<&'a Condition> {
    let has_update_by_owner = state
        .members
        .iter()
        .any(|member| member.outdated.is_some_and(Outdated::is_by_owner));
    if has_update_by_owner && let Some(progressing) = c::find(conditions, c::PROGRESSING) {
        return Some(progressing);
    }
    if let Some(list) = c::find(conditions, c::LIST_VALID)
        && list.status != "True"
        && list.reason != c::REASON_INVALID_LINES
    {
        return Some(list);
    }
    if let Some(ready) = c::find(conditions, c::READY)
        && ready.status != "True"
        && ready.reason != c::REASON_SCALED_TO_ZERO
    {
        return Some(ready);
    }
    None
}

/// Whether the pool has too few available members or too many, or some lack the latest template.
fn are_members_changing(state: &PoolState, rollout: &Rollout) -> bool {
    let available = state.members.iter().filter(|member| member.available);
    let has_too_few = available.count() < state.replicas;
    let has_too_many = state.members.len() + state.expected > state.replicas + rollout.surge;
    let is_patching = state
        .members
        .iter()
        .any(|member| member.patch.is_some() || member.has_outdated_status);
    has_too_few || has_too_many || is_patching
}
