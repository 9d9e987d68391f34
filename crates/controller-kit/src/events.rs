//! Publishes Kubernetes events for actions, and for conditions whose status or reason changes.
//!
//! This file writes the events, and counts a repeated one instead of creating it again. The child module `transitions` decides
//! which changes of conditions get one. The *note* of an event is its text.

mod transitions;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crawl_api::conditions as c;
use crawl_api::text::single_line;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::{Event as Record, EventSeries};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, MicroTime};
use kube::api::{ObjectMeta, Patch};
use kube::runtime::events::{Event, EventType};
use kube::{Api, Client, Resource, ResourceExt};
use parking_lot::Mutex;
use runtime_kit::{Classify, Clock, ErrorClass};
use serde_json::json;

use self::transitions::{build_transitions, is_step_of_start};
use crate::{patch_params, post_params};

/// Publishes events. Failures are only logged.
///
/// kube's `Recorder` would count events with different notes as one, and show only the first note.
#[derive(Clone)]
pub struct Events {
    client: Client,
    reporting_instance: String,
    clock: Arc<dyn Clock>,
    published: Arc<Mutex<HashMap<Key, Published>>>,
    /// When old events were last removed from `published`. It is locked only while `published` is.
    pruned: Arc<Mutex<Timestamp>>,
    /// What `annotated` adds to each new event.
    annotations: Option<BTreeMap<String, String>>,
}

/// What identifies an event. Events with the same key are counted as one.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    uid: Option<String>,
    reason: String,
    action: String,
    note: Option<String>,
}

/// An event that was published recently.
struct Published {
    name: String,
    count: i32,
    last: Timestamp,
}

/// The time within which a repeated event is counted, and not published again.
const COUNT_WITHIN: SignedDuration = SignedDuration::from_mins(6);

/// The length of the longest note that the API server accepts.
const MAX_NOTE_BYTES: usize = 1_024;

impl Events {
    /// Builds a publisher. `reporting_instance` is the name of this replica.
    pub fn new(client: Client, reporting_instance: String, clock: Arc<dyn Clock>) -> Self {
        Self {
            client,
            reporting_instance,
            clock,
            published: Arc::default(),
            pruned: Arc::default(),
            annotations: None,
        }
    }

