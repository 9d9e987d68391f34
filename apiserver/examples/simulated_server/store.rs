//! A store in memory that keeps no history, for the simulated lease server. That server cannot use the
//! embedded store, which works in a thread of its own: tokio's paused time would jump ahead without waiting
//! for that thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use aggregated_api::store::{
    Batch, Compare, Error, Event, Listing, Op, Outcome, Record, Revision, Store,
};
use async_trait::async_trait;
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct MemoryStore(Mutex<State>);

#[derive(Default)]
struct State {
    revision: Revision,
    records: BTreeMap<Arc<str>, Record>,
    /// Each watch has the prefix of the keys that it wants.
    watches: Vec<(String, UnboundedSender<Batch>)>,
}

impl State {
    /// Whether a condition of a transaction is true. A missing key has revision 0 and version 0.
    fn satisfies(&self, compare: &Compare) -> bool {
        match compare {
            Compare::ModRevision(key, expected) => {
                self.records
                    .get(key)
                    .map_or(0, |record| record.mod_revision)
                    == *expected
            },
            Compare::Version(key, expected) => {
                self.records.get(key).map_or(0, |record| record.version) == *expected
            },
        }
    }

    /// Carries out one write, and returns its event. Deleting a missing key causes none.
    fn apply(&mut self, op: Op) -> Option<Event> {
        let revision = self.revision;
        let (key, current, previous) = match op {
            Op::Put(key, value) => {
                let old = self.records.get(&key);
                let record = Record {
                    key: Arc::clone(&key),
                    value,
                    create_revision: old.map_or(revision, |record| record.create_revision),
                    mod_revision: revision,
                    version: old.map_or(0, |record| record.version) + 1,
                };
                let previous = self.records.insert(Arc::clone(&key), record.clone());
                (key, Some(record), previous)
            },
            Op::Delete(key) => {
                let previous = self.records.remove(&key)?;
                (key, None, Some(previous))
            },
        };
        Some(Event {
            revision,
            key,
            current,
            previous,
        })
    }

    /// Sends the events to the watches that want them, and forgets the watches that have ended.
    fn publish(&mut self, events: &[Event]) {
        let revision = self.revision;
        self.watches.retain(|(prefix, watch)| {
            let wanted = events.iter().filter(|event| event.key.starts_with(prefix));
            let events = wanted.cloned().collect();
            watch.unbounded_send(Batch { revision, events }).is_ok()
        });
    }

    /// Fails for any revision before the present one, because this store has no history.
    fn require_latest(&self, asked: Revision) -> Result<(), Error> {
        let oldest = self.revision;
        if asked < oldest {
            return Err(Error::Compacted { asked, oldest });
        }
        Ok(())
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn get(&self, key: &str) -> Result<Option<Record>, Error> {
        Ok(self.0.lock().records.get(key).cloned())
    }

    async fn list(
        &self,
        prefix: &str,
        at: Option<Revision>,
        from: Option<&str>,
        limit: Option<usize>,
    ) -> Result<Listing, Error> {
        let state = self.0.lock();
        state.require_latest(at.unwrap_or(state.revision))?;
        let first = from.unwrap_or(prefix);
        let mut found = state
            .records
            .values()
            .filter(|record| record.key.starts_with(prefix) && *record.key >= *first);
        let page = found.by_ref().take(limit.unwrap_or(usize::MAX));
        Ok(Listing {
            records: page.cloned().collect(),
            revision: state.revision,
            more: found.next().is_some(),
        })
    }

    async fn txn(&self, compares: Vec<Compare>, ops: Vec<Op>) -> Result<Outcome, Error> {
        let mut state = self.0.lock();
        if !compares.iter().all(|compare| state.satisfies(compare)) {
            return Ok(Outcome::Conflict);
        }
        state.revision += 1;
        let events: Vec<_> = ops.into_iter().filter_map(|op| state.apply(op)).collect();
        state.publish(&events);
        Ok(Outcome::Committed(state.revision))
    }

    fn watch(&self, prefix: &str, after: Revision) -> BoxStream<'static, Result<Batch, Error>> {
        let mut state = self.0.lock();
        if let Err(error) = state.require_latest(after) {
            return stream::iter([Err(error)]).boxed();
        }
        let (sender, batches) = unbounded();
        state.watches.push((prefix.to_owned(), sender));
        batches.map(Ok).boxed()
    }

    fn revision(&self) -> Revision {
        self.0.lock().revision
    }

    async fn compact(&self, _: Revision) -> Result<(), Error> {
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        0
    }
}
