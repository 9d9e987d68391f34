//! Remembers which namespace the data under each name belongs to.
//!
//! All data is kept under the name of its namespace, and a name can be used again. So the store has
//! one record for each name, with the uid of its *owner*. Data without such a record belongs to the
//! first namespace that is seen with its name.
//!
//! A name is *settled* while its data is known to belong to the namespace that the watch shows.
//! `controllers/namespaces.rs` settles the others, and their requests wait for that.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use aggregated_api::store::pages::read_each;
use aggregated_api::store::{Error, Op, Record, Store};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::cluster::lookup::NamespaceInfo;

/// The key of a record is this prefix and the name. It is below the keys of the leader election,
/// which the backups of all releases leave out, so restored data has no owner.
const KEY_PREFIX: &str = "/internal/allocator/namespaces/";
/// How long an answer of kube-apiserver about a namespace is reused. Kubernetes takes at least five
/// seconds to delete a namespace.
const MAX_ANSWER_AGE: Duration = Duration::from_secs(1);
/// How long the record of a deleted namespace stays. Late reports about its proxies can still leave
/// data under its name, which the next namespace must not get.
const RECORD_RETENTION: Duration = Duration::from_hours(1);

/// The namespace to which the data under a name belongs.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct Owner {
    pub(crate) uid: Arc<str>,
    /// The uid of the namespace `kube-system`. In another cluster every namespace has a new uid,
    /// although none was deleted.
    pub(crate) cluster: Arc<str>,
}

impl Owner {
    pub(crate) async fn read(store: &dyn Store, name: &str) -> Result<Option<Self>, Error> {
        let stored = store.get(&key(name)).await?;
        stored.as_ref().map(Self::decode).transpose()
    }

    /// Stores the owner of a name, or deletes the record if there is none.
    pub(crate) async fn write(
        store: &dyn Store,
        name: &str,
        owner: Option<&Self>,
    ) -> Result<(), Error> {
        let value = owner.map(serde_json::to_vec).transpose();
        let op = match value.map_err(|error| Error::Corrupt(error.to_string()))? {
            Some(value) => Op::Put(key(name), value.into()),
            None => Op::Delete(key(name)),
        };
        store.txn(Vec::new(), vec![op]).await.map(drop)
    }

    fn decode(stored: &Record) -> Result<Self, Error> {
        serde_json::from_slice(&stored.value)
            .map_err(|error| Error::Corrupt(format!("{}: {error}", stored.key)))
    }
}

fn key(name: &str) -> Arc<str> {
    format!("{KEY_PREFIX}{name}").into()
}

/// What this replica knows about one name.
#[derive(Clone, Debug, Default)]
pub(crate) struct Name {
    /// The uid that the watch shows.
    pub(crate) watched: Option<Arc<str>>,
    /// Only the leader knows the owner.
    pub(crate) owner: Option<Owner>,
    /// Whether the store still lacks the record of `owner`.
    pub(crate) is_unsaved: bool,
    pub(crate) is_settled: bool,
    pub(crate) is_terminating: bool,
    /// When kube-apiserver was last asked about the namespace, on the monotonic clock.
    pub(crate) asked_at: Option<Duration>,
    /// Since when the owner is known to be deleted, on the monotonic clock.
    pub(crate) deleted_at: Option<Duration>,
    /// Held while the name is being settled.
    pub(crate) settling: Arc<tokio::sync::Mutex<()>>,
}

impl Name {
    /// Whether the owner was deleted so long ago that its record can go.
    pub(crate) fn has_expired(&self, now: Duration) -> bool {
        self.deleted_at
            .is_some_and(|at| now >= at + RECORD_RETENTION)
    }

    fn is_watched_owner(&self) -> bool {
        let owner = self.owner.as_ref();
        owner.is_some_and(|owner| Some(&owner.uid) == self.watched.as_ref())
    }

    fn is_used(&self) -> bool {
        self.watched.is_some() || self.owner.is_some() || Arc::strong_count(&self.settling) > 1
    }
}

#[derive(Debug, Default)]
pub struct Namespaces {
    state: Mutex<State>,
    /// Notified when a name may have to be settled.
    pub(crate) changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    names: HashMap<Arc<str>, Name>,
    is_leader: bool,
    /// Whether the watch has listed the namespaces at least once.
    is_listed: bool,
    /// Whether the watch has failed recently and had no event since, so that it may have missed changes.
    is_interrupted: bool,
}

