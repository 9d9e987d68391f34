//! Carries out a request for an API object or collection that is neither a watch nor a batch.
//!
//! [`Call`] has one method for each verb. Each reads the options and the body, lets the resource do the work, and encodes the
//! result in the *representation* that the client accepts, such as JSON objects or a table.
//!
//! The methods for writes rely on two orders:
//! - They take the representation before they write, so that a request which gets 406 changes nothing.
//! - They call one of the `adopt_*` methods before they write, because these put `dryRun` into the context. Without that, a
//!   dry run would really write.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};

use crate::admission::NamespaceLifecycle;
use crate::codec::decode::{Decoded, Format, decode};
use crate::codec::negotiate::{Representation, View, body_format};
use crate::codec::patch::{Patch, PatchFormat, decode_json_patch, decode_manifest};
use crate::error::ApiError;
use crate::http::body::{check_subresource_body, delete_options};
use crate::http::compress::accepts_gzip;
use crate::http::list::ListResponse;
use crate::http::response::{HandlerResult, object, value};
use crate::options::{
    DeleteOptions, FieldValidation, ListOptions, Query, ReadAt, WriteOptions, field_manager,
    parse_revision,
};
use crate::registry::context::RequestCtx;
use crate::registry::entry::Entry;
use crate::registry::reader::Readers;
use crate::registry::resource::AnyResource;
use crate::registry::write::{Change, Manifest, Part, WriteRequest, WriteResponse};
use crate::schema::discovery::ServedSubresource;
use crate::schema::resource_info::ResourceInfo;
use crate::schema::scale;

/// One request, whose path and verb have been checked.
pub(super) struct Call<'a> {
    pub(super) resource: &'a Arc<dyn AnyResource>,
    pub(super) readers: &'a Readers,
    pub(super) namespaces: &'a dyn NamespaceLifecycle,
    /// Empty for a collection.
    pub(super) name: &'a str,
    pub(super) headers: &'a HeaderMap,
    pub(super) query: &'a Query,
    pub(super) body: Bytes,
    /// Representation of the response, or the error if the client accepts none.
    pub(super) representation: Result<Representation, ApiError>,
    /// What the path addresses: the object itself, its status or its scale. [`Self::create_subresource`] does not
    /// pass it to the resource.
    pub(super) part: Part,
    /// Its `dry_run` and `field_manager` are placeholders until an `adopt_*` method has read the options.
    pub(super) ctx: RequestCtx,
}

