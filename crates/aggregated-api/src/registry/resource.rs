//! A kind with the operations that clients can use. Discovery and OpenAPI documents are generated from it.
//!
//! Each operation that writes has a strategy, which is a set of hooks with the kind's own rules.

use std::sync::Arc;

use async_trait::async_trait;

use super::cache::StoreCache;
use super::collection::Collection;
use super::context::RequestCtx;
use super::entry::Entry;
use super::kind_cache::KindCache;
use super::read::Page;
use super::reader::Reader;
use super::strategy::{
    CreateStrategy, DefaultStrategy, DeleteStrategy, Object, SubresourceStrategy, UnstoredChanges,
    UpdateStrategy,
};
use super::version::Version;
use super::write::{
    AnySubresource, Change, Create, Delete, Part, Subresource, Update, Write, WriteRequest,
    WriteResponse, encode_for_store, run, run_apply, stored_entry,
};
use crate::admission::NamespaceLifecycle;
use crate::error::ApiError;
use crate::options::{FieldValidation, ListOptions, ReadAt};
use crate::schema::discovery::{ServedKind, ServedSubresource};
use crate::schema::field_hints::Synonyms;
use crate::schema::resource_info::{InvalidResource, ResourceInfo};
use crate::schema::scale;

/// Name of the status subresource.
pub(super) const STATUS: &str = "status";
/// Name of the scale subresource, which is served if the kind declares it and can be updated.
pub(crate) const SCALE: &str = "scale";

/// A kind with the operations that clients can use. It always has get, list and watch.
pub struct Resource<T: Object> {
    collection: Collection<T>,
    create: Option<Arc<dyn CreateStrategy<T>>>,
    update: Option<Arc<dyn UpdateStrategy<T>>>,
    delete: Option<Arc<dyn DeleteStrategy<T>>>,
    status: Option<Arc<dyn UpdateStrategy<T>>>,
    subresources: Vec<Arc<dyn AnySubresource<T>>>,
    batched: &'static [&'static str],
    /// `Some` if creates are strict by default.
    synonyms: Option<Synonyms>,
    unstored: Option<Arc<dyn UnstoredChanges<T>>>,
}

impl<T: Object> Resource<T> {
    /// All operations with [`DefaultStrategy`], also on the status if the kind has one. The other methods replace the
    /// strategy of an operation.
    pub fn crud(collection: Collection<T>) -> Self {
        let has_status = collection
            .versions
            .all()
            .all(|version| version.info.has_status);
        let strategy = Arc::new(DefaultStrategy);
        Self {
            create: Some(strategy.clone()),
            update: Some(strategy.clone()),
            delete: Some(strategy.clone()),
            status: has_status.then_some(strategy),
            ..Self::new(collection)
        }
    }

    /// Read-only: get, list and watch.
    pub fn new(collection: Collection<T>) -> Self {
        Self {
            collection,
            create: None,
            update: None,
            delete: None,
            status: None,
            subresources: Vec::new(),
            batched: &[],
            synonyms: None,
            unstored: None,
        }
    }

    /// Adds `create`.
    #[must_use]
    pub fn create(mut self, strategy: Arc<dyn CreateStrategy<T>>) -> Self {
        self.create = Some(strategy);
        self
    }

    /// Adds `update` and `patch`, with server-side apply.
    #[must_use]
    pub fn update(mut self, strategy: Arc<dyn UpdateStrategy<T>>) -> Self {
        self.update = Some(strategy);
        self
    }

    /// Adds `delete` and `deletecollection`.
    #[must_use]
    pub fn delete(mut self, strategy: Arc<dyn DeleteStrategy<T>>) -> Self {
        self.delete = Some(strategy);
        self
    }

    /// Adds `get`, `update` and `patch` on the subresource `status`. The strategy gets whole objects, of which only the
    /// status changes.
    ///
    /// # Errors
    /// The kind has no status.
    pub fn status(mut self, strategy: Arc<dyn UpdateStrategy<T>>) -> Result<Self, InvalidResource> {
        let versions = &self.collection.versions;
        let without_status = versions.all().find(|version| !version.info.has_status);
        if let Some(version) = without_status {
            return Err(InvalidResource::Incomplete {
                kind: version.info.kind.clone(),
                missing: "status",
            });
        }
        self.status = Some(strategy);
        Ok(self)
    }

    /// Adds a subresource with the verb `create`.
    ///
    /// # Errors
    /// The body's schema is not structural.
    pub fn subresource<S: SubresourceStrategy<T>>(
        mut self,
        strategy: Arc<S>,
    ) -> Result<Self, InvalidResource> {
        self.subresources
            .push(Arc::new(Subresource::new::<T>(strategy)?));
        Ok(self)
    }