    /// Returns a publisher that adds these annotations to its events, so that programs need not
    /// parse the note.
    pub fn annotated(&self, annotations: &[(&str, String)]) -> Self {
        let pairs = annotations
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()));
        Self {
            annotations: Some(pairs.collect()),
            ..self.clone()
        }
    }

    /// Publishes an event for each changed condition of a Proxy or an AutoScaler. The condition Ready gets no
    /// event, because it follows from the other conditions.
    pub async fn publish_transitions(
        &self,
        object: &impl Resource<DynamicType = ()>,
        before: &[Condition],
        after: &[Condition],
    ) {
        let has_events = |condition: &Condition| condition.type_ != c::READY;
        self.publish(object, build_transitions(before, after, has_events))
            .await;
    }

    /// Publishes an event for each changed condition of a pool's member that has its first
    /// instance. The usual steps of a successful start get no event.
    pub async fn publish_new_member_transitions(
        &self,
        object: &impl Resource<DynamicType = ()>,
        before: &[Condition],
        after: &[Condition],
    ) {
        let has_events = |new: &Condition| new.type_ != c::READY && !is_step_of_start(before, new);
        self.publish(object, build_transitions(before, after, has_events))
            .await;
    }

    /// Publishes an event for each condition of a pool that changed. The first appearance of the
    /// condition Progressing gets no event, because a new pool has nothing to replace.
    pub async fn publish_pool_transitions(
        &self,
        object: &impl Resource<DynamicType = ()>,
        before: &[Condition],
        after: &[Condition],
    ) {
        let has_events = |condition: &Condition| {
            condition.type_ != c::PROGRESSING || c::find(before, c::PROGRESSING).is_some()
        };
        self.publish(object, build_transitions(before, after, has_events))
            .await;
    }

    /// Publishes an event of the type Normal.
    pub async fn publish_normal(
        &self,
        object: &impl Resource<DynamicType = ()>,
        action: &str,
        reason: &str,
        note: String,
    ) {
        let event = build_event(EventType::Normal, action, reason, Some(note));
        self.publish(object, vec![event]).await;
    }

    /// Publishes an event of the type Warning.
    pub async fn publish_warning(
        &self,
        object: &impl Resource<DynamicType = ()>,
        action: &str,
        reason: &str,
        note: String,
    ) {
        let event = build_event(EventType::Warning, action, reason, Some(note));
        self.publish(object, vec![event]).await;
    }

    async fn publish(&self, object: &impl Resource<DynamicType = ()>, events: Vec<Event>) {
        let reference = object.object_ref(&());
        for event in events {
            let reason = event.reason.clone();
            if let Err(error) = self.write(event, &reference).await {
                let error = runtime_kit::chain(&error).to_string();
                tracing::debug!(error, reason, "event not published");
            }
        }
    }

    /// Creates an event, or raises the count of the same one if that was published recently.
    async fn write(&self, event: Event, regarding: &ObjectReference) -> Result<(), kube::Error> {
        let Event {
            type_,
            reason,
            note,
            action,
            secondary: related,
        } = event;
        let now = self.clock.now();
        let namespace = regarding.namespace.as_deref().unwrap_or("default");
        let api: Api<Record> = Api::namespaced(self.client.clone(), namespace);
        let key = Key {
            uid: regarding.uid.clone(),
            reason: reason.clone(),
            action: action.clone(),
            note: note.map(|note| runtime_kit::shortened(&single_line(&note), MAX_NOTE_BYTES)),
        };
        let repeated = self.count_repeat(&key, now);
        if let Some((name, count)) = repeated {
            let last_observed_time = MicroTime(now);
            let series = EventSeries {
                count,
                last_observed_time,
            };
            let patch = Patch::Merge(json!({ "series": series }));
            match api.patch(&name, &patch_params(), &patch).await {
                // The event was deleted, so it is published again.
                Err(error) if error.class() == ErrorClass::NotFound => {
                    self.published.lock().remove(&key);
                },
                patched => return patched.map(drop),
            }
        }
        let record = Record {
            metadata: ObjectMeta {
                generate_name: regarding.name.as_ref().map(|name| format!("{name}-")),
                namespace: Some(namespace.into()),
                annotations: self.annotations.clone(),
                ..ObjectMeta::default()
            },
            type_: Some(match type_ {
                EventType::Normal => "Normal".into(),
                EventType::Warning => "Warning".into(),
            }),
            reason: Some(reason),
            note: key.note.clone(),
            action: Some(action),
            regarding: Some(regarding.clone()),
            related,
            event_time: Some(MicroTime(now)),
            reporting_controller: Some("proxy-operator".into()),
            reporting_instance: Some(self.reporting_instance.clone()),
            ..Record::default()
        };
        let name = api.create(&post_params(), &record).await?.name_any();
        let published = Published {
            name,
            count: 1,
            last: now,
        };
        self.published.lock().insert(key, published);
        Ok(())
    }

    /// Counts a repeated event. Returns its name and count, or `None` if it was not published
    /// recently.
    fn count_repeat(&self, key: &Key, now: Timestamp) -> Option<(String, i32)> {
        let mut all = self.published.lock();
        let is_recent = |time| now.duration_since(time) < COUNT_WITHIN;
        // Old events are removed only once per `COUNT_WITHIN`, because the map is large during an
        // outage, which causes several events for each proxy.
        let mut pruned = self.pruned.lock();
        if !is_recent(*pruned) {
            all.retain(|_, event| is_recent(event.last));
            all.shrink_to_fit();
            *pruned = now;
        }
        let event = all.get_mut(key).filter(|event| is_recent(event.last))?;
        event.count += 1;
        event.last = now;
        Some((event.name.clone(), event.count))
    }
}

