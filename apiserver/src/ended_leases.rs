//! Ended leases that will be deleted. They stay for a minute, so that their holders can read why they ended.
//!
//! Controllers add leases. `controllers/lease_retention.rs` deletes them.
//!
//! This file also counts the *kept* leases of each namespace: ended ones with finalizers, whose objects will outlast
//! their deletion. They count towards the quota for such objects already, because a namespace could otherwise pile
//! them up within that minute. So whoever adds a lease first calls [`EndedLeases::set_kept`].

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::ProxyLease;
use kube::ResourceExt;
use parking_lot::Mutex;
use runtime_kit::clock::Clock;
use tokio::sync::Notify;

use crate::allocator::lease::LeaseKey;

/// How long an ended lease stays.
const RETENTION: Duration = Duration::from_mins(1);
/// The most ended leases that stay. If there are more, the oldest are deleted earlier.
const MAX_LEASES: usize = 10_000;

#[derive(Debug)]
pub struct EndedLeases {
    clock: Arc<dyn Clock>,
    queue: Mutex<Queue>,
    /// The uids of the ended leases that finalizers will keep after their deletion, by namespace.
    kept: Mutex<HashMap<Arc<str>, HashSet<Arc<str>>>>,
    added: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    by_deadline: BTreeSet<(Duration, LeaseKey)>,
    deadlines: HashMap<LeaseKey, Duration>,
}

/// Whether a lease is not deleted yet, and finalizers will keep it when it is.
pub(crate) fn will_be_kept(lease: &ProxyLease) -> bool {
    lease.metadata.deletion_timestamp.is_none() && !lease.finalizers().is_empty()
}

impl EndedLeases {
    pub fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            clock,
            queue: Mutex::default(),
            kept: Mutex::default(),
            added: Notify::new(),
        })
    }

    /// Schedules the deletion of a lease, unless it is scheduled already.
    pub fn add(&self, key: LeaseKey) {
        let deadline = self.clock.elapsed() + RETENTION;
        let mut queue = self.queue.lock();
        if !queue.deadlines.contains_key(&key) {
            queue.deadlines.insert(key.clone(), deadline);
            queue.by_deadline.insert((deadline, key));
        }
        drop(queue);
        self.added.notify_one();
    }

    /// Sets whether an ended lease [`will_be_kept`].
    pub(crate) fn set_kept(&self, key: &LeaseKey, is_kept: bool) {
        let mut kept = self.kept.lock();
        if is_kept {
            kept.entry(Arc::clone(&key.namespace))
                .or_default()
                .insert(Arc::clone(&key.uid));
        } else if let Some(uids) = kept.get_mut(&key.namespace) {
            uids.remove(&key.uid);
            if uids.is_empty() {
                kept.remove(&key.namespace);
            }
        }
    }

    /// Number of ended leases of a namespace that finalizers will keep.
    pub(crate) fn kept(&self, namespace: &str) -> usize {
        self.kept.lock().get(namespace).map_or(0, HashSet::len)
    }

    /// Forgets a lease that was deleted before its time.
    pub fn remove(&self, key: &LeaseKey) {
        self.set_kept(key, false);
        let mut queue = self.queue.lock();
        if let Some(deadline) = queue.deadlines.remove(key) {
            queue.by_deadline.remove(&(deadline, key.clone()));
        }
    }

    /// Waits until leases must be deleted, and takes at most `limit` of them.
    pub async fn take_due(&self, limit: usize) -> Vec<LeaseKey> {
        loop {
            let added = self.added.notified();
            let (due, next) = {
                let mut queue = self.queue.lock();
                let now = self.clock.elapsed();
                (queue.take_due(now, limit), queue.next_deadline())
            };
            if !due.is_empty() {
                return due;
            }
            match next {
                None => added.await,
                Some(deadline) => {
                    let wait = deadline.saturating_sub(self.clock.elapsed());
                    tokio::select! {
                        () = added => {},
                        () = self.clock.sleep(wait) => {},
                    }
                },
            }
        }
    }
}

impl Queue {
    /// Takes the oldest leases: those whose time is up, or more if that leaves over [`MAX_LEASES`]. It takes at most `limit`.
    fn take_due(&mut self, now: Duration, limit: usize) -> Vec<LeaseKey> {
        let surplus = self.by_deadline.len().saturating_sub(MAX_LEASES);
        let due = self
            .by_deadline
            .iter()
            .take(limit)
            .take_while(|(deadline, _)| *deadline <= now)
            .count();
        let mut taken = Vec::new();
        for _ in 0..due.max(surplus).min(limit) {
            if let Some((_, key)) = self.by_deadline.pop_first() {
                self.deadlines.remove(&key);
                taken.push(key);
            }
        }
        taken
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use runtime_kit::SteppedClock;

    use super::*;

    fn key(name: &str) -> LeaseKey {
        LeaseKey {
            namespace: "ns".into(),
            name: name.into(),
            uid: name.into(),
        }
    }

    #[test]
    fn ended_leases_are_kept_for_a_minute_unless_there_are_too_many() {
        let clock = SteppedClock::default();
        let ended = EndedLeases::new(Arc::new(clock.clone()));
        ended.add(key("a"));
        assert_eq!(ended.take_due(8).now_or_never(), None);
        clock.advance(Duration::from_mins(1));
        assert_eq!(ended.take_due(8).now_or_never(), Some(vec![key("a")]));

        for number in 0..=MAX_LEASES {
            ended.add(key(&format!("{number:05}")));
        }
        let oldest = ended.take_due(8).now_or_never();
        assert_eq!(oldest, Some(vec![key("00000")]));
        assert_eq!(ended.take_due(8).now_or_never(), None);
    }

    #[test]
    fn a_lease_that_was_deleted_earlier_is_not_taken() {
        let clock = SteppedClock::default();
        let ended = EndedLeases::new(Arc::new(clock.clone()));
        ended.add(key("a"));
        ended.remove(&key("a"));
        clock.advance(Duration::from_mins(2));
        assert_eq!(ended.take_due(8).now_or_never(), None);
    }
}
