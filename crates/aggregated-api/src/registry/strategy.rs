//! Strategies are the hooks with which a kind customises how it is created, updated and deleted, as in
//! `k8s.io/apiserver`. There is one trait for each operation.
//!
//! A method whose documentation says "Pure" must have no side effects, because the request may still fail or be repeated.
//! `plan` is the place for work that waits or reserves something.

use async_trait::async_trait;
use kube::CustomResourceExt;
use runtime_kit::names::subdomain_errors;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::context::RequestCtx;
use crate::error::{ApiError, FieldError};
use crate::store::{Compare, Op, Revision};

/// A kind that can be served: what `#[derive(kube::CustomResource)]` produces.
pub trait Object:
    kube::Resource<DynamicType = ()>
    + CustomResourceExt
    + Clone
    + Serialize
    + DeserializeOwned
    + Send
    + Sync
    + 'static
{
}

impl<T> Object for T where
    T: kube::Resource<DynamicType = ()>
        + CustomResourceExt
        + Clone
        + Serialize
        + DeserializeOwned
        + Send
        + Sync
        + 'static
{
}

/// Called when a transaction is committed. If the transaction fails, the hook is dropped, which must undo what `plan`
/// reserved in memory.
pub trait CommitHook: Send {
    /// The transaction is committed at `revision`.
    fn committed(self: Box<Self>, revision: Revision);
}

/// What a transaction contains in addition to the object.
#[derive(Default)]
pub struct TxnExtras {
    /// Conditions that must hold.
    pub compares: Vec<Compare>,
    /// Changes of internal keys. They must not be under [`SERVED_PREFIX`](crate::store::SERVED_PREFIX). When the store is
    /// full, a deletion is committed without them.
    pub ops: Vec<Op>,
    /// The hook that is called after the commit. It is dropped without a call if the transaction fails, or if it is
    /// committed without `ops`.
    pub on_commit: Option<Box<dyn CommitHook>>,
}

impl TxnExtras {
    /// Extras that have only a hook, and no conditions or changes.
    pub fn with_hook(hook: impl CommitHook + 'static) -> Self {
        Self {
            on_commit: Some(Box::new(hook)),
            ..Self::default()
        }
    }
}

/// Result of [`CreateStrategy::plan`].
pub enum CreatePlan<T> {
    /// Store this object. If an object of the same name exists, the client gets `AlreadyExists`.
    Write {
        /// The object. Its metadata must be that of the object that `plan` got.
        object: T,
        /// Committed with it.
        extras: TxnExtras,
        /// What the client gets instead of `object`, such as the same object with a password that is not stored.
        response: Option<Box<T>>,
    },
    /// Change nothing, and respond with the stored object. This is for a request that repeats an earlier one.
    Existing {
        /// The stored object, which the client gets.
        object: T,
        /// What the client gets instead.
        response: Option<Box<T>>,
    },
    /// Delete the existing object of this name, then plan again.
    Replace {
        /// The existing object.
        old: T,
        /// Committed with its deletion.
        extras: TxnExtras,
    },
}

impl<T> CreatePlan<T> {
    /// Stores the object and nothing else.
    pub fn write(object: T) -> Self {
        Self::Write {
            object,
            extras: TxnExtras::default(),
            response: None,
        }
    }
}

/// The strategy for `create`.
///
/// The methods are called in this order: `prepare`, `validate`, `plan`. Then the object and the [`TxnExtras`] are
/// committed in one transaction. After a conflict, `plan` is called again.
#[async_trait]
pub trait CreateStrategy<T: Object>: Send + Sync + 'static {
    /// Sets fields that the server owns, and removes what clients may not set. Pure.
    fn prepare(&self, ctx: &RequestCtx, object: &mut T) -> Result<(), ApiError> {
        let _ = (ctx, object);
        Ok(())
    }

    /// Checks the limits of size that the schema cannot express. If it returns an error, neither the metadata is checked nor
    /// `validate` is called. Pure.
    fn validate_size(&self, object: &T) -> Vec<FieldError> {
        let _ = object;
        Vec::new()
    }

    /// Checks what the schema cannot express. Pure.
    fn validate(&self, ctx: &RequestCtx, object: &T) -> Vec<FieldError> {
        let _ = (ctx, object);
        Vec::new()
    }

    /// Returns why `name` is invalid. By default names must be DNS-1123 subdomains, as for CustomResourceDefinitions.
    /// Names that cannot be a path segment are always invalid.
    fn name_errors(&self, name: &str) -> Vec<String> {
        subdomain_errors(name)
    }

    /// Completes the copy of the object that admission policies and webhooks get. They run before `plan`, so this adds
    /// the fields that `plan` will set and that are already known, such as the user who holds the object. It must not add
    /// secrets. Pure.
    fn complete_for_admission(&self, ctx: &RequestCtx, object: &mut T) {
        let _ = (ctx, object);
    }

    /// Decides what to store. `existing` is the stored object of the same name. May reserve something in memory, but must
    /// not change anything else. If the name was generated and this fails with `AlreadyExists`, it is called again with
    /// another name.
    async fn plan(
        &self,
        ctx: &RequestCtx,
        object: T,
        existing: Option<T>,
    ) -> Result<CreatePlan<T>, ApiError> {
        let _ = ctx;
        drop(existing);
        Ok(CreatePlan::write(object))
    }
}

