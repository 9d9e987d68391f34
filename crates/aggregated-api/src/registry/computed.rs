//! Kinds whose objects are computed for each request, as those of `metrics.k8s.io` and `authorization.k8s.io`. They are
//! not stored, so they have no resourceVersion and cannot be watched.
//!
//! The server's author supplies the code that computes them, as a [`ReadStrategy`] or a [`ReviewStrategy`].

use std::sync::Arc;

use async_trait::async_trait;

use super::context::RequestCtx;
use super::entry::{Entry, encode};
use super::read::Page;
use super::reader::{Effort, Reader};
use super::resource::{AnyResource, StoredResource};
use super::strategy::Object;
use super::version::Version;
use super::write::{BodyChecks, WriteRequest, WriteResponse};
use crate::admission::NamespaceLifecycle;
use crate::codec::decode::Decoded;
use crate::error::ApiError;
use crate::options::{FieldValidation, ListOptions, ReadAt};
use crate::schema::discovery::ServedKind;
use crate::schema::resource_info::{InvalidResource, ResourceInfo};

/// Computes the objects that clients can get and list, such as `PodMetrics`.
#[async_trait]
pub trait ReadStrategy<T: Object>: Send + Sync + 'static {
    /// The object of this name in the namespace of the request; `None` if there is none.
    async fn get(&self, ctx: &RequestCtx, name: &str) -> Result<Option<T>, ApiError>;

    /// The objects in the namespace of the request, or in all namespaces if it is empty. The library applies selectors, and
    /// returns all objects in one page.
    async fn list(&self, ctx: &RequestCtx) -> Result<Vec<T>, ApiError>;

    /// Lists the objects for a request whose field selector requires this name. Objects with other names may be left out.
    async fn list_named(&self, ctx: &RequestCtx, _name: &str) -> Result<Vec<T>, ApiError> {
        self.list(ctx).await
    }
}

/// Computes the response to a `create`, such as that of a `SubjectAccessReview`.
#[async_trait]
pub trait ReviewStrategy<T: Object>: Send + Sync + 'static {
    /// Returns the object with its status. The request has passed the schema, and has no status.
    async fn review(&self, ctx: &RequestCtx, object: T) -> Result<T, ApiError>;
}

/// A kind whose objects are computed. It has only the operations for which it gets a strategy.
pub struct ComputedResource<T> {
    version: Version<T>,
    read: Option<Arc<dyn ReadStrategy<T>>>,
    review: Option<Arc<dyn ReviewStrategy<T>>>,
}

impl<T: Object> ComputedResource<T> {
    /// The kind `T` without operations.
    ///
    /// # Errors
    /// `T`'s declaration cannot be served.
    pub fn new() -> Result<Self, InvalidResource> {
        Ok(Self {
            version: Version::hub(Arc::new(ResourceInfo::of::<T>()?)),
            read: None,
            review: None,
        })
    }

    /// Adds `get` and `list`.
    #[must_use]
    pub fn read(mut self, strategy: Arc<dyn ReadStrategy<T>>) -> Self {
        self.read = Some(strategy);
        self
    }

    /// Adds `create`, which stores nothing.
    #[must_use]
    pub fn review(mut self, strategy: Arc<dyn ReviewStrategy<T>>) -> Self {
        self.review = Some(strategy);
        self
    }

    /// Reads the body of a create.
    fn decode(
        &self,
        ctx: &RequestCtx,
        field_validation: FieldValidation,
        body: Decoded,
    ) -> Result<T, ApiError> {
        let info = &self.version.info;
        let checks = BodyChecks {
            info,
            ctx,
            name: "",
            field_validation,
            synonyms: None,
        };
        let mut value = checks.prune(body)?;
        if let Some(object) = value.as_object_mut() {
            object.remove("status");
        }
        info.schema.set_defaults(&mut value);
        checks.validate_schema(&value)?;
        let mut object = self.version.decode_body(value)?;
        checks.set_namespace(object.meta_mut())?;
        Ok(object)
    }
}