impl Call<'_> {
    /// Calls the method for `verb`.
    pub(super) async fn run(
        mut self,
        verb: &str,
        subresource: Option<&ServedSubresource>,
    ) -> HandlerResult {
        match (verb, subresource) {
            ("create", Some(subresource)) => self.create_subresource(subresource).await,
            ("create", None) => self.create().await,
            ("get", _) => self.get().await,
            // The boxes keep the state of a list out of the memory of other requests.
            ("list", _) => Box::pin(self.list()).await,
            ("update", _) => self.update().await,
            ("patch", _) => self.patch().await,
            ("delete", _) => self.delete().await,
            ("deletecollection", _) => Box::pin(self.delete_collection()).await,
            _ => Err(ApiError::method_not_allowed()),
        }
    }

    async fn get(&self) -> HandlerResult {
        let representation = self.representation.clone()?;
        let read_at = match parse_revision(self.query.get("resourceVersion").unwrap_or_default())? {
            None => ReadAt::Latest,
            Some(0) => ReadAt::Any,
            Some(n) => ReadAt::NotOlderThan(n),
        };
        let entry = self.resource.get(&self.ctx, self.name, read_at).await?;
        self.respond_with_object(StatusCode::OK, &entry, representation)
    }

    async fn list(&self) -> HandlerResult {
        let representation = self.representation.clone()?;
        let options = self.list_options()?;
        let reader = self.readers.reader(&self.ctx.user);
        let page = self.resource.list(&self.ctx, &options, &reader).await?;
        self.list_response(representation).send(page, reader).await
    }

    async fn create(&mut self) -> HandlerResult {
        let representation = self.representation.clone()?;
        let field_validation = self.adopt_write_options("CreateOptions")?;
        let body = self.decode_body()?;
        let request = WriteRequest::Create(body);
        let response = self.write(field_validation, request).await?;
        self.respond_to_write(StatusCode::CREATED, response, representation)
    }

    /// Handles a POST to a subresource, such as the renewal of a lease. A missing body counts as `{}`.
    async fn create_subresource(&mut self, subresource: &ServedSubresource) -> HandlerResult {
        let representation = self.representation.clone()?;
        let info = self.resource.info();
        if let View::Table(_) = representation.view {
            return Err(ApiError::not_acceptable(format!(
                "the resource {} does not support being converted to a Table",
                info.resource
            )));
        }
        let field_validation = self.adopt_write_options("CreateOptions")?;
        let body = if self.body.is_empty() {
            Decoded {
                value: json!({}),
                duplicates: Vec::new(),
            }
        } else {
            self.decode_body()?
        };
        let api_version = &self.resource.info().api_version;
        check_subresource_body(&body.value, &subresource.kind, api_version, self.name)?;
        let request = WriteRequest::CreateSubresource(subresource.name, body);
        let response = self.write(field_validation, request).await?;
        self.respond_to_write(StatusCode::CREATED, response, representation)
    }

    async fn update(&mut self) -> HandlerResult {
        let representation = self.representation.clone()?;
        let field_validation = self.adopt_write_options("UpdateOptions")?;
        let body = self.decode_body()?;
        if self.part == Part::Scale {
            let (group, version) = scale::GROUP_VERSION;
            let api_version = format!("{group}/{version}");
            check_subresource_body(&body.value, scale::KIND, &api_version, self.name)?;
        }
        let request = WriteRequest::Update(self.part, Change::Replace(body));
        let response = self.write(field_validation, request).await?;
        self.respond_to_write(StatusCode::OK, response, representation)
    }

    async fn patch(&mut self) -> HandlerResult {
        let format = PatchFormat::from_headers(self.headers)?;
        let representation = self.representation.clone()?;
        let is_apply = format == PatchFormat::Apply;
        let field_validation = self.adopt_options("PatchOptions", is_apply)?;
        let body = &self.body;
        let max_values = self.ctx.max_values;
        let change = match format {
            PatchFormat::Json => Change::Patch(Patch::Json(decode_json_patch(body, max_values)?)),
            PatchFormat::Merge => {
                Change::Patch(Patch::Merge(decode(body, Format::Json, max_values)?))
            },
            PatchFormat::Apply => Change::Apply(Manifest {
                body: decode_manifest(body, max_values)?,
                force: self.query.flag("force"),
            }),
        };
        let request = WriteRequest::Update(self.part, change);
        let response = self.write(field_validation, request).await?;
        self.respond_to_write(StatusCode::OK, response, representation)
    }

    async fn delete(&mut self) -> HandlerResult {
        let representation = self.representation.clone()?;
        let options = self.adopt_delete_options()?;
        let expects_accepted = options.expects_accepted;
        let request = WriteRequest::Delete(options);
        let response = self.write(FieldValidation::Ignore, request).await?;
        // `Stored` means that the object still exists, for example because it has finalizers.
        let status = if expects_accepted && matches!(response, WriteResponse::Stored(_)) {
            StatusCode::ACCEPTED
        } else {
            StatusCode::OK
        };
        self.respond_to_write(status, response, representation)
    }

    /// Lists the selected objects, deletes them one by one, and responds with that list.
    async fn delete_collection(&mut self) -> HandlerResult {
        let representation = self.representation.clone()?;
        let list_options = self.list_options()?;
        let options = self.adopt_delete_options()?;
        let reader = self.readers.reader(&self.ctx.user);
        let page = self
            .resource
            .list(&self.ctx, &list_options, &reader)
            .await?;
        for entry in &page.entries {
            // A dry run waits for nothing, and must not keep its thread from other requests.
            tokio::task::consume_budget().await;
            // A delete finds its object by the namespace of the context.
            entry.namespace.as_ref().clone_into(&mut self.ctx.namespace);
            let request = WriteRequest::Delete(options.clone());
            let deleted = self.resource.write(
                &self.ctx,
                self.namespaces,
                &entry.name,
                FieldValidation::Ignore,
                request,
            );
            match deleted.await {
                Ok(_) => {},
                // Somebody else has deleted the object since it was listed.
                Err(error) if error.code() == StatusCode::NOT_FOUND => {},
                Err(error) => return Err(error),
            }
        }
        self.list_response(representation).send(page, reader).await
    }

    fn list_response(&self, representation: Representation) -> ListResponse {
        ListResponse {
            resource: Arc::clone(self.resource),
            representation,
            accepts_gzip: accepts_gzip(self.headers),
            now: self.ctx.now,
        }
    }

    fn decode_body(&self) -> Result<Decoded, ApiError> {
        decode(&self.body, body_format(self.headers)?, self.ctx.max_values)
    }

    fn list_options(&self) -> Result<ListOptions, ApiError> {
        let is_watch = false;
        let selectable = self.resource.info().selectable_fields.paths();
        ListOptions::parse(self.query, is_watch, selectable)
    }

    /// Reads the options of a create or update, as [`Self::adopt_options`] does.
    fn adopt_write_options(&mut self, kind: &str) -> Result<FieldValidation, ApiError> {
        let is_apply = false;
        self.adopt_options(kind, is_apply)
    }

    /// Reads the options of a write from the query. It puts the field manager and `dryRun` into the context, and returns
    /// `fieldValidation`. `kind` is the name of the options in error messages.
    fn adopt_options(&mut self, kind: &str, is_apply: bool) -> Result<FieldValidation, ApiError> {
        let options = WriteOptions::parse(self.query, kind, is_apply)?;
        self.ctx.field_manager = field_manager(self.query, self.headers);
        self.ctx.dry_run = options.dry_run;
        Ok(options.field_validation)
    }

    /// Reads the options of a delete, and puts `dryRun` into the context.
    fn adopt_delete_options(&mut self) -> Result<DeleteOptions, ApiError> {
        let options = delete_options(self.query, &self.body, self.headers, self.ctx.max_values)?;
        self.ctx.dry_run = options.dry_run;
        Ok(options)
    }

    async fn write(
        &self,
        field_validation: FieldValidation,
        request: WriteRequest,
    ) -> Result<WriteResponse, ApiError> {
        let Self {
            ctx,
            namespaces,
            name,
            ..
        } = self;
        self.resource
            .write(ctx, *namespaces, name, field_validation, request)
            .await
    }

    /// Responds with the result of a write. The code is `status`, except that a write which has created the object, as an
    /// apply can, always gets 201.
    fn respond_to_write(
        &self,
        status: StatusCode,
        response: WriteResponse,
        representation: Representation,
    ) -> HandlerResult {
        let info = self.resource.info();
        match response {
            WriteResponse::Stored(entry) => {
                self.respond_with_object(status, &entry, representation)
            },
            WriteResponse::Created(entry) => {
                self.respond_with_object(StatusCode::CREATED, &entry, representation)
            },
            WriteResponse::Deleted(entry) => {
                // The body is a `Status` and not the object, so it cannot be shown as a table or as metadata.
                let plain = Representation {
                    view: View::Whole,
                    ..representation
                };
                value(status, &deleted_status(info, &entry), plain)
            },
            WriteResponse::Subresource(body) => value(status, &body, representation),
        }
    }

    /// Responds with an object, or with its scale for the subresource `scale`.
    fn respond_with_object(
        &self,
        status: StatusCode,
        entry: &Entry,
        representation: Representation,
    ) -> HandlerResult {
        let info = self.resource.info();
        match (self.part, &info.scale_paths) {
            (Part::Scale, Some(scale_paths)) => {
                let scale = scale_paths.scale_of(&entry.value())?;
                value(status, &scale, representation)
            },
            _ => object(status, entry, info, representation, self.ctx.now),
        }
    }
}

/// The `Status` of a successful deletion.
fn deleted_status(info: &ResourceInfo, entry: &Entry) -> Value {
    json!({
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Success",
        "details": {
            "name": &*entry.name,
            "group": info.resource.group,
            "kind": info.resource.resource,
            "uid": entry.uid(),
        },
    })
}
