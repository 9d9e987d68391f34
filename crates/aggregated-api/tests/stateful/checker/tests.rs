//! Tests the checker that compares the events of a watch with the *model*, the record of every
//! change in the store. It must accept correct streams of events. Most tests spoil such a stream in
//! each possible place, and the checker must then reject it.

use serde_json::{Value, json};

use super::{Checker, Observed, Start};
use crate::model::{Key, Label, Model, View};

fn object(name: &str, color: &str, revision: u64) -> Value {
    json!({"metadata": {
        "namespace": "ns", "name": name, "labels": {"color": color},
        "resourceVersion": revision.to_string(),
    }})
}

/// Five changes of two objects, with gaps in the revisions.
fn model() -> Model {
    let mut model = Model::new(5);
    let mut put = |revision, name, color| {
        let after = Some(object(name, color, revision));
        model.record(revision, Key::new("ns", name), after).unwrap();
    };
    put(10, "a", "red");
    put(12, "b", "green");
    put(20, "a", "green");
    put(21, "b", "red");
    model.record(30, Key::new("ns", "b"), None).unwrap();
    model
}

fn event(kind: &str, name: &str, color: &str, revision: u64) -> Value {
    json!({"type": kind, "object": object(name, color, revision)})
}

fn bookmark(revision: u64) -> Value {
    json!({"type": "BOOKMARK", "object": {"metadata": {"resourceVersion": revision.to_string()}}})
}

fn initial_events_end(revision: u64) -> Value {
    let mut event = bookmark(revision);
    event["object"]["metadata"]["annotations"] = json!({"k8s.io/initial-events-end": "true"});
    event
}

/// The events of a watch without a selector, from the beginning.
fn everything() -> Vec<Value> {
    vec![
        event("ADDED", "a", "red", 10),
        event("ADDED", "b", "green", 12),
        bookmark(15),
        event("MODIFIED", "a", "green", 20),
        event("MODIFIED", "b", "red", 21),
        event("DELETED", "b", "red", 30),
        bookmark(40),
    ]
}

fn red() -> View {
    View {
        label: Some(Label::Is("color", "red")),
        ..View::default()
    }
}

/// The events of a watch of red objects. One that turns green leaves the selection, so its last red
/// state is sent as deleted.
fn only_red() -> Vec<Value> {
    vec![
        event("ADDED", "a", "red", 10),
        event("DELETED", "a", "red", 20),
        event("ADDED", "b", "red", 21),
        event("DELETED", "b", "red", 30),
    ]
}

/// A watch that begins with the objects at some revision from 12 to 30, followed by a bookmark.
const FROM_STATE: Start = Start::State {
    not_older_than: 12,
    not_newer_than: 30,
    bookmark: true,
};
const FROM_STATE_WITHOUT_BOOKMARK: Start = Start::State {
    not_older_than: 12,
    not_newer_than: 30,
    bookmark: false,
};

/// The objects at revision 20, and the changes after it.
fn from_state() -> Vec<Value> {
    vec![
        event("ADDED", "b", "green", 12),
        event("ADDED", "a", "green", 20),
        initial_events_end(20),
        event("MODIFIED", "b", "red", 21),
        event("DELETED", "b", "red", 30),
    ]
}

/// Whether the checker accepts a complete stream.
fn accepts(view: View, start: Start, events: &[Value]) -> bool {
    let model = model();
    let mut checker = Checker::new(view, start);
    let good = events
        .iter()
        .all(|event| checker.observe(&model, event).is_ok());
    good && !checker.expects_event(&model)
}

/// Each correct stream, with the selection and the start of its watch.
fn streams() -> Vec<(View, Start, Vec<Value>)> {
    let mut without_bookmark = from_state();
    // The bookmark follows the two initial events.
    without_bookmark.remove(2);
    vec![
        (View::default(), Start::After(5), everything()),
        (red(), Start::After(5), only_red()),
        (View::default(), FROM_STATE, from_state()),
        (
            View::default(),
            FROM_STATE_WITHOUT_BOOKMARK,
            without_bookmark,
        ),
    ]
}

#[test]
fn correct_streams_are_accepted() {
    for (view, start, events) in streams() {
        assert!(accepts(view, start, &events), "{events:?}");
    }
}

#[test]
fn a_missing_event_is_noticed() {
    for (view, start, events) in streams() {
        for index in 0..events.len() {
            let mut mutated = events.clone();
            // Bookmarks between changes are optional.
            if mutated.remove(index)["type"] == "BOOKMARK" && matches!(start, Start::After(_)) {
                continue;
            }
            assert!(!accepts(view.clone(), start, &mutated), "{mutated:?}");
        }
    }
}

#[test]
fn a_repeated_event_is_noticed() {
    for (view, start, events) in streams() {
        for index in 0..events.len() {
            if events[index]["type"] == "BOOKMARK" && events[index] != initial_events_end(20) {
                continue;
            }
            let mut mutated = events.clone();
            mutated.insert(index + 1, events[index].clone());
            assert!(!accepts(view.clone(), start, &mutated), "{mutated:?}");
            mutated.remove(index + 1);
            mutated.push(events[index].clone());
            assert!(!accepts(view.clone(), start, &mutated), "{mutated:?}");
        }
    }
}

