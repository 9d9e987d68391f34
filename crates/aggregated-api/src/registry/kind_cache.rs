//! The cache of one kind: its current objects, and its recent changes for watches.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use imbl::OrdMap;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::entry::Entry;
use crate::store::Revision;

/// How many changes the cache keeps, so that watches can resume. It always keeps the latest change of each kind. Older
/// changes are read from the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Maximum number of changes of each kind.
    pub changes: usize,
    /// Maximum memory of the changes of all kinds together, in bytes. An object that two changes share counts twice.
    /// The cache also limits them to a quarter of the size of the stored objects, or to 4 MiB if that is more.
    pub bytes: usize,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self {
            changes: 16_384,
            bytes: 16 * 1024 * 1024,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeKind {
    Added,
    Modified,
    Deleted,
}

/// One change of one object.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) revision: Revision,
    pub(crate) kind: ChangeKind,
    /// The new object. For a deletion, the last object with the revision of the deletion.
    pub(crate) entry: Arc<Entry>,
    /// The object before the change. `None` if it was created.
    pub(crate) previous: Option<Arc<Entry>>,
}

impl Change {
    /// The change from `previous` to `current`. Returns `None` if the object existed neither before nor after it.
    pub(super) fn between(
        revision: Revision,
        previous: Option<Arc<Entry>>,
        current: Option<Arc<Entry>>,
    ) -> Option<Self> {
        let (kind, entry) = match (current, &previous) {
            (Some(current), None) => (ChangeKind::Added, current),
            (Some(current), Some(_)) => (ChangeKind::Modified, current),
            (None, Some(previous)) => {
                let last_state = Arc::new(previous.with_revision(revision));
                (ChangeKind::Deleted, last_state)
            },
            (None, None) => return None,
        };
        Some(Self {
            revision,
            kind,
            entry,
            previous,
        })
    }

    /// Estimated memory, in bytes.
    fn memory(&self) -> usize {
        let previous = self.previous.as_ref().map_or(0, |entry| entry.memory());
        self.entry.memory() + previous
    }
}

/// The objects of one kind at one revision.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    /// By store key.
    pub(crate) objects: OrdMap<Arc<str>, Arc<Entry>>,
    pub(crate) revision: Revision,
    /// Revision of the last change of this kind.
    pub(crate) changed: Revision,
}

/// Changes that a watcher has not seen.
#[derive(Debug)]
pub(crate) struct NewChanges {
    /// In order of revision.
    pub(crate) changes: Vec<Arc<Change>>,
    /// After `changes`, the watcher has seen every change up to this revision.
    pub(crate) revision: Revision,
}

/// Numbers of objects, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObjectCounts {
    /// Including the terminating ones.
    pub all: usize,
    /// Those that finalizers keep after their deletion.
    pub terminating: usize,
    /// The estimated memory of all of them in the cache, in bytes.
    pub memory: usize,
}

struct State {
    snapshot: Snapshot,
    /// The numbers of objects, by namespace.
    counts: HashMap<Box<str>, ObjectCounts>,
    history: VecDeque<Arc<Change>>,
    history_bytes: usize,
    limits: HistoryLimits,
    /// The history has only changes after this revision.
    history_start: Revision,
}

impl State {
    /// Adds or replaces an object; `None` removes it.
    fn set(&mut self, key: &Arc<str>, entry: Option<Arc<Entry>>) {
        let objects = &mut self.snapshot.objects;
        if let Some(entry) = &entry {
            let counts = self.counts.entry(entry.namespace.clone()).or_default();
            counts.all += 1;
            counts.memory += entry.memory();
            if entry.is_terminating {
                counts.terminating += 1;
            }
        }
        let before = match entry {
            Some(entry) => objects.insert(Arc::clone(key), entry),
            None => objects.remove(key),
        };
        if let Some(before) = before
            && let Some(counts) = self.counts.get_mut(&before.namespace)
        {
            counts.all -= 1;
            counts.memory -= before.memory();
            if before.is_terminating {
                counts.terminating -= 1;
            }
            if counts.all == 0 {
                self.counts.remove(&before.namespace);
            }
        }
    }