    /// Lets clients send up to 256 creates on these subresources in one request, to `…/RESOURCE/_batch/SUBRESOURCE`.
    ///
    /// Its body is `{"items": [{"name", "subresource", "dryRun", "body"}]}`, and the response has the `code` and the `body`
    /// of each item. The items of one object run in their order. Each is authorized and admitted like its single request,
    /// with one exception: a user who is authorized for the subresource without an object's name counts as authorized
    /// for all names, as in RBAC.
    #[must_use]
    pub fn batches(mut self, subresources: &'static [&'static str]) -> Self {
        self.batched = subresources;
        self
    }

    /// Lets lists show changes that are not stored yet.
    #[must_use]
    pub fn unstored_changes(mut self, changes: Arc<dyn UnstoredChanges<T>>) -> Self {
        self.unstored = Some(changes);
        self
    }

    /// Makes `Strict` the default `fieldValidation` of a create, where kube-apiserver has `Warn`. Each message about an
    /// unknown field of this kind then also names the field that was probably meant.
    ///
    /// `synonyms` has words that users may try, each with the path of the right field, such as `("color", "spec.paint")`.
    /// Typing errors, abbreviations and fields at the wrong level are recognised without it.
    #[must_use]
    pub fn strict_creates(mut self, synonyms: &'static [(&'static str, &'static str)]) -> Self {
        self.synonyms = Some(synonyms);
        self
    }

    /// The resource in each of its versions.
    pub(crate) fn versions(self) -> Vec<Arc<dyn AnyResource>> {
        let resource = Arc::new(self);
        resource
            .collection
            .versions
            .all()
            .map(|version| -> Arc<dyn AnyResource> {
                Arc::new(ServedVersion {
                    resource: Arc::clone(&resource),
                    version: Arc::clone(version),
                })
            })
            .collect()
    }

    fn verbs(&self) -> Vec<&'static str> {
        let mut verbs = vec!["get", "list", "watch"];
        if self.create.is_some() {
            verbs.push("create");
        }
        if self.update.is_some() {
            verbs.extend(["patch", "update"]);
        }
        if self.delete.is_some() {
            verbs.extend(["delete", "deletecollection"]);
        }
        verbs.sort_unstable();
        verbs
    }

    fn subresources(&self, info: &ResourceInfo) -> Vec<ServedSubresource> {
        let mut subresources: Vec<_> = self.subresources.iter().map(|s| s.describe()).collect();
        if self.status.is_some() {
            subresources.push(ServedSubresource {
                name: STATUS,
                kind: info.kind.clone(),
                group_version: None,
                verbs: vec!["get", "patch", "update"],
                schema: None,
            });
        }
        if self.update.is_some() && info.scale_paths.is_some() {
            subresources.push(ServedSubresource {
                name: SCALE,
                kind: scale::KIND.to_owned(),
                group_version: Some(scale::GROUP_VERSION),
                verbs: vec!["get", "patch", "update"],
                schema: None,
            });
        }
        subresources.sort_by_key(|s| s.name);
        subresources
    }
}

/// A [`Resource`] in one of its versions.
struct ServedVersion<T: Object> {
    resource: Arc<Resource<T>>,
    version: Arc<Version<T>>,
}

/// A resource in one version, with its type erased.
#[async_trait]
pub(crate) trait AnyResource: Send + Sync {
    fn info(&self) -> &Arc<ResourceInfo>;
    fn describe(&self) -> ServedKind;

    /// The same resource, if its objects are stored. Only such objects can be watched.
    fn stored(self: Arc<Self>) -> Option<Arc<dyn StoredResource>>;

    async fn get(
        &self,
        ctx: &RequestCtx,
        name: &str,
        read_at: ReadAt,
    ) -> Result<Arc<Entry>, ApiError>;

    /// A page of the objects in the namespace of the request, or in all namespaces if it has none.
    async fn list(
        &self,
        ctx: &RequestCtx,
        options: &ListOptions,
        reader: &Reader,
    ) -> Result<Page, ApiError>;

    /// An object of a page, as the client gets it. That is done for one object at a time, because it may make a copy.
    fn listed(&self, entry: &Arc<Entry>) -> Result<Arc<Entry>, ApiError> {
        Ok(Arc::clone(entry))
    }

    /// Creates, changes or deletes an object. `name` is empty for a create.
    async fn write(
        &self,
        ctx: &RequestCtx,
        namespaces: &dyn NamespaceLifecycle,
        name: &str,
        field_validation: FieldValidation,
        request: WriteRequest,
    ) -> Result<WriteResponse, ApiError>;
}

/// A resource whose objects are in the store. The module `read` adds reads.
pub(crate) trait StoredResource: AnyResource {
    fn store_cache(&self) -> &StoreCache;
    /// The cached objects, in the versions in which they are stored.
    fn kind_cache(&self) -> &KindCache;

    /// Converts a stored object to this version.
    fn convert(&self, entry: &Arc<Entry>) -> Result<Arc<Entry>, ApiError>;

    /// Converts an object and caches the result in the entry. It is meant for watch events, which many clients get.
    fn convert_cached(&self, entry: &Arc<Entry>) -> Result<Arc<Entry>, ApiError>;
}

