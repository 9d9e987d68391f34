//! Writes the sections that the doctor shows for both proxies and pools: the conditions, the events
//! and the next step.

use crawl_api::progress::is_summary;
use crawl_api::text::single_line;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::ListParams;

use super::next_step::NextStep;
use crate::listing::Listing;
use crate::session::Session;

const MAX_EVENTS: usize = 10;
/// The line below the headline of a proxy or a pool while the operator is down.
pub(super) const OUTDATED: &str = "The operator is down, so the phases, probes and conditions below are only the last ones known.\n";

/// Returns the last events of an object, the newest last; none if the user may not list events.
pub(super) async fn read_events(session: &Session, object: &impl ResourceExt) -> Vec<Event> {
    let uid = object.uid().unwrap_or_default();
    let params = ListParams::default().fields(&format!("regarding.uid={uid}"));
    let mut events = session
        .list(&params)
        .await
        .map(Listing::skip_unreadable)
        .unwrap_or_default();
    events.sort_by_key(last_seen);
    let first = events.len().saturating_sub(MAX_EVENTS);
    events.split_off(first)
}

/// The time at which an event last happened. A repeated event has it in its series.
fn last_seen(event: &Event) -> Option<Timestamp> {
    let series = event
        .series
        .as_ref()
        .map(|series| series.last_observed_time.0);
    let time = event.event_time.as_ref().map(|time| time.0);
    series.or(time)
}

pub(super) fn render_history(
    conditions: &[Condition],
    events: &[Event],
    next: &NextStep,
) -> String {
    let mut lines = Vec::new();
    if !conditions.is_empty() {
        lines.extend([String::new(), "CONDITIONS".to_owned()]);
    }
    // The conditions Reconciling and Stalled are left out, because they only repeat the others.
    for condition in conditions.iter().filter(|found| !is_summary(found)) {
        let since = condition.last_transition_time.0;
        lines.push(format!(
            "{}={} since {since}, {}: {}",
            condition.type_, condition.status, condition.reason, condition.message
        ));
    }
    if !events.is_empty() {
        lines.extend([String::new(), "EVENTS".to_owned()]);
    }
    for event in events {
        let time = last_seen(event)
            .map(|time| time.to_string())
            .unwrap_or_default();
        let reason = event.reason.as_deref().unwrap_or_default();
        let note = event.note.as_deref().unwrap_or_default();
        lines.push(format!("{time} {reason}: {note}"));
    }
    let at = next.at.map(|at| format!(", at {at}")).unwrap_or_default();
    lines.extend([
        String::new(),
        "NEXT".to_owned(),
        format!("{}{at}", next.action),
    ]);
    lines.iter().map(|line| single_line(line) + "\n").collect()
}
