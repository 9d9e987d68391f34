//! The handlers of requests for API objects. The router calls them after a request has been authenticated and authorized.
//!
//! [`Call`] has one method for each verb except `watch`. Each reads the options and the body, lets the resource do the work,
//! and encodes the result in the *representation* that the client accepts, such as JSON objects or a table.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use runtime_kit::names::path_segment_errors;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::admission::validation;
use super::body::{check_subresource_body, delete_options};
use super::request::{ResourceRequest, ShutdownToken};
use super::response::{HandlerResult, list, object, value};
use super::router::{AuthorizedRequest, RegisteredKind, Router};
use super::watch::{self, EventEncoder};
use crate::admission::NamespaceLifecycle;
use crate::codec::decode::{Decoded, Format, decode};
use crate::codec::negotiate::{Representation, View, body_format};
use crate::codec::patch::{Patch, PatchFormat, decode_json_patch, decode_manifest};
use crate::error::ApiError;
use crate::options::{
    DeleteOptions, FieldSelector, FieldValidation, ListOptions, Query, ReadAt, WriteOptions,
    field_manager, parse_revision,
};
use crate::registry::context::RequestCtx;
use crate::registry::entry::Entry;
use crate::registry::resource::{AnyResource, SCALE, StoredResource};
use crate::registry::watch::Watcher;
use crate::registry::write::{Change, Manifest, Part, WriteRequest, WriteResponse};
use crate::schema::discovery::{ServedKind, ServedSubresource};
use crate::schema::resource_info::ResourceInfo;
use crate::schema::scale;

impl Router {
    /// Handles a request for an API object or collection: as a batch, as a watch, or as a [`Call`].
    pub(super) async fn resource(
        &self,
        request: &ResourceRequest,
        authorized: AuthorizedRequest,
    ) -> HandlerResult {
        let served = self
            .kinds
            .get(request)
            .ok_or_else(ApiError::unknown_resource)?;
        let RegisteredKind { kind, description } = served;
        let subresource = check_route(request, kind.info(), description)?;
        if request.is_batch() && description.batched.contains(&&*request.subresource) {
            return Box::pin(self.batch(served, request, &authorized)).await;
        }
        if request.verb == "watch" {
            if authorized.parts.method != Method::GET {
                return Err(ApiError::method_not_allowed());
            }
            let stored = Arc::clone(kind)
                .stored()
                .ok_or_else(ApiError::method_not_allowed)?;
            return self.watch(&stored, request, authorized).await;
        }
        let admission = self.admission.as_ref();
        let validation = admission
            .and_then(|admission| validation(admission, request, &authorized, self.max_values));
        let AuthorizedRequest {
            info,
            parts,
            body,
            user,
            deadline,
            representation,
            warnings,
        } = authorized;
        let call = Call {
            resource: &**kind,
            namespaces: &*self.namespaces,
            name: &request.name,
            headers: &parts.headers,
            query: &info.query,
            body,
            representation,
            part: match subresource.map(|subresource| subresource.name) {
                None => Part::Main,
                Some(SCALE) => Part::Scale,
                Some(_) => Part::Status,
            },
            ctx: RequestCtx {
                user,
                namespace: request.namespace.clone(),
                dry_run: false,
                now: self.clock.now(),
                clock: Arc::clone(&self.clock),
                deadline,
                validation,
                authorizer: Arc::clone(&self.authorizer),
                warnings,
                field_manager: String::new(),
                max_values: self.max_values,
                kept: Mutex::default(),
            },
        };
        call.run(request.verb, subresource)
            .await
            .map_err(|e| e.interpret_store_error(request.verb, &kind.info().resource))
    }

    async fn watch(
        &self,
        resource: &Arc<dyn StoredResource>,
        request: &ResourceRequest,
        authorized: AuthorizedRequest,
    ) -> HandlerResult {
        let representation = authorized.representation?;
        let selectable = &resource.info().selectable_fields;
        let is_watch = true;
        let mut options = ListOptions::parse(&authorized.info.query, is_watch, selectable)?;
        if !request.name.is_empty() {
            let selected = options.fields.exact_name();
            if selected.is_some_and(|selected| selected != request.name) {
                return Err(ApiError::bad_request(
                    "fieldSelector metadata.name doesn't match requested name",
                ));
            }
            options.fields = FieldSelector::name(&request.name);
        }
        let shutdown = authorized
            .parts
            .extensions
            .get::<ShutdownToken>()
            .map_or_else(CancellationToken::new, |ShutdownToken(token)| token.clone());
        let watcher = Watcher::start(
            Arc::clone(resource),
            &request.namespace,
            options,
            Arc::clone(&self.clock),
            shutdown,
        );
        let clock = Arc::clone(&self.clock);
        let encoder = EventEncoder::new(Arc::clone(resource), representation, clock);
        Ok(watch::response(watcher.await?, encoder))
    }
}

