//! Rejects new objects in namespaces that do not exist or are being deleted. Such objects would stay for ever,
//! because the namespace controller would not delete them. This is what the admission plugin `NamespaceLifecycle`
//! does in kube-apiserver.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client, runtime::watcher};
use parking_lot::RwLock;
use runtime_kit::{
    chain,
    decode::{Decoded, RawObject, identity, readable_part},
    watch::watch_decoded,
};
use thiserror::Error;
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::error::{ApiError, GroupResource};

/// How long to wait for the watch to deliver a new namespace.
const WATCH_DELAY: Duration = Duration::from_millis(50);
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an object cannot be created in a namespace.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NamespaceError {
    /// There is no such namespace: 404 for `namespaces "x"`.
    #[error("namespace {0} does not exist")]
    NotFound(String),
    /// It is being deleted: 403 with cause `NamespaceTerminating` at `metadata.namespace`.
    #[error("namespace {0} is being terminated")]
    Terminating(String),
    /// The namespace is unknown and the API server does not respond: 500.
    #[error("namespace {namespace} could not be looked up: {cause}")]
    Unavailable {
        /// Name of the namespace.
        namespace: String,
        /// Why it failed, for the log.
        cause: Arc<str>,
    },
}

impl NamespaceError {
    /// The response to a write of the object `name`.
    pub(crate) fn into_response(self, resource: &GroupResource, name: &str) -> ApiError {
        match self {
            Self::NotFound(namespace) => not_found(&namespace),
            Self::Terminating(namespace) => {
                let why = format!(
                    "unable to create new content in namespace {namespace} because it is being terminated"
                );
                ApiError::forbidden(resource, name, &why).cause(
                    "NamespaceTerminating",
                    format!("namespace {namespace} is being terminated"),
                    "metadata.namespace",
                )
            },
            error @ Self::Unavailable { .. } => lookup_failed(error),
        }
    }
}

pub(super) fn name_of<K: kube::Resource>(object: &Decoded<K>) -> String {
    identity(object).name.clone().unwrap_or_default()
}

pub(super) fn not_found(namespace: &str) -> ApiError {
    let namespaces = GroupResource {
        group: String::new(),
        resource: "namespaces".to_owned(),
    };
    ApiError::not_found(&namespaces, namespace)
}

pub(super) fn lookup_failed(cause: impl std::fmt::Display) -> ApiError {
    ApiError::internal("the namespace could not be looked up", cause)
}

/// Checks whether objects can be created in a namespace.
#[async_trait]
pub trait NamespaceLifecycle: Send + Sync {
    /// Checks whether an object can be created in `namespace`.
    ///
    /// # Errors
    /// The object must not be created.
    async fn check_create(&self, namespace: &str) -> Result<(), NamespaceError>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Active,
    Terminating,
}

impl Phase {
    fn of(namespace: Decoded<Namespace>) -> Self {
        let namespace = readable_part(namespace).unwrap_or_default();
        let terminating = namespace.metadata.deletion_timestamp.is_some()
            || namespace
                .status
                .as_ref()
                .and_then(|status| status.phase.as_deref())
                .is_some_and(|phase| phase == "Terminating");
        if terminating {
            Self::Terminating
        } else {
            Self::Active
        }
    }

    fn check(self, namespace: &str) -> Result<(), NamespaceError> {
        match self {
            Self::Active => Ok(()),
            Self::Terminating => Err(NamespaceError::Terminating(namespace.to_owned())),
        }
    }
}

/// The names and phases of the cluster's namespaces, from a watch.
pub struct KubeNamespaces {
    api: Api<RawObject<Namespace>>,
    known: RwLock<HashMap<String, Phase>>,
    /// Counts the events of the watch, to wake the checks that wait for a new namespace.
    changes: watch::Sender<u64>,
    synced: AtomicBool,
}

impl KubeNamespaces {
    /// Until [`KubeNamespaces::run`] has listed the namespaces, every check reads from the API server.
    pub fn new(client: Client) -> Arc<Self> {
        Arc::new(Self {
            api: Api::all(client),
            known: RwLock::default(),
            changes: watch::Sender::new(0),
            synced: AtomicBool::new(false),
        })
    }

    /// Whether the namespaces have been listed.
    pub fn is_synced(&self) -> bool {
        self.synced.load(Ordering::Acquire)
    }

