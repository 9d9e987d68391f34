//! Keeps the Secrets that the Proxy controller has read, for as long as the watch of their metadata shows the same version.
//!
//! The module `secret_watch` reports what its watches see. Where no watch runs, nothing is kept.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::api::ObjectMeta;
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use runtime_kit::Clock;

/// How long a watch counts as down after an error. kube-runtime does not report that a watch has resumed, but it tries
/// again well within this time, and reports each attempt that fails.
const DOWN_AFTER_ERROR: Duration = Duration::from_mins(3);

/// The versions of all Secrets in the watched namespaces, and the contents of those that were read.
pub(crate) struct SecretCache {
    clock: Arc<dyn Clock>,
    namespaces: Mutex<HashMap<String, Namespace>>,
}

#[derive(Default)]
struct Namespace {
    /// By the name of the Secret.
    entries: HashMap<String, Entry>,
    /// The monotonic time until which the watch counts as down.
    down_until: Duration,
}

struct Entry {
    /// The resourceVersion that the watch has shown last.
    version: Option<String>,
    /// The Secret of this version, with the monotonic time at which it was read.
    read: Option<(Arc<Secret>, Duration)>,
}

impl SecretCache {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            namespaces: Mutex::default(),
        }
    }

    /// Returns a Secret that was read at most `max_age` ago, if its watch runs and has shown no change since.
    pub(crate) fn get(
        &self,
        namespace: &str,
        name: &str,
        max_age: Duration,
    ) -> Option<Arc<Secret>> {
        let now = self.clock.elapsed();
        let namespaces = self.namespaces.lock();
        let watched = namespaces.get(namespace)?;
        let (secret, read_at) = watched.entries.get(name)?.read.as_ref()?;
        let is_usable = watched.down_until <= now && now.saturating_sub(*read_at) <= max_age;
        is_usable.then(|| Arc::clone(secret))
    }

    /// Records the result of a read, which is `None` if the Secret is missing or could not be read. A Secret is kept only if
    /// the watch shows the same version, because one of the two is outdated otherwise.
    pub(crate) fn record_read(&self, namespace: &str, name: &str, secret: Option<&Arc<Secret>>) {
        let mut namespaces = self.namespaces.lock();
        let watched = namespaces.get_mut(namespace);
        if let Some(entry) = watched.and_then(|watched| watched.entries.get_mut(name)) {
            entry.read = secret
                .filter(|secret| secret.metadata.resource_version == entry.version)
                .map(|secret| (Arc::clone(secret), self.clock.elapsed()));
        }
    }

    /// Records an event of the watch of a namespace.
    pub(crate) fn record_event(&self, namespace: &str, event: &Event<ObjectMeta>) {
        let mut namespaces = self.namespaces.lock();
        let entries = &mut namespaces.entry(namespace.to_owned()).or_default().entries;
        match event {
            // A new list follows, which does not say what was deleted.
            Event::Init => entries.clear(),
            Event::InitApply(secret) | Event::Apply(secret) => {
                let entry = Entry {
                    version: secret.resource_version.clone(),
                    read: None,
                };
                entries.insert(secret.name.clone().unwrap_or_default(), entry);
            },
            Event::Delete(secret) => {
                entries.remove(secret.name.as_deref().unwrap_or_default());
            },
            Event::InitDone => {},
        }
    }

    /// Records that the watch of a namespace has failed.
    pub(crate) fn record_watch_error(&self, namespace: &str) {
        let mut namespaces = self.namespaces.lock();
        let watched = namespaces.entry(namespace.to_owned()).or_default();
        watched.down_until = self.clock.elapsed() + DOWN_AFTER_ERROR;
    }
}