/// Checks that the resource has this path and verb. Returns the subresource of the path.
fn check_route<'a>(
    request: &ResourceRequest,
    info: &ResourceInfo,
    served: &'a ServedKind,
) -> Result<Option<&'a ServedSubresource>, ApiError> {
    check_namespace(request, info)?;
    let subresource = check_verb(request, served)?;
    check_name(request)?;
    Ok(subresource)
}

/// Checks that the path has a namespace if, and only if, the request needs one.
fn check_namespace(request: &ResourceRequest, info: &ResourceInfo) -> Result<(), ApiError> {
    let path_has_namespace = request.namespaced;
    if !info.namespaced {
        if path_has_namespace {
            return Err(ApiError::unknown_resource());
        }
        return Ok(());
    }
    // Without a namespace, a namespaced kind can only be listed and watched.
    let needs_namespace = !matches!(request.verb, "list" | "watch");
    if !path_has_namespace {
        if !request.name.is_empty() {
            return Err(ApiError::unknown_resource());
        }
        if needs_namespace {
            return Err(ApiError::method_not_allowed());
        }
    }
    if needs_namespace && request.namespace.is_empty() {
        return Err(ApiError::bad_request("Namespace parameter required."));
    }
    Ok(())
}

/// Checks that the resource, or the subresource in the path, has the request's verb. Returns that subresource.
fn check_verb<'a>(
    request: &ResourceRequest,
    served: &'a ServedKind,
) -> Result<Option<&'a ServedSubresource>, ApiError> {
    let name = &request.name;
    let verb = request.verb;
    let subresource = served.subresource(&request.subresource);
    let allowed = if request.subresource.is_empty() {
        let path_fits_verb = match verb {
            "create" => name.is_empty(),
            "update" | "patch" => !name.is_empty(),
            _ => true,
        };
        served.verbs.contains(&verb) && path_fits_verb
    } else {
        let subresource = subresource.ok_or_else(ApiError::unknown_resource)?;
        subresource.verbs.contains(&verb)
    };
    if !allowed {
        return Err(ApiError::method_not_allowed());
    }
    Ok(subresource)
}

/// Checks that the name in the path is valid. Creates and watches are exempt.
fn check_name(request: &ResourceRequest) -> Result<(), ApiError> {
    let name = &request.name;
    if name.is_empty() || matches!(request.verb, "create" | "watch") {
        return Ok(());
    }
    let errors = path_segment_errors(name);
    if errors.is_empty() {
        return Ok(());
    }
    let why = errors.join(";");
    let message = format!("Name parameter invalid: {name:?}: {why}");
    Err(ApiError::bad_request(message))
}

/// A request other than a watch.
struct Call<'a> {
    resource: &'a dyn AnyResource,
    namespaces: &'a dyn NamespaceLifecycle,
    /// Empty for a collection.
    name: &'a str,
    headers: &'a HeaderMap,
    query: &'a Query,
    body: Bytes,
    /// Representation of the response, or the error if the client accepts none.
    representation: Result<Representation, ApiError>,
    /// What the path addresses: the object itself, its status or its scale.
    part: Part,
    ctx: RequestCtx,
}

impl Call<'_> {
    async fn run(mut self, verb: &str, subresource: Option<&ServedSubresource>) -> HandlerResult {
        match (verb, subresource) {
            ("create", Some(subresource)) => self.create_subresource(subresource).await,
            ("create", None) => self.create().await,
            ("get", _) => self.get().await,
            ("list", _) => self.list().await,
            ("update", _) => self.update().await,
            ("patch", _) => self.patch().await,
            ("delete", _) => self.delete().await,
            ("deletecollection", _) => self.delete_collection().await,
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
        let page = self.resource.list(&self.ctx, &options).await?;
        list(&page, self.resource.info(), representation, self.ctx.now)
    }

    async fn create(&mut self) -> HandlerResult {
        let representation = self.representation.clone()?;
        let field_validation = self.adopt_write_options("CreateOptions")?;
        let body = self.decode_body()?;
        let request = WriteRequest::Create(body);
        let response = self.write(field_validation, request).await?;
        self.respond_to_write(StatusCode::CREATED, response, representation)
    }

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
        let page = self.resource.list(&self.ctx, &list_options).await?;
        for entry in &page.entries {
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
                Err(error) if error.code() == StatusCode::NOT_FOUND => {},
                Err(error) => return Err(error),
            }
        }
        list(&page, self.resource.info(), representation, self.ctx.now)
    }

    fn decode_body(&self) -> Result<Decoded, ApiError> {
        decode(&self.body, body_format(self.headers)?, self.ctx.max_values)
    }

    fn list_options(&self) -> Result<ListOptions, ApiError> {
        let is_watch = false;
        let selectable = &self.resource.info().selectable_fields;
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

    /// Responds with the result of a write.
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
