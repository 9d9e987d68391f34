//! Reads from the status of a pool's member whether it works, and if not, why.
//!
//! A member that is not Ready has a *failure* if waiting is unlikely to help. It has an *obstacle*
//! whenever it is not simply starting, so a failing member has both.

use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{BootState, Phase, Proxy};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::ResourceExt;

use super::Readiness;
use crate::brakes::allowance::recent_failures;

/// The time for which a member that is not Ready counts as simply starting. Some clouds accept a create before they
/// refuse it, so a refused member would otherwise seem to start again with each attempt.
const USUAL_START: Duration = Duration::from_mins(4);

pub(super) fn readiness(proxy: &Proxy) -> Readiness {
    let status = proxy.status.as_ref();
    let provisioned =
        status.is_some_and(|status| status.provider_id.is_some() || status.endpoint.is_some());
    if status.is_some_and(|status| c::is_true(&status.conditions, c::READY)) {
        Readiness::Ready
    } else if !provisioned {
        Readiness::NeverProvisioned
    } else if proxy.phase() == Phase::Failed {
        Readiness::Failed
    } else {
        Readiness::NotReady
    }
}

/// Whether the member waits for a machine, or for the first passed probe of one.
pub(super) fn is_booting(proxy: &Proxy) -> bool {
    match proxy.boot().map(|it| it.state) {
        Some(BootState::Pending) => true,
        Some(BootState::Failed) => false,
        _ => !proxy.has_instance(),
    }
}

/// How long until the member has been Ready for `minReadySeconds`; `None` if it is not Ready.
pub(super) fn until_available(pool: &ProxyPool, proxy: &Proxy, now: Timestamp) -> Option<Duration> {
    let ready = proxy.condition(c::READY)?;
    let min_ready = Duration::from_secs(u64::from(pool.spec.strategy.min_ready_seconds));
    (ready.status == "True").then(|| min_ready.saturating_sub(age(ready, now)))
}

/// How long until a member that is not Ready has taken longer than [`USUAL_START`].
pub(super) fn until_late(proxy: &Proxy, now: Timestamp) -> Option<Duration> {
    let ready = proxy.condition(c::READY).filter(|it| it.status != "True")?;
    Some(USUAL_START.saturating_sub(age(ready, now)))
}

/// For how long a condition has had its status.
pub(super) fn age(condition: &Condition, now: Timestamp) -> Duration {
    let age = now.duration_since(condition.last_transition_time.0);
    age.try_into().unwrap_or_default()
}

/// Says where a member is and what keeps it from becoming Ready. Returns `None` if it is Ready or simply starting.
pub(super) fn obstacle(proxy: &Proxy, is_failing: bool, now: Timestamp) -> Option<String> {
    const STARTING: [&str; 4] = [
        c::REASON_PENDING,
        c::REASON_PROVISIONING,
        c::REASON_NO_ENDPOINT,
        c::REASON_PROBE_PENDING,
    ];
    let ready = proxy.condition(c::READY).filter(|it| it.status != "True")?;
    let cause = proxy.condition(c::WITHHELD).unwrap_or(ready);
    let is_new = until_late(proxy, now) != Some(Duration::ZERO);
    let is_starting = is_new && !is_failing && STARTING.contains(&cause.reason.as_str());
    if is_starting {
        return None;
    }
    let zone = proxy
        .zone()
        .map(|zone| format!(" in zone {zone}"))
        .unwrap_or_default();
    Some(format!("{}{zone} ({})", proxy.name_any(), cause.reason))
}

/// Why a member that is not Ready is unlikely to become Ready: the reason of a False condition,
/// unless it is temporary.
pub(super) fn failure(proxy: &Proxy, now: Timestamp) -> Option<String> {
    const TEMPORARY: [&str; 12] = [
        c::REASON_PENDING,
        c::REASON_PROVISIONING,
        c::REASON_REPLACING,
        c::REASON_PREEMPTED,
        c::REASON_INSTANCE_LOST,
        c::REASON_DELETING,
        c::REASON_PAUSED,
        c::REASON_QUOTA_EXCEEDED,
        c::REASON_OUT_OF_STOCK,
        c::REASON_RATE_LIMITED,
        c::REASON_PROVIDER_ERROR,
        c::REASON_SECRET_UNREADABLE,
    ];
    let failed = |type_| {
        proxy
            .condition(type_)
            .filter(|condition| condition.status == "False")
            .filter(|condition| !TEMPORARY.contains(&condition.reason.as_str()))
            .map(|condition| format!("{}: {}", condition.reason, condition.message))
    };
    // While the next instance boots, no condition shows why the last one was replaced.
    let last_instance = || {
        let failures = &proxy.status.as_ref()?.instance_failures;
        let last = recent_failures(failures, now)
            .filter(|failure| failure.reason != c::REASON_PREEMPTED)
            .last()?;
        Some(format!("{}: its instance was replaced", last.reason))
    };
    failed(c::PROVISIONED)
        .or_else(|| failed(c::HEALTHY))
        .or_else(last_instance)
}
