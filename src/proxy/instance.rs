//! Compares the instance that a provider shows with its Proxy. It does no I/O.
//!
//! It answers two questions: in which state the instance is, and whether it has *drifted*, which
//! means that the spec or a Secret now asks for another instance. Drift is found by comparing the
//! hash of the instance's create request with that of the request that would be sent now.

use std::time::Duration;

use crawl_api::proxy::{DeletionPolicy, InstanceFailure, Proxy, TerminationCause};
use crawl_api::{conditions, names};
use jiff::{SignedDuration, Timestamp};
use kube::ResourceExt;
use providers::{Instance, InstanceState};

use super::attempt;
use super::object::{is_deleting, is_misconfigured, is_spot, provider_id, unhealthy_time_left};
use super::observed::Observed;
use super::secrets::ProxyAuth;
use crate::instance_facts::{is_stopped, is_time_up, may_have_served, termination_cause};
use crate::spec_hash::{self, Drift};

/// The instance as the provider shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ObservedInstance {
    Missing,
    /// It was not found, but the provider may not show a new instance yet.
    NotVisibleYet,
    /// It was not found, but a create had no response, and a repeat might make a second instance.
    PerhapsCreated,
    /// It was not found, but its proxy still answers.
    NotFoundButAnswers,
    /// It boots, or runs without an address.
    Starting {
        /// It has been starting for longer than `provisioningTimeoutSeconds`.
        overdue: bool,
    },
    Running {
        /// It has been unhealthy for longer than `unhealthyTimeoutSeconds`, and a new instance may help.
        failing: bool,
    },
    /// It runs and is not in use, and its address is that of an instance that failed shortly
    /// before.
    ReissuedAddress,
    /// Somebody else is stopping it or has stopped it, and may start it again.
    Halted {
        /// That has lasted for longer than `unhealthyTimeoutSeconds`.
        overdue: bool,
    },
    /// It is being deleted, or on its way to `Stopped`.
    Stopping,
    /// It was preempted or stopped, and is not worth waiting for.
    Stopped,
}

/// How the instance compares with the one that the spec and its Secrets ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum InstanceDrift {
    Same,
    /// The Proxy has to replace its instance.
    Changed,
    /// The instance is outdated, but nobody has edited this member, so its pool replaces the whole member.
    LeftToPool,
    /// There is no stored hash, or a version of the operator stored it that computes hashes
    /// differently.
    Unknown,
}

/// Compares the create request of the instance with the one that the spec asks for. If the latter
/// is unknown, returns `Same`, so that nothing is replaced.
pub(super) fn compute_drift(proxy: &Proxy, observed: &Observed) -> InstanceDrift {
    let Some(request) = &observed.request else {
        return InstanceDrift::Same;
    };
    let stored = proxy.annotations().get(names::ANNOTATION_SPEC_HASH);
    // If the operator was killed between the create and the annotation, only the tag has the hash.
    let tagged = observed.instance.as_ref().and_then(tagged_hash);
    let sent = stored.cloned().or(tagged);
    let drift = if observed.equivalent_hash.is_some() {
        Drift::Same
    } else if stored.is_some_and(|hash| spec_hash::is_first_version(hash)) {
        // It would be equivalent if the instance still matched, so an update that is under way goes on.
        Drift::Changed
    } else {
        spec_hash::compare(sent.as_deref(), &spec_hash::of_request(request))
    };
    let is_edited = match drift {
        Drift::Unknown => return InstanceDrift::Unknown,
        Drift::Changed => may_be_edited(proxy),
        Drift::Same => {
            if stored.is_none() {
                // The caller then stores the hash, which restores an annotation that somebody removed.
                return InstanceDrift::Unknown;
            }
            if !matches!(observed.auth, ProxyAuth::RotationDue(_)) {
                return InstanceDrift::Same;
            }
            // Credentials that are due for rotation need a new instance, although nobody has edited the spec.
            false
        },
    };
    if !is_edited && can_leave_to_pool(proxy) {
        InstanceDrift::LeftToPool
    } else {
        InstanceDrift::Changed
    }
}

/// Whether a Proxy with an outdated instance can wait until its pool replaces it.
fn can_leave_to_pool(proxy: &Proxy) -> bool {
    let replacement_has_begun = termination_cause(proxy) == Some(TerminationCause::SpecChanged);
    // With the policy Abandon, the outdated instance would keep running if the pool deleted the member.
    let instance_would_stay = proxy.spec.deletion_policy == DeletionPolicy::Abandon;
    proxy.pool().is_some() && !instance_would_stay && !replacement_has_begun
}

/// Whether the spec of a member may differ from the one for which its instance was created.
fn may_be_edited(member: &Proxy) -> bool {
    let annotations = member.annotations();
    let hash = spec_hash::of_template(&member.spec);
    match annotations.get(names::ANNOTATION_INSTANCE_FIELDS_HASH) {
        Some(recorded) => *recorded != hash,
        // Releases up to 0.5.0 did not write that annotation. Their members are known to be unedited
        // if they are in their first generation, or still match the template that they were made from.
        None => {
            member.metadata.generation != Some(1)
                && annotations.get(names::ANNOTATION_TEMPLATE_HASH) != Some(&hash)
        },
    }
}

