//! The random writes of the model-based test, with the responses and the changes that they must cause.
//!
//! The *model* is the test's own record of every change in the store. It is built from the *journal*, a watch
//! of all objects, and [`Effects`] checks that each event of the journal comes from a write. The objects are
//! flunders, a made-up kind.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use crate::model::{Key, Model, Revision, State, version};

pub(crate) const NAMESPACES: [&str; 2] = ["ns", "other"];
pub(crate) const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
pub(crate) const COLORS: [&str; 3] = ["red", "green", "blue"];
/// An annotation with the number of the write.
const WRITE: &str = "write";
const FINALIZER: &str = "example.com/keep";

#[derive(Clone, Debug)]
pub(crate) enum Write {
    Create {
        color: Option<&'static str>,
        finalizer: bool,
    },
    /// Sets or removes the label.
    SetColor(Option<&'static str>),
    SetCount(i64),
    EmptyPatch,
    /// An update of this state of the object, which can be outdated.
    Update(Value),
    RemoveFinalizers,
    Delete,
}

/// A write to one object.
#[derive(Clone, Debug)]
pub(crate) struct Op {
    pub(crate) number: u64,
    pub(crate) key: Key,
    pub(crate) write: Write,
}

/// The path of the flunders of one namespace or of all.
pub(crate) fn collection(namespace: Option<&str>) -> String {
    let group = "/apis/wardle.example.com/v1alpha1";
    namespace.map_or_else(
        || format!("{group}/flunders"),
        |namespace| format!("{group}/namespaces/{namespace}/flunders"),
    )
}

fn pick<T: Clone>(rng: &mut StdRng, of: &[T]) -> T {
    of[rng.random_range(0..of.len())].clone()
}

/// Draws the value of the label `color`, or `None` for an object without that label.
pub(crate) fn color(rng: &mut StdRng) -> Option<&'static str> {
    rng.random_bool(0.8).then(|| pick(rng, &COLORS))
}

/// Draws an update that usually starts from the present state of the object, and else from one up to 20 changes ago. If the
/// object did not exist then, the write is an empty patch.
fn random_update(rng: &mut StdRng, model: &Model, key: &Key) -> Write {
    let all_changes = model.changes().len();
    let fewer_changes = rng.random_range(all_changes.saturating_sub(20)..=all_changes);
    let is_up_to_date = rng.random_bool(0.7);
    let known_changes = if is_up_to_date {
        all_changes
    } else {
        fewer_changes
    };
    match model.state(known_changes).get(key) {
        Some(object) => Write::Update((**object).clone()),
        None => Write::EmptyPatch,
    }
}

impl Op {
    /// Draws a write to a random object. A missing object is usually created.
    pub(crate) fn random(rng: &mut StdRng, model: &Model, number: u64) -> Self {
        let key = Key::new(pick(rng, &NAMESPACES), pick(rng, &NAMES));
        let exists = model.now().contains_key(&key);
        // The ranges are shares in percent. For a missing object, the second arm takes 70 % of all later shares.
        let write = match rng.random_range(0..100) {
            0..20 => Write::Create {
                color: color(rng),
                finalizer: rng.random_bool(0.3),
            },
            _ if !exists && rng.random_bool(0.7) => Write::Create {
                color: color(rng),
                finalizer: false,
            },
            20..45 => Write::SetColor(color(rng)),
            45..60 => Write::SetCount(rng.random_range(0..10)),
            60..65 => Write::EmptyPatch,
            65..75 => random_update(rng, model, &key),
            75..82 => Write::RemoveFinalizers,
            _ => Write::Delete,
        };
        Self { number, key, write }
    }

    /// Method, path and body.
    pub(crate) fn request(&self) -> (&'static str, String, Option<Value>) {
        let Key { namespace, name } = &self.key;
        let all = collection(Some(namespace));
        let one = format!("{all}/{name}");
        let annotations = json!({WRITE: self.number.to_string()});
        match &self.write {
            Write::Create { color, finalizer } => {
                let labels = color.map(|color| json!({"color": color}));
                let finalizers = finalizer.then(|| json!([FINALIZER]));
                let object = json!({
                    "metadata": {
                        "name": name, "labels": labels, "finalizers": finalizers,
                        "annotations": annotations,
                    },
                    "spec": {},
                });
                ("POST", all, Some(object))
            },
            Write::SetColor(color) => {
                let metadata = json!({"labels": {"color": color}, "annotations": annotations});
                ("PATCH", one, Some(json!({"metadata": metadata})))
            },
            Write::SetCount(count) => {
                let metadata = json!({"annotations": annotations});
                let patch = json!({"metadata": metadata, "spec": {"count": count}});
                ("PATCH", one, Some(patch))
            },
            Write::EmptyPatch => ("PATCH", one, Some(json!({}))),
            Write::Update(old) => {
                let mut new = old.clone();
                new["spec"]["reference"] = json!(format!("r{}", self.number));
                new["metadata"]["annotations"] = annotations;
                ("PUT", one, Some(new))
            },
            Write::RemoveFinalizers => {
                let metadata = json!({"finalizers": null, "annotations": annotations});
                ("PATCH", one, Some(json!({"metadata": metadata})))
            },
            Write::Delete => ("DELETE", one, None),
        }
    }

