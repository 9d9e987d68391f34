//! Checks the events of one watch against the *model*, which is the test's own record of every change in
//! the store. Each change must occur once, in order, with the right type and object. Bookmarks must neither
//! go back nor skip a change.
//!
//! The initial events of a watch do not show their revision; only the bookmark after them does. The checker
//! therefore keeps a hypothesis for each possible revision and removes those that an event contradicts. If
//! none is left, the event is wrong.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde_json::Value;

use crate::model::{Key, Model, Revision, View, version};

/// The first events of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// The changes after this revision.
    After(Revision),
    /// The objects that exist at a revision in this range.
    State {
        not_older_than: Revision,
        not_newer_than: Revision,
        /// Whether the bookmark `k8s.io/initial-events-end` follows.
        bookmark: bool,
    },
}

/// What is wrong with an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault(pub(crate) String);

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The kind of a correct event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Observed {
    /// An initial event or a change.
    Change,
    Bookmark,
    /// An error with this code. The caller decides whether it is correct.
    Error(u64),
}

/// The parts of a watch event that are checked.
struct Event<'a> {
    /// Its type, such as `ADDED`.
    kind: &'a str,
    revision: Revision,
    object: &'a Value,
}

/// One assumption about the revision at which the watch began, with how far the watch has come
/// under that assumption. It passes through these stages:
///
/// 1. While `remaining` has objects, each event must be the initial event of one of them.
/// 2. While `awaits_bookmark` is set, the bookmark that ends the initial events must come.
/// 3. After that, each event must be the next change in the model, or an ordinary bookmark.
#[derive(Clone)]
struct Hypothesis {
    /// Objects without an initial event yet.
    remaining: BTreeMap<Key, Arc<Value>>,
    /// Whether the bookmark after the initial events is missing.
    awaits_bookmark: bool,
    /// Index of the next change in the model.
    next: usize,
    /// The watch has received everything up to this revision.
    position: Revision,
}

/// Checks one watch, also after it is resumed.
pub(crate) struct Checker {
    /// The namespace and the selectors of the watch.
    view: View,
    start: Start,
    /// `None` until the first event, because the model may not have all possible revisions before.
    hypotheses: Option<Vec<Hypothesis>>,
    /// The revision from which a client could resume, once there is one.
    resume: Option<Revision>,
}

impl Checker {
    pub(crate) fn new(view: View, start: Start) -> Self {
        Self {
            view,
            resume: match start {
                Start::After(revision) => Some(revision),
                Start::State { .. } => None,
            },
            start,
            hypotheses: None,
        }
    }

    /// The revision from which a client can resume. `None` if the initial events are incomplete or their
    /// revision is unknown.
    pub(crate) fn resume(&self) -> Option<Revision> {
        self.resume
    }

    /// Tells the checker that the next events come from a new stream, which starts after
    /// [`Self::resume`].
    pub(crate) fn resumed(&mut self) {
        if let Some(revision) = self.resume {
            self.start = Start::After(revision);
            self.hypotheses = None;
        }
    }

    /// Whether the model has changes that the watch has not received.
    pub(crate) fn expects_event(&mut self, model: &Model) -> bool {
        let (view, hypotheses) = self.hypotheses(model);
        hypotheses.iter().all(|hypothesis| {
            let changes = &model.changes()[hypothesis.next..];
            hypothesis.is_in_initial_events() || changes.iter().any(|change| change.is_shown(view))
        })
    }

    /// Checks the next event.
    pub(crate) fn observe(&mut self, model: &Model, event: &Value) -> Result<Observed, Fault> {
        let object = &event["object"];
        let kind = event["type"].as_str().unwrap_or_default();
        if kind == "ERROR" {
            return Ok(Observed::Error(object["code"].as_u64().unwrap_or_default()));
        }
        let revision =
            version(object).ok_or_else(|| Fault(format!("no resourceVersion in {event}")))?;
        let is_bookmark = kind == "BOOKMARK";
        let received = Event {
            kind,
            revision,
            object,
        };
        let oldest_bookmark = self.oldest_allowed_bookmark();
        let (view, hypotheses) = self.hypotheses(model);
        let may_be_initial_event =
            !is_bookmark && hypotheses.iter().any(Hypothesis::is_in_initial_events);

        // Keep the hypotheses that agree with the event. If none does, report the last objection.
        let mut last_objection = Fault(format!("unexpected event {event}"));
        let mut surviving = Vec::new();
        for mut hypothesis in hypotheses.drain(..) {
            match hypothesis.accept(model, view, &received, oldest_bookmark) {
                Ok(()) => surviving.push(hypothesis),
                Err(objection) => last_objection = objection,
            }
        }
        if surviving.is_empty() {
            return Err(last_objection);
        }
        *hypotheses = surviving;

        // An initial event has the revision of its object, from which a client cannot resume.
        if !may_be_initial_event {
            self.resume = Some(revision);
        }
        if is_bookmark {
            Ok(Observed::Bookmark)
        } else {
            Ok(Observed::Change)
        }
    }

    /// A bookmark may be older neither than the watch has asked for, nor than what it has received.
    fn oldest_allowed_bookmark(&self) -> Revision {
        let received_up_to = self.resume.unwrap_or_default();
        match self.start {
            Start::State { not_older_than, .. } => not_older_than.max(received_up_to),
            Start::After(_) => received_up_to,
        }
    }

    /// Returns the view and the present hypotheses. On the first call, it makes one for each revision at
    /// which the watch may have begun.
    fn hypotheses(&mut self, model: &Model) -> (&View, &mut Vec<Hypothesis>) {
        let view = &self.view;
        let start = self.start;
        let hypotheses = self
            .hypotheses
            .get_or_insert_with(|| Hypothesis::all_for(start, model, view));
        (view, hypotheses)
    }
}

