//! Keeps track of the objects of one kind that the operator cannot decode, and publishes a warning
//! event about each.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use crawl_api::conditions;
use kube::Resource;
use kube::core::PartialObjectMetaExt;
use kube::runtime::reflector::ObjectRef;
use runtime_kit::decode::Unreadable;
use tokio::sync::watch;

use crate::events::Events;

/// The time after which a warning is published again, because the API server deletes events after an hour.
const REPEAT_EVENTS: Duration = Duration::from_mins(30);

type ByName<K> = HashMap<ObjectRef<K>, Arc<Unreadable<K>>>;

/// The unreadable objects of one kind. A [`SharedWatch`](crate::watch::SharedWatch) keeps them up
/// to date, and clones share them.
#[derive(Clone)]
pub struct UnreadableObjects<K: Resource<DynamicType = ()>>(watch::Sender<ByName<K>>);

impl<K: Resource<DynamicType = ()>> Default for UnreadableObjects<K> {
    fn default() -> Self {
        Self(watch::Sender::default())
    }
}

impl<K: Resource<DynamicType = ()>> UnreadableObjects<K> {
    pub fn get(&self, reference: &ObjectRef<K>) -> Option<Arc<Unreadable<K>>> {
        self.0.borrow().get(reference).cloned()
    }

    pub fn all(&self) -> Vec<Arc<Unreadable<K>>> {
        self.0.borrow().values().cloned().collect()
    }

    pub(crate) fn insert(&self, reference: ObjectRef<K>, object: Arc<Unreadable<K>>) {
        self.0.send_modify(|objects| {
            objects.insert(reference, object);
        });
    }

    pub(crate) fn remove(&self, reference: &ObjectRef<K>) {
        self.0
            .send_if_modified(|objects| objects.remove(reference).is_some());
    }

    /// Publishes a warning for each object that is or becomes unreadable. Never returns.
    pub async fn publish_events(self, events: Events) {
        let mut changes = self.0.subscribe();
        let mut repeat = tokio::time::interval(REPEAT_EVENTS);
        // Otherwise the first tick would come at once.
        repeat.reset();
        // The UID and the problem of each warning that is out. Each round builds the set anew, so an
        // object that was corrected is forgotten. A tick empties it, so that all warnings are repeated.
        let mut published = HashSet::new();
        loop {
            let earlier = std::mem::take(&mut published);
            for object in self.all() {
                let key = (object.identity.uid.clone(), object.problem.clone());
                if !earlier.contains(&key) {
                    let regarding = object.identity.clone().into_request_partial::<K>();
                    let note = format!("not reconciled until you correct {}", object.problem);
                    events
                        .publish_warning(&regarding, "Read", conditions::REASON_UNREADABLE, note)
                        .await;
                }
                published.insert(key);
            }
            tokio::select! {
                _ = changes.changed() => {},
                _ = repeat.tick() => published.clear(),
            }
        }
    }
}
