//! The rules that decide whether the instance of a Proxy may be created or replaced now. Each such
//! limit is an *allowance*, and is shared by a *fleet*: the members of a pool, or the proxies of a
//! namespace that are in no pool. To *remediate* is to replace an instance that does not work.
//!
//! The functions here do no I/O, and [`allowance_state`](super::allowance_state) provides their input.
//!
//! An action that an allowance holds back is shown in its own condition, `Withheld`, because a reason
//! in `Provisioned` or `Healthy` would hide why the instance is in its state.
//!
//! After a mass deletion or a mass failure, the user lets the operator continue with `kubectl px resume`. That
//! command records a time, `resumed_at`, and what has happened before no longer counts. A switch might be left on.

use std::collections::HashSet;
use std::time::Duration;

use crawl_api::conditions as c;
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::{InstanceFailure, Proxy, TerminationCause};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use runtime_kit::plural::count;

use crate::instance_facts;

/// While working instances are replaced, one in `DISRUPTION_SHARE` proxies of a fleet may be
/// unavailable, and always at least one.
const DISRUPTION_SHARE: usize = 10;
/// Unhealthy instances are replaced only while at most one in `REMEDIATION_SHARE` proxies of a fleet
/// fails. A single failing proxy is always within this limit.
const REMEDIATION_SHARE: usize = 5;
/// An instance is *lost* if something other than the operator has deleted it. Lost instances are
/// created again only while at most one in `LOSS_SHARE` proxies of a fleet has lost its instance.
const LOSS_SHARE: usize = 5;
/// The smallest number of losses that can stop new creates.
const LOSS_MINIMUM: usize = 3;
/// How long a loss still counts against [`LOSS_SHARE`] if the proxy already has a new instance.
pub(crate) const LOSS_WINDOW: Duration = Duration::from_mins(10);
/// How long an entry of `status.instanceFailures` is kept, and delays the next replacement.
pub(crate) const FAILURE_WINDOW: SignedDuration = SignedDuration::from_hours(1);
/// The window of `limits.createsPerHour`.
pub(crate) const CREATES_WINDOW: Duration = Duration::from_hours(1);

/// An allowance that an action needs before it begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    Create,
    /// To replace an instance that works.
    Replace,
    /// To replace an instance that does not work.
    Remediate,
}

/// Why an action is withheld.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Withheld {
    /// The reason of the condition Withheld.
    pub reason: &'static str,
    /// The message of that condition. It must not vary between reconciliations, because each change
    /// would write the status.
    pub message: String,
    /// When to try again, if that is known.
    pub retry_after: Option<Duration>,
}

/// The facts about a proxy that decide what its fleet is allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FleetMember {
    pub uid: String,
    /// It can be leased.
    pub available: bool,
    /// It is unhealthy or stopped, or its instance failed and the next one is not healthy yet. A
    /// drained proxy never counts, because its owner may have taken it down.
    pub failing: bool,
    /// Something other than the operator deleted its instance, and nobody has run `kubectl px
    /// resume` since.
    pub lost: bool,
}

/// The proxies that share an allowance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fleet {
    /// For messages: `pool eu` or `namespace crawlers`.
    pub name: String,
    pub members: Vec<FleetMember>,
}

impl FleetMember {
    /// Reads the member's state from the status of its Proxy. Losses up to `resumed_at` do not count.
    pub(crate) fn new(proxy: &Proxy, resumed_at: Option<Timestamp>) -> Self {
        let has_status = |type_, status| {
            proxy
                .condition(type_)
                .is_some_and(|condition| condition.status == status)
        };
        let is_out_of_order = has_status(c::HEALTHY, "False")
            || instance_facts::is_down(proxy)
            || has_failed_since_ready(proxy);
        Self {
            uid: proxy.uid().unwrap_or_default(),
            available: has_status(c::READY, "True"),
            failing: is_out_of_order && !proxy.spec.drain,
            lost: lost_at(proxy).is_some_and(|at| resumed_at.is_none_or(|resumed| at > resumed)),
        }
    }
}

/// Whether an instance of this proxy failed, and none has been healthy since.
fn has_failed_since_ready(proxy: &Proxy) -> bool {
    if proxy.is_healthy() {
        // A drained proxy is not Ready, but its new instance works.
        return false;
    }
    let ready = proxy.condition(c::READY);
    let Some(ready) = ready.filter(|ready| ready.status != "True") else {
        return false;
    };
    proxy
        .status
        .iter()
        .flat_map(|status| &status.instance_failures)
        .filter(|failure| failure.reason != c::REASON_PREEMPTED)
        .any(|failure| failure.time.0 >= ready.last_transition_time.0)
}

/// When the instance was found to be lost. `None` once another one was requested.
fn lost_at(proxy: &Proxy) -> Option<Timestamp> {
    // Clouds show an instance that is being deleted like one that is being stopped.
    if let Some(provisioned) = proxy.condition(c::PROVISIONED)
        && provisioned.reason == c::REASON_STOPPING
    {
        return Some(provisioned.last_transition_time.0);
    }
    let termination = proxy.status.as_ref()?.termination.as_ref()?;
    (termination.cause == TerminationCause::InstanceLost).then_some(termination.since.0)
}

