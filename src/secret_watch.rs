//! Finds the Proxies and ProxyPools whose Secrets have changed, and tells the [`SecretCache`] of these changes.
//!
//! It watches only metadata, and only in namespaces whose objects refer to Secrets. If the operator
//! may not watch Secrets, a changed one takes effect at the next regular reconciliation.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Debug;
use std::future::ready;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use controller_kit::watch::{Change, SharedWatch};
use crawl_api::pool::ProxyPool;
use crawl_api::proxy::Proxy;
use futures::stream::{self, SelectAll};
use futures::{FutureExt, Stream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Secret;
use kube::api::ObjectMeta;
use kube::core::PartialObjectMeta;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, Resource, ResourceExt};
use runtime_kit::decode::{Decoded, RawObject, identity};
use runtime_kit::watch::watch_decoded;
use runtime_kit::{Classify, ErrorClass};
use serde::de::DeserializeOwned;
use tokio::task::coop::unconstrained;

use crate::secret_cache::SecretCache;

/// The pause after a forbidden watch. kube-runtime alone would try again every second, because the
/// event at the start of each attempt resets its backoff.
const FORBIDDEN_RETRY: Duration = Duration::from_secs(20);

/// An object that refers to Secrets in its own namespace.
pub trait RefersToSecrets {
    /// The names of the Secrets.
    fn secrets(&self) -> Vec<String>;
}

impl RefersToSecrets for Proxy {
    fn secrets(&self) -> Vec<String> {
        let cloud_init = self
            .spec
            .cloud_init
            .as_ref()
            .and_then(|source| source.secret_ref.as_ref())
            .map(|reference| reference.name.clone());
        // Only the status names the Secret of a login that the operator has chosen by default.
        let in_status = || Some(self.status.as_ref()?.credentials_secret.clone()?.name);
        self.credentials_secret()
            .or_else(in_status)
            .into_iter()
            .chain(cloud_init)
            .collect()
    }
}

impl RefersToSecrets for ProxyPool {
    fn secrets(&self) -> Vec<String> {
        let list = self.list_secret();
        list.map(|secret| secret.name.clone()).into_iter().collect()
    }
}

/// Returns the objects that refer to a Secret, each time that the Secret is created, changed or
/// deleted, and the further ones that `also` returns for that Secret. `cache` learns of each change first.
pub(crate) fn objects_with_changed_secrets<K, F>(
    client: Client,
    objects: &SharedWatch<K>,
    cache: Option<Arc<SecretCache>>,
    also: F,
) -> impl Stream<Item = ObjectRef<K>> + Send + use<K, F>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + RefersToSecrets,
    K: Clone + Debug + DeserializeOwned + Send + Sync + 'static,
    F: Fn(&ObjectMeta) -> Vec<ObjectRef<K>> + Send,
{
    let store = objects.store();
    let mut changes = objects.changes().boxed();
    let mut references = References::default();
    let mut secrets = SelectAll::new();
    let found = stream::poll_fn(move |context| {
        // All changes of objects come first, so that no change of a Secret misses an object that already uses it.
        while let Poll::Ready(Some(change)) = unconstrained(changes.next()).poll_unpin(context) {
            let new_namespace = references.apply(&change);
            if let Some(namespace) = new_namespace {
                secrets.push(watch_secrets(client.clone(), namespace, cache.clone()).boxed());
            }
        }
        let Poll::Ready(Some(secret)) = secrets.poll_next_unpin(context) else {
            return Poll::Pending;
        };
        let mut found = references.objects_with_secret(&store, &secret);
        found.extend(also(&secret));
        Poll::Ready(Some(stream::iter(found)))
    });
    found.flatten()
}

/// The pairs of a Secret's name and the name of an object that refers to it, by their namespace. A pair may remain after
/// the object has changed to another Secret.
#[derive(Default)]
struct References(HashMap<String, BTreeSet<(String, String)>>);

impl References {
    /// Adds or removes the references of an object. Returns its namespace if this is the first
    /// reference in it.
    fn apply<K: Resource + RefersToSecrets>(&mut self, change: &Change<K>) -> Option<String> {
        let (Change::Applied(object) | Change::Deleted(object)) = change;
        let secrets = object.secrets();
        let namespace = object.namespace().unwrap_or_default();
        if secrets.is_empty() {
            return None;
        }
        let is_new = !self.0.contains_key(&namespace);
        let pairs = self.0.entry(namespace.clone()).or_default();
        for secret in secrets {
            let pair = (secret, object.name_any());
            match change {
                Change::Applied(_) => pairs.insert(pair),
                Change::Deleted(_) => pairs.remove(&pair),
            };
        }
        is_new.then_some(namespace)
    }

    /// Finds the objects that refer to a Secret, and forgets those that no longer do.
    fn objects_with_secret<K>(&mut self, store: &Store<K>, secret: &ObjectMeta) -> Vec<ObjectRef<K>>
    where
        K: Resource<DynamicType = ()> + RefersToSecrets + Clone + 'static,
    {
        let (Some(namespace), Some(secret)) = (&secret.namespace, &secret.name) else {
            return Vec::new();
        };
        let Some(pairs) = self.0.get_mut(namespace) else {
            return Vec::new();
        };
        let candidates: Vec<_> = pairs
            .range((secret.clone(), String::new())..)
            .take_while(|(name, _)| name == secret)
            .cloned()
            .collect();
        let mut found = Vec::new();
        for pair in candidates {
            let (_, object_name) = &pair;
            let reference = ObjectRef::new(object_name).within(namespace);
            if store
                .get(&reference)
                .is_some_and(|object| object.secrets().contains(secret))
            {
                found.push(reference);
            } else {
                pairs.remove(&pair);
            }
        }
        found
    }
}

