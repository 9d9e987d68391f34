//! Computes a pool's condition `Shrinking`, which says why its *surplus* members still exist. These
//! are the members that the pool no longer needs. They wait for their leases to end, or stay because
//! their hour is paid for.

use crawl_api::conditions::{self as c, ConditionUpdate};
use runtime_kit::plural::count;

use crate::pool::lease_counts::LeaseCounts;
use crate::pool::member::Member;
use crate::pool::obstacles;
use crate::pool::state::PoolState;

/// The condition that says what the surplus members wait for, or `None` if their leases were not read.
pub(in crate::pool) fn compute_shrinking(state: &PoolState) -> Option<ConditionUpdate> {
    let (reason, cause) = match &state.lease_counts {
        LeaseCounts::NotRead => return None,
        LeaseCounts::NoLeaseApi => return compute_using_paid_time(state),
        LeaseCounts::Awaited(_) | LeaseCounts::Unavailable => (
            c::REASON_LEASE_API_UNAVAILABLE,
            "the lease API does not answer, so their leases are unknown".to_owned(),
        ),
        leases @ LeaseCounts::Known(_) => {
            let busy = state.surplus.iter().filter(|it| !it.is_idle(leases));
            let Some(cause) = describe_leases(busy.map(|it| &it.member).collect(), leases) else {
                return compute_using_paid_time(state);
            };
            (c::REASON_WAITING_FOR_LEASES, cause)
        },
    };
    let end = match state.surplus.iter().filter_map(|it| it.deadline).min() {
        Some(deadline) => format!("surplusTimeoutSeconds ends the first leases at {deadline}"),
        None => "No lease is revoked unless you set surplusTimeoutSeconds".to_owned(),
    };
    let message = format!("surplus members are deleted when they are idle: {cause}. {end}");
    Some(ConditionUpdate::new(c::SHRINKING, true, reason, message))
}

/// The condition `Shrinking` of a pool whose surplus members are all idle, if some of them stay.
fn compute_using_paid_time(state: &PoolState) -> Option<ConditionUpdate> {
    let mut kept: Vec<_> = state
        .surplus
        .iter()
        .filter(|surplus| surplus.is_kept_for_paid_time(state))
        .filter_map(|surplus| Some((surplus.paid_hour_ends?, &surplus.member.name)))
        .collect();
    kept.sort_unstable();
    let ends = kept
        .iter()
        .map(|(end, name)| format!("{name} is paid until {end}"));
    let message = format!(
        "surplus members stay for the next crawl until shortly before their paid hour ends: {}",
        obstacles::first_few(ends)?
    );
    let reason = c::REASON_USING_PAID_TIME;
    Some(ConditionUpdate::new(c::SHRINKING, true, reason, message))
}

/// Names the first few of these members with their leases. Returns `None` if there are no members.
fn describe_leases(mut busy: Vec<&Member>, leases: &LeaseCounts) -> Option<String> {
    busy.sort_by_key(|member| &member.name);
    let describe = |member: &&Member| match leases.of(member) {
        0 => format!("the lease API has not confirmed that for {}", member.name),
        active => format!("{} has {}", member.name, count(active, "lease")),
    };
    obstacles::first_few(busy.iter().map(describe))
}
