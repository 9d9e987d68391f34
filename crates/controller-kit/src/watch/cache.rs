//! Turns the events of one kind's watches into the content of a [`SharedWatch`]: its store, its
//! marks on unreadable objects, and the changes that its subscribers receive.
//!
//! Each *scope*, which is one namespace or all, has its own watch. That begins with a *list* of all
//! its objects, from `Init` to `InitDone`, and may list them again after a failure.
//!
//! The store changes only under the lock of the subscribers. [`SharedWatch::changes`] takes the same
//! lock, so a new subscriber finds each change either in the store or in its queue.

use std::sync::Arc;

use kube::Resource;
use kube::api::ObjectMeta;
use kube::runtime::reflector::{ObjectRef, store};
use kube::runtime::watcher::Event;
use runtime_kit::decode::{Decoded, identity};
use runtime_kit::watch::{Lists, Scope};

use super::{Change, SharedWatch};
use crate::unreadable::UnreadableObjects;

/// What a write does with the mark that says that its object is unreadable.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnreadableMark {
    /// The object was decoded completely, or is gone.
    Clear,
    /// Only a part of the object could be decoded.
    Keep,
}

/// The writing side of a [`SharedWatch`]. It merges the watches of several namespaces.
///
/// kube's `Writer` replaces its whole content when a list is complete, which would drop the objects
/// of other namespaces. So each list is applied as single changes, deletions included.
pub(super) struct Cache<K: Resource<DynamicType = ()> + Clone + 'static> {
    pub(super) shared: SharedWatch<K>,
    writer: store::Writer<K>,
    /// The objects that each list in progress has had so far.
    lists: Lists<ObjectRef<K>>,
}

impl<K: Resource<DynamicType = ()> + Clone + 'static> Cache<K> {
    pub(super) fn new(scopes: impl Iterator<Item = Scope>) -> Self {
        let (store, writer) = store();
        Self {
            shared: SharedWatch {
                store,
                subscribers: Arc::default(),
                unreadable: UnreadableObjects::default(),
            },
            writer,
            lists: Lists::new(scopes),
        }
    }

    /// Applies an event from the watch of one scope.
    pub(super) fn apply(&mut self, scope: &Scope, event: Event<Decoded<K>>) {
        match event {
            Event::Init => self.lists.start(scope),
            Event::InitApply(object) | Event::Apply(object) => self.insert(scope, object),
            Event::InitDone => self.finish_list(scope),
            Event::Delete(Ok(object)) => self.write(Event::Delete(object), UnreadableMark::Clear),
            Event::Delete(Err(object)) => self.remove(&reference(&object.identity)),
        }
    }

    fn insert(&mut self, scope: &Scope, object: Decoded<K>) {
        let identity = identity(&object);
        let reference = reference(identity);
        // While the watch was down, an object may have been replaced by one of the same name.
        let cached = self.shared.store.get(&reference);
        if cached.is_some_and(|cached| cached.meta().uid != identity.uid) {
            self.remove(&reference);
        }
        self.lists.add(scope, reference.clone());
        match object {
            Ok(object) => self.write(Event::Apply(object), UnreadableMark::Clear),
            Err(object) => {
                let part = object.readable_part.clone();
                // The object is marked as unreadable before its readable part enters the cache, so
                // that no reader takes the part for the whole object.
                self.shared.unreadable.insert(reference, object.into());
                if let Some(part) = part {
                    self.write(Event::Apply(part), UnreadableMark::Keep);
                }
            },
        }
    }

    /// Deletes an object, and reports its last cached state. An object of which nothing was ever
    /// readable is unknown to the subscribers, so it only loses its mark.
    fn remove(&mut self, reference: &ObjectRef<K>) {
        match self.shared.store.get(reference) {
            Some(cached) => self.write(Event::Delete(K::clone(&cached)), UnreadableMark::Clear),
            None => self.shared.unreadable.remove(reference),
        }
    }

    /// Ends the list of one scope, and removes the objects that the list did not have. The first
    /// lists of all scopes count as one, which is complete when the last of them is.
    fn finish_list(&mut self, scope: &Scope) {
        let Some(list) = self.lists.finish(scope) else {
            return;
        };
        let cached = self.shared.store.state();
        let unreadable = self.shared.unreadable.all();
        let known = cached
            .iter()
            .map(|object| object.meta())
            .chain(unreadable.iter().map(|object| &object.identity));
        for known in known.map(reference) {
            let namespace = known.namespace.as_deref().unwrap_or_default();
            if list.scope.contains(namespace) && !list.objects.contains(&known) {
                self.remove(&known);
            }
        }
        if list.is_first {
            self.set_ready();
        }
    }

    /// Applies an `Apply` or a `Delete`, and sends it to the subscribers.
    ///
    /// The store changes before the mark is cleared, so that no reader takes an earlier part for
    /// the whole object. The subscribers come last, so that they find both up to date.
    fn write(&mut self, event: Event<K>, mark: UnreadableMark) {
        let mut subscribers = self.shared.subscribers.lock();
        self.writer.apply_watcher_event(&event);
        if mark == UnreadableMark::Clear
            && let Event::Apply(object) | Event::Delete(object) = &event
        {
            self.shared.unreadable.remove(&reference(object.meta()));
        }
        let change = match event {
            Event::Apply(object) => {
                // The queues share the cache's copy, instead of keeping a second one.
                let cached = self.shared.store.get(&reference(object.meta()));
                Change::Applied(cached.unwrap_or_else(|| Arc::new(object)))
            },
            Event::Delete(object) => Change::Deleted(Arc::new(object)),
            Event::Init | Event::InitApply(_) | Event::InitDone => return,
        };
        subscribers.retain(|subscriber| subscriber.send(change.clone()).is_ok());
    }

    /// Marks the cache as ready. kube's `Writer` does that only after a complete list, so this
    /// replays the cached objects as one. It moves them one by one, because a copy of all would
    /// double the memory at each start.
    fn set_ready(&mut self) {
        // A new subscriber would miss the objects that are being moved.
        let _subscribers = self.shared.subscribers.lock();
        self.writer.apply_watcher_event(&Event::Init);
        for object in self.shared.store.state() {
            // `InitApply` puts a copy into the writer's buffer, and `Delete` frees the original.
            // `InitDone` then makes the buffer the store's content. No subscriber hears of this.
            let listed = Event::InitApply(K::clone(&object));
            self.writer.apply_watcher_event(&listed);
            self.writer
                .apply_watcher_event(&Event::Delete(K::clone(&object)));
        }
        self.writer.apply_watcher_event(&Event::InitDone);
    }
}

fn reference<K: Resource<DynamicType = ()>>(metadata: &ObjectMeta) -> ObjectRef<K> {
    let mut reference = ObjectRef::new(metadata.name.as_deref().unwrap_or_default());
    reference.namespace.clone_from(&metadata.namespace);
    reference
}
