//! Chooses the members that leave a placement after [failed boots](crate::brakes::failed_boots),
//! and describes that in the pool's status. It does no I/O.

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::pool::PoolPlacement;

use super::member::{Member, Readiness};
use super::obstacles::first_few;
use super::rollout::Rollout;
use super::state::PoolState;
use crate::brakes::failed_boots::has_failed;
use crate::placement;

/// The members with a failed boot that the pool deletes now, so that they are created again elsewhere. Outdated ones are
/// left to the rolling update.
pub(super) fn members_to_move(state: &PoolState) -> Vec<Member> {
    let Some(trials) = &state.trials else {
        return Vec::new();
    };
    if !trials.may_move || state.headroom.exceeded {
        return Vec::new();
    }
    let is_in_good_placement = |member: &&Member| {
        let index = member.placement;
        index.is_some_and(|index| !has_failed(&trials.record, index))
    };
    let elsewhere = state.members.iter().filter(is_in_good_placement);
    let ready = elsewhere
        .clone()
        .filter(|it| it.readiness == Readiness::Ready);
    let latest_success = ready.map(|it| it.created).max();
    let failed = state
        .members
        .iter()
        .filter(|it| it.failed_boot.is_some() && !it.is_leaving());
    let followers: Vec<_> = failed
        .clone()
        .filter(|it| it.failed_boot < latest_success)
        .cloned()
        .collect();
    if !followers.is_empty() {
        return state.first_batch(&followers);
    }
    let staying = state.live_members().filter(|it| it.failed_boot.is_some());
    let is_one_moving = staying.count() < trials.failed_members || state.expected > 0;
    let is_one_booting = elsewhere
        .into_iter()
        .any(|it| it.is_booting && !it.is_paused);
    if is_one_moving || is_one_booting {
        return Vec::new();
    }
    // Move the oldest member, because `is_forgiven` accepts only the recovery of the newest failed machine.
    let oldest = failed.min_by_key(|it| it.failed_boot);
    oldest.cloned().into_iter().collect()
}

/// The placement in which a stopped pool adds one member, if it wants more and has only members that
/// have served. Nothing else would show it that its Secret or its firewall is mended.
pub(super) fn place_for_trial(state: &PoolState, rollout: &Rollout) -> Option<PoolPlacement> {
    let index = state.headroom.trial_placement?;
    let wants_member = state.members.len() < state.replicas || rollout.creatable(state) > 0;
    let has_trial = state.expected > 0
        || state
            .live_members()
            .any(|it| !it.has_served && !it.is_paused);
    (wants_member && !has_trial).then(|| state.placements[index].placement.clone())
}

/// Names the placements that the pool avoids because of failed boots, and says how to end that.
pub(super) fn describe_avoided(state: &PoolState) -> Option<String> {
    let avoided = state.placements.iter().filter(|it| it.has_failed_boots);
    let names = first_few(avoided.map(|it| placement::describe(&it.placement)))?;
    Some(format!(
        "new machines have passed no probe in {names}, where kubectl px resume lets the pool try again"
    ))
}

/// The condition `Withheld` of a pool that has stopped.
pub(super) fn compute_stopped(state: &PoolState) -> Option<ConditionUpdate> {
    let message = "new machines have failed to pass a probe in every placement, so the pool buys no more while it has one of them. \
                   Check that the firewall admits the cluster and that cloud-init works. The pool continues when such a \
                   machine passes a probe, when you edit the pool or its Secret, or when you run kubectl px resume, which \
                   replaces the machines that still fail";
    let is_stopped = state.trials.as_ref()?.record.stopped;
    is_stopped.then(|| ConditionUpdate::new(c::WITHHELD, true, c::REASON_BOOTS_FAILING, message))
}
