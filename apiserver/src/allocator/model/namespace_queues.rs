//! Keys that are ordered by time, in one queue for each namespace. If a table has a limit for all
//! namespaces together, the longest queue loses its oldest keys, so nobody pushes out the others.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct NamespaceQueues<K> {
    queues: HashMap<Arc<str>, BTreeSet<(Duration, K)>>,
    len: usize,
}

impl<K> Default for NamespaceQueues<K> {
    fn default() -> Self {
        Self {
            queues: HashMap::new(),
            len: 0,
        }
    }
}

impl<K: Ord> NamespaceQueues<K> {
    pub(crate) fn insert(&mut self, namespace: &Arc<str>, entry: (Duration, K)) {
        let queue = self.queues.entry(Arc::clone(namespace)).or_default();
        self.len += usize::from(queue.insert(entry));
    }

    pub(crate) fn remove(&mut self, namespace: &str, entry: &(Duration, K)) {
        if let Some(queue) = self.queues.get_mut(namespace) {
            self.len -= usize::from(queue.remove(entry));
            if queue.is_empty() {
                self.queues.remove(namespace);
            }
        }
    }

    /// The number of keys of all namespaces.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn len_of(&self, namespace: &str) -> usize {
        self.queues.get(namespace).map_or(0, BTreeSet::len)
    }

    /// The queue of a namespace, oldest first.
    pub(crate) fn of(&self, namespace: &str) -> impl Iterator<Item = &(Duration, K)> + use<'_, K> {
        self.queues.get(namespace).into_iter().flatten()
    }

    /// The longest queue, oldest first.
    pub(crate) fn longest(&self) -> impl Iterator<Item = &(Duration, K)> {
        let longest = self.queues.values().max_by_key(|queue| queue.len());
        longest.into_iter().flatten()
    }

    /// The entries of all namespaces whose time is not after `time`.
    pub(crate) fn until(&self, time: Duration) -> impl Iterator<Item = &(Duration, K)> {
        self.queues
            .values()
            .flat_map(move |queue| queue.iter().take_while(move |(at, _)| *at <= time))
    }

    pub(crate) fn earliest(&self) -> Option<Duration> {
        let firsts = self.queues.values().filter_map(BTreeSet::first);
        firsts.map(|(at, _)| *at).min()
    }
}
