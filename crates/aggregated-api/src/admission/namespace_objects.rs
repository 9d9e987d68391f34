//! A cache of the cluster's namespaces, for the `namespaceSelector` of admission policies and webhooks, and for the
//! variable `namespaceObject` of their expressions.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{ListParams, ObjectMeta};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, Resource, ResourceExt};
use parking_lot::RwLock;
use runtime_kit::chain;
use runtime_kit::decode::RawObject;
use runtime_kit::watch::watch_decoded;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::expression::{Value, from_json};
use super::matching::Labels;
use super::namespace::{READ_TIMEOUT, lookup_failed, name_of, not_found};
use crate::error::ApiError;

/// A namespace whose spec and status stay JSON, so that no value in them can make it unreadable.
#[derive(Clone, Debug, Default, Deserialize, Serialize, Resource)]
#[resource(inherit = Namespace)]
#[serde(default)]
struct NamespaceJson {
    metadata: ObjectMeta,
    spec: serde_json::Value,
    status: serde_json::Value,
}

pub(super) struct NamespaceObject {
    pub(super) name: String,
    pub(super) labels: Labels,
    /// The namespace as JSON text, which takes a fraction of the memory of a CEL value.
    json: Box<str>,
}

impl NamespaceObject {
    /// Converts a namespace. Its owner references are dropped, because kube-apiserver does not show them to policies.
    fn new(mut namespace: NamespaceJson) -> Arc<Self> {
        namespace.metadata.owner_references = None;
        Arc::new(Self {
            name: namespace.name_any(),
            json: serde_json::json!(namespace).to_string().into(),
            labels: namespace.metadata.labels.unwrap_or_default(),
        })
    }

    /// The value of the CEL variable `namespaceObject`.
    pub(super) fn value(&self) -> Value {
        from_json(&serde_json::from_str(&self.json).unwrap_or_default())
    }
}

pub(super) struct NamespaceObjects {
    api: Api<RawObject<NamespaceJson>>,
    known: RwLock<HashMap<String, Arc<NamespaceObject>>>,
}

impl NamespaceObjects {
    pub(super) fn new(client: Client) -> Self {
        Self {
            api: Api::all(client),
            known: RwLock::default(),
        }
    }

    /// Keeps the known namespaces up to date. Call [`Self::forget`] after this future is dropped.
    pub(super) async fn watch(&self) {
        let mut events = watch_decoded(self.api.clone(), &watcher::Config::default(), &[]);
        while let Some(event) = events.next().await {
            match event {
                // A new list begins. A request whose namespace is not listed yet reads it from the API server.
                Ok(Event::Init) => self.forget(),
                Ok(Event::InitApply(Ok(namespace)) | Event::Apply(Ok(namespace))) => {
                    let name = namespace.name_any();
                    let object = NamespaceObject::new(namespace);
                    self.known.write().insert(name, object);
                },
                // The namespace is deleted or cannot be decoded. In both cases, its old labels must not stay in force.
                Ok(Event::InitApply(gone) | Event::Apply(gone) | Event::Delete(gone)) => {
                    drop(self.known.write().remove(&name_of(&gone)));
                },
                Ok(Event::InitDone) => {},
                // `KubeNamespaces` has the same watch and logs a warning, so a debug line is enough here.
                Err(error) => {
                    tracing::debug!(error = %chain(&error), "namespaces cannot be watched");
                },
            }
        }
    }

    /// Empties the cache.
    pub(super) fn forget(&self) {
        *self.known.write() = HashMap::new();
    }

    pub(super) fn known(&self, name: &str) -> Option<Arc<NamespaceObject>> {
        self.known.read().get(name).cloned()
    }

    /// Lists the readable namespaces, in the order of their names. This works without [`Self::watch`].
    pub(super) async fn list(&self) -> Result<Vec<Arc<NamespaceObject>>, String> {
        let list = timeout(READ_TIMEOUT, self.api.list(&ListParams::default()))
            .await
            .map_err(|error| error.to_string())?
            .map_err(|error| chain(&error).to_string())?;
        let readable = list.into_iter().filter_map(|raw| raw.decode().ok());
        Ok(readable.map(NamespaceObject::new).collect())
    }

    /// Returns a namespace from the cache, or else from the API server. Returns `None` for the empty name of a request at
    /// cluster scope.
    pub(super) async fn get(&self, name: &str) -> Result<Option<Arc<NamespaceObject>>, ApiError> {
        let known = self.known(name);
        if known.is_some() || name.is_empty() {
            return Ok(known);
        }
        match timeout(READ_TIMEOUT, self.api.get_opt(name)).await {
            Ok(Ok(Some(namespace))) => match namespace.decode() {
                Ok(namespace) => Ok(Some(NamespaceObject::new(namespace))),
                Err(unreadable) => Err(lookup_failed(unreadable)),
            },
            Ok(Ok(None)) => Err(not_found(name)),
            Ok(Err(error)) => Err(lookup_failed(chain(&error))),
            Err(error) => Err(lookup_failed(error)),
        }
    }
}
