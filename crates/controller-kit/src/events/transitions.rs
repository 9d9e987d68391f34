//! Decides which *transitions* get an event, and whether that is a warning. A transition is a new status or reason of a condition.

use crawl_api::{conditions as c, progress};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::runtime::events::{Event, EventType};

use super::build_event;

/// Reasons of normal stages, which have no event.
const WITHOUT_EVENT: [&str; 4] = [
    c::REASON_PENDING,
    c::REASON_NO_ENDPOINT,
    c::REASON_PROBE_PENDING,
    c::REASON_DELETING,
];

/// Reasons that are never a warning.
const ALWAYS_NORMAL: [&str; 7] = [
    c::REASON_LATER_PLACEMENT,
    c::REASON_PAUSED,
    c::REASON_MEMBERS_NOT_READY,
    c::REASON_PROVISIONING,
    c::REASON_REPLACING,
    c::REASON_DRAINING,
    c::REASON_SCALED_TO_ZERO,
];

/// Reasons that are a warning although the condition is True.
const WARNING_IF_TRUE: [&str; 9] = [
    c::REASON_ADDRESS_REISSUED,
    c::REASON_BOOTS_FAILING,
    c::REASON_NO_PASSWORD_NEEDED,
    c::REASON_BOOTSTRAP_FAILING,
    c::REASON_DRAIN_TIMED_OUT,
    c::REASON_REMEDIATION_PAUSED,
    c::REASON_REMEDIATION_BACKOFF,
    c::REASON_MASS_EXTERNAL_DELETION,
    c::REASON_CREATES_FAILING,
];

/// Whether a condition has moved forward through the usual stages of a start, without any problem.
pub(super) fn is_step_of_start(before: &[Condition], condition: &Condition) -> bool {
    // The steps of all conditions are in one list. Only the order among those of the same condition matters.
    const STEPS: [&str; 7] = [
        c::REASON_PENDING,
        c::REASON_PROVISIONING,
        c::REASON_CREATED,
        c::REASON_EXTERNAL_ENDPOINT,
        c::REASON_NO_ENDPOINT,
        c::REASON_PROBE_PENDING,
        c::REASON_PROBE_SUCCEEDED,
    ];
    let step = |condition: &Condition| STEPS.iter().position(|step| *step == condition.reason);
    let earlier_step = match c::find(before, &condition.type_) {
        Some(earlier) => step(earlier),
        // A condition that is new begins at the first step.
        None => Some(0),
    };
    match (earlier_step, step(condition)) {
        (Some(earlier), Some(later)) => earlier <= later,
        _ => false,
    }
}

/// Builds an event for each condition with a new status or reason, and one for the end of a drain.
/// Conditions that `has_events` refuses get none.
pub(super) fn build_transitions(
    before: &[Condition],
    after: &[Condition],
    has_events: impl Fn(&Condition) -> bool,
) -> Vec<Event> {
    let mut events = Vec::new();
    for condition in after {
        if has_events(condition) && is_worth_an_event(before, condition) {
            events.push(build_condition_event(condition));
        }
    }
    // The end of a drain removes its condition, so the loop above does not see it.
    let was_drained = c::find(before, c::DRAINED).is_some_and(has_events);
    if was_drained && c::find(after, c::DRAINED).is_none() {
        let note = "the drain has ended; leases are granted again when the proxy is ready";
        let reason = c::REASON_DRAIN_ENDED;
        events.push(build_event(
            EventType::Normal,
            c::DRAINED,
            reason,
            Some(note.into()),
        ));
    }
    events
}

/// Whether a condition has a new status or reason, which is neither a normal stage nor a summary of
/// other conditions.
fn is_worth_an_event(before: &[Condition], condition: &Condition) -> bool {
    if progress::is_summary(condition) || WITHOUT_EVENT.contains(&condition.reason.as_str()) {
        return false;
    }
    match c::find(before, &condition.type_) {
        Some(old) => old.status != condition.status || old.reason != condition.reason,
        None => true,
    }
}

/// Builds the event for a condition that has changed.
fn build_condition_event(condition: &Condition) -> Event {
    let type_ = if is_warning(condition) {
        EventType::Warning
    } else {
        EventType::Normal
    };
    let note = if condition.message.is_empty() {
        None
    } else {
        Some(condition.message.clone())
    };
    build_event(type_, &condition.type_, &condition.reason, note)
}

/// Whether a condition reports a problem. Most do that by not being True.
fn is_warning(condition: &Condition) -> bool {
    let reason = condition.reason.as_str();
    if ALWAYS_NORMAL.contains(&reason) {
        return false;
    }
    let warns_if_true = WARNING_IF_TRUE.contains(&reason) || condition.type_ == c::LOGINS_OUTDATED;
    warns_if_true || condition.status != "True"
}
