//! Drives a model-based test. It carries out random steps one after the other, and compares every
//! response with the *model*, the test's own record of every change in the store.
//!
//! The model is built from the *journal*, a watch of all objects, and each of its events must be
//! explained by a write of the test. After its writes, a step changes one more object, the
//! *sentinel*. When the journal shows that change, the model is complete.

mod lists;
mod watches;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use self::lists::Paging;
use self::watches::Watcher;
use crate::checker::{Checker, Observed, Start};
use crate::client::Client;
use crate::model::{Key, Label, Model, Revision, View, version};
use crate::replicas::Replicas;
use crate::writes::{COLORS, Effects, NAMES, NAMESPACES, Op, collection, color};

/// A step of the clock that is longer than the interval between bookmarks.
const BETWEEN_BOOKMARKS: Duration = Duration::from_secs(61);
/// A step of the clock that is longer than the default timeout of a watch.
const WATCH_TIMEOUT: Duration = Duration::from_hours(2);

#[derive(Clone, Copy)]
enum Step {
    Write,
    ConcurrentWrites,
    DeleteCollection,
    OpenWatch,
    ReadWatch,
    DropWatch,
    List,
    Page,
    Restart,
    KillDuringWrite,
    AdvanceClock(Duration),
    Compact,
}

/// What is killed during a step's writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kill {
    Nothing,
    /// The replica with this index. It is started again after the writes.
    Replica(usize),
}

/// How often each step occurs in 50 steps.
const STEP_COUNTS: [(Step, usize); 13] = [
    (Step::Write, 12),
    (Step::ConcurrentWrites, 4),
    (Step::DeleteCollection, 1),
    (Step::OpenWatch, 6),
    (Step::ReadWatch, 9),
    (Step::DropWatch, 2),
    (Step::List, 5),
    (Step::Page, 6),
    (Step::Restart, 1),
    (Step::KillDuringWrite, 1),
    (Step::AdvanceClock(BETWEEN_BOOKMARKS), 1),
    (Step::AdvanceClock(WATCH_TIMEOUT), 1),
    (Step::Compact, 1),
];

pub(crate) struct Driver {
    rng: StdRng,
    /// The rest of the present 50 steps. They are taken from the end.
    next_steps: Vec<Step>,
    replicas: Replicas,
    model: Model,
    /// The number of the last write. Each write puts its number into an annotation.
    last_write: u64,
    /// Watches all objects. The model is built from its events.
    journal: Watcher,
    watchers: Vec<Watcher>,
    /// The lists that still have pages to be read.
    lists: Vec<Paging>,
    /// The revision up to which the store is compacted.
    compacted: Revision,
    counts: BTreeMap<&'static str, usize>,
}

impl Driver {
    pub(crate) async fn new(seed: u64, replicas: Replicas) -> Self {
        let first = replicas.client(0);
        let (_, list) = first.call("GET", &collection(None), None).await.unwrap();
        let begin = version(&list).unwrap();
        assert!(begin > 0, "revision 0 means any revision");
        let everything = View::default();
        let journal = Watcher {
            checker: Checker::new(everything.clone(), Start::After(begin)),
            view: everything,
            query: String::new(),
            stream: None,
            bookmarks: false,
            opened: Duration::ZERO,
            may_end: false,
        };
        let mut driver = Self {
            rng: StdRng::seed_from_u64(seed),
            next_steps: Vec::new(),
            replicas,
            model: Model::new(begin),
            last_write: 0,
            journal,
            watchers: Vec::new(),
            lists: Vec::new(),
            compacted: 0,
            counts: BTreeMap::new(),
        };
        let sentinel = json!({"metadata": {"name": "sentinel"}, "spec": {}});
        let path = collection(Some("ns"));
        let (status, created) = first.call("POST", &path, Some(sentinel)).await.unwrap();
        assert_eq!(status, 201);
        driver
            .update_model(Effects::default(), version(&created).unwrap(), &created)
            .await;
        driver
    }

