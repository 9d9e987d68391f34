//! Writes the Secret, the pool and the RoleBindings of `kubectl px pool create`. It changes an
//! existing object only if this command has created it.

use std::fmt;

use kube::api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::error::Error;
use crate::existing::NamespacedKind;
use crate::session::{Session, patch_params, post_params};

/// The label that marks what the command has created. Printed manifests lack it, because they
/// belong to whoever applies them.
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "kubectl-px";

/// An object that should exist. It has no debug format, because it may have passwords.
pub(super) struct Object {
    resource: ApiResource,
    name: String,
    manifest: Value,
    existing: Option<DynamicObject>,
}

/// What a write has done to an object, in the words of `kubectl apply`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Created,
    Configured,
    Unchanged,
}

impl Change {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Configured => "configured",
            Self::Unchanged => "unchanged",
        }
    }
}

impl Object {
    pub(super) fn new<K: NamespacedKind>(mut manifest: Value) -> Self {
        let resource = ApiResource::erase::<K>(&());
        manifest["apiVersion"] = json!(resource.api_version);
        manifest["kind"] = json!(resource.kind);
        let name = manifest["metadata"]["name"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        Self {
            resource,
            name,
            manifest,
            existing: None,
        }
    }

    pub(super) fn into_yaml(mut self, namespace: Option<&str>) -> Result<String, Error> {
        if let Some(namespace) = namespace {
            self.manifest["metadata"]["namespace"] = json!(namespace);
        }
        remove_nulls(&mut self.manifest);
        self.manifest.sort_all_objects();
        serde_saphyr::to_string(&self.manifest)
            .map_err(|error| Error::Output(std::io::Error::other(error)))
    }

    /// The manifest as an object of its kind.
    pub(super) fn parse<K: NamespacedKind>(&self) -> Result<K, Error> {
        let mut manifest = self.manifest.clone();
        remove_nulls(&mut manifest);
        serde_json::from_value(manifest).map_err(|error| Error::Output(error.into()))
    }

    /// Reads the object if it exists, and checks that it may be written. Returns what it would then be.
    pub(super) async fn prepare(&mut self, session: &Session) -> Result<DynamicObject, Error> {
        let api = self.api(session);
        let get = async || api.get(&self.name).await;
        let found = session.request_for(&self.resource.plural, "get", get).await;
        let is_ours = |object: &DynamicObject| {
            object
                .labels()
                .get(MANAGED_BY)
                .is_some_and(|by| by == MANAGER)
        };
        match found {
            Ok(found) if is_ours(&found) => {
                self.existing = Some(found);
            },
            Ok(_) => {
                return Err(Error::Usage(format!(
                    "{self} exists in namespace {}, and this command did not create it: choose another name for the pool",
                    session.namespace
                )));
            },
            Err(error) if error.is_object_missing() => {},
            Err(error) => return Err(error),
        }
        self.try_write(session).await
    }

    /// Lets the server check the write in a dry run.
    pub(super) async fn try_write(&self, session: &Session) -> Result<DynamicObject, Error> {
        self.send(session, true).await
    }

    /// Creates the object, or patches the one that [`Self::prepare`] has found.
    pub(super) async fn write(&self, session: &Session) -> Result<DynamicObject, Error> {
        self.send(session, false).await
    }

    async fn send(&self, session: &Session, dry_run: bool) -> Result<DynamicObject, Error> {
        let api = self.api(session);
        let plural = &self.resource.plural;
        let mut manifest = self.manifest.clone();
        let Some(existing) = &self.existing else {
            manifest["metadata"]["labels"][MANAGED_BY] = json!(MANAGER);
            remove_nulls(&mut manifest);
            let object: DynamicObject =
                serde_json::from_value(manifest).map_err(|error| Error::Output(error.into()))?;
            let params = PostParams {
                dry_run,
                ..post_params()
            };
            let create = async || api.create(&params, &object).await;
            return session.request_for(plural, "create", create).await;
        };
        // The server then refuses the patch if somebody has replaced the object since it was read.
        manifest["metadata"]["uid"] = json!(existing.uid());
        let params = PatchParams {
            dry_run,
            ..patch_params()
        };
        let changes = Patch::Merge(manifest);
        let patch = async || api.patch(&self.name, &params, &changes).await;
        session.request_for(plural, "patch", patch).await
    }

    /// Says what a write has changed, from the object that the server has returned.
    pub(super) fn change_to(&self, written: &DynamicObject) -> Change {
        let Some(existing) = &self.existing else {
            return Change::Created;
        };
        let is_same = |field: &str| written.data[field] == existing.data[field];
        if is_same("spec") && is_same("data") {
            Change::Unchanged
        } else {
            Change::Configured
        }
    }

    fn api(&self, session: &Session) -> Api<DynamicObject> {
        Api::namespaced_with(session.client.clone(), &session.namespace, &self.resource)
    }
}

/// Removes all fields that are null. A manifest has them for its use as a merge patch, in which a
/// null removes a field.
fn remove_nulls(value: &mut Value) {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}

/// For example `secret/vendor`.
impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.resource.kind.to_lowercase(), self.name)
    }
}