    /// Watches the namespaces until `stop`.
    pub async fn run(&self, stop: CancellationToken) {
        let mut events = watch_decoded(self.api.clone(), &watcher::Config::default(), &[]);
        let mut listing = HashMap::new();
        let mut failing = false;
        loop {
            let event = tokio::select! {
                () = stop.cancelled() => return,
                event = events.next() => event,
            };
            let event = match event {
                None => return,
                Some(Ok(event)) => event,
                Some(Err(err)) => {
                    if !failing {
                        failing = true;
                        tracing::warn!(
                            error = %chain(&err),
                            "namespaces cannot be watched, trying again; until then, each create reads \
                             its namespace (this needs get, list and watch on namespaces)"
                        );
                    }
                    continue;
                },
            };
            failing = false;
            match event {
                watcher::Event::Init => listing = HashMap::new(),
                watcher::Event::InitApply(namespace) => {
                    listing.insert(name_of(&namespace), Phase::of(namespace));
                },
                watcher::Event::InitDone => {
                    *self.known.write() = std::mem::take(&mut listing);
                    self.synced.store(true, Ordering::Release);
                },
                watcher::Event::Apply(namespace) => {
                    let name = name_of(&namespace);
                    let phase = Phase::of(namespace);
                    self.known.write().insert(name, phase);
                },
                watcher::Event::Delete(namespace) => {
                    self.known.write().remove(&name_of(&namespace));
                },
            }
            self.changes
                .send_modify(|changes| *changes = changes.wrapping_add(1));
        }
    }

    fn known(&self, namespace: &str) -> Option<Phase> {
        self.known.read().get(namespace).copied()
    }

    /// Waits a moment for the watch to deliver a new namespace.
    async fn wait_for(&self, namespace: &str) -> Option<Phase> {
        let mut changes = self.changes.subscribe();
        timeout(WATCH_DELAY, async {
            loop {
                if let Some(phase) = self.known(namespace) {
                    return Some(phase);
                }
                if changes.changed().await.is_err() {
                    return None;
                }
            }
        })
        .await
        .unwrap_or_default()
    }

    async fn read_phase(&self, namespace: &str) -> Result<Phase, NamespaceError> {
        // Such a name would change the meaning of the URL, or make it invalid.
        if !runtime_kit::names::dns_label_errors(namespace).is_empty() {
            return Err(NamespaceError::NotFound(namespace.to_owned()));
        }
        let unavailable = |cause: String| NamespaceError::Unavailable {
            namespace: namespace.to_owned(),
            cause: cause.into(),
        };
        match timeout(READ_TIMEOUT, self.api.get_opt(namespace)).await {
            Ok(Ok(Some(found))) => Ok(Phase::of(found.decode())),
            Ok(Ok(None)) => Err(NamespaceError::NotFound(namespace.to_owned())),
            Ok(Err(err)) => Err(unavailable(chain(&err).to_string())),
            Err(_) => Err(unavailable(
                "the API server did not respond in time".to_owned(),
            )),
        }
    }
}

#[async_trait]
impl NamespaceLifecycle for KubeNamespaces {
    async fn check_create(&self, namespace: &str) -> Result<(), NamespaceError> {
        if let Some(phase) = self.known(namespace) {
            return phase.check(namespace);
        }
        if let Some(phase) = self.wait_for(namespace).await {
            return phase.check(namespace);
        }
        self.read_phase(namespace).await?.check(namespace)
    }
}

/// A fixed set of namespaces, for tests and for servers without a cluster.
#[derive(Debug, Default)]
pub struct StaticNamespaces {
    phases: RwLock<HashMap<String, Phase>>,
    /// Whether namespaces that are not in `phases` exist too.
    all: bool,
}

impl StaticNamespaces {
    /// Every namespace exists.
    pub fn all() -> Self {
        Self {
            all: true,
            ..Self::default()
        }
    }

    /// These namespaces exist.
    pub fn of<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let phases = names
            .into_iter()
            .map(|name| (name.to_owned(), Phase::Active));
        Self {
            phases: RwLock::new(phases.collect()),
            all: false,
        }
    }

    /// Marks a namespace as being deleted.
    pub fn set_terminating(&self, name: &str) {
        self.phases
            .write()
            .insert(name.to_owned(), Phase::Terminating);
    }
}

#[async_trait]
impl NamespaceLifecycle for StaticNamespaces {
    async fn check_create(&self, namespace: &str) -> Result<(), NamespaceError> {
        match self.phases.read().get(namespace) {
            Some(phase) => phase.check(namespace),
            None if self.all => Ok(()),
            None => Err(NamespaceError::NotFound(namespace.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests;