fn build_event(type_: EventType, action: &str, reason: &str, note: Option<String>) -> Event {
    Event {
        type_,
        reason: reason.into(),
        note,
        action: action.into(),
        secondary: None,
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use crawl_api::conditions::ConditionUpdate;
    use http::Method;
    use k8s_openapi::api::core::v1::ConfigMap;
    use runtime_kit::SteppedClock;
    use serde_json::Value;

    use super::*;

    fn list(updates: &[(&'static str, Option<bool>, &str)]) -> Vec<Condition> {
        let mut list = Vec::new();
        for (type_, status, reason) in updates {
            let update = ConditionUpdate::new(type_, *status, reason, "m");
            c::set(&mut list, update, None, Timestamp::UNIX_EPOCH);
        }
        list
    }

    /// The type and the reason of each event for this change of conditions.
    fn events(before: &[Condition], after: &[Condition]) -> Vec<String> {
        let describe = |event: &Event| match event.type_ {
            EventType::Normal => format!("Normal {}", event.reason),
            EventType::Warning => format!("Warning {}", event.reason),
        };
        build_transitions(before, after, |condition| condition.type_ != c::READY)
            .iter()
            .map(describe)
            .collect()
    }

    #[test]
    fn a_recovery_is_no_step_of_a_start() {
        let healthy = |reason| list(&[(c::HEALTHY, None, reason)]);
        let is_step = |before: &[Condition], reason| is_step_of_start(before, &healthy(reason)[0]);
        let pending = c::REASON_PROBE_PENDING;
        let failed = c::REASON_CONNECT_FAILED;
        assert!(is_step(&[], c::REASON_PROBE_SUCCEEDED));
        assert!(is_step(&healthy(pending), c::REASON_PROBE_SUCCEEDED));
        assert!(!is_step(&healthy(pending), failed));
        assert!(!is_step(&healthy(failed), c::REASON_PROBE_SUCCEEDED));
    }

    #[test]
    fn each_new_reason_has_one_event() {
        let pending = list(&[(c::PROVISIONED, Some(false), c::REASON_PENDING)]);
        assert!(events(&[], &pending).is_empty());
        let created = list(&[
            (c::PROVISIONED, Some(true), c::REASON_CREATED),
            (c::READY, Some(false), c::REASON_PROBE_PENDING),
        ]);
        assert_eq!(events(&pending, &created), ["Normal Created"]);
        assert!(events(&created, &created).is_empty());
        let failed = list(&[(c::HEALTHY, Some(false), c::REASON_CONNECT_FAILED)]);
        assert_eq!(events(&created, &failed), ["Warning ConnectFailed"]);
    }

    type Requests = Arc<Mutex<Vec<(Method, Value)>>>;

    /// A publisher, and the requests that it has sent.
    fn publisher() -> (Events, Requests) {
        let sent = Arc::new(Mutex::new(Vec::new()));
        let requests = Arc::clone(&sent);
        let server = axum::Router::new().fallback(async move |method: Method, body: Bytes| {
            let mut event: Value = serde_json::from_slice(&body).unwrap();
            requests.lock().push((method, event.clone()));
            event["metadata"]["name"] = json!("eu.x");
            axum::Json(event)
        });
        let client = Client::new(server.into_service(), "default");
        let clock = SteppedClock::new(Timestamp::UNIX_EPOCH);
        (Events::new(client, "a".into(), Arc::new(clock)), sent)
    }

    /// An object for the events to be about. Its kind does not matter.
    fn pool() -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.name = Some("eu".into());
        object
    }

    #[tokio::test]
    async fn only_events_with_the_same_note_are_counted_together() {
        let (events, sent) = publisher();
        let reason = c::REASON_MEMBERS_CREATED;
        for note in ["created 3", "created 2", "created 2", "created 2"] {
            events
                .publish_normal(&pool(), "Create", reason, note.into())
                .await;
        }
        let sent = sent.lock();
        // Returns the method, the note and the count of a request.
        let request = |index: usize| {
            let (method, event) = &sent[index];
            (
                method.as_str(),
                event["note"].as_str(),
                event["series"]["count"].as_i64(),
            )
        };
        assert_eq!(request(0), ("POST", Some("created 3"), None));
        assert_eq!(request(1), ("POST", Some("created 2"), None));
        assert_eq!(request(2), ("PATCH", None, Some(2)));
        assert_eq!(request(3), ("PATCH", None, Some(3)));
    }

    #[tokio::test]
    async fn a_long_note_is_shortened_to_what_the_api_server_accepts() {
        let (events, sent) = publisher();
        let note = "é".repeat(5_000);
        events
            .publish_warning(&pool(), "Place", "Failed", note)
            .await;
        let sent = sent.lock();
        let (_, event) = &sent[0];
        let note = event["note"].as_str().unwrap();
        assert!(note.len() <= 1_024, "{}", note.len());
        assert!(note.ends_with('…'), "{note}");
    }

    #[test]
    fn a_drain_that_timed_out_is_a_warning_and_a_finished_one_is_not() {
        let timed_out = list(&[(c::DRAINED, Some(true), c::REASON_DRAIN_TIMED_OUT)]);
        assert_eq!(events(&[], &timed_out), ["Warning DrainTimedOut"]);
        let drained = list(&[(c::DRAINED, Some(true), c::REASON_NO_LEASES)]);
        assert_eq!(events(&[], &drained), ["Normal NoLeases"]);
    }

    #[test]
    fn the_end_of_a_drain_has_one_event() {
        let drained = list(&[(c::DRAINED, Some(true), c::REASON_NO_LEASES)]);
        assert_eq!(events(&drained, &[]), ["Normal DrainEnded"]);
        assert!(events(&[], &[]).is_empty());
    }
}