/// Encodes a computed object for the response. Its revision is 0, so it gets no resourceVersion.
fn entry<T: Object>(info: &ResourceInfo, mut object: T) -> Result<Arc<Entry>, ApiError> {
    let unencodable = |error: &dyn std::fmt::Display| {
        ApiError::internal("a computed object cannot be encoded", error)
    };
    let value = encode(&mut object).map_err(|error| unencodable(&error))?;
    let metadata = std::mem::take(object.meta_mut());
    let or_empty = |text: &Option<String>| text.clone().unwrap_or_default();
    let key = info.key(&or_empty(&metadata.namespace), &or_empty(&metadata.name));
    Entry::from_encoded(&key.into(), value, 0, metadata)
        .map(Arc::new)
        .map_err(|error| unencodable(&error))
}

/// The only page of a list, with those of the objects that match its selectors.
fn page<T: Object>(
    info: &ResourceInfo,
    objects: Vec<T>,
    options: &ListOptions,
    reader: &Reader,
) -> Result<Page, ApiError> {
    let mut entries = Vec::new();
    for object in objects {
        let entry = entry(info, object)?;
        if entry.matches(options, &info.selectable_fields) {
            entries.push(entry);
        }
    }
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    reader.hold(&entries, entries.iter().map(|entry| entry.memory()).sum())?;
    reader.begin_sending(&entries);
    Ok(Page {
        entries,
        revision: 0,
        continue_token: None,
        remaining: None,
    })
}

#[async_trait]
impl<T: Object> AnyResource for ComputedResource<T> {
    fn info(&self) -> &Arc<ResourceInfo> {
        &self.version.info
    }

    fn describe(&self) -> ServedKind {
        let mut verbs = Vec::new();
        if self.review.is_some() {
            verbs.push("create");
        }
        if self.read.is_some() {
            verbs.extend(["get", "list"]);
        }
        ServedKind {
            info: Arc::clone(self.info()),
            storage_version: None,
            verbs,
            subresources: Vec::new(),
            batched: &[],
        }
    }

    fn stored(self: Arc<Self>) -> Option<Arc<dyn StoredResource>> {
        None
    }

    async fn get(&self, ctx: &RequestCtx, name: &str, _: ReadAt) -> Result<Arc<Entry>, ApiError> {
        let strategy = self
            .read
            .as_ref()
            .ok_or_else(ApiError::method_not_allowed)?;
        let object = strategy.get(ctx, name).await?;
        let object = object.ok_or_else(|| ApiError::not_found(&self.info().resource, name))?;
        entry(self.info(), object)
    }

    async fn list(
        &self,
        ctx: &RequestCtx,
        options: &ListOptions,
        reader: &Reader,
    ) -> Result<Page, ApiError> {
        let strategy = self
            .read
            .as_ref()
            .ok_or_else(ApiError::method_not_allowed)?;
        let objects = if let Some(name) = options.fields.exact_name() {
            strategy.list_named(ctx, name).await?
        } else {
            reader.wait_to_begin().await?;
            strategy.list(ctx).await?
        };
        let effort = if objects.len() > 1 {
            Effort::Large
        } else {
            Effort::Small
        };
        let info = Arc::clone(self.info());
        let options = options.clone();
        let in_step = reader.clone();
        let select = move || page(&info, objects, &options, &in_step);
        reader.run(effort, select).await
    }

    async fn write(
        &self,
        ctx: &RequestCtx,
        _: &dyn NamespaceLifecycle,
        _: &str,
        field_validation: FieldValidation,
        request: WriteRequest,
    ) -> Result<WriteResponse, ApiError> {
        let (Some(strategy), WriteRequest::Create(body)) = (&self.review, request) else {
            return Err(ApiError::method_not_allowed());
        };
        let object = self.decode(ctx, field_validation, body)?;
        let reviewed = strategy.review(ctx, object).await?;
        Ok(WriteResponse::Stored(entry(self.info(), reviewed)?))
    }
}
