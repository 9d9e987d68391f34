//! The steps of the model-based test that change no object, but can end watches and lists: a
//! restart of a server, a step of the clock, and a compaction of the store.

use std::time::Duration;

use rand::RngExt;

use super::watches::ReadLimit;
use super::{Driver, WATCH_TIMEOUT};
use crate::checker::Observed;

impl Driver {
    /// Lets the server end the streams that are open now. A stream that is opened later must stay open again.
    pub(super) fn allow_ended_watches(&mut self) {
        self.journal.may_end = true;
        for watcher in &mut self.watchers {
            watcher.may_end = true;
        }
    }

    /// Restarts a random replica. The journal and about half of the watchers drop their streams, and reconnect when they
    /// next read. The other watchers first read what their old streams still have.
    pub(super) async fn restart(&mut self) {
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

    /// Advances the servers' clock, if it is a stepped one. Each watch that has timed out is read
    /// to its end.
    pub(super) async fn advance_clock(&mut self, by: Duration) {
        let has_advanced = self.replicas.advance(by);
        if !has_advanced {
            return;
        }
        // Watches can also time out after several short steps.
        self.allow_ended_watches();
        for index in 0..self.watchers.len() {
            self.read_events(index, ReadLimit::All).await;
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

    /// Compacts the store up to a random revision, unless the servers are child processes.
    pub(super) async fn compact(&mut self) {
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
