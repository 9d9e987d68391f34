//! Tests the watchers of kube-rs in all their modes against our sample server, while objects change and
//! the server restarts. The objects are flunders, the kind of Kubernetes' sample-apiserver. Each watcher
//! fills a *reflector*, kube's cache, which must equal the server's list.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use devcluster::{Options, wait_for};
use futures::StreamExt as _;
use kube::api::{ApiResource, DynamicObject, ListParams, PartialObjectMeta};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher::{self, Config, Event, watcher};
use kube::{Api, Resource};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;

use crate::test_cluster::{TIMEOUT, TestCluster, flunders, run};
use crate::write_flunders::write_flunders;

const NAMESPACE: &str = "kube-rs";

/// The events that a watcher has received.
#[derive(Clone, Debug, Default)]
struct Received {
    /// Number of initial lists.
    initial_lists: usize,
    /// Whether the last initial list is complete.
    ready: bool,
    /// Highest resource version since the last initial list.
    newest: u64,
    /// Resource versions of all changes.
    changes: Vec<u64>,
    /// Number of errors because the resource version was too old.
    expired: usize,
    /// Changes that were out of order or repeated, and invalid responses.
    faults: Vec<String>,
}

impl Received {
    fn record<K: Resource>(&mut self, event: &Event<K>) {
        match event {
            Event::Init => {
                self.initial_lists += 1;
                self.ready = false;
                self.newest = 0;
            },
            Event::InitDone => self.ready = true,
            Event::InitApply(object) => self.newest = self.newest.max(version(object)),
            Event::Apply(object) | Event::Delete(object) => {
                let version = version(object);
                if version <= self.newest {
                    let name = object.meta().name.as_deref();
                    let fault = format!("{version} of {name:?} after {}", self.newest);
                    self.faults.push(fault);
                }
                self.newest = version;
                self.changes.push(version);
            },
        }
    }

    /// Counts an expired resource version, and records other errors as faults. It ignores those
    /// that a restart of the server can cause, such as a broken connection.
    fn record_error(&mut self, error: &watcher::Error) {
        match error {
            watcher::Error::WatchError(status) if status.code == 410 => self.expired += 1,
            watcher::Error::WatchError(_) | watcher::Error::NoResourceVersion => {
                self.faults.push(error.to_string());
            },
            watcher::Error::InitialListFailed(error)
            | watcher::Error::WatchStartFailed(error)
            | watcher::Error::WatchFailed(error) => {
                let refused =
                    matches!(error, kube::Error::Api(status) if (400..500).contains(&status.code));
                if refused || matches!(error, kube::Error::SerdeError(_)) {
                    self.faults.push(error.to_string());
                }
            },
        }
    }
}

fn version<K: Resource>(object: &K) -> u64 {
    let version = object.meta().resource_version.as_deref().unwrap();
    version.parse().unwrap()
}

/// A watcher of flunders or of their metadata.
#[async_trait]
trait Watcher {
    fn name(&self) -> &str;
    fn has_selector(&self) -> bool;
    fn received(&self) -> Received;
    /// The difference between the reflector and the server.
    async fn difference(&self) -> Option<String>;
}

/// A running watcher with the reflector that it fills, and the `Api` to list the same objects.
struct ReflectedWatcher<K: Resource<DynamicType = ApiResource> + Clone + 'static> {
    name: String,
    api: Api<K>,
    labels: Option<String>,
    store: Store<K>,
    received: Arc<Mutex<Received>>,
}

impl<K> ReflectedWatcher<K>
where
    K: Resource<DynamicType = ApiResource>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static,
{
    /// Starts the watcher. It reads no events while `enabled` is false.
    fn start(
        name: String,
        api: Api<K>,
        config: Config,
        mut enabled: watch::Receiver<bool>,
    ) -> Self {
        let writer = Writer::new(flunders());
        let store = writer.as_reader();
        let received = Arc::new(Mutex::new(Received::default()));
        let labels = config.label_selector.clone();
        let recorded = Arc::clone(&received);
        #[expect(
            clippy::disallowed_methods,
            reason = "this tests kube's watcher as a client"
        )]
        let events = watcher(api.clone(), config).default_backoff();
        let events = reflector::reflector(writer, events);
        tokio::spawn(async move {
            let mut events = std::pin::pin!(events);
            // Each round waits until the watcher is enabled, and then for an event, unless `enabled` changes first. The
            // task ends when the test drops its sender.
            while enabled.wait_for(|enabled| *enabled).await.is_ok() {
                tokio::select! {
                    biased;
                    changed = enabled.changed() => if changed.is_err() { return },
                    event = events.next() => match event.expect("a watcher never ends") {
                        Ok(event) => recorded.lock().record(&event),
                        Err(error) => recorded.lock().record_error(&error),
                    },
                }
            }
        });
        Self {
            name,
            api,
            labels,
            store,
            received,
        }
    }
}

/// Objects by name, without their types, which lists do not repeat for each item.
fn by_name<'a, K: Resource + Serialize + 'a>(
    objects: impl IntoIterator<Item = &'a K>,
) -> BTreeMap<String, Value> {
    let shown = |object: &K| {
        let mut value = serde_json::to_value(object).unwrap();
        for field in ["apiVersion", "kind"] {
            value.as_object_mut().unwrap().remove(field);
        }
        (object.meta().name.clone().unwrap(), value)
    };
    objects.into_iter().map(shown).collect()
}

