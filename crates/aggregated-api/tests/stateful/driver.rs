//! Drives a model-based test. It carries out random steps one after the other, and compares every
//! response with the *model*, the test's own record of every change in the store.
//!
//! Between two steps, no write is under way and the model is complete. So lists and watches can
//! rely on `model.latest()` being the last change of any object.
//!
//! This file has the state of a run, and draws the steps. The child modules carry them out:
//!
//! | module | job |
//! |---|---|
//! | `writing` | creates, changes and deletes objects |
//! | `journal` | brings the model up to date after writes |
//! | `lists`, `watches` | read objects, and compare them with the model |
//! | `disruptions` | restarts servers, advances their clock, and compacts the store |

mod disruptions;
mod journal;
mod lists;
mod watches;
mod writing;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use self::journal::Journal;
use self::lists::Paging;
use self::watches::{ReadLimit, Watcher};
use self::writing::Kill;
use crate::client::Client;
use crate::model::{Key, Label, Model, Revision, View, version};
use crate::replicas::Replicas;
use crate::writes::{NAMES, NAMESPACES, collection, color};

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

/// The state of one run. All random draws come from `rng`, so a change of their order changes what a seed tests.
pub(crate) struct Driver {
    rng: StdRng,
    /// The rest of the present 50 steps. They are taken from the end.
    next_steps: Vec<Step>,
    replicas: Replicas,
    model: Model,
    /// The number of the last write. Each write puts its number into an annotation.
    last_write: u64,
    journal: Journal,
    watchers: Vec<Watcher>,
    /// The lists that still have pages to be read.
    lists: Vec<Paging>,
    /// The revision up to which the store is compacted.
    compacted: Revision,
    /// How often each thing has happened, by its name, such as `restarts`.
    counts: BTreeMap<&'static str, usize>,
}

impl Driver {
    pub(crate) async fn new(seed: u64, replicas: Replicas) -> Self {
        let first = replicas.client(0);
        let (_, list) = first.call("GET", &collection(None), None).await.unwrap();
        let begin = version(&list).unwrap();
        assert!(begin > 0, "revision 0 means any revision");
        let mut driver = Self {
            rng: StdRng::seed_from_u64(seed),
            next_steps: Vec::new(),
            replicas,
            model: Model::new(begin),
            last_write: 0,
            journal: Journal::starting_after(begin),
            watchers: Vec::new(),
            lists: Vec::new(),
            compacted: 0,
            counts: BTreeMap::new(),
        };
        driver.create_sentinel(&first).await;
        driver
    }

    /// Counts that something has happened, so that a run can check what it has covered.
    fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    /// How often each name was given to [`Self::count`].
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
            self.read_events(index, ReadLimit::All).await;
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
}