    /// Adds a change, and drops the oldest ones while the history exceeds its limits. The latest change always stays.
    fn add_to_history(&mut self, change: Arc<Change>) {
        self.history_bytes += change.memory();
        self.history.push_back(change);
        while self.history.len() > 1 && self.history_exceeds_limits() {
            self.pop_oldest();
        }
    }

    fn history_exceeds_limits(&self) -> bool {
        self.history.len() > self.limits.changes || self.history_bytes > self.limits.bytes
    }

    fn pop_oldest(&mut self) -> Option<Arc<Change>> {
        let oldest = self.history.pop_front()?;
        self.history_bytes -= oldest.memory();
        self.history_start = oldest.revision;
        Some(oldest)
    }
}

/// The objects and the recent changes of one kind. One task writes to it, and all requests read it.
pub(crate) struct KindCache {
    state: RwLock<State>,
    changed: watch::Sender<()>,
}

impl KindCache {
    pub(super) fn new(revision: Revision, limits: HistoryLimits) -> Self {
        Self {
            state: RwLock::new(State {
                snapshot: Snapshot {
                    objects: OrdMap::new(),
                    revision,
                    // Deletions before the start are unknown, so older states are read from the store.
                    changed: revision,
                },
                counts: HashMap::new(),
                history: VecDeque::new(),
                history_bytes: 0,
                limits,
                history_start: revision,
            }),
            changed: watch::Sender::default(),
        }
    }

    /// The current objects. Snapshots share their objects, so this copies nothing.
    pub(crate) fn snapshot(&self) -> Snapshot {
        self.state.read().snapshot.clone()
    }

    pub(crate) fn get(&self, key: &str) -> Option<Arc<Entry>> {
        self.state.read().snapshot.objects.get(key).cloned()
    }

    pub(crate) fn counts(&self, namespace: &str) -> ObjectCounts {
        let state = self.state.read();
        state.counts.get(namespace).copied().unwrap_or_default()
    }

    /// Notifies of each change of this kind.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Whether the history still has all changes after this revision.
    pub(super) fn has_history_after(&self, revision: Revision) -> bool {
        revision >= self.state.read().history_start
    }

    /// At most `limit` changes after the revision `after`.
    ///
    /// # Errors
    /// The history has dropped some of them. The error is the oldest possible `after`.
    pub(crate) fn changes_after(
        &self,
        after: Revision,
        limit: usize,
    ) -> Result<NewChanges, Revision> {
        let state = self.state.read();
        if after < state.history_start {
            return Err(state.history_start);
        }
        let start = state
            .history
            .partition_point(|change| change.revision <= after);
        let changes: Vec<_> = state.history.range(start..).take(limit).cloned().collect();
        let complete = start + changes.len() == state.history.len();
        // If `limit` has cut the changes short, the watcher has only reached the last one that it gets.
        let revision = match changes.last() {
            Some(last) if !complete => last.revision,
            _ => state.snapshot.revision.max(after),
        };
        Ok(NewChanges { changes, revision })
    }

    pub(super) fn drop_history_until(&self, revision: Revision) {
        let mut state = self.state.write();
        let old_changes = state
            .history
            .partition_point(|change| change.revision <= revision);
        let dropped: Vec<_> = (0..old_changes)
            .filter_map(|_| state.pop_oldest())
            .collect();
        // The lock is released first, because freeing many objects takes long.
        drop(state);
        drop(dropped);
    }

    pub(super) fn history_bytes(&self) -> usize {
        self.state.read().history_bytes
    }

    /// Drops the oldest changes until the others take at most `bytes`. The latest change always stays.
    pub(super) fn shorten_history(&self, bytes: usize) {
        let mut state = self.state.write();
        while state.history.len() > 1 && state.history_bytes > bytes {
            state.pop_oldest();
        }
    }

