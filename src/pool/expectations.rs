//! Remembers the writes of a pool's members that the cache does not show yet.
//!
//! Without these *expectations*, a reconciliation with an outdated cache would create or delete
//! members twice. Kubernetes' ReplicaSet controller has them for the same reason. In this file,
//! `elapsed` is always the present monotonic time.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use kube::ResourceExt;
use parking_lot::Mutex;

use super::template::Records;

/// The time after which a write that the cache still does not show counts as lost.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The shortest wait that [`Expectations::next_expiry`] returns.
const MIN_WAIT: Duration = Duration::from_millis(100);

/// The expected writes of all pools, by the pool's UID.
#[derive(Debug, Default)]
pub(super) struct Expectations(Mutex<HashMap<String, Expected>>);

/// The expected writes of a pool, each with the monotonic time at which it expires.
#[derive(Clone, Debug, Default)]
pub(super) struct Expected {
    /// The creates, by the member's name.
    pub created: HashMap<String, Duration>,
    /// The deletes, by the member's UID.
    pub deleted: HashMap<String, Duration>,
    /// The patches by the member's UID, each with the records of the template that it leaves.
    pub patched: HashMap<String, (Records, Duration)>,
    /// The writes that mark a member as surplus or remove that mark, by the member's UID. The flag
    /// says whether the member is surplus after the write.
    pub surplus: HashMap<String, (bool, Duration)>,
}

impl Expected {
    fn remove_expired(&mut self, elapsed: Duration) {
        self.created.retain(|_, expiry| *expiry > elapsed);
        self.deleted.retain(|_, expiry| *expiry > elapsed);
        self.patched.retain(|_, (_, expiry)| *expiry > elapsed);
        self.surplus.retain(|_, (_, expiry)| *expiry > elapsed);
    }

    /// Removes the writes whose effects these members from the cache show.
    fn remove_fulfilled(&mut self, members: &[Arc<Proxy>]) {
        // A delete shows as a deletionTimestamp, or as a member that is missing.
        let mut unseen_deletes = HashSet::new();
        for member in members {
            let name = member.metadata.name.as_deref().unwrap_or_default();
            let uid = member.metadata.uid.as_deref().unwrap_or_default();
            self.created.remove(name);
            if let Some((records, _)) = self.patched.get(uid)
                && Records::of(member) == *records
            {
                self.patched.remove(uid);
            }
            if let Some((is_surplus, _)) = self.surplus.get(uid)
                && member.is_surplus() == *is_surplus
            {
                self.surplus.remove(uid);
            }
            if self.deleted.contains_key(uid) && member.metadata.deletion_timestamp.is_none() {
                unseen_deletes.insert(uid);
            }
        }
        self.deleted
            .retain(|uid, _| unseen_deletes.contains(uid.as_str()));
    }
}

impl Expectations {
    /// Call this before the member is created.
    pub(super) fn expect_create(&self, pool: &ProxyPool, name: &str, elapsed: Duration) {
        self.edit(pool, |expected| {
            expected.created.insert(name.to_owned(), elapsed + TIMEOUT);
        });
    }

    /// Whether a member with this name was created, and the cache may not show it.
    pub(super) fn is_created(&self, pool: &ProxyPool, name: &str) -> bool {
        let pools = self.0.lock();
        let expected = pools.get(&pool.uid().unwrap_or_default());
        expected.is_some_and(|expected| expected.created.contains_key(name))
    }

    /// Call this before the member is deleted.
    pub(super) fn expect_delete(&self, pool: &ProxyPool, uid: &str, elapsed: Duration) {
        self.edit(pool, |expected| {
            expected.deleted.insert(uid.to_owned(), elapsed + TIMEOUT);
        });
    }

    /// Call this before the member is patched.
    pub(super) fn expect_patch(
        &self,
        pool: &ProxyPool,
        uid: &str,
        records: Records,
        elapsed: Duration,
    ) {
        self.edit(pool, |expected| {
            let patched = (records, elapsed + TIMEOUT);
            expected.patched.insert(uid.to_owned(), patched);
        });
    }

    /// Call this before the member is marked as surplus, or the mark is removed.
    pub(super) fn expect_surplus(
        &self,
        pool: &ProxyPool,
        uid: &str,
        is_surplus: bool,
        elapsed: Duration,
    ) {
        self.edit(pool, |expected| {
            expected
                .surplus
                .insert(uid.to_owned(), (is_surplus, elapsed + TIMEOUT));
        });
    }

    /// Removes the expectations for a member, because the API server refused the write.
    pub(super) fn cancel(&self, pool: &ProxyPool, name_or_uid: &str) {
        self.edit(pool, |expected| {
            expected.created.remove(name_or_uid);
            expected.deleted.remove(name_or_uid);
            expected.patched.remove(name_or_uid);
            expected.surplus.remove(name_or_uid);
        });
    }

    /// Removes the expectations that these members fulfil or that have expired. Returns the others.
    pub(super) fn unmet(
        &self,
        pool: &ProxyPool,
        members: &[Arc<Proxy>],
        elapsed: Duration,
    ) -> Expected {
        let mut pools = self.0.lock();
        let Some(expected) = pools.get_mut(&pool.uid().unwrap_or_default()) else {
            return Expected::default();
        };
        expected.remove_expired(elapsed);
        expected.remove_fulfilled(members);
        expected.clone()
    }

    /// How long until the first expectation expires.
    pub(super) fn next_expiry(&self, pool: &ProxyPool, elapsed: Duration) -> Option<Duration> {
        let pools = self.0.lock();
        let Expected {
            created,
            deleted,
            patched,
            surplus,
        } = pools.get(&pool.uid()?)?;
        let first_expiry = created
            .values()
            .chain(deleted.values())
            .chain(patched.values().map(|(_, expiry)| expiry))
            .chain(surplus.values().map(|(_, expiry)| expiry))
            .min()?;
        let wait = first_expiry.saturating_sub(elapsed);
        Some(wait.max(MIN_WAIT))
    }

    /// Forgets a pool that was deleted.
    pub(super) fn forget(&self, pool_uid: &str) {
        self.0.lock().remove(pool_uid);
    }

    fn edit(&self, pool: &ProxyPool, change: impl FnOnce(&mut Expected)) {
        let mut pools = self.0.lock();
        change(pools.entry(pool.uid().unwrap_or_default()).or_default());
    }
}