/// Checks whether a working instance may be replaced. `in_flight` has the UIDs of proxies whose
/// replacement the objects do not show yet.
pub(crate) fn check_disruption(
    fleet: &Fleet,
    uid: &str,
    in_flight: &[String],
) -> Result<(), Withheld> {
    let total = fleet.members.len();
    let allowed = (total / DISRUPTION_SHARE).max(1);
    let in_flight: HashSet<_> = in_flight.iter().collect();
    let others = fleet.members.iter().filter(|member| member.uid != uid);
    let unavailable = others
        .filter(|member| !member.available || in_flight.contains(&member.uid))
        .count();
    if unavailable < allowed {
        return Ok(());
    }
    Err(Withheld {
        reason: c::REASON_DISRUPTION_BUDGET,
        message: format!(
            "the spec asks for another instance; it is replaced when fewer proxies of {} are \
             unavailable: one in {DISRUPTION_SHARE} may be, and at least one",
            fleet.name
        ),
        retry_after: None,
    })
}

/// Checks whether an instance on which cloud-init failed may be replaced: once for each generation
/// of the spec. Failures up to `resumed_at` do not count.
pub(crate) fn check_cloud_init(
    failures: &[InstanceFailure],
    generation: Option<i64>,
    resumed_at: Option<Timestamp>,
) -> Result<(), Withheld> {
    let failed_before = failures.iter().any(|failure| {
        failure.reason == c::REASON_BOOTSTRAP_FAILED
            && failure.generation == generation
            && resumed_at.is_none_or(|resumed| failure.time.0 > resumed)
    });
    if !failed_before {
        return Ok(());
    }
    Err(Withheld {
        reason: c::REASON_BOOTSTRAP_FAILING,
        message: "cloud-init failed on this instance and on the one before it, so it is not \
                  replaced. The condition Healthy has the error. Correct the spec, which in a pool's template replaces all \
                  of its machines, or run kubectl px resume to try again on a new machine"
            .into(),
        retry_after: None,
    })
}

/// Checks whether an instance that does not work may be replaced. If many proxies fail at once,
/// none is replaced, because their instances are rarely the cause. Repeated replacements for one
/// proxy wait longer each time.
pub(crate) fn check_remediation(
    fleet: &Fleet,
    uid: &str,
    in_flight: &[String],
    failures: &[InstanceFailure],
    now: Timestamp,
) -> Result<(), Withheld> {
    let total = fleet.members.len();
    let allowed = (total / REMEDIATION_SHARE).max(1);
    let in_flight: HashSet<_> = in_flight.iter().collect();
    let failing_others = fleet
        .members
        .iter()
        .filter(|member| member.uid != uid)
        .filter(|member| member.failing || in_flight.contains(&member.uid));
    // This proxy fails too, even if its object does not show that yet.
    let failing = failing_others.count() + 1;
    if failing > allowed {
        return Err(Withheld {
            reason: c::REASON_REMEDIATION_PAUSED,
            message: format!(
                "more than one in {REMEDIATION_SHARE} proxies of {} fail, or were replaced and are not \
                 ready yet: look for the cause outside the instances; none is replaced until fewer fail, or until you \
                 run: kubectl px resume",
                fleet.name
            ),
            retry_after: None,
        });
    }
    check_backoff(failures, now)
}

/// Checks that the time is over which a machine gets after a mass failure. The machines of a fleet
/// recover one after the other, and the last ones must not be taken for single failures.
pub(crate) fn check_time_to_follow(time_left: Duration) -> Result<(), Withheld> {
    if time_left.is_zero() {
        return Ok(());
    }
    Err(Withheld {
        reason: c::REASON_REMEDIATION_PAUSED,
        message: "fewer proxies fail now; the instance is replaced unless it also recovers within \
                  unhealthyTimeoutSeconds"
            .into(),
        retry_after: Some(time_left),
    })
}

/// Whether the user has run `kubectl px resume` while this proxy was failing and its replacement was withheld. A time
/// in the future does not count yet, so that it cannot turn the protection off.
pub(crate) fn is_remediation_resumed(proxy: &Proxy, resumed_at: Timestamp, now: Timestamp) -> bool {
    let began_before = |type_| {
        let condition = proxy.condition(type_);
        condition.is_some_and(|it| it.last_transition_time.0 <= resumed_at)
    };
    let was_paused = began_before(c::WITHHELD) && began_before(c::HEALTHY);
    // When the operator restarts, both conditions get a later transition time, whereas `status.boot` keeps its time.
    resumed_at <= now && (was_paused || instance_facts::had_timed_out_by(proxy, resumed_at))
}