    /// Adds an object that was stored before the cache started.
    pub(super) fn load(&self, entry: Entry) {
        let key = Arc::clone(&entry.key);
        self.state.write().set(&key, Some(Arc::new(entry)));
    }

    /// Applies all changes up to `revision`.
    pub(super) fn apply(&self, revision: Revision, changes: Vec<Arc<Change>>) {
        let changed = !changes.is_empty();
        {
            let mut state = self.state.write();
            for change in changes {
                let current = match change.kind {
                    ChangeKind::Added | ChangeKind::Modified => Some(Arc::clone(&change.entry)),
                    ChangeKind::Deleted => None,
                };
                state.set(&change.entry.key, current);
                state.snapshot.changed = change.revision;
                state.add_to_history(change);
            }
            state.snapshot.revision = revision;
        }
        if changed {
            self.changed.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str, revision: Revision, size: usize) -> Arc<Entry> {
        let filler = "x".repeat(size);
        let value = format!(r#"{{"metadata":{{"name":"{name}"}},"filler":"{filler}"}}"#);
        let key = format!("/registry/g/ks/{name}").into();
        Arc::new(Entry::decode(&key, value.as_bytes(), revision).unwrap())
    }

    #[test]
    fn the_history_stays_below_its_memory_limit_when_objects_shrink() {
        const LIMIT: usize = 1 << 20;
        let limits = HistoryLimits {
            changes: 1000,
            bytes: LIMIT,
        };
        let kind = KindCache::new(0, limits);
        for revision in 1..500 {
            let change = Change {
                revision,
                kind: ChangeKind::Modified,
                entry: entry("a", revision, 10),
                previous: Some(entry("a", revision - 1, 30_000)),
            };
            kind.apply(revision, vec![Arc::new(change)]);
            let state = kind.state.read();
            let kept: usize = state
                .history
                .iter()
                .flat_map(|change| [Some(&change.entry), change.previous.as_ref()])
                .flatten()
                .map(|entry| entry.body.len())
                .sum();
            assert!(kept <= LIMIT, "{kept} bytes at revision {revision}");
            // The first changes are too few to fill half of the limit.
            if revision >= 30 {
                assert!(kept > LIMIT / 2, "the limit is used");
            }
        }
        assert!(
            kind.changes_after(1, 10).is_err(),
            "the oldest changes are dropped"
        );
    }

    #[test]
    fn dropped_changes_are_freed_and_not_skipped() {
        let kind = KindCache::new(0, HistoryLimits::default());
        let mut entries = Vec::new();
        for revision in [2, 4, 6] {
            let entry = entry("a", revision, 10);
            entries.push(Arc::downgrade(&entry));
            let change = Change {
                revision,
                kind: ChangeKind::Modified,
                entry,
                previous: None,
            };
            kind.apply(revision, vec![Arc::new(change)]);
        }
        kind.drop_history_until(5);
        let kept: Vec<_> = entries
            .iter()
            .map(|entry| entry.strong_count() > 0)
            .collect();
        assert_eq!(kept, [false, false, true]);
        // A watch from revision 3 would miss the dropped change 4. So it gets an error with 4 as the oldest possible
        // start.
        assert_eq!(kind.changes_after(3, 10).unwrap_err(), 4);
        assert_eq!(kind.changes_after(4, 10).unwrap().changes.len(), 1);
    }

    #[test]
    fn the_latest_change_is_kept_whatever_its_size() {
        let limits = HistoryLimits {
            changes: 0,
            bytes: 0,
        };
        let kind = KindCache::new(0, limits);
        for revision in 1..4 {
            let change = Change {
                revision,
                kind: ChangeKind::Added,
                entry: entry("a", revision, 10),
                previous: None,
            };
            kind.apply(revision, vec![Arc::new(change)]);
        }
        assert_eq!(kind.changes_after(2, 10).unwrap().changes.len(), 1);
        assert_eq!(kind.changes_after(1, 10).unwrap_err(), 2);
    }
}