/// Returns the metadata of each existing Secret, then of each one that changes. After a failure it tries again.
fn watch_secrets(
    client: Client,
    namespace: String,
    cache: Option<Arc<SecretCache>>,
) -> impl Stream<Item = ObjectMeta> + Send {
    let secrets: Api<RawObject<PartialObjectMeta<Secret>>> = Api::namespaced(client, &namespace);
    let events = watch_decoded(secrets, &watcher::Config::default(), &[]);
    let touched = events.then(move |event| {
        let event = event.map(with_metadata);
        if let Some(cache) = &cache {
            match &event {
                Ok(event) => cache.record_event(&namespace, event),
                Err(_) => cache.record_watch_error(&namespace),
            }
        }
        let namespace = namespace.clone();
        async move {
            match event {
                Ok(Event::InitApply(secret) | Event::Apply(secret) | Event::Delete(secret)) => {
                    Some(secret)
                },
                Ok(Event::Init | Event::InitDone) => None,
                Err(error) => {
                    let text = runtime_kit::chain(&error).to_string();
                    tracing::debug!(namespace, error = text, "cannot watch Secrets");
                    if is_forbidden(&error) {
                        tokio::time::sleep(FORBIDDEN_RETRY).await;
                    }
                    None
                },
            }
        }
    });
    touched.filter_map(ready)
}

/// Replaces the Secret of an event with its metadata, which even an unreadable one has.
fn with_metadata(event: Event<Decoded<PartialObjectMeta<Secret>>>) -> Event<ObjectMeta> {
    match event {
        Event::Init => Event::Init,
        Event::InitApply(secret) => Event::InitApply(identity(&secret).clone()),
        Event::InitDone => Event::InitDone,
        Event::Apply(secret) => Event::Apply(identity(&secret).clone()),
        Event::Delete(secret) => Event::Delete(identity(&secret).clone()),
    }
}

fn is_forbidden(error: &watcher::Error) -> bool {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => error.class() == ErrorClass::Forbidden,
        watcher::Error::WatchError(_) | watcher::Error::NoResourceVersion => false,
    }
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy::{Auth, CloudInit, ProxySpec, SecretKeyRef, SecretRef};
    use kube::core::Status;
    use kube::runtime::reflector;

    use super::*;

    fn proxy(namespace: &str, name: &str, change: impl FnOnce(&mut ProxySpec)) -> Proxy {
        let mut spec = ProxySpec::managed("local");
        change(&mut spec);
        let mut proxy = Proxy::new(name, spec);
        proxy.metadata.namespace = Some(namespace.into());
        proxy
    }

    fn with_secret(spec: &mut ProxySpec) {
        let secret_ref = Some(SecretRef { name: "s".into() });
        spec.auth = Some(Auth {
            secret_ref,
            ..Auth::default()
        });
    }

    #[test]
    fn only_proxies_that_refer_to_the_secret_in_its_namespace_are_found() {
        let generated = |spec: &mut ProxySpec| {
            spec.auth = Some(Auth {
                generate: true,
                ..Auth::default()
            });
        };
        let in_cloud_init = |spec: &mut ProxySpec| {
            let secret_ref = Some(SecretKeyRef {
                name: "s".into(),
                key: "k".into(),
            });
            spec.cloud_init = Some(CloudInit {
                secret_ref,
                ..CloudInit::default()
            });
        };
        let all: Vec<_> = [
            proxy("a", "auth", with_secret),
            proxy("a", "boot", in_cloud_init),
            proxy("a", "made", generated),
            proxy("a", "none", |_| {}),
            proxy("b", "elsewhere", with_secret),
        ]
        .map(Arc::new)
        .into();
        let (store, mut writer) = reflector::store();
        let mut references = References::default();
        let mut namespaces = Vec::new();
        for proxy in &all {
            writer.apply_watcher_event(&Event::Apply(Proxy::clone(proxy)));
            namespaces.extend(references.apply(&Change::Applied(Arc::clone(proxy))));
        }
        assert_eq!(namespaces, ["a", "b"]);
        let mut found = |name: &str| -> Vec<_> {
            let secret = ObjectMeta {
                namespace: Some("a".into()),
                name: Some(name.into()),
                ..ObjectMeta::default()
            };
            let found = references.objects_with_secret(&store, &secret);
            found.into_iter().map(|proxy| proxy.name).collect()
        };
        assert_eq!(found("s"), ["auth", "boot"]);
        assert_eq!(found("made-proxy-auth"), ["made"]);
        assert!(found("other").is_empty());
        writer.apply_watcher_event(&Event::Apply(proxy("a", "auth", |_| {})));
        assert_eq!(found("s"), ["boot"]);
        let with_generated_secret = &all[2];
        let without_secret = &all[3];
        assert!(without_secret.secrets().is_empty());
        assert!(!with_generated_secret.secrets().is_empty());
    }

    #[test]
    fn only_a_403_is_a_forbidden_watch() {
        let is_forbidden = |code: u16, reason: &str| {
            let status = Status::failure("secrets", reason).with_code(code);
            let error = kube::Error::Api(Box::new(status));
            is_forbidden(&watcher::Error::InitialListFailed(error))
        };
        assert!(is_forbidden(403, "Forbidden"));
        assert!(!is_forbidden(503, "ServiceUnavailable"));
    }
}