#[test]
fn two_events_in_the_wrong_order_are_noticed() {
    for (view, start, events) in streams() {
        let first_ordered = match start {
            Start::After(_) => 0,
            // The initial events have no order.
            Start::State { .. } => 2,
        };
        for index in first_ordered..events.len() - 1 {
            let mut mutated = events.clone();
            mutated.swap(index, index + 1);
            assert!(!accepts(view.clone(), start, &mutated), "{mutated:?}");
        }
    }
}

#[test]
fn a_wrong_type_is_noticed() {
    for (view, start, events) in streams() {
        for index in 0..events.len() {
            for kind in ["ADDED", "MODIFIED", "DELETED", "OTHER"] {
                let mut mutated = events.clone();
                if mutated[index]["type"] == kind || mutated[index]["type"] == "BOOKMARK" {
                    continue;
                }
                mutated[index]["type"] = json!(kind);
                assert!(!accepts(view.clone(), start, &mutated), "{mutated:?}");
            }
        }
    }
}

#[test]
fn a_wrong_object_is_noticed() {
    for (view, start, events) in streams() {
        for index in 0..events.len() {
            if events[index]["type"] == "BOOKMARK" {
                continue;
            }
            for (pointer, value) in [
                ("/object/metadata/labels/color", json!("blue")),
                ("/object/metadata/name", json!("c")),
                ("/object/metadata/resourceVersion", json!("13")),
                ("/object/metadata/resourceVersion", json!("x")),
            ] {
                let mut mutated = events.clone();
                *mutated[index].pointer_mut(pointer).unwrap() = value;
                assert!(!accepts(view.clone(), start, &mutated), "{mutated:?}");
            }
        }
    }
}

#[test]
fn an_event_that_did_not_happen_is_noticed() {
    for (view, start, events) in streams() {
        for index in 0..=events.len() {
            for extra in [
                event("MODIFIED", "a", "blue", 50),
                event("ADDED", "a", "red", 11),
            ] {
                let mut mutated = events.clone();
                mutated.insert(index, extra);
                assert!(!accepts(view.clone(), start, &mutated), "{mutated:?}");
            }
        }
    }
}

#[test]
fn bookmarks_that_skip_or_go_back_are_noticed() {
    // Each pair is an index in `everything()` and the revision of a bookmark that is inserted
    // there. That revision either covers the next change, or is older than the previous event.
    for (position, revision) in [(0, 10), (1, 12), (1, 9), (4, 21), (4, 19), (6, 29), (7, 39)] {
        let mut mutated = everything();
        mutated.insert(position, bookmark(revision));
        assert!(
            !accepts(View::default(), Start::After(5), &mutated),
            "{mutated:?}"
        );
    }
    let mut annotated = everything();
    annotated[2] = initial_events_end(15);
    assert!(!accepts(View::default(), Start::After(5), &annotated));
}

#[test]
fn the_bookmark_after_the_initial_events_has_their_revision() {
    // The initial events show the state at revision 20, and the next change is at 21.
    for (revision, is_accepted) in [
        (11, false),
        (12, false),
        (19, false),
        (20, true),
        (21, false),
    ] {
        let mut events = from_state();
        events[2] = initial_events_end(revision);
        assert_eq!(
            accepts(View::default(), FROM_STATE, &events),
            is_accepted,
            "{revision}"
        );
    }
    let mut plain = from_state();
    plain[2] = bookmark(20);
    assert!(
        !accepts(View::default(), FROM_STATE, &plain),
        "not annotated"
    );
}

#[test]
fn initial_events_that_are_too_old_are_noticed() {
    let from_21_on = Start::State {
        not_older_than: 21,
        not_newer_than: 30,
        bookmark: true,
    };
    assert!(!accepts(View::default(), from_21_on, &from_state()));
}

#[test]
fn initial_events_that_are_too_new_are_noticed() {
    let up_to_12 = Start::State {
        not_older_than: 5,
        not_newer_than: 12,
        bookmark: true,
    };
    assert!(!accepts(View::default(), up_to_12, &from_state()));
}

#[test]
fn a_client_resumes_only_from_a_revision_that_it_has_received() {
    let model = model();
    let mut checker = Checker::new(View::default(), FROM_STATE);
    let mut resumes = vec![checker.resume()];
    for event in from_state() {
        checker.observe(&model, &event).unwrap();
        resumes.push(checker.resume());
    }
    assert_eq!(
        resumes,
        [None, None, None, Some(20), Some(21), Some(30)],
        "not before the initial events are complete"
    );
    let mut resumed = Checker::new(View::default(), Start::After(20));
    resumed.observe(&model, &from_state()[3]).unwrap();
    resumed.resumed();
    assert!(resumed.expects_event(&model), "the deletion is missing");
    assert!(resumed.observe(&model, &from_state()[3]).is_err(), "twice");
}

#[test]
fn errors_are_returned() {
    let model = model();
    let mut checker = Checker::new(View::default(), Start::After(5));
    let error = json!({"type": "ERROR", "object": {"kind": "Status", "code": 410}});
    assert_eq!(checker.observe(&model, &error), Ok(Observed::Error(410)));
}