impl Hypothesis {
    /// Makes a hypothesis for each revision at which a watch with this start may have begun.
    fn all_for(start: Start, model: &Model, view: &View) -> Vec<Self> {
        match start {
            Start::After(revision) => vec![Self {
                remaining: BTreeMap::new(),
                awaits_bookmark: false,
                next: model.count_at(revision),
                position: revision,
            }],
            Start::State {
                not_older_than,
                not_newer_than,
                bookmark,
            } => {
                let change_counts = model.count_at(not_older_than)..=model.count_at(not_newer_than);
                change_counts
                    .map(|count| Self::starting_with_state(count, bookmark, model, view))
                    .collect()
            },
        }
    }

    /// Assumes that the initial events show the objects as they were after `change_count` changes.
    fn starting_with_state(
        change_count: usize,
        awaits_bookmark: bool,
        model: &Model,
        view: &View,
    ) -> Self {
        let remaining = model
            .state(change_count)
            .iter()
            .filter(|(key, object)| view.selects(key, object))
            .map(|(key, object)| (key.clone(), Arc::clone(object)))
            .collect();
        Self {
            remaining,
            awaits_bookmark,
            next: change_count,
            position: model.revision_after(change_count),
        }
    }

    /// Whether an initial event, or the bookmark after them, is still missing.
    fn is_in_initial_events(&self) -> bool {
        !self.remaining.is_empty() || self.awaits_bookmark
    }

    /// Moves on past an event, or says why that event contradicts this hypothesis.
    fn accept(
        &mut self,
        model: &Model,
        view: &View,
        event: &Event<'_>,
        oldest_bookmark: Revision,
    ) -> Result<(), Fault> {
        let Event {
            kind,
            revision,
            object,
        } = *event;
        if kind == "BOOKMARK" {
            if revision < oldest_bookmark {
                return Err(Fault(format!("the bookmark at {revision} is too old")));
            }
            let is_initial_events_end =
                object["metadata"]["annotations"]["k8s.io/initial-events-end"] == "true";
            self.accept_bookmark(model, view, revision, is_initial_events_end)
        } else if self.is_in_initial_events() {
            self.accept_initial_event(kind, object)
        } else {
            self.accept_change(model, view, kind, revision, object)
        }
    }

    /// Checks an initial event, and crosses its object off.
    fn accept_initial_event(&mut self, kind: &str, object: &Value) -> Result<(), Fault> {
        let key = Key::of(object).ok_or_else(|| Fault(format!("no name in {object}")))?;
        if kind != "ADDED" {
            return Err(Fault(format!("{kind} {key} among the initial events")));
        }
        match self.remaining.remove(&key) {
            Some(expected) if *expected == *object => Ok(()),
            Some(expected) => Err(Fault(format!(
                "the initial event has {object}, expected {expected}"
            ))),
            None => Err(Fault(format!("unexpected initial event of {key}"))),
        }
    }

    /// Checks that an event is the next change that this watch should get, and moves on.
    fn accept_change(
        &mut self,
        model: &Model,
        view: &View,
        kind: &str,
        revision: Revision,
        object: &Value,
    ) -> Result<(), Fault> {
        if revision <= self.position {
            return Err(Fault(format!(
                "{kind} at {revision} after events up to {}",
                self.position
            )));
        }
        let Some((index, expected)) = self.next_expected_change(model, view) else {
            return Err(Fault(format!("{kind} at {revision} did not happen")));
        };
        if revision != expected.revision {
            return Err(Fault(format!(
                "{kind} at {revision}, expected {} at {}",
                expected.kind, expected.revision
            )));
        }
        if kind != expected.kind {
            return Err(Fault(format!(
                "{kind} at {revision}, expected {}",
                expected.kind
            )));
        }
        if *object != expected.object {
            return Err(Fault(format!(
                "{kind} at {revision} has {object}, expected {}",
                expected.object
            )));
        }
        self.next = index + 1;
        self.position = revision;
        Ok(())
    }

    /// Checks that a bookmark neither goes back nor skips an event, and moves on to its revision.
    fn accept_bookmark(
        &mut self,
        model: &Model,
        view: &View,
        revision: Revision,
        is_initial_events_end: bool,
    ) -> Result<(), Fault> {
        if is_initial_events_end != self.awaits_bookmark {
            return Err(Fault(format!(
                "the bookmark at {revision} is {}annotated as the end of the initial events",
                if is_initial_events_end { "" } else { "not " }
            )));
        }
        if let Some(key) = self.remaining.keys().next() {
            return Err(Fault(format!("the bookmark at {revision} skips {key}")));
        }
        if revision < self.position {
            return Err(Fault(format!(
                "the bookmark at {revision} is older than {}",
                self.position
            )));
        }
        if let Some((_, skipped)) = self.next_expected_change(model, view)
            && skipped.revision <= revision
        {
            return Err(Fault(format!(
                "the bookmark at {revision} skips {} at {}",
                skipped.kind, skipped.revision
            )));
        }
        self.awaits_bookmark = false;
        self.position = revision;
        self.next = self.next.max(model.count_at(revision));
        Ok(())
    }

    /// The next change that the watch must receive, with its index in the model.
    fn next_expected_change(
        &self,
        model: &Model,
        view: &View,
    ) -> Option<(usize, crate::model::Shown)> {
        model
            .changes()
            .iter()
            .enumerate()
            .skip(self.next)
            .find_map(|(index, change)| Some((index, change.shown(view)?)))
    }
}

#[cfg(test)]
mod tests;
