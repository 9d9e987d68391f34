//! One watch per kind, shared by all parts of the operator.
//!
//! kube-runtime has two alternatives, and neither is enough. `Controller::owns` and
//! `Controller::watches` open one more watch for each use, and cover one namespace or all. Its
//! shared streams do not report deletions, and one slow subscriber delays the others.
//!
//! This file has the side that readers use, and the task that runs the watch and logs its outages.
//! The module `cache` applies the events.

mod cache;

use std::collections::HashMap;
use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use k8s_openapi::{ClusterResourceScope, NamespaceResourceScope};
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher::{self, DefaultBackoff, Event};
use kube::{Api, Client, Resource, ResourceExt};
use parking_lot::Mutex;
use runtime_kit::decode::RawObject;
use runtime_kit::tasks::Spawner;
use runtime_kit::watch::{self, Scope};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;

use self::cache::Cache;
use crate::unreadable::UnreadableObjects;

/// How many objects one response of a list has. Until they are decoded, they take several times the memory of the cache.
const PAGE_SIZE: u32 = 100;

/// A change of an object.
#[derive(Clone, Debug)]
pub enum Change<K> {
    /// The object was created or changed.
    Applied(Arc<K>),
    /// The object was deleted. This is its last state.
    Deleted(Arc<K>),
}

/// Whether an object exists, according to a cache. A new object with the same name does not count.
pub fn exists<K>(cache: &Store<K>, object: &K) -> bool
where
    K: Resource<DynamicType = ()> + Clone + 'static,
{
    let cached = cache.get(&ObjectRef::from_obj(object));
    cached.is_some_and(|cached| cached.uid() == object.uid())
}

/// The objects of a kind: a cache of them, and streams of their changes.
///
/// An object is *unreadable* if it cannot be decoded completely. It still exists, so the cache has
/// the part that could be decoded, or else its last readable state.
#[derive(Clone)]
pub struct SharedWatch<K: Resource<DynamicType = ()> + Clone + 'static> {
    store: Store<K>,
    subscribers: Subscribers<K>,
    unreadable: UnreadableObjects<K>,
}

type Subscribers<K> = Arc<Mutex<Vec<mpsc::UnboundedSender<Change<K>>>>>;

impl<K> SharedWatch<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    /// Starts a task that watches these namespaces, or all if none is given.
    pub fn start(client: &Client, namespaces: &[String], tasks: &Spawner) -> Self
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Self::start_without(&[], client, namespaces, tasks)
    }

    /// Starts a watch of these namespaces that does not decode the top-level fields in `unneeded`.
    pub fn start_without(
        unneeded: &'static [&'static str],
        client: &Client,
        namespaces: &[String],
        tasks: &Spawner,
    ) -> Self
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        let all = watcher::Config::default().page_size(PAGE_SIZE);
        Self::start_selected(all, unneeded, client, namespaces, tasks)
    }

    /// Starts a watch of the objects that `config` selects, which does not decode the top-level
    /// fields in `unneeded`.
    pub fn start_selected(
        config: watcher::Config,
        unneeded: &'static [&'static str],
        client: &Client,
        namespaces: &[String],
        tasks: &Spawner,
    ) -> Self
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        let scopes = Scope::of(namespaces).into_iter();
        let watches = scopes.map(|scope| (scope.clone(), scope.api(client)));
        Self::spawn(watches.collect(), config, unneeded, tasks)
    }

    /// Starts a task that watches a kind without namespaces.
    pub fn start_cluster_scoped(client: &Client, tasks: &Spawner) -> Self
    where
        K: Resource<DynamicType = (), Scope = ClusterResourceScope>,
    {
        Self::spawn(
            vec![(Scope::AllNamespaces, Api::all(client.clone()))],
            watcher::Config::default(),
            &[],
            tasks,
        )
    }

    fn spawn(
        watches: Vec<(Scope, Api<RawObject<K>>)>,
        config: watcher::Config,
        unneeded: &'static [&'static str],
        tasks: &Spawner,
    ) -> Self {
        let cache = Cache::new(watches.iter().map(|(scope, _)| scope.clone()));
        let shared = cache.shared.clone();
        let name = format!("watch of {}", K::plural(&()));
        tasks.spawn(
            name,
            run(watches, config, unneeded, cache, tasks.shutdown()),
        );
        shared
    }

    /// The cache. It is ready after the objects of all namespaces were listed.
    pub fn store(&self) -> Store<K> {
        self.store.clone()
    }

    pub fn unreadable(&self) -> UnreadableObjects<K> {
        self.unreadable.clone()
    }

    /// Whether an object was decoded completely, and is still the version that the cache has. If
    /// the cache has a newer version, the subscribers receive that as a change.
    pub(crate) fn is_readable(&self, object: &K) -> bool {
        let reference = ObjectRef::from_obj(object);
        let is_same =
            |cached: Arc<K>| cached.meta().resource_version == object.meta().resource_version;
        self.unreadable.get(&reference).is_none() && self.store.get(&reference).is_some_and(is_same)
    }

    /// Waits until the cache is ready. Returns `false` if the watch has ended before that.
    pub async fn wait_until_listed(&self) -> bool {
        self.store.wait_until_ready().await.is_ok()
    }

    /// All objects that exist now as [`Change::Applied`], then each change.
    ///
    /// The queue has no limit, so its reader must not block.
    pub fn changes(&self) -> impl Stream<Item = Change<K>> + Send + use<K> {
        let (sender, receiver) = mpsc::unbounded_channel();
        // Held until the sender is registered, so that no change is missed.
        let mut subscribers = self.subscribers.lock();
        for object in self.store.state() {
            let _sent = sender.send(Change::Applied(object));
        }
        subscribers.push(sender);
        UnboundedReceiverStream::new(receiver)
    }

    /// All objects that exist now, then each one that is created, changed or deleted.
    pub fn touched_objects(&self) -> impl Stream<Item = Arc<K>> + Send + use<K> {
        self.changes().map(|change| match change {
            Change::Applied(object) | Change::Deleted(object) => object,
        })
    }

    /// All objects that exist now, then each one that is created or changed.
    pub fn applied_objects(&self) -> impl Stream<Item = Arc<K>> + Send + use<K> {
        self.changes().filter_map(|change| {
            ready(match change {
                Change::Applied(object) => Some(object),
                Change::Deleted(_) => None,
            })
        })
    }
}

