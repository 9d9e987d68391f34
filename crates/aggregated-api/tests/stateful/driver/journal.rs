//! Builds the *model*, the test's own record of every change in the store, from the *journal*, a
//! watch of all objects. Each event of the journal must be explained by a write of the test.
//!
//! A write without a response may or may not cause an event, so the driver cannot know how many
//! events to wait for. After its writes, a step therefore changes one more object, the *sentinel*.
//! When the journal shows that change, the model is complete.

use serde_json::{Value, json};

use super::Driver;
use crate::checker::{Checker, Start};
use crate::client::{Client, Stream};
use crate::model::{Key, Revision, View, version};
use crate::writes::{Effects, collection};

/// The watch of all objects.
pub(super) struct Journal {
    checker: Checker,
    /// `None` while it is not connected. The next update of the model connects it.
    pub(super) stream: Option<Stream>,
    /// Whether the server may end the present stream.
    pub(super) may_end: bool,
}

impl Journal {
    pub(super) fn starting_after(revision: Revision) -> Self {
        Self {
            checker: Checker::new(View::default(), Start::After(revision)),
            stream: None,
            may_end: false,
        }
    }
}

impl Driver {
    /// Creates the sentinel, which is the first change in the model.
    pub(super) async fn create_sentinel(&mut self, client: &Client) {
        let sentinel = json!({"metadata": {"name": "sentinel"}, "spec": {}});
        let path = collection(Some("ns"));
        let (status, created) = client.call("POST", &path, Some(sentinel)).await.unwrap();
        assert_eq!(status, 201);
        self.update_model(Effects::default(), version(&created).unwrap(), &created)
            .await;
    }

    /// Changes the sentinel, and brings the model up to that change. `effects` are the changes that
    /// the step's writes must have caused.
    pub(super) async fn write_sentinel_and_update_model(&mut self, effects: Effects) {
        self.last_write += 1;
        let path = format!("{}/sentinel", collection(Some("ns")));
        let annotations = json!({"write": self.last_write.to_string()});
        let patch = json!({"metadata": {"annotations": annotations}});
        let client = self.any_client();
        let (status, object) = client.call("PATCH", &path, Some(patch)).await.unwrap();
        assert_eq!(status, 200, "{object}");
        let revision = version(&object).unwrap();
        self.update_model(effects, revision, &object).await;
    }

    /// Reads the journal into the model, up to `last`, the revision of `sentinel`. Every other
    /// event must be one of `effects`, and none of those may be missing.
    async fn update_model(&mut self, mut effects: Effects, last: Revision, sentinel: &Value) {
        while self.model.latest() < last {
            if self.journal.stream.is_none() {
                self.connect_journal().await;
            }
            let stream = self.journal.stream.as_mut().expect("just connected");
            let Some(event) = stream.next().await else {
                assert!(self.journal.may_end, "the journal's stream has ended");
                self.journal.stream = None;
                continue;
            };
            let explained = if version(&event["object"]) == Some(last) {
                assert_eq!(event["object"], *sentinel);
                let key = Key::of(sentinel).expect("a name");
                self.model.record(last, key, Some(sentinel.clone()))
            } else {
                effects.explain(&mut self.model, &event)
            };
            if let Err(why) = explained {
                panic!("{event}: {why}");
            }
            // The checker compares the event with the model, so the change has to be recorded first.
            if let Err(fault) = self.journal.checker.observe(&self.model, &event) {
                panic!("{event}: {fault}");
            }
            self.count(match event["type"].as_str() {
                Some("ADDED") => "created",
                Some("DELETED") => "deleted",
                _ => "modified",
            });
        }
        if let Err(why) = effects.all_seen() {
            panic!("{why}");
        }
    }

    async fn connect_journal(&mut self) {
        let after = self.journal.checker.resume().expect("a revision");
        let path = format!("{}?watch=1&resourceVersion={after}", collection(None));
        let client = self.any_client();
        self.journal.stream = Some(client.watch(&path).await.unwrap());
        self.journal.may_end = false;
        self.journal.checker.resumed();
    }
}
