//! The time that a machine is already paid for, at a cloud that bills whole hours. It does no I/O.
//!
//! A member is *surplus* if its pool has shrunk and no longer needs it. With `usePaidTime`, it
//! stays until shortly before its paid time ends, because the pool may need it again at no cost.
//! Without the field, the condition `PaidTimeUsed` tells the pool's owner when the pool gives up
//! most of a paid hour.

use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions::{self as c, ConditionUpdate};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;
use runtime_kit::plural::count;

/// How long before the end of its paid hour a surplus member is deleted. This leaves time for a restart of the operator and
/// for a slow cloud.
pub(super) const MARGIN_FOR_DELETION: SignedDuration = SignedDuration::from_mins(3);

/// A machine that is deleted before this age has wasted most of its paid hour.
const SHORT_LIFE: SignedDuration = SignedDuration::from_mins(30);

/// How long the pool's status shows an early deletion. With a day, the owner also learns of a crawl that runs at night.
const SHOWN_FOR: SignedDuration = SignedDuration::from_hours(24);

/// The end of the hour that is paid for this member's machine, if its pool uses paid time.
pub(super) fn paid_until(pool: &ProxyPool, member: &Proxy, now: Timestamp) -> Option<Timestamp> {
    if !pool.spec.use_paid_time {
        return None;
    }
    member.status.as_ref()?.billing.as_ref()?.paid_until(now)
}

/// A surplus member that the pool deleted after minutes, although its whole hour was paid for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EarlyDeletion {
    time: Timestamp,
    message: String,
}

impl EarlyDeletion {
    /// The latest early deletion, if the pool's status still has to show it. The stored condition
    /// is the only memory of members that are gone.
    pub(super) fn latest(pool: &ProxyPool, members: &[Arc<Proxy>], now: Timestamp) -> Option<Self> {
        if pool.spec.use_paid_time {
            return None;
        }
        let stored = pool.condition(c::PAID_TIME_USED).map(|condition| Self {
            time: condition.last_transition_time.0,
            message: condition.message.clone(),
        });
        // Among equal times, the last one wins, so the stored message stays.
        members
            .iter()
            .filter_map(|member| Self::of(member))
            .chain(stored)
            .max_by_key(|deletion| deletion.time)
            .filter(|deletion| !deletion.time_left(now).is_zero())
    }

    /// Returns `None` unless this member is surplus, and is being deleted before [`SHORT_LIFE`].
    fn of(member: &Proxy) -> Option<Self> {
        let time = member.metadata.deletion_timestamp.as_ref()?.0;
        let billing = member.status.as_ref()?.billing.as_ref()?;
        let life = time.duration_since(billing.since.0);
        if !member.is_surplus() || life >= SHORT_LIFE {
            return None;
        }
        let minutes = usize::try_from(life.as_mins()).unwrap_or_default().max(1);
        let message = format!(
            "the pool shrank and deleted {} after {}, although provider {} bills a whole hour for it",
            member.name_any(),
            count(minutes, "minute"),
            member.spec.provider.as_deref()?
        );
        Some(Self { time, message })
    }

    /// For how much longer the status shows it.
    pub(super) fn time_left(&self, now: Timestamp) -> Duration {
        let left = SHOWN_FOR.saturating_sub(now.duration_since(self.time));
        left.try_into().unwrap_or_default()
    }
}

/// Sets or removes the condition `PaidTimeUsed`. Its `lastTransitionTime` is the time of the deletion.
pub(super) fn set_condition(
    conditions: &mut Vec<Condition>,
    deletion: Option<&EarlyDeletion>,
    generation: Option<i64>,
) {
    let Some(EarlyDeletion { time, message }) = deletion else {
        c::remove(conditions, c::PAID_TIME_USED);
        return;
    };
    let shown = c::find(conditions, c::PAID_TIME_USED);
    if shown.is_some_and(|shown| shown.last_transition_time.0 != *time) {
        c::remove(conditions, c::PAID_TIME_USED);
    }
    let reason = c::REASON_DELETED_EARLY;
    let update = ConditionUpdate::new(c::PAID_TIME_USED, false, reason, message.as_str());
    c::set(conditions, update, generation, *time);
}
