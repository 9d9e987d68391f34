//! Decides whether a pool has reached its spec, is on its way there, or is stuck until somebody
//! acts. GitOps tools read the answer from the conditions `Reconciling` and `Stalled`.

use crawl_api::conditions as c;
use crawl_api::progress::Progress;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use super::member::{Member, Outdated, Readiness};
use super::rollout::Rollout;
use super::state::PoolState;

/// Reasons of the pool's conditions that stay until somebody acts.
const NEEDS_ACTION: [&str; 10] = [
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
    let find = |type_| c::find(conditions, type_);
    let any_member = |test: fn(&Member) -> bool| state.members.iter().any(test);
    let mut causes = [
        c::PROGRESSING,
        c::WITHHELD,
        c::LIST_VALID,
        c::REQUESTS_VALID,
    ]
    .into_iter()
    .filter_map(find);
    if let Some(cause) = causes.find(|cause| NEEDS_ACTION.contains(&cause.reason.as_str())) {
        return Progress::stalled(cause);
    }
    // A new pool whose members fail is stalled too. It has no rolling update that could halt, so
    // none of its conditions has a reason from `NEEDS_ACTION`.
    if let Some(failure) = rollout.failures.first()
        && !any_member(|member| member.readiness == Readiness::Ready)
    {
        let message = format!("no member is ready, and members fail, such as {failure}");
        return Progress::Stalled(c::REASON_MEMBERS_NOT_READY.into(), message);
    }
    let update_by_owner = find(c::PROGRESSING)
        .filter(|_| any_member(|member| member.outdated.is_some_and(Outdated::is_by_owner)));
    let unusable_list = find(c::LIST_VALID)
        .filter(|list| list.status != "True" && list.reason != c::REASON_INVALID_LINES);
    let not_ready = find(c::READY)
        .filter(|ready| ready.status != "True" && ready.reason != c::REASON_SCALED_TO_ZERO);
    if let Some(cause) = update_by_owner.or(unusable_list).or(not_ready) {
        return Progress::reconciling(cause);
    }
    let available = state.members.iter().filter(|member| member.available);
    let has_too_few = available.count() < state.replicas;
    let has_too_many = state.members.len() + state.expected > state.replicas + rollout.surge;
    let is_patching = any_member(|member| member.patch.is_some() || member.has_outdated_status);
    if has_too_few || has_too_many || is_patching {
        let message =
            "members are being removed or changed, or have not been ready for minReadySeconds";
        return Progress::Reconciling(c::REASON_MEMBERS_CHANGING.into(), message.into());
    }
    Progress::Done
}
