//! Ended leases that will be deleted. They stay for a minute, so that their holders can read why they ended.
//!
//! Controllers add leases. `controllers/lease_retention.rs` deletes them, and so does a request that needs their memory.
//!
//! This file also counts the *kept* leases of each namespace: ended ones with finalizers, whose objects will outlast
//! their deletion. They count towards the quota for such objects already, because a namespace could otherwise pile
//! them up within that minute. So whoever adds a lease first calls [`EndedLeases::set_kept`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::lease::ProxyLease;
use kube::ResourceExt;
use parking_lot::Mutex;
use runtime_kit::clock::Clock;
use tokio::sync::Notify;

use crate::allocator::NamespaceQueues;
use crate::allocator::lease::LeaseKey;

/// How long an ended lease stays.
const RETENTION: Duration = Duration::from_mins(1);
/// The most ended leases that stay. If there are more, the namespace with the most loses its oldest.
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
    by_deadline: NamespaceQueues<LeaseKey>,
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
            let namespace = Arc::clone(&key.namespace);
            queue.by_deadline.insert(&namespace, (deadline, key));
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

    /// Forgets a lease that was deleted.
    pub fn remove(&self, key: &LeaseKey) {
        self.set_kept(key, false);
        self.unschedule(key);
    }

    /// Lets a lease whose deletion has failed stay for another [`RETENTION`].
    pub(crate) fn postpone(&self, key: LeaseKey) {
        self.unschedule(&key);
        self.add(key);
    }

    fn unschedule(&self, key: &LeaseKey) {
        let mut queue = self.queue.lock();
        if let Some(deadline) = queue.deadlines.remove(key) {
            queue
                .by_deadline
                .remove(&key.namespace, &(deadline, key.clone()));
        }
    }

    /// The leases of a namespace that have ended first, at most `limit`.
    pub(crate) fn oldest_of(&self, namespace: &str, limit: usize) -> Vec<LeaseKey> {
        let queue = self.queue.lock();
        let oldest = queue.by_deadline.of(namespace).take(limit);
        oldest.map(|(_, key)| key.clone()).collect()
    }

    /// Waits until leases must be deleted, and returns at most `limit` of them. They are due until
    /// they are removed or postponed.
    pub async fn due(&self, limit: usize) -> Vec<LeaseKey> {
        loop {
            let added = self.added.notified();
            let (due, next) = {
                let queue = self.queue.lock();
                let now = self.clock.elapsed();
                (queue.due(now, limit), queue.by_deadline.earliest())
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
    /// The leases whose time is up, or else those beyond [`MAX_LEASES`]. It returns at most `limit`.
    fn due(&self, now: Duration, limit: usize) -> Vec<LeaseKey> {
        let mut due: Vec<_> = self.by_deadline.until(now).take(limit).collect();
        let surplus = self.by_deadline.len().saturating_sub(MAX_LEASES);
        if due.is_empty() && surplus > 0 {
            due.extend(self.by_deadline.longest().take(surplus.min(limit)));
        }
        due.into_iter().map(|(_, key)| key.clone()).collect()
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
        assert_eq!(ended.due(8).now_or_never(), None);
        clock.advance(Duration::from_mins(1));
        assert_eq!(ended.due(8).now_or_never(), Some(vec![key("a")]));
        ended.remove(&key("a"));

        // The oldest lease of all belongs to a quiet namespace, which keeps it.
        ended.add(LeaseKey {
            namespace: "quiet".into(),
            ..key("b")
        });
        clock.advance(Duration::from_secs(1));
        for number in 0..MAX_LEASES {
            ended.add(key(&format!("{number:05}")));
        }
        let oldest = ended.due(8).now_or_never();
        assert_eq!(oldest, Some(vec![key("00000")]));
        ended.remove(&key("00000"));
        assert_eq!(ended.due(8).now_or_never(), None);
    }

    #[test]
    fn a_lease_that_was_deleted_earlier_is_not_taken() {
        let clock = SteppedClock::default();
        let ended = EndedLeases::new(Arc::new(clock.clone()));
        ended.add(key("a"));
        ended.remove(&key("a"));
        clock.advance(Duration::from_mins(2));
        assert_eq!(ended.due(8).now_or_never(), None);
    }
}