impl<T: Object> StoredResource for ServedVersion<T> {
    fn store_cache(&self) -> &StoreCache {
        &self.resource.collection.cache
    }

    fn kind_cache(&self) -> &KindCache {
        &self.resource.collection.kind
    }

    fn convert(&self, entry: &Arc<Entry>) -> Result<Arc<Entry>, ApiError> {
        let versions = &self.resource.collection.versions;
        versions.convert(entry, &self.version)
    }

    fn convert_cached(&self, entry: &Arc<Entry>) -> Result<Arc<Entry>, ApiError> {
        let versions = &self.resource.collection.versions;
        versions.convert_cached(entry, &self.version)
    }
}

#[async_trait]
impl<T: Object> AnyResource for ServedVersion<T> {
    fn info(&self) -> &Arc<ResourceInfo> {
        &self.version.info
    }

    fn describe(&self) -> ServedKind {
        ServedKind {
            storage_version: Some(self.resource.collection.info.version.clone()),
            verbs: self.resource.verbs(),
            subresources: self.resource.subresources(self.info()),
            batched: self.resource.batched,
            info: Arc::clone(self.info()),
        }
    }

    fn stored(self: Arc<Self>) -> Option<Arc<dyn StoredResource>> {
        Some(self)
    }

    async fn get(
        &self,
        ctx: &RequestCtx,
        name: &str,
        read_at: ReadAt,
    ) -> Result<Arc<Entry>, ApiError> {
        let stored: &dyn StoredResource = self;
        stored.read_object(&ctx.namespace, name, read_at).await
    }

    async fn list(
        &self,
        ctx: &RequestCtx,
        options: &ListOptions,
        reader: &Reader,
    ) -> Result<Page, ApiError> {
        let stored: &dyn StoredResource = self;
        stored.read_page(&ctx.namespace, options, reader).await
    }

    fn listed(&self, entry: &Arc<Entry>) -> Result<Arc<Entry>, ApiError> {
        let unstored = self.resource.unstored.as_ref();
        let Some(changes) = unstored.filter(|changes| changes.may_exist()) else {
            return self.convert(entry);
        };
        let mut object = self.resource.collection.versions.decode(entry)?;
        changes.apply(&mut object);
        let value = encode_for_store(&mut object)?;
        let meta = std::mem::take(object.meta_mut());
        self.convert(&stored_entry(&entry.key, value, entry.revision, meta)?)
    }

    async fn write(
        &self,
        ctx: &RequestCtx,
        namespaces: &dyn NamespaceLifecycle,
        name: &str,
        field_validation: FieldValidation,
        request: WriteRequest,
    ) -> Result<WriteResponse, ApiError> {
        let resource = &*self.resource;
        let field_validation = match (field_validation, &request, resource.synonyms) {
            (FieldValidation::Unset, WriteRequest::Create(_), Some(_)) => FieldValidation::Strict,
            _ => field_validation,
        };
        let write = Write {
            collection: &resource.collection,
            version: &self.version,
            ctx,
            name,
            field_validation,
            synonyms: resource.synonyms,
        };
        let not_allowed = ApiError::method_not_allowed;
        let response = match request {
            WriteRequest::Create(body) => {
                let strategy = resource.create.as_deref().ok_or_else(not_allowed)?;
                run(&write, Create::new(strategy, namespaces, body)).await?
            },
            WriteRequest::Update(part, change) => {
                let strategy_of_part = match part {
                    Part::Main | Part::Scale => resource.update.as_deref(),
                    Part::Status => resource.status.as_deref(),
                };
                let strategy = strategy_of_part.ok_or_else(not_allowed)?;
                if let Change::Apply(manifest) = change {
                    // An apply creates a missing object, if the kind has the operation `create`.
                    let create = resource
                        .create
                        .as_deref()
                        .map(|strategy| move |body| Create::new(strategy, namespaces, body));
                    Box::pin(run_apply(&write, strategy, create, part, manifest)).await?
                } else {
                    run(&write, Update::new(strategy, part, change)).await?
                }
            },
            WriteRequest::Delete(options) => {
                let strategy = resource.delete.as_deref().ok_or_else(not_allowed)?;
                run(&write, Delete::new(strategy, options)).await?
            },
            WriteRequest::CreateSubresource(name, body) => {
                let subresource = resource
                    .subresources
                    .iter()
                    .find(|s| s.name() == name)
                    .ok_or_else(ApiError::unknown_resource)?;
                subresource.create(&write, body).await?
            },
        };
        Ok(match response {
            WriteResponse::Stored(entry) => WriteResponse::Stored(self.convert(&entry)?),
            WriteResponse::Created(entry) => WriteResponse::Created(self.convert(&entry)?),
            WriteResponse::Deleted(entry) => WriteResponse::Deleted(self.convert(&entry)?),
            WriteResponse::Subresource(body) => WriteResponse::Subresource(body),
        })
    }
}
