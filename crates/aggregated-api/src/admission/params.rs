//! Reads the parameters of admission policies. These are objects of the cluster, such as ConfigMaps, that a policy's
//! binding names in its `paramRef`, and that expressions see as `params`.
//!
//! They are read when they are needed, and kept for a moment. A watch would hold all objects of their kind in memory, and
//! would need the permission to read them all.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::admissionregistration::v1::{self, ParamRef};
use kube::api::{ApiResource, DynamicObject, GetParams, GroupVersionKind, ListParams};
use kube::core::{Request, Selector};
use kube::discovery::{Scope, pinned_kind};
use kube::{Client, Resource};
use parking_lot::Mutex;
use runtime_kit::chain;
use runtime_kit::clock::Clock;
use runtime_kit::decode::RawObject;
use runtime_kit::tasks::BoxError;
use serde::Deserialize;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::expression::{Value, from_json};

/// The time for which parameters that were read are used again.
const MAX_AGE: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits of the params of one binding.
const MAX_OBJECTS: usize = 500;
const MAX_BYTES: usize = 2 << 20;

type Object = serde_json::Map<String, serde_json::Value>;
/// The parameter objects of a binding, or why they cannot be read.
pub(super) type Found = Result<Arc<[Value]>, String>;

/// The fields that we need from a list, or from the `Status` of an error.
#[derive(Deserialize)]
struct ListOrStatus {
    items: Option<Vec<RawObject<Object>>>,
    message: Option<String>,
}

/// The `paramKind` of a policy: the kind of its parameter objects.
pub(super) struct ParamKind {
    gvk: GroupVersionKind,
    /// It is filled by the first read.
    discovered: OnceCell<DiscoveredKind>,
}

/// What the cluster's discovery says about a kind.
struct DiscoveredKind {
    resource: ApiResource,
    is_namespaced: bool,
}

impl ParamKind {
    pub(super) fn new(declared: v1::ParamKind) -> Self {
        let api_version = declared.api_version.unwrap_or_default();
        let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
        Self {
            gvk: GroupVersionKind::gvk(group, version, &declared.kind.unwrap_or_default()),
            discovered: OnceCell::new(),
        }
    }

    /// Whether the kind is known to have no namespaces. It is not known before the first read.
    pub(super) fn is_cluster_scoped(&self) -> bool {
        self.discovered
            .get()
            .is_some_and(|discovered| !discovered.is_namespaced)
    }

    /// Asks the cluster about the kind, unless an earlier call has succeeded.
    async fn discover(&self, client: &Client) -> Result<&DiscoveredKind, String> {
        let ask_cluster = async || {
            pinned_kind(client, &self.gvk)
                .await
                .map(|(resource, abilities)| DiscoveredKind {
                    resource,
                    is_namespaced: abilities.scope == Scope::Namespaced,
                })
        };
        self.discovered
            .get_or_try_init(ask_cluster)
            .await
            .map_err(|error| {
                let api_version = self.gvk.api_version();
                let name = &self.gvk.kind;
                format!(
                    "the paramKind {name} of {api_version} is not found: {}",
                    chain(&error)
                )
            })
    }
}

/// A read that runs or has finished, and when it began.
struct Read {
    began: Duration,
    result: Arc<OnceCell<Found>>,
}

/// Reads parameters, and shares each read among the requests that arrive within [`MAX_AGE`].
pub(super) struct Params {
    client: Client,
    clock: Arc<dyn Clock>,
    /// What an administrator has to do if the server may not read parameters.
    remedy: &'static str,
    reads: Mutex<HashMap<String, Read>>,
}

impl Params {
    pub(super) fn new(client: Client, clock: Arc<dyn Clock>, remedy: &'static str) -> Self {
        Self {
            client,
            clock,
            remedy,
            reads: Mutex::default(),
        }
    }

    /// The parameters for a request in `request_namespace`.
    pub(super) async fn find(
        &self,
        kind: &ParamKind,
        reference: &ParamRef,
        request_namespace: &str,
    ) -> Found {
        let namespace = match reference.namespace.as_deref() {
            Some(named) if !named.is_empty() => named,
            _ if kind.is_cluster_scoped() => "",
            _ => request_namespace,
        };
        let key = format!("{:?} {namespace} {reference:?}", kind.gvk);
        let cell = self.shared_read(key);
        let read = async || {
            timeout(
                READ_TIMEOUT,
                Box::pin(self.read(kind, reference, namespace)),
            )
            .await
            .unwrap_or_else(|_| Err("the params were not read in time".to_owned()))
        };
        let found = cell.get_or_init(read).await.clone()?;
        if found.is_empty() && reference.parameter_not_found_action.as_deref() == Some("Deny") {
            let why = "no params found for policy binding with `Deny` parameterNotFoundAction";
            return Err(why.to_owned());
        }
        Ok(found)
    }