    /// The expected status if there are no concurrent writes.
    pub(crate) fn status(&self, now: &State) -> u16 {
        let object = now.get(&self.key);
        match (&self.write, object) {
            (Write::Create { .. }, None) => 201,
            (Write::Create { .. }, Some(_)) => 409,
            (_, None) => 404,
            (Write::Update(old), Some(now)) if version(old) != version(now) => 409,
            (_, Some(_)) => 200,
        }
    }
}

/// Checks that `object` is `before` with the fields that a delete sets while finalizers keep the object.
fn check_start_of_deletion(before: &Value, object: &Value) -> Result<(), String> {
    let mut expected = before.clone();
    let metadata = &object["metadata"];
    let generation = expected["metadata"]["generation"]
        .as_i64()
        .unwrap_or_default();
    expected["metadata"]["generation"] = json!(generation + 1);
    for field in ["deletionTimestamp", "resourceVersion"] {
        expected["metadata"][field] = metadata[field].clone();
    }
    expected["metadata"]["deletionGracePeriodSeconds"] = json!(0);
    if expected != *object || !metadata["deletionTimestamp"].is_string() {
        return Err(format!("expected {expected}"));
    }
    Ok(())
}

/// The changes that must follow from the responses to the writes of one step.
///
/// The step first adds each response. [`Self::explain`] then crosses one entry off for each event of the journal, and
/// [`Self::all_seen`] checks that none is left, except for unanswered writes.
///
/// All responses must be added before the first event is explained, because they are compared with the model from before the step.
#[derive(Default)]
pub(crate) struct Effects {
    /// Created and updated objects by their revision.
    written: BTreeMap<Revision, Value>,
    /// Deleted objects by key and uid. If a write has removed the last finalizer, the value is the revision in its response,
    /// which must be the object's last one in the model. It is `None` if a delete has removed the object at once.
    deleted: BTreeMap<(Key, String), Option<Revision>>,
    /// Objects with finalizers whose collection was deleted. They got a deletion timestamp, which that response does not show.
    terminating: BTreeSet<Key>,
    /// Writes without a response, because their server was killed. Each may explain one event, but needs none.
    unanswered: Vec<Op>,
}

impl Effects {
    /// Notes the change that the journal must show after this response.
    pub(crate) fn add_response(&mut self, op: &Op, model: &Model, status: u16, response: &Value) {
        // A refused write changes nothing. Its object was missing, existed already, or had another version.
        if status >= 400 {
            assert!(matches!(status, 404 | 409), "{op:?}: {response}");
            return;
        }
        // A delete responds with a `Status` if the object is gone at once.
        if response["kind"] == "Status" {
            let uid = response["details"]["uid"].as_str().expect("a uid");
            let earlier = self.deleted.insert((op.key.clone(), uid.to_owned()), None);
            assert_eq!(earlier, None, "{op:?} deletes a second time");
            return;
        }
        let revision = version(response).expect("a resourceVersion");
        let metadata = &response["metadata"];
        let has_lost_last_finalizer =
            metadata.get("deletionTimestamp").is_some() && metadata.get("finalizers").is_none();
        if has_lost_last_finalizer {
            let uid = metadata["uid"].as_str().expect("a uid").to_owned();
            self.deleted.insert((op.key.clone(), uid), Some(revision));
        } else if revision <= model.latest() {
            // The write had no effect, so it has returned the object from before the step, and causes no event.
            let now = model.now().get(&op.key).map(|object| &**object);
            assert_eq!(now, Some(response), "{op:?} changed nothing");
        } else {
            // Two responses can have the same revision: a write without an effect returns what a concurrent one has stored.
            let earlier = self.written.insert(revision, response.clone());
            if let Some(earlier) = earlier {
                assert_eq!(earlier, *response, "two states at one revision");
            }
        }
    }