/// Whether the stored hash is that of the request that the spec asks for, or equivalent to it.
pub(super) fn has_hash_of_request(proxy: &Proxy, observed: &Observed) -> bool {
    let stored = proxy.annotations().get(names::ANNOTATION_SPEC_HASH);
    let wanted = observed.request.as_ref().map(spec_hash::of_request);
    observed.equivalent_hash.is_some() || (stored.is_some() && stored == wanted.as_ref())
}

/// Whether the instance may have been created with another port, scheme or password than the spec
/// has now. That is also assumed if there is no request to compare, such as while a Secret cannot
/// be used.
pub(super) fn may_be_outdated(proxy: &Proxy, observed: &Observed) -> bool {
    let is_outdated = matches!(
        compute_drift(proxy, observed),
        InstanceDrift::Changed | InstanceDrift::LeftToPool
    );
    proxy.is_managed() && (observed.request.is_none() || is_outdated)
}

/// The hash of the create request, from the tags of the instance.
pub(super) fn tagged_hash(instance: &Instance) -> Option<String> {
    let tag = instance.tags.get(names::TAG_SPEC_HASH)?;
    Some(spec_hash::from_tag(tag))
}

/// Classifies the instance that was read from the provider, or its absence.
pub(super) fn observe_instance(
    proxy: &Proxy,
    observed: &Observed,
    now: Timestamp,
) -> ObservedInstance {
    let Some(instance) = &observed.instance else {
        return if observed.still_answers {
            ObservedInstance::NotFoundButAnswers
        } else if !observed.not_visible_yet {
            ObservedInstance::Missing
        } else if provider_id(proxy).is_none() && attempt::is_pending(proxy) {
            ObservedInstance::PerhapsCreated
        } else {
            ObservedInstance::NotVisibleYet
        };
    };
    match (instance.state, &instance.ip) {
        (InstanceState::Provisioning, _) | (InstanceState::Running, None) => {
            ObservedInstance::Starting {
                overdue: is_start_overdue(proxy, observed, instance.created, now),
            }
        },
        (InstanceState::Running, Some(ip)) => {
            if is_reissued_address(proxy, ip, instance.created, now) {
                ObservedInstance::ReissuedAddress
            } else {
                ObservedInstance::Running {
                    failing: is_failing(proxy, observed, now),
                }
            }
        },
        (InstanceState::Stopping | InstanceState::Stopped, _) if may_start_again(proxy) => {
            ObservedInstance::Halted {
                overdue: is_stopped(proxy) && is_failing(proxy, observed, now),
            }
        },
        // The delete has failed, and is repeated for the same cause.
        (InstanceState::Stopped, _)
            if is_delete_sent(proxy, TerminationCause::UnhealthyTimedOut) =>
        {
            ObservedInstance::Halted { overdue: true }
        },
        (InstanceState::Stopping, _) => ObservedInstance::Stopping,
        (InstanceState::Stopped, _) => ObservedInstance::Stopped,
        (InstanceState::Gone(_), _) => ObservedInstance::Missing,
    }
}

pub(super) fn is_starting(instance: &Instance) -> bool {
    instance.state == InstanceState::Provisioning
        || (instance.state == InstanceState::Running && instance.ip.is_none())
}

/// Whether an instance has been starting for too long. One that has served is being started again,
/// so its age says nothing.
fn is_start_overdue(
    proxy: &Proxy,
    observed: &Observed,
    created: Timestamp,
    now: Timestamp,
) -> bool {
    if is_delete_sent(proxy, TerminationCause::ProvisioningTimedOut) {
        return true;
    }
    let timeout = proxy.spec.provisioning_timeout().unsigned_abs();
    let is_restarting = may_have_served(proxy) && observed.watched_for < timeout;
    is_time_up(proxy, created, now) && !is_restarting && !proxy.spec.drain
}

/// Whether the operator waits for a stopped instance to be started again.
fn may_start_again(proxy: &Proxy) -> bool {
    // Up to 0.8.0, an instance that was being stopped was taken for lost.
    let cause = termination_cause(proxy).filter(|it| *it != TerminationCause::InstanceLost);
    let is_worth_it = proxy.spec.drain || (may_have_served(proxy) && !is_spot(proxy));
    is_worth_it && cause.is_none() && !is_deleting(proxy)
}

