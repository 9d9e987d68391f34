//! The steps of the model-based test that open, read, drop and resume watches. Each watch has a
//! [`Checker`], which compares its events with the *model*, the test's record of every change in
//! the store.

use std::time::Duration;

use rand::RngExt;
use serde_json::Value;

use super::Driver;
use crate::checker::{Checker, Observed, Start};
use crate::client::Stream;
use crate::model::View;
use crate::writes::collection;

const MAX_WATCHERS: usize = 12;

/// How many of its pending events a watcher reads.
#[derive(Clone, Copy)]
pub(super) enum ReadLimit {
    All,
    AtMost(usize),
}

impl ReadLimit {
    fn allows_more_than(self, events_read: usize) -> bool {
        match self {
            Self::All => true,
            Self::AtMost(limit) => events_read < limit,
        }
    }
}

/// A client that watches, and resumes when its stream ends.
pub(super) struct Watcher {
    pub(super) view: View,
    pub(super) checker: Checker,
    /// The query parameters that say where its present stream starts. Error messages show them.
    pub(super) query: String,
    /// `None` while it is not connected.
    pub(super) stream: Option<Stream>,
    /// Whether it asks for bookmarks.
    pub(super) bookmarks: bool,
    /// When its present stream was opened, by the servers' clock.
    pub(super) opened: Duration,
    /// Whether the server may end its present stream, because of a restart or a step of the clock since it was opened.
    pub(super) may_end: bool,
}

impl Driver {
    /// Opens a watch with a random selection and a random start. If there are too many, one is read
    /// to its end and removed first.
    pub(super) async fn open_watch(&mut self) {
        if self.watchers.len() == MAX_WATCHERS {
            let index = self.rng.random_range(0..MAX_WATCHERS);
            self.read_events(index, ReadLimit::All).await;
            self.watchers.swap_remove(index);
        }
        let view = self.random_view();
        let latest = self.model.latest();
        let bookmarks = self.rng.random_bool(0.5);
        let earlier = self.random_revision();
        let initial_events = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan";
        // Describes a watch that begins with the existing objects, at this revision or a later one.
        let state_since = |not_older_than| Start::State {
            not_older_than,
            not_newer_than: latest,
            bookmark: bookmarks,
        };
        // Draw one of the ways to start a watch, with the first events that it must get.
        let (query, start) = match self.rng.random_range(0..8) {
            0 => ("resourceVersion=0".to_owned(), state_since(0)),
            1 => (String::new(), state_since(latest)),
            2 => (initial_events.to_owned(), state_since(latest)),
            3 => (
                format!("{initial_events}&resourceVersion={earlier}"),
                state_since(earlier),
            ),
            4 => (format!("resourceVersion={latest}"), Start::After(latest)),
            _ => (format!("resourceVersion={earlier}"), Start::After(earlier)),
        };
        self.count(match start {
            Start::After(_) => "watches from a revision",
            Start::State { bookmark: true, .. } => "watches with initial events and a bookmark",
            Start::State {
                bookmark: false, ..
            } => "watches with initial events",
        });
        let stream = self.connect(&view, &query, bookmarks).await;
        self.watchers.push(Watcher {
            checker: Checker::new(view.clone(), start),
            view,
            query,
            stream: Some(stream),
            bookmarks,
            opened: self.replicas.elapsed(),
            may_end: false,
        });
    }

    async fn connect(&mut self, view: &View, query: &str, bookmarks: bool) -> Stream {
        let all = collection(view.namespace);
        let selectors = view.query();
        let path = format!("{all}?watch=1&allowWatchBookmarks={bookmarks}&{query}&{selectors}");
        self.any_client().watch(&path).await.unwrap()
    }

    /// Lets a random watcher read a few of its pending events, or all of them.
    pub(super) async fn read_watch(&mut self) {
        if !self.watchers.is_empty() {
            let index = self.rng.random_range(0..self.watchers.len());
            let limit = if self.rng.random_bool(0.4) {
                ReadLimit::AtMost(self.rng.random_range(1..4))
            } else {
                ReadLimit::All
            };
            self.read_events(index, limit).await;
        }
    }

    /// Reads the events that the watcher at `index` should get, up to `limit`. It reconnects whenever it has no stream.
    pub(super) async fn read_events(&mut self, index: usize, limit: ReadLimit) {
        // The watcher leaves the list meanwhile, because the calls below borrow the whole driver.
        let mut watcher = self.watchers.remove(index);
        let mut read = 0;
        while limit.allows_more_than(read) && watcher.checker.expects_event(&self.model) {
            let Some(stream) = &mut watcher.stream else {
                self.reconnect(&mut watcher).await;
                continue;
            };
            let Some(event) = stream.next().await else {
                assert!(watcher.may_end, "{}: the stream has ended", watcher.query);
                watcher.stream = None;
                self.count("streams ended");
                continue;
            };
            read += 1;
            match watcher.checker.observe(&self.model, &event) {
                Ok(Observed::Change) => self.count("events"),
                Ok(Observed::Bookmark) => self.count("bookmarks"),
                Ok(Observed::Error(410)) => {
                    self.check_expiry(&watcher, &event);
                    // The new checker has no revision to resume from, so `reconnect` starts over.
                    watcher.stream = None;
                    watcher.checker = self.checker_for_new_start(&watcher);
                },
                Ok(Observed::Error(code)) => panic!("{}: {code}: {event}", watcher.query),
                Err(fault) => panic!("{:?} {}: {fault}", watcher.view, watcher.query),
            }
        }
        self.watchers.insert(index, watcher);
    }

    /// Checks that the server had a reason to report `Expired`: the watcher's revision is
    /// compacted, or it is further behind than the server's history reaches.
    pub(super) fn check_expiry(&mut self, watcher: &Watcher, event: &Value) {
        self.count("expired");
        let from = watcher.checker.resume().unwrap_or_default();
        let behind = self.model.changes().len() - self.model.count_at(from);
        assert!(
            from < self.compacted || behind >= self.replicas.history_length(),
            "{}: {behind} changes behind, compacted up to {}: {event}",
            watcher.query,
            self.compacted
        );
    }

    /// A checker for a watch that starts over with the present objects.
    fn checker_for_new_start(&self, watcher: &Watcher) -> Checker {
        let start = Start::State {
            not_older_than: self.model.latest(),
            not_newer_than: self.model.latest(),
            bookmark: true,
        };
        Checker::new(watcher.view.clone(), start)
    }

    /// Opens a new stream for a watcher. It resumes where it can, and starts over otherwise.
    async fn reconnect(&mut self, watcher: &mut Watcher) {
        if let Some(revision) = watcher.checker.resume() {
            watcher.query = format!("resourceVersion={revision}");
            watcher.checker.resumed();
            self.count("watches resumed");
        } else {
            "sendInitialEvents=true&resourceVersionMatch=NotOlderThan"
                .clone_into(&mut watcher.query);
            watcher.bookmarks = true;
            watcher.checker = self.checker_for_new_start(watcher);
            self.count("watches restarted");
        }
        let stream = self
            .connect(&watcher.view, &watcher.query, watcher.bookmarks)
            .await;
        watcher.stream = Some(stream);
        watcher.opened = self.replicas.elapsed();
        watcher.may_end = false;
    }

    /// Closes the stream of a random watcher, which reconnects when it next reads.
    pub(super) fn drop_watch(&mut self) {
        if !self.watchers.is_empty() {
            let index = self.rng.random_range(0..self.watchers.len());
            self.watchers[index].stream = None;
        }
    }
}