/// Feeds the events of all watches into the cache until the shutdown. A watch that fails tries
/// again by itself, so its errors are only logged.
async fn run<K>(
    watches: Vec<(Scope, Api<RawObject<K>>)>,
    config: watcher::Config,
    unneeded: &'static [&'static str],
    mut cache: Cache<K>,
    shutdown: CancellationToken,
) where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let mut events = watch::decoded_events::<K, DefaultBackoff>(watches, &config, unneeded);
    let mut outages = Outages::default();
    while let Some((scope, event)) = shutdown.run_until_cancelled(events.next()).await.flatten() {
        match event {
            Ok(event) => {
                // An Init comes before the list request, so it does not show that the watch works.
                if !matches!(event, Event::Init) {
                    outages.end(&scope, &K::kind(&()));
                }
                cache.apply(&scope, event);
            },
            Err(error) => outages.log(&scope, &K::kind(&()), &error),
        }
    }
}

/// Logs failures of watches: the first of an outage as a warning, further ones at debug. It has
/// the time of the last failure of each scope whose watch has delivered nothing since.
#[derive(Default)]
struct Outages(HashMap<Scope, Instant>);

/// Two failures that are further apart than this count as separate outages. A time is needed,
/// because a watch that has recovered gives no sign of that until it delivers an event.
const SEPARATE_OUTAGES: Duration = Duration::from_mins(10);

impl Outages {
    fn log(&mut self, scope: &Scope, kind: &str, error: &watcher::Error) {
        let error = runtime_kit::chain(error).to_string();
        let namespace = scope.namespace();
        let now = Instant::now();
        let previous = self.0.insert(scope.clone(), now);
        if previous.is_none_or(|previous| now - previous > SEPARATE_OUTAGES) {
            tracing::warn!(kind, namespace, error, "watch failed, trying again");
        } else {
            tracing::debug!(kind, namespace, error, "watch still fails");
        }
    }

