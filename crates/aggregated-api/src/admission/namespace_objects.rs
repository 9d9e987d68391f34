//! The namespaces, for `namespaceSelector` and `namespaceObject`.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Namespace;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, ResourceExt};
use parking_lot::RwLock;
use runtime_kit::chain;
use tokio::time::timeout;

use super::expression::{Value, from_json};
use super::matching::Labels;
use super::namespace::{READ_TIMEOUT, lookup_failed, not_found};
use crate::error::ApiError;

pub(super) struct NamespaceObject {
    pub(super) labels: Labels,
    /// JSON, which takes a fraction of the memory of a value.
    json: Box<str>,
}

impl NamespaceObject {
    /// Keeps what kube-apiserver shows to policies.
    fn new(mut namespace: Namespace) -> Arc<Self> {
        namespace.metadata.managed_fields = None;
        namespace.metadata.owner_references = None;
        let Namespace {
            metadata,
            spec,
            status,
        } = namespace;
        let json = serde_json::json!({"metadata": metadata, "spec": spec, "status": status});
        Arc::new(Self {
            json: json.to_string().into(),
            labels: metadata.labels.unwrap_or_default(),
        })
    }

    pub(super) fn value(&self) -> Value {
        from_json(&serde_json::from_str(&self.json).unwrap_or_default())
    }
}

pub(super) struct NamespaceObjects {
    api: Api<Namespace>,
    known: RwLock<HashMap<String, Arc<NamespaceObject>>>,
}

impl NamespaceObjects {
    pub(super) fn new(client: Client) -> Self {
        Self {
            api: Api::all(client),
            known: RwLock::default(),
        }
    }

    /// Call [`Self::forget`] after this future is dropped.
    pub(super) async fn watch(&self) {
        let events = watcher(self.api.clone(), watcher::Config::default());
        let mut events = events.default_backoff().boxed();
        while let Some(event) = events.next().await {
            match event {
                // Until they are listed again, requests read their namespace.
                Ok(Event::Init) => self.forget(),
                Ok(Event::InitApply(namespace) | Event::Apply(namespace)) => {
                    let (name, object) = (namespace.name_any(), NamespaceObject::new(namespace));
                    self.known.write().insert(name, object);
                },
                Ok(Event::Delete(namespace)) => {
                    drop(self.known.write().remove(&namespace.name_any()));
                },
                Ok(Event::InitDone) => {},
                // `KubeNamespaces` has the same watch, and warns.
                Err(error) => {
                    tracing::debug!(error = %chain(&error), "namespaces cannot be watched");
                },
            }
        }
    }

    pub(super) fn forget(&self) {
        *self.known.write() = HashMap::new();
    }

    pub(super) fn known(&self, name: &str) -> Option<Arc<NamespaceObject>> {
        self.known.read().get(name).cloned()
    }

    /// `None` at cluster scope.
    pub(super) async fn get(&self, name: &str) -> Result<Option<Arc<NamespaceObject>>, ApiError> {
        let known = self.known(name);
        if known.is_some() || name.is_empty() {
            return Ok(known);
        }
        match timeout(READ_TIMEOUT, self.api.get_opt(name)).await {
            Ok(Ok(Some(namespace))) => Ok(Some(NamespaceObject::new(namespace))),
            Ok(Ok(None)) => Err(not_found(name)),
            Ok(Err(error)) => Err(lookup_failed(chain(&error))),
            Err(error) => Err(lookup_failed(error)),
        }
    }
}