/// Whether an instance from a cached list has the state and the address that the status shows, or has just finished
/// starting. Otherwise the caller must read the instance from the provider.
pub(super) fn is_expected(
    proxy: &Proxy,
    observed: &Observed,
    instance: &Instance,
    now: Timestamp,
) -> bool {
    let observed = Observed {
        instance: Some(instance.clone()),
        ..observed.clone()
    };
    let provisioned = proxy
        .condition(conditions::PROVISIONED)
        .is_some_and(|condition| condition.status == "True");
    let published_ip = proxy.status.as_ref().and_then(|status| status.ip.as_ref());
    let is_shown_as_starting = !provisioned && published_ip.is_none() && !is_stopped(proxy);
    let drift = compute_drift(proxy, &observed);
    if drift == InstanceDrift::Unknown {
        return false;
    }
    match observe_instance(proxy, &observed, now) {
        // Publishing the first address deletes nothing, and probes check it before anybody can lease it.
        ObservedInstance::Running { failing } if is_shown_as_starting => {
            drift == InstanceDrift::Same && !failing
        },
        // This includes an instance that has to be replaced. Its replacement may be withheld for hours,
        // and should not cost a call to the provider in each reconciliation.
        ObservedInstance::Running { .. } => provisioned && instance.ip.as_ref() == published_ip,
        ObservedInstance::Starting { overdue: false } => is_shown_as_starting,
        // A whole fleet may be stopped for the night.
        ObservedInstance::Halted { .. } => is_stopped(proxy),
        ObservedInstance::Starting { overdue: true }
        | ObservedInstance::NotFoundButAnswers
        | ObservedInstance::Missing
        | ObservedInstance::NotVisibleYet
        | ObservedInstance::PerhapsCreated
        | ObservedInstance::ReissuedAddress
        | ObservedInstance::Stopping
        | ObservedInstance::Stopped => false,
    }
}

/// Whether the instance has to be replaced because it is unhealthy or stopped.
pub(super) fn is_failing(proxy: &Proxy, observed: &Observed, now: Timestamp) -> bool {
    if is_delete_sent(proxy, TerminationCause::UnhealthyTimedOut) {
        return true;
    }
    time_to_recover(proxy, observed, now) == Some(Duration::ZERO)
        && !has_other_cause(proxy, observed)
}

/// Whether a failure would not count against the instance now. Its timeouts start anew afterwards,
/// because it needs time to pass its probes again.
pub(super) fn is_excused(proxy: &Proxy, observed: &Observed) -> bool {
    proxy.spec.paused
        || proxy.spec.drain
        || is_misconfigured(proxy)
        || (may_have_served(proxy) && has_other_cause(proxy, observed))
}

/// Whether something other than the instance probably makes its probes fail. An instance that has
/// never passed one needs a failed direct probe for that: it has no address to lose, and new
/// instances that share a Secret fail together in a bad zone too.
pub(super) fn has_other_cause(proxy: &Proxy, observed: &Observed) -> bool {
    let verdict = observed.verdict.as_ref();
    let correlated = verdict.and_then(|it| it.correlated_failure.as_ref());
    correlated.is_some_and(|it| {
        it.reason == conditions::REASON_DIRECT_PROBE_FAILED || !proxy.is_unproven()
    })
}

/// How much longer an unhealthy or stopped instance may take to recover. `None` if no timeout runs.
pub(super) fn time_to_recover(
    proxy: &Proxy,
    observed: &Observed,
    now: Timestamp,
) -> Option<Duration> {
    let left = unhealthy_time_left(proxy, now).filter(|_| !proxy.spec.drain)?;
    if termination_cause(proxy) == Some(TerminationCause::UnhealthyTimedOut) {
        return Some(left);
    }
    // Somebody may have repaired the instance while it was excused, or while no operator ran.
    let timeout = Duration::from_secs(u64::from(proxy.spec.unhealthy_timeout_seconds));
    Some(left.max(timeout.saturating_sub(observed.watched_for)))
}

/// Whether a delete was sent for this cause. The status has no address then. The provider may still
/// show a running instance, because the delete failed or its reads lag behind.
fn is_delete_sent(proxy: &Proxy, cause: TerminationCause) -> bool {
    proxy.endpoint().is_none() && termination_cause(proxy) == Some(cause)
}

/// The time for which an address counts as bad after its instance has failed.
const BAD_ADDRESS_WINDOW: SignedDuration = SignedDuration::from_mins(30);

fn recent_failures(proxy: &Proxy, now: Timestamp) -> impl Iterator<Item = &InstanceFailure> {
    proxy
        .status
        .iter()
        .flat_map(|status| &status.instance_failures)
        .filter(move |failure| now.duration_since(failure.time.0) < BAD_ADDRESS_WINDOW)
}

/// Whether an instance with this address failed shortly before this one was created.
pub(super) fn is_bad_address(proxy: &Proxy, ip: &str, created: Timestamp, now: Timestamp) -> bool {
    recent_failures(proxy, now).any(|failure| {
        failure.reason == conditions::REASON_UNHEALTHY_TIMED_OUT
            && failure.address.as_deref() == Some(ip)
            && failure.time.0 <= created
    })
}

/// Whether an instance has to be replaced because of its address. This happens only once, because
/// the provider may have no other address; then probes decide whether this one works. An instance
/// that is in use is never replaced for its address.
fn is_reissued_address(proxy: &Proxy, ip: &str, created: Timestamp, now: Timestamp) -> bool {
    if is_delete_sent(proxy, TerminationCause::AddressReissued) {
        return true;
    }
    let was_replaced_once = recent_failures(proxy, now)
        .any(|failure| failure.reason == conditions::REASON_ADDRESS_REISSUED);
    proxy.endpoint().is_none() && is_bad_address(proxy, ip, created, now) && !was_replaced_once
}