    fn end(&mut self, scope: &Scope, kind: &str) {
        let had_failed = self.0.remove(scope).is_some();
        if had_failed {
            tracing::info!(kind, namespace = scope.namespace(), "watch works again");
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use k8s_openapi::api::core::v1::ConfigMap;

    use super::*;

    fn object(namespace: &str, name: &str) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some(namespace.into());
        object.metadata.name = Some(name.into());
        object
    }

    fn scope(name: &str) -> Scope {
        Scope::Namespace(name.to_owned())
    }

    /// A cache for the namespaces `a` and `b`.
    fn cache() -> Cache<ConfigMap> {
        Cache::new(["a", "b"].map(scope).into_iter())
    }

    /// Applies a complete list of one namespace.
    fn list(cache: &mut Cache<ConfigMap>, namespace: &str, names: &[&str]) {
        let scope = scope(namespace);
        cache.apply(&scope, Event::Init);
        for name in names {
            cache.apply(&scope, Event::InitApply(Ok(object(namespace, name))));
        }
        cache.apply(&scope, Event::InitDone);
    }

    fn is_ready(cache: &Cache<ConfigMap>) -> bool {
        let store = cache.shared.store();
        store.wait_until_ready().now_or_never().is_some()
    }

    /// Takes the changes that are in the queue, and so empties it.
    fn received(changes: &mut (impl Stream<Item = Change<ConfigMap>> + Unpin)) -> Vec<String> {
        let next = || changes.next().now_or_never().flatten();
        let changes = std::iter::from_fn(next).map(|change| match change {
            Change::Applied(object) => format!("apply {}", object.name_any()),
            Change::Deleted(object) => format!("delete {}", object.name_any()),
        });
        changes.collect()
    }

    #[test]
    fn the_store_is_ready_when_every_namespace_was_listed() {
        let mut cache = cache();
        list(&mut cache, "a", &["x"]);
        cache.apply(&scope("a"), Event::Delete(Ok(object("a", "x"))));
        assert!(!is_ready(&cache));
        list(&mut cache, "b", &["y"]);
        assert!(is_ready(&cache));
        let changes = received(&mut cache.shared.changes());
        assert_eq!(changes, ["apply y"]);
    }

    #[test]
    fn a_later_list_of_one_namespace_keeps_the_others_and_reports_deletions() {
        let mut cache = cache();
        list(&mut cache, "a", &["x", "z"]);
        list(&mut cache, "b", &["y"]);
        let mut changes = cache.shared.changes();
        assert_eq!(received(&mut changes).len(), 3);
        list(&mut cache, "a", &["z"]);
        assert_eq!(received(&mut changes), ["apply z", "delete x"]);
        assert_eq!(cache.shared.store().len(), 2);
    }

    #[test]
    fn an_unreadable_object_exists_until_it_is_deleted() {
        let unreadable = |name| {
            Err(Box::new(runtime_kit::decode::Unreadable {
                identity: object("a", name).metadata,
                problem: "odd".into(),
                readable_part: None,
            }))
        };
        let mut cache = cache();
        list(&mut cache, "a", &["x", "y"]);
        list(&mut cache, "b", &[]);
        let mut changes = cache.shared.changes();
        received(&mut changes);

        // A second list has only objects that cannot be decoded. They still exist, so none is
        // reported as deleted, and they have no readable part that could be reported as a change.
        cache.apply(&scope("a"), Event::Init);
        for name in ["x", "y", "never read"] {
            cache.apply(&scope("a"), Event::InitApply(unreadable(name)));
        }
        cache.apply(&scope("a"), Event::InitDone);
        assert!(received(&mut changes).is_empty());
        assert!(!cache.shared.is_readable(&object("a", "x")));

        // Then y is deleted, and a third list has only x, which is readable again. "never read" is
        // gone too, but is not reported, because no subscriber has ever seen it.
        cache.apply(&scope("a"), Event::Delete(unreadable("y")));
        list(&mut cache, "a", &["x"]);
        assert_eq!(received(&mut changes), ["delete y", "apply x"]);
        assert!(cache.shared.is_readable(&object("a", "x")));
        assert!(cache.shared.unreadable.all().is_empty());
    }

    #[test]
    fn an_object_that_was_replaced_by_one_of_the_same_name_is_reported_as_deleted() {
        let mut cache = cache();
        list(&mut cache, "a", &["x"]);
        let mut changes = cache.shared.changes();
        received(&mut changes);
        let mut other = object("a", "x");
        other.metadata.uid = Some("other".into());
        cache.apply(&scope("a"), Event::InitApply(Ok(other)));
        assert_eq!(received(&mut changes), ["delete x", "apply x"]);
    }
}
