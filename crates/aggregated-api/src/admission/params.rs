//! Reads the parameters of policies.
//!
//! They are read when they are needed, and kept for a moment. A watch would hold all objects of their kind in memory, such
//! as all ConfigMaps, and would need the permission to read them all.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::admissionregistration::v1::{self, ParamRef};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, TypeMeta};
use kube::core::Selector;
use kube::discovery::{Scope, pinned_kind};
use kube::{Api, Client};
use parking_lot::Mutex;
use runtime_kit::chain;
use runtime_kit::clock::Clock;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use super::expression::{Value, from_json};

const MAX_AGE: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Objects that one selector may select.
const MAX_OBJECTS: u32 = 500;

type Found = Result<Arc<[Value]>, String>;

pub(super) struct ParamKind {
    kind: GroupVersionKind,
    /// From discovery: the resource, and whether it is namespaced.
    resource: OnceCell<(ApiResource, bool)>,
}

impl ParamKind {
    pub(super) fn new(declared: v1::ParamKind) -> Self {
        let api_version = declared.api_version.unwrap_or_default();
        let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
        Self {
            kind: GroupVersionKind::gvk(group, version, &declared.kind.unwrap_or_default()),
            resource: OnceCell::new(),
        }
    }
}

/// A read that runs or has finished, and when it began.
type Read = (Duration, Arc<OnceCell<Found>>);

pub(super) struct Params {
    client: Client,
    clock: Arc<dyn Clock>,
    reads: Mutex<HashMap<String, Read>>,
}

impl Params {
    pub(super) fn new(client: Client, clock: Arc<dyn Clock>) -> Self {
        Self {
            client,
            clock,
            reads: Mutex::default(),
        }
    }

    /// The parameters for a request in `namespace`.
    pub(super) async fn find(&self, kind: &ParamKind, of: &ParamRef, namespace: &str) -> Found {
        let own = of.namespace.as_deref().filter(|name| !name.is_empty());
        let is_global = kind
            .resource
            .get()
            .is_some_and(|(_, namespaced)| !namespaced);
        let namespace = own.unwrap_or(if is_global { "" } else { namespace });
        let key = format!("{:?} {namespace} {of:?}", kind.kind);
        let cell = self.shared_read(key);
        let read = async || {
            let read = timeout(READ_TIMEOUT, Box::pin(self.read(kind, of, namespace))).await;
            read.unwrap_or_else(|_| Err("the params were not read in time".to_owned()))
        };
        let found = cell.get_or_init(read).await.clone()?;
        if found.is_empty() && of.parameter_not_found_action.as_deref() == Some("Deny") {
            let why = "no params found for policy binding with `Deny` parameterNotFoundAction";
            return Err(why.to_owned());
        }
        Ok(found)
    }

    fn shared_read(&self, key: String) -> Arc<OnceCell<Found>> {
        let now = self.clock.elapsed();
        let is_fresh = |(began, _): &Read| now < *began + MAX_AGE;
        let mut reads = self.reads.lock();
        if !reads.get(&key).is_some_and(is_fresh) {
            reads.retain(|_, read| is_fresh(read));
        }
        Arc::clone(&reads.entry(key).or_insert_with(|| (now, Arc::default())).1)
    }

    async fn read(&self, kind: &ParamKind, of: &ParamRef, namespace: &str) -> Found {
        let discover = async || {
            let found = pinned_kind(&self.client, &kind.kind).await;
            found.map(|(resource, abilities)| (resource, abilities.scope == Scope::Namespaced))
        };
        let (resource, namespaced) =
            kind.resource.get_or_try_init(discover).await.map_err(|e| {
                let (api_version, kind) = (kind.kind.api_version(), &kind.kind.kind);
                format!(
                    "the paramKind {kind} of {api_version} is not found: {}",
                    chain(&e)
                )
            })?;
        let client = self.client.clone();
        let api: Api<DynamicObject> = match (namespaced, namespace, &of.namespace) {
            (true, "", _) => {
                let why = "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources";
                return Err(why.to_owned());
            },
            (true, ..) => Api::namespaced_with(client, namespace, resource),
            (false, _, Some(own)) if !own.is_empty() => {
                let why =
                    "paramRef.namespace must not be provided for a cluster-scoped `paramKind`";
                return Err(why.to_owned());
            },
            (false, ..) => Api::all_with(client, resource),
        };
        let unreadable = |error: kube::Error| {
            let why = if let kube::Error::Api(status) = &error {
                status.message.clone()
            } else {
                chain(&error).to_string()
            };
            format!("the params cannot be read: {why}")
        };
        let objects = if let Some(name) = of.name.as_deref().filter(|name| !name.is_empty()) {
            Vec::from_iter(api.get_opt(name).await.map_err(unreadable)?)
        } else {
            let selector = Selector::try_from(of.selector.clone().unwrap_or_default());
            let selector = selector.map_err(|error| error.to_string())?;
            let options = ListParams::default().labels_from(&selector);
            let list = api.list(&options.limit(MAX_OBJECTS + 1)).await;
            let list = list.map_err(unreadable)?;
            if list
                .metadata
                .continue_
                .is_some_and(|token| !token.is_empty())
                || u32::try_from(list.items.len()).is_ok_and(|n| n > MAX_OBJECTS)
            {
                return Err(format!("paramRef selects more than {MAX_OBJECTS} objects"));
            }
            list.items
        };
        let values = objects.into_iter().map(|mut object| {
            // The items of a list may have no kind.
            object.types = Some(TypeMeta {
                api_version: resource.api_version.clone(),
                kind: resource.kind.clone(),
            });
            let json = serde_json::to_value(object).map_err(|error| error.to_string())?;
            Ok(from_json(&json))
        });
        values.collect()
    }
}