    /// Counts that something has happened, so that a run can check what it has covered.
    fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    /// How often each kind of event occurred.
    pub(crate) fn counts(&self) -> &BTreeMap<&'static str, usize> {
        &self.counts
    }

    fn any_client(&mut self) -> Client {
        let replica = self.rng.random_range(0..self.replicas.count());
        self.replicas.client(replica)
    }

    /// Executes a random step. Every 50 steps contain each step as often as [`STEP_COUNTS`] says.
    pub(crate) async fn step(&mut self) {
        if self.next_steps.is_empty() {
            for (step, times) in STEP_COUNTS {
                self.next_steps.extend(std::iter::repeat_n(step, times));
            }
            self.next_steps.shuffle(&mut self.rng);
        }
        match self.next_steps.pop().expect("just filled") {
            Step::Write => self.write(1, Kill::Nothing).await,
            Step::ConcurrentWrites => {
                let writes = self.rng.random_range(2..8);
                self.write(writes, Kill::Nothing).await;
            },
            Step::DeleteCollection => self.delete_collection().await,
            Step::OpenWatch => self.open_watch().await,
            Step::ReadWatch => self.read_watch().await,
            Step::DropWatch => self.drop_watch(),
            Step::List => self.list().await,
            Step::Page => self.page().await,
            Step::Restart => self.restart().await,
            Step::KillDuringWrite => self.kill_during_write().await,
            Step::AdvanceClock(by) => self.advance_clock(by).await,
            Step::Compact => self.compact().await,
        }
    }

    /// Compares all objects with the model, and reads all watches and lists to the end.
    pub(crate) async fn finish(&mut self) {
        for namespace in NAMESPACES {
            for name in NAMES {
                let path = format!("{}/{name}", collection(Some(namespace)));
                let client = self.any_client();
                let (_, object) = client.call("GET", &path, None).await.unwrap();
                let exists = self.model.now().contains_key(&Key::new(namespace, name));
                let expected_reason = if exists { "" } else { "NotFound" };
                assert_eq!(
                    object["reason"].as_str().unwrap_or_default(),
                    expected_reason
                );
            }
        }
        // A wrong extra event of a watch is noticed only if another event follows.
        for _ in 0..20 {
            self.write(4, Kill::Nothing).await;
        }
        while !self.lists.is_empty() {
            self.page().await;
        }
        for index in 0..self.watchers.len() {
            self.read_events(index, usize::MAX).await;
        }
    }

    /// Draws the namespace and the selectors of a list or a watch.
    fn random_view(&mut self) -> View {
        let has_namespace = self.rng.random_bool(0.6);
        let namespace = if has_namespace {
            Some(NAMESPACES[self.rng.random_range(0..NAMESPACES.len())])
        } else {
            None
        };
        let mut view = View {
            namespace,
            ..View::default()
        };
        // Of ten views, two select by name, four by label, and the rest have no selector.
        match self.rng.random_range(0..10) {
            0..2 => view.name = Some(NAMES[self.rng.random_range(0..NAMES.len())]),
            2..6 => {
                let color = color(&mut self.rng);
                view.label = Some(match (color, self.rng.random_bool(0.7)) {
                    (None, _) => Label::Absent("color"),
                    (Some(color), true) => Label::Is("color", color),
                    (Some(color), false) => Label::IsNot("color", color),
                });
            },
            _ => {},
        }
        view
    }

    /// Draws a revision that is not compacted.
    fn random_revision(&mut self) -> Revision {
        let oldest = self.compacted.max(self.model.revision_after(0));
        self.rng.random_range(oldest..=self.model.latest())
    }

    /// Sends `count` concurrent writes, and brings the model up to date.
    async fn write(&mut self, count: usize, kill: Kill) {
        let mut ops = Vec::new();
        for _ in 0..count {
            self.last_write += 1;
            let op = Op::random(&mut self.rng, &self.model, self.last_write);
            ops.push((self.any_client(), op));
        }
        let writing = ops.iter().map(|(client, op)| async move {
            let (method, path, body) = op.request();
            client.call(method, &path, body).await
        });
        let delay = Duration::from_micros(self.rng.random_range(0..4000));
        let killing = async {
            if let Kill::Replica(replica) = kill {
                tokio::time::sleep(delay).await;
                self.replicas.kill(replica);
            }
        };
        let (responses, ()) = tokio::join!(join_all(writing), killing);
        if let Kill::Replica(replica) = kill {
            self.replicas.start(replica).await;
            self.allow_ended_watches();
        }
        let mut effects = Effects::default();
        for ((_, op), response) in ops.into_iter().zip(responses) {
            let Ok((status, response)) = response else {
                self.count("lost responses");
                effects.add_lost(op);
                continue;
            };
            // The status can only be predicted for a single write without a kill.
            if count == 1 && kill == Kill::Nothing {
                let expected = op.status(self.model.now());
                assert_eq!(status, expected, "{op:?}: {response}");
            }
            effects.add_response(&op, &self.model, status, &response);
        }
        self.write_sentinel_and_update_model(effects).await;
    }

    async fn delete_collection(&mut self) {
        let namespace = NAMESPACES[self.rng.random_range(0..NAMESPACES.len())];
        let view = View {
            namespace: Some(namespace),
            name: None,
            label: Some(Label::Is(
                "color",
                COLORS[self.rng.random_range(0..COLORS.len())],
            )),
        };
        let path = format!("{}?{}", collection(view.namespace), view.query());
        let client = self.any_client();
        let (status, response) = client.call("DELETE", &path, None).await.unwrap();
        assert_eq!(status, 200, "{response}");
        let expected = self.model.list(&view, self.model.latest());
        assert_eq!(response["items"], json!(expected));
        let mut effects = Effects::default();
        effects.collection_deleted(&self.model, &response);
        self.count("collections deleted");
        self.write_sentinel_and_update_model(effects).await;
    }

    /// Changes the sentinel, and brings the model up to that change. `effects` are the changes that
    /// the step's writes must have caused.
    async fn write_sentinel_and_update_model(&mut self, effects: Effects) {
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

    /// From now on, a watch that ends is not a failure.
    fn allow_ended_watches(&mut self) {
        self.journal.may_end = true;
        for watcher in &mut self.watchers {
            watcher.may_end = true;
        }
    }

    async fn restart(&mut self) {
        let replica = self.rng.random_range(0..self.replicas.count());
        self.replicas.kill(replica);
        self.replicas.start(replica).await;
        self.allow_ended_watches();
        for watcher in &mut self.watchers {
            if self.rng.random_bool(0.5) {
                watcher.stream = None;
            }
        }
        self.journal.stream = None;
        self.count("restarts");
    }

    async fn kill_during_write(&mut self) {
        let replica = self.rng.random_range(0..self.replicas.count());
        let writes = self.rng.random_range(1..8);
        self.write(writes, Kill::Replica(replica)).await;
        self.count("kills during a write");
    }

    /// Advances the servers' clock, if it is a stepped one. Each watch that has timed out is read
    /// to its end.
    async fn advance_clock(&mut self, by: Duration) {
        let has_advanced = self.replicas.advance(by);
        if !has_advanced {
            return;
        }
        // Watches can also time out after several short steps.
        self.allow_ended_watches();
        for index in 0..self.watchers.len() {
            self.read_events(index, usize::MAX).await;
            let has_timed_out =
                self.watchers[index].opened + WATCH_TIMEOUT <= self.replicas.elapsed();
            if has_timed_out {
                self.read_until_stream_ends(index).await;
            }
        }
    }

    /// Checks the remaining events of the watcher at `index`, if it has a stream, until the server ends that stream.
    async fn read_until_stream_ends(&mut self, index: usize) {
        let Some(mut stream) = self.watchers[index].stream.take() else {
            return;
        };
        // The watcher leaves the list meanwhile, because `check_expiry` borrows the whole driver.
        let mut watcher = self.watchers.remove(index);
        while let Some(event) = stream.next().await {
            match watcher.checker.observe(&self.model, &event) {
                Ok(Observed::Change | Observed::Bookmark) => {},
                Ok(Observed::Error(410)) => self.check_expiry(&watcher, &event),
                other => panic!("{}: {event}: {other:?}", watcher.query),
            }
        }
        self.watchers.insert(index, watcher);
        self.count("streams ended");
    }

    async fn compact(&mut self) {
        // Stay below the latest revision, so that the journal's watch does not expire.
        let highest = self.model.latest().saturating_sub(1);
        let revision = self.random_revision().min(highest);
        if revision <= self.compacted {
            return;
        }
        let has_compacted = self.replicas.compact(revision).await;
        if has_compacted {
            self.compacted = revision;
            self.count("compactions");
        }
    }
}