#[async_trait]
impl<K> Watcher for ReflectedWatcher<K>
where
    K: Resource<DynamicType = ApiResource>
        + Clone
        + Debug
        + DeserializeOwned
        + Serialize
        + Send
        + Sync
        + 'static,
{
    fn name(&self) -> &str {
        &self.name
    }

    fn has_selector(&self) -> bool {
        self.labels.is_some()
    }

    fn received(&self) -> Received {
        self.received.lock().clone()
    }

    async fn difference(&self) -> Option<String> {
        let params = ListParams {
            label_selector: self.labels.clone(),
            ..ListParams::default()
        };
        let listed = self.api.list(&params).await.unwrap();
        let served = by_name(&listed.items);
        let cached = self.store.state();
        let kept = by_name(cached.iter().map(Arc::as_ref));
        (served != kept).then(|| format!("served {served:#?}\nkept {kept:#?}"))
    }
}

/// Starts two watchers for each mode, one of whole objects and one of metadata. `enabled` pauses and
/// resumes them all.
fn start_watchers(cluster: &TestCluster, enabled: &watch::Receiver<bool>) -> Vec<Box<dyn Watcher>> {
    let modes = [
        ("lists", Config::default()),
        ("pages of three", Config::default().page_size(3)),
        ("any version", Config::default().any_semantic()),
        ("no bookmarks", Config::default().disable_bookmarks()),
        ("short watches", Config::default().timeout(1)),
        ("selected", Config::default().labels("app=x").page_size(2)),
        ("streams", Config::default().streaming_lists()),
        (
            "streams selected",
            Config::default().streaming_lists().labels("app=x"),
        ),
    ];
    let mut watchers: Vec<Box<dyn Watcher>> = Vec::new();
    for (name, config) in modes {
        let whole: Api<DynamicObject> = cluster.flunders(NAMESPACE);
        let metadata: Api<PartialObjectMeta<DynamicObject>> =
            Api::namespaced_with(cluster.client.clone(), NAMESPACE, &flunders());
        let of_metadata = format!("metadata, {name}");
        watchers.push(Box::new(ReflectedWatcher::start(
            name.to_owned(),
            whole,
            config.clone(),
            enabled.clone(),
        )));
        watchers.push(Box::new(ReflectedWatcher::start(
            of_metadata,
            metadata,
            config,
            enabled.clone(),
        )));
    }
    watchers
}

/// Waits until every watcher has what the server has.
async fn all_agree(watchers: &[Box<dyn Watcher>]) {
    for watcher in watchers {
        let mut difference = None;
        let agreed = wait_for(watcher.name(), TIMEOUT, async || {
            difference = watcher.difference().await;
            Ok((difference.is_none() && watcher.received().ready).then_some(()))
        });
        if let Err(error) = agreed.await {
            unreachable!("{error}: {}", difference.unwrap_or_default());
        }
        let received = watcher.received();
        assert!(
            received.faults.is_empty(),
            "{}: {:?}",
            watcher.name(),
            received.faults
        );
    }
}

#[test]
#[ignore = "group: conformance; needs: pinned-kubernetes"]
fn watchers_of_every_mode_survive_restarts_and_list_again_after_compaction() {
    run(async {
        let cluster = TestCluster::start(Options::default()).await;
        cluster.namespace(NAMESPACE).await;
        let api = cluster.flunders(NAMESPACE);
        write_flunders(&api, "seed", 40).await;
        let (switch, enabled) = watch::channel(true);
        let watchers = start_watchers(&cluster, &enabled);
        all_agree(&watchers).await;

        // A restart that keeps the history must not make any watcher list again.
        let (versions_of_a, versions_of_b, ()) = tokio::join!(
            write_flunders(&api, "a", 150),
            write_flunders(&api, "b", 150),
            cluster.restart(std::future::ready(())),
        );
        all_agree(&watchers).await;
        let acknowledged: Vec<u64> = versions_of_a.into_iter().chain(versions_of_b).collect();
        assert!(acknowledged.len() > 100, "{}", acknowledged.len());
        for watcher in &watchers {
            let name = watcher.name();
            let received = watcher.received();
            assert_eq!(received.initial_lists, 1, "{name} lost its place");
            assert_eq!(received.expired, 0, "{name} lost its place");
            // A watcher without a selector must have seen every write.
            if watcher.has_selector() {
                continue;
            }
            let missed: Vec<_> = acknowledged
                .iter()
                .filter(|version| !received.changes.contains(version))
                .collect();
            assert!(missed.is_empty(), "{name} has not received {missed:?}");
        }

        // The watchers are disabled while the server restarts twice and the history is compacted.
        switch.send(false).unwrap();
        cluster.restart(std::future::ready(())).await;
        write_flunders(&api, "c", 60).await;
        cluster.restart(cluster.compact()).await;
        cluster.available().await;
        switch.send(true).unwrap();
        all_agree(&watchers).await;
        for watcher in &watchers {
            let name = watcher.name();
            let received = watcher.received();
            assert_eq!(received.initial_lists, 2, "{name} started over once");
            assert_eq!(received.expired, 1, "{name} started over once");
        }
    });
}