    /// Adds a write without a response.
    pub(crate) fn add_unanswered(&mut self, op: Op) {
        self.unanswered.push(op);
    }

    /// Adds the response to the deletion of a collection.
    pub(crate) fn add_deleted_collection(&mut self, model: &Model, response: &Value) {
        for item in response["items"].as_array().expect("items") {
            let key = Key::of(item).expect("a name");
            let now = model.now().get(&key).expect("a deleted object exists");
            assert_eq!(**now, *item, "the response has the deleted objects");
            if item["metadata"].get("finalizers").is_none() {
                let uid = item["metadata"]["uid"].as_str().expect("a uid");
                self.deleted.insert((key, uid.to_owned()), None);
            } else if item["metadata"].get("deletionTimestamp").is_none() {
                self.terminating.insert(key);
            }
        }
    }

    /// Finds the write that caused the next event of the journal, and adds the change to the model.
    pub(crate) fn explain(&mut self, model: &mut Model, event: &Value) -> Result<(), String> {
        let object = &event["object"];
        let key = Key::of(object).ok_or("no name")?;
        let revision = version(object).ok_or("no resourceVersion")?;
        let before = model.now().get(&key).cloned();
        if event["type"] == "DELETED" {
            self.take_cause_of_deletion(&key, before.as_deref(), object)?;
            return model.record(revision, key, None);
        }
        if let Some(response) = self.written.remove(&revision) {
            if response != *object {
                return Err(format!("the response has {response}"));
            }
        } else if self.terminating.remove(&key) {
            let before = before.as_deref().ok_or("it does not exist")?;
            check_start_of_deletion(before, object)?;
        } else {
            self.take_unanswered_cause_of_change(&key, before.as_deref(), object)?;
        }
        model.record(revision, key, Some(object.clone()))
    }

    /// Crosses off the write that has deleted `object`. `before` is its last state in the model.
    fn take_cause_of_deletion(
        &mut self,
        key: &Key,
        before: Option<&Value>,
        object: &Value,
    ) -> Result<(), String> {
        let uid = object["metadata"]["uid"].as_str().ok_or("no uid")?;
        let Some(revision_in_response) = self.deleted.remove(&(key.clone(), uid.to_owned())) else {
            // No response has shown this deletion, so its write must be an unanswered one.
            return self.take_unanswered(key, |write| {
                matches!(write, Write::Delete | Write::RemoveFinalizers)
            });
        };
        let last = before.and_then(version);
        if revision_in_response.is_some() && revision_in_response != last {
            return Err(format!(
                "the response has {revision_in_response:?}, expected {last:?}"
            ));
        }
        Ok(())
    }

    /// Crosses off the write without a response that has created `object`, or has changed `before` into it.
    fn take_unanswered_cause_of_change(
        &mut self,
        key: &Key,
        before: Option<&Value>,
        object: &Value,
    ) -> Result<(), String> {
        // A write puts its number into an annotation. Only a delete changes an object without doing so.
        let annotations = &object["metadata"]["annotations"];
        let is_start_of_deletion =
            before.is_some_and(|before| before["metadata"]["annotations"] == *annotations);
        if is_start_of_deletion {
            return self.take_unanswered(key, |write| matches!(write, Write::Delete));
        }
        let number: Option<u64> = annotations[WRITE]
            .as_str()
            .and_then(|text| text.parse().ok());
        let index = self
            .unanswered
            .iter()
            .position(|op| Some(op.number) == number)
            .ok_or("no write explains it")?;
        self.unanswered.remove(index);
        Ok(())
    }

    /// Removes a write to `key` that had no response.
    fn take_unanswered(&mut self, key: &Key, fits: impl Fn(&Write) -> bool) -> Result<(), String> {
        let index = self
            .unanswered
            .iter()
            .position(|op| op.key == *key && fits(&op.write))
            .ok_or_else(|| format!("no write deleted {key}"))?;
        self.unanswered.remove(index);
        Ok(())
    }

    /// Fails if the journal has no event for a successful write.
    pub(crate) fn all_seen(&self) -> Result<(), String> {
        let Self {
            written,
            deleted,
            terminating,
            unanswered: _,
        } = self;
        if written.is_empty() && deleted.is_empty() && terminating.is_empty() {
            return Ok(());
        }
        Err(format!(
            "no events for: {written:?} {deleted:?} {terminating:?}"
        ))
    }
}