/// The strategy for `update` and `patch` of an object or of its status.
///
/// The methods are called in this order: `prepare`, `validate`, `plan`. After a conflict, all are called again.
#[async_trait]
pub trait UpdateStrategy<T: Object>: Send + Sync + 'static {
    /// Rewrites the values in the manifest of a server-side apply as `prepare` would store them, such as a host name in
    /// lower case. Otherwise another spelling of the stored value conflicts with the manager of that field. The manifest is
    /// in the version of the request, may lack any field, and is not validated yet. Pure.
    fn normalize_manifest(&self, manifest: &mut serde_json::Value) {
        let _ = manifest;
    }

    /// Rewrites a JSON merge patch before it is applied, for a field that clients may write in another form than the stored
    /// one. The patch is in the version of the request, and is not validated yet. Pure.
    fn normalize_merge_patch(&self, patch: &mut serde_json::Value) {
        let _ = patch;
    }

    /// Restores fields that clients may not change. Pure.
    fn prepare(&self, ctx: &RequestCtx, new: &mut T, old: &T) -> Result<(), ApiError> {
        let _ = (ctx, new, old);
        Ok(())
    }

    /// Checks the limits of size that the schema cannot express. If it returns an error, neither the metadata is checked nor
    /// `validate` is called. Pure.
    fn validate_size(&self, new: &T, old: &T) -> Vec<FieldError> {
        let _ = (new, old);
        Vec::new()
    }

    /// Checks what the schema cannot express. Pure.
    fn validate(&self, ctx: &RequestCtx, new: &T, old: &T) -> Vec<FieldError> {
        let _ = (ctx, new, old);
        Vec::new()
    }

    /// Decides whether the user may make this change, and what is committed with it.
    async fn plan(&self, ctx: &RequestCtx, new: &T, old: &T) -> Result<TxnExtras, ApiError> {
        let _ = (ctx, new, old);
        Ok(TxnExtras::default())
    }
}

/// The strategy for `delete` and `deletecollection`.
#[async_trait]
pub trait DeleteStrategy<T: Object>: Send + Sync + 'static {
    /// Decides whether the user may delete this object, and what is committed with the deletion. If the object has
    /// finalizers, it is committed with the deletionTimestamp.
    async fn plan(&self, ctx: &RequestCtx, old: &T) -> Result<TxnExtras, ApiError> {
        let _ = (ctx, old);
        Ok(TxnExtras::default())
    }

    /// Changes an object with finalizers when its deletionTimestamp is set. Pure.
    fn prepare_finalizing(&self, ctx: &RequestCtx, object: &mut T) {
        let _ = (ctx, object);
    }

    /// Whether an object is removed in spite of its finalizers if the store is too full for its deletionTimestamp.
    /// Otherwise such a delete fails with 507.
    fn skips_finalizers_in_full_store(&self) -> bool {
        false
    }
}

/// Lets lists show changes that the server cannot store for now, as in a full store. The objects keep their
/// resourceVersion, selectors apply to their stored state, and `get` and `watch` return that state.
pub trait UnstoredChanges<T: Object>: Send + Sync + 'static {
    /// Whether there may be such changes. Only then does a list decode its objects for [`Self::apply`].
    fn may_exist(&self) -> bool;

    /// Brings a stored object up to date.
    fn apply(&self, object: &mut T);
}

/// The default behaviour of every operation, as for CustomResourceDefinitions.
#[derive(Clone, Copy, Debug, Default)]
pub struct DefaultStrategy;

impl<T: Object> CreateStrategy<T> for DefaultStrategy {}
impl<T: Object> UpdateStrategy<T> for DefaultStrategy {}
impl<T: Object> DeleteStrategy<T> for DefaultStrategy {}

/// Result of [`SubresourceStrategy::plan`].
pub struct SubresourceWrite<T, B> {
    /// The new parent object, or `None` if it does not change.
    pub parent: Option<T>,
    /// Committed with the parent. Without a parent only the hook is used, and nothing is stored.
    pub extras: TxnExtras,
    /// The response.
    pub body: B,
}

impl<T, B> SubresourceWrite<T, B> {
    /// Responds with this body, and stores nothing.
    pub fn new(body: B) -> Self {
        Self {
            parent: None,
            extras: TxnExtras::default(),
            body,
        }
    }
}

/// The strategy for `create` on a subresource, such as `pods/eviction`.
#[async_trait]
pub trait SubresourceStrategy<T: Object>: Send + Sync + 'static {
    /// The body of request and response. The request gets defaults from its schema, and is validated except for `metadata`
    /// and `status`.
    type Body: Serialize + DeserializeOwned + JsonSchema + Send + Sync + 'static;
    /// Name of the subresource.
    const NAME: &'static str;
    /// Kind of the body.
    const KIND: &'static str;

    /// Decides how the request changes the parent object. Called again after a conflict.
    async fn plan(
        &self,
        ctx: &RequestCtx,
        parent: T,
        body: &Self::Body,
    ) -> Result<SubresourceWrite<T, Self::Body>, ApiError>;

    /// Responds to a request whose parent object does not exist, for example because it was just deleted. With `None`, the
    /// client gets `NotFound`.
    async fn respond_without_parent(
        &self,
        ctx: &RequestCtx,
        name: &str,
        body: &Self::Body,
    ) -> Result<Option<Self::Body>, ApiError> {
        let _ = (ctx, name, body);
        Ok(None)
    }
}