/// Checks whether an instance that does not work may be replaced after `kubectl px resume`. The user has probably just
/// removed the cause, so the instance first gets the time to pass its probes again and keep its address.
pub(crate) fn check_resumed_remediation(
    proxy: &Proxy,
    failures: &[InstanceFailure],
    resumed_at: Timestamp,
    now: Timestamp,
) -> Result<(), Withheld> {
    check_backoff(failures, now)?;
    let check = &proxy.spec.health_check;
    let time_to_recover = check.interval() * check.success_threshold.saturating_add(1);
    let waited = now.duration_since(resumed_at).unsigned_abs();
    if waited >= time_to_recover {
        return Ok(());
    }
    Err(Withheld {
        reason: c::REASON_REMEDIATION_PAUSED,
        message: format!(
            "kubectl px resume was run; the instance is replaced unless it passes its probes within {} s",
            time_to_recover.as_secs()
        ),
        retry_after: Some(time_to_recover.saturating_sub(waited)),
    })
}

/// Checks that the pool has not stopped buying machines.
pub(crate) fn check_pool_buys(pool: &ProxyPool) -> Result<(), Withheld> {
    let failed_boots = pool.status.as_ref().and_then(|it| it.failed_boots.as_ref());
    if !failed_boots.is_some_and(|it| it.stopped) {
        return Ok(());
    }
    Err(Withheld {
        reason: c::REASON_BOOTS_FAILING,
        message: format!(
            "pool {} buys no machines, because new ones have failed to pass a probe in every placement. Remove the cause, \
             and then replace the machines that still fail with: kubectl px resume",
            pool.name_any()
        ),
        retry_after: None,
    })
}

/// Checks the pause between the replacements for one proxy. The second one within an hour waits 4
/// minutes after the first, and each further one waits twice as long, up to 64 minutes.
fn check_backoff(failures: &[InstanceFailure], now: Timestamp) -> Result<(), Withheld> {
    let failed =
        recent_failures(failures, now).filter(|failure| failure.reason != c::REASON_PREEMPTED);
    let times: Vec<_> = failed.map(|failure| failure.time.0).collect();
    let Some(last) = times.iter().max() else {
        return Ok(());
    };
    let max_exponent = 6; // 2^6 is 64 minutes
    let exponent = u32::try_from(times.len() + 1)
        .unwrap_or(u32::MAX)
        .min(max_exponent);
    let pause = SignedDuration::from_mins(1_i64 << exponent);
    let due = last.checked_add(pause).unwrap_or(Timestamp::MAX);
    let left = due.duration_since(now);
    if !left.is_positive() {
        return Ok(());
    }
    let replacements = count(times.len(), "time");
    Err(Withheld {
        reason: c::REASON_REMEDIATION_BACKOFF,
        message: format!(
            "its instance was replaced {replacements} within an hour, and it still fails; the \
             next replacement is not before {due}"
        ),
        retry_after: Duration::try_from(left).ok(),
    })
}

/// The failures within [`FAILURE_WINDOW`].
pub(crate) fn recent_failures(
    failures: &[InstanceFailure],
    now: Timestamp,
) -> impl Iterator<Item = &InstanceFailure> {
    let is_recent =
        move |failure: &&InstanceFailure| now.duration_since(failure.time.0) < FAILURE_WINDOW;
    failures.iter().filter(is_recent)
}

/// Checks whether a proxy that lost its instance may get a new one. `recreated` has the UIDs of
/// proxies that lost theirs within [`LOSS_WINDOW`] and have a new one already.
pub(crate) fn check_recreation(fleet: &Fleet, recreated: &[String]) -> Result<(), Withheld> {
    let total = fleet.members.len();
    // A proxy that its pool has deleted since, in favour of a spare, is only in `recreated`.
    let waiting = fleet.members.iter().filter(|member| member.lost);
    let lost: HashSet<_> = waiting.map(|member| &member.uid).chain(recreated).collect();
    let lost = lost.len();
    if lost < LOSS_MINIMUM || lost * LOSS_SHARE <= total {
        return Ok(());
    }
    Err(Withheld {
        reason: c::REASON_MASS_EXTERNAL_DELETION,
        message: format!(
            "many instances of {} have vanished at once. If the provider's credentials were changed, they probably \
             belong to another account: put the old ones back, because the instances still run and cost money. \
             Otherwise somebody has deleted them. None is created again until you run: kubectl px resume",
            fleet.name
        ),
        retry_after: None,
    })
}

/// Checks `limits.createsPerHour`. `ages` are those of the creates within [`CREATES_WINDOW`] that succeeded or had no response.
pub(crate) fn check_create_limit(
    fleet: &Fleet,
    limit: u32,
    ages: &[Duration],
) -> Result<(), Withheld> {
    if ages.len() < usize::try_from(limit).unwrap_or(usize::MAX) {
        return Ok(());
    }
    let oldest = ages.iter().max().copied().unwrap_or_default();
    Err(Withheld {
        reason: c::REASON_CREATE_LIMIT,
        // The number of creates is left out, because each change of it would write the status of all waiting members.
        message: format!(
            "limits.createsPerHour of {} is {limit}, and the creates of the last hour have used it up",
            fleet.name
        ),
        retry_after: Some(CREATES_WINDOW.saturating_sub(oldest)),
    })
}

#[cfg(test)]
#[path = "allowance_tests.rs"]
mod tests;