    /// The cell for the result of a read. Requests for the same parameters within [`MAX_AGE`] get the same cell, so only
    /// the first one reads them.
    fn shared_read(&self, key: String) -> Arc<OnceCell<Found>> {
        let now = self.clock.elapsed();
        let is_fresh = |read: &Read| now < read.began + MAX_AGE;
        let mut reads = self.reads.lock();
        if !reads.get(&key).is_some_and(is_fresh) {
            reads.retain(|_, read| is_fresh(read));
        }
        let read = reads.entry(key).or_insert_with(|| Read {
            began: now,
            result: Arc::default(),
        });
        Arc::clone(&read.result)
    }

    /// Reads the parameters from the cluster, and converts them to CEL values. `namespace` is empty at cluster scope.
    async fn read(&self, kind: &ParamKind, reference: &ParamRef, namespace: &str) -> Found {
        let discovered = kind.discover(&self.client).await?;
        let resource = &discovered.resource;
        if discovered.is_namespaced && namespace.is_empty() {
            let why = "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
            return Err(why.to_owned());
        }
        let names_namespace = reference
            .namespace
            .as_deref()
            .is_some_and(|name| !name.is_empty());
        if !discovered.is_namespaced && names_namespace {
            let why = "paramRef.namespace must not be provided for a cluster-scoped `paramKind`";
            return Err(why.to_owned());
        }
        let namespace_in_path = discovered.is_namespaced.then_some(namespace);
        let collection = Request::new(DynamicObject::url_path(resource, namespace_in_path));
        let objects = self
            .objects(&collection, reference)
            .await
            .map_err(|why| format!("the params cannot be read: {why}"))?;
        let values = objects.into_iter().map(|mut object| {
            // The items of a list may have no kind.
            object.insert(
                "apiVersion".to_owned(),
                resource.api_version.as_str().into(),
            );
            object.insert("kind".to_owned(), resource.kind.as_str().into());
            from_json(&object.into())
        });
        Ok(values.collect())
    }

    /// Reads the objects that a binding names. The size of the response is limited, which `Api` cannot do, because
    /// untrusted users of a namespace may write its params.
    async fn objects(
        &self,
        collection: &Request,
        reference: &ParamRef,
    ) -> Result<Vec<Object>, BoxError> {
        let name = reference.name.as_deref().filter(|name| !name.is_empty());
        let request = if let Some(name) = name {
            collection.get(name, &GetParams::default())?
        } else {
            let selector = Selector::try_from(reference.selector.clone().unwrap_or_default())?;
            collection.list(&ListParams::default().labels_from(&selector))?
        };
        let response = self.client.send(request.map(Into::into)).await?;
        let code = response.status();
        let collected = Limited::new(response.into_body(), MAX_BYTES)
            .collect()
            .await?;
        if code == StatusCode::NOT_FOUND {
            return Ok(Vec::new());
        }
        // Untrusted users can also write `managedFields`, with any bytes and any depth. `RawObject` skips that field.
        let bytes = collected.to_bytes();
        let text = String::from_utf8_lossy(&bytes);
        if !code.is_success() {
            let status: ListOrStatus = serde_json::from_str(&text)?;
            let message = status.message.unwrap_or_else(|| code.as_str().to_owned());
            if code == StatusCode::FORBIDDEN {
                return Err(format!("{message}; {}", self.remedy).into());
            }
            return Err(message.into());
        }
        let items: Vec<RawObject<Object>> = if name.is_some() {
            vec![serde_json::from_str(&text)?]
        } else {
            let list: ListOrStatus = serde_json::from_str(&text)?;
            list.items.unwrap_or_default()
        };
        if items.len() > MAX_OBJECTS {
            return Err(format!("paramRef selects more than {MAX_OBJECTS} objects").into());
        }
        items
            .into_iter()
            .map(RawObject::decode)
            .collect::<Result<_, _>>()
            .map_err(|unreadable| unreadable.problem.into())
    }
}