/// The events of the watch.
impl Namespaces {
    /// Notes a namespace that was listed or changed, or deleted if `namespace` is `None`.
    pub fn observe(&self, name: &str, namespace: Option<&NamespaceInfo>) {
        let mut state = self.state.lock();
        state.is_interrupted = false;
        let known = state.names.entry(name.into()).or_default();
        known.is_terminating = namespace.is_some_and(|it| it.is_terminating);
        let uid = namespace.map(|it| Arc::clone(&it.uid));
        if known.watched != uid {
            known.watched = uid;
            known.is_settled = known.is_watched_owner();
            self.changed.notify_one();
        }
        drop(state);
        if namespace.is_none() {
            self.drop_unused();
        }
    }

    /// Notes the end of a list. The namespaces that it lacks were deleted.
    pub fn observe_list(&self, listed: &HashSet<String>) {
        let mut state = self.state.lock();
        state.is_listed = true;
        state.is_interrupted = false;
        for (name, known) in &mut state.names {
            let is_known_as_deleted = known.watched.is_none() && known.deleted_at.is_some();
            if !listed.contains(&**name) && !is_known_as_deleted {
                known.watched = None;
                known.is_settled = false;
            }
        }
        drop(state);
        self.drop_unused();
        self.changed.notify_one();
    }

    pub fn observe_interruption(&self, is_interrupted: bool) {
        self.state.lock().is_interrupted = is_interrupted;
    }
}

impl Namespaces {
    /// Reads the owners, when this replica becomes the leader.
    pub(crate) async fn restore(&self, store: &dyn Store) -> Result<Vec<(Arc<str>, Owner)>, Error> {
        let mut owners = Vec::new();
        read_each(store, KEY_PREFIX, None, |stored| {
            let name: Arc<str> = stored.key.trim_start_matches(KEY_PREFIX).into();
            owners.push((name, Owner::decode(&stored)?));
            Ok(())
        })
        .await?;
        let mut state = self.state.lock();
        state.is_leader = true;
        for (name, owner) in &owners {
            state.names.entry(Arc::clone(name)).or_default().owner = Some(owner.clone());
        }
        for known in state.names.values_mut() {
            known.is_settled = known.is_watched_owner();
        }
        Ok(owners)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.state.lock().is_leader
    }

    pub(crate) fn is_listed(&self) -> bool {
        self.state.lock().is_listed
    }

    /// A copy of what is known about a name. The name is remembered for as long as the copy lives.
    pub(crate) fn get(&self, name: &str) -> Name {
        self.update(name, |known| known.clone())
    }

    pub(crate) fn update<R>(&self, name: &str, change: impl FnOnce(&mut Name) -> R) -> R {
        change(self.state.lock().names.entry(name.into()).or_default())
    }

    /// Whether a request that came at the monotonic time `arrived` can be handled without asking
    /// kube-apiserver about its namespace. A watch can be behind without knowing it, so with
    /// `needs_answer` it is not enough.
    pub(crate) fn is_certain(&self, name: &str, needs_answer: bool, arrived: Duration) -> bool {
        let state = self.state.lock();
        let Some(known) = state.names.get(name).filter(|known| known.is_settled) else {
            return false;
        };
        let has_answer = |max_age| known.asked_at.is_some_and(|at| at + max_age > arrived);
        // A new namespace can get such a name at any moment.
        if known.is_terminating || known.watched.is_none() {
            return has_answer(Duration::ZERO);
        }
        let is_watch_enough = !needs_answer && !state.is_interrupted;
        is_watch_enough || has_answer(MAX_ANSWER_AGE)
    }

    /// The names for which the leader has work. There are none before the first list.
    pub(crate) fn due(&self, now: Duration) -> Vec<Arc<str>> {
        let state = self.state.lock();
        if !state.is_listed {
            return Vec::new();
        }
        let due = state.names.iter().filter(|(_, known)| match known.owner {
            Some(_) => !known.is_settled || known.is_unsaved || known.has_expired(now),
            None => known.watched.is_some(),
        });
        due.map(|(name, _)| Arc::clone(name)).collect()
    }

    /// Drops the names that have neither a namespace nor an owner.
    pub(crate) fn drop_unused(&self) {
        self.state.lock().names.retain(|_, known| known.is_used());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_are_among_the_keys_that_a_backup_leaves_out() {
        assert!(KEY_PREFIX.starts_with(crate::leader_election::KEY_PREFIX));
    }
}
