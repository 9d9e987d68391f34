//! Batches, with which a client sends many creates on subresources, such as renewals of leases, in one request. That
//! reduces the load on kube-apiserver, through which every request passes.
//!
//! A batch is only a transport. Each item is authorized, admitted and validated like its single request, and fails alone.
//! The audit log and `apiserver_request_total` see only the whole batch, so this module counts the items and logs their failures.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::StreamExt;
use http::StatusCode;
use parking_lot::Mutex;
use prometheus::{IntCounterVec, Opts, Registry};
use runtime_kit::names::path_segment_errors;
use runtime_kit::shortened;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::admission::validation_with;
use super::body::check_subresource_body;
use super::filters::audit_id::AUDIT_ID;
use super::filters::warnings::limit;
use super::request::ResourceRequest;
use super::response::{HandlerResult, value};
use super::router::{AuthorizedRequest, Kinds, RegisteredKind, Router};
use crate::auth::require_for_item;
use crate::codec::decode::{Decoded, decode};
use crate::codec::negotiate::body_format;
use crate::error::ApiError;
use crate::options::{WriteOptions, field_manager};
use crate::registry::context::{RequestCtx, Warnings};
use crate::registry::write::{WriteRequest, WriteResponse};
use crate::schema::discovery::ServedSubresource;

const MAX_ITEMS: usize = 256;
/// The number of JSON values that the body may have for each of [`MAX_ITEMS`], on top of the limit of an ordinary request.
const VALUES_PER_ITEM: usize = 128;
/// The room in a response for the errors of all items, divided equally among them. Their warnings have the same room again.
/// An error that is larger than its item's share keeps only its first cause.
const SHARED_BYTES: usize = 128 * 1024;
/// The number of objects of a batch that are written at the same time, so that the store can commit them together.
const CONCURRENT_OBJECTS: usize = 32;
/// The fields of a batch. Clients may add the last three to every body, and they have no effect.
const FIELDS: [&str; 4] = ["items", "apiVersion", "kind", "metadata"];
/// The most bytes that the log and the errors quote of a text that the client has chosen.
const MAX_QUOTED_BYTES: usize = 1024;

/// The metric `apiserver_batch_items_total`. The replica that carries out a batch counts its items.
pub(super) struct ItemCounter {
    items: IntCounterVec,
}

impl ItemCounter {
    /// # Errors
    /// A metric of the same name is already registered.
    pub(super) fn register(kinds: &Kinds, registry: &Registry) -> Result<Self, prometheus::Error> {
        let items = IntCounterVec::new(
            Opts::new(
                "apiserver_batch_items_total",
                "Items of batches, by the status code that each would get as a single request. In apiserver_request_total, a \
                 batch is one request.",
            ),
            &["resource", "subresource", "code"],
        )?;
        registry.register(Box::new(items.clone()))?;
        for RegisteredKind { kind, description } in kinds.iter() {
            let resource = kind.info().resource.resource.as_str();
            for subresource in description.batched {
                // Prometheus sees the first increase only of a series that already exists.
                for code in ["201", "500"] {
                    items.get_metric_with_label_values(&[resource, subresource, code])?;
                }
            }
        }
        Ok(Self { items })
    }

    /// Counts one item.
    fn count(&self, resource: &str, subresource: &str, code: StatusCode) {
        let labels = [resource, subresource, code.as_str()];
        self.items.with_label_values(&labels).inc();
    }
}

/// One request in a batch: a create on a subresource of the object `name`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Item {
    name: String,
    subresource: String,
    #[serde(default)]
    dry_run: bool,
    #[serde(default)]
    body: Map<String, Value>,
}

/// What all items of one batch have in common.
struct Batch<'a> {
    router: &'a Router,
    served: &'a RegisteredKind,
    request: &'a ResourceRequest,
    authorized: &'a AuthorizedRequest,
    options: WriteOptions,
    /// The part of [`SHARED_BYTES`] that each item has.
    bytes_per_item: usize,
}

impl Router {
    /// Carries out a batch. The items of one object run in their order, and different objects run concurrently. The
    /// response has an answer for each item, in the order of the request.
    pub(super) async fn batch(
        &self,
        served: &RegisteredKind,
        request: &ResourceRequest,
        authorized: &AuthorizedRequest,
    ) -> HandlerResult {
        let representation = authorized.representation.clone()?;
        let is_apply = false;
        let options = WriteOptions::parse(&authorized.info.query, "CreateOptions", is_apply)?;
        let format = body_format(&authorized.parts.headers)?;
        let max_values = self.max_values.saturating_add(MAX_ITEMS * VALUES_PER_ITEM);
        let items = items_of(decode(&authorized.body, format, max_values)?.value)?;
        let batch = Batch {
            router: self,
            served,
            request,
            authorized,
            options,
            bytes_per_item: SHARED_BYTES / items.len().max(1),
        };
        let answers = batch.answer_all(items).await;
        let body = Map::from_iter([("items".to_owned(), answers.into())]);
        value(StatusCode::CREATED, &body.into(), representation)
    }
}

/// Checks the body of a batch, and returns its items. Each item is checked later, so that it can fail alone.
fn items_of(mut body: Value) -> Result<Vec<Value>, ApiError> {
    check_fields(&body)?;
    match body.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) if items.len() <= MAX_ITEMS => Ok(items),
        Some(_) | None => {
            let why = format!("items: must be a list of at most {MAX_ITEMS} requests");
            Err(ApiError::bad_request(why))
        },
    }
}

/// Refuses a body with a field that is not in [`FIELDS`]. If a misplaced `dryRun` were ignored, the batch would really write.
fn check_fields(body: &Value) -> Result<(), ApiError> {
    let unknown = body
        .as_object()
        .into_iter()
        .flat_map(Map::keys)
        .find(|field| !FIELDS.contains(&field.as_str()));
    let Some(unknown) = unknown else {
        return Ok(());
    };
    Err(ApiError::bad_request(format!(
        "unknown field {:?}: a batch has only items. For a dry run, set dryRun in each item, or add ?dryRun=All to the URL",
        shortened(unknown, MAX_QUOTED_BYTES)
    )))
}

impl Batch<'_> {
    /// Groups the items by their object, and carries out the groups concurrently. Returns the answers in the order of the items.
    async fn answer_all(&self, items: Vec<Value>) -> Vec<Value> {
        let mut answers = vec![Value::Null; items.len()];
        let mut items_by_object = BTreeMap::<String, Vec<(usize, Value)>>::new();
        for (index, item) in items.into_iter().enumerate() {
            let name = item["name"].as_str().unwrap_or_default().to_owned();
            items_by_object.entry(name).or_default().push((index, item));
        }
        let groups: Vec<_> = items_by_object
            .into_values()
            .map(|group| self.answer_in_order(group))
            .collect();
        let mut running = futures::stream::iter(groups).buffer_unordered(CONCURRENT_OBJECTS);
        while let Some(answers_of_group) = running.next().await {
            for (index, answer) in answers_of_group {
                answers[index] = answer;
            }
        }
        answers
    }

    /// Carries out items one after the other. Each item and its answer come with the item's index in the batch.
    async fn answer_in_order(&self, items: Vec<(usize, Value)>) -> Vec<(usize, Value)> {
        let mut answers = Vec::new();
        for (index, item) in items {
            answers.push((index, self.answer(item).await));
        }
        answers
    }

    /// Carries out one item, and counts it. A malformed item counts without a subresource.
    async fn answer(&self, raw_item: Value) -> Value {
        let resource = &self.served.kind.info().resource;
        let warnings = Warnings::default();
        let (subresource_label, result) = match self.parse(raw_item) {
            Ok((item, subresource)) => {
                let name = item.name.clone();
                let result = self
                    .write(item, subresource, warnings.clone())
                    .await
                    .map_err(|error| error.interpret_store_error("create", resource))
                    .inspect_err(|error| self.log_failure(&name, subresource.name, error));
                (subresource.name, result)
            },
            Err(error) => ("", Err(error)),
        };
        let (code, body) = match result {
            Ok(body) => (StatusCode::CREATED, body),
            Err(error) => (error.code(), self.status_of(error)),
        };
        self.router
            .batch_items
            .count(&resource.resource, subresource_label, code);
        let mut answer = json!({"code": code.as_u16()});
        answer["body"] = body;
        let warning_texts = limit(warnings.take(), self.bytes_per_item);
        if !warning_texts.is_empty() {
            answer["warnings"] = warning_texts.into();
        }
        answer
    }

    /// The `Status` object of an item's error. It is shortened if it does not fit into the item's part of the response.
    fn status_of(&self, error: ApiError) -> Value {
        let fits = error.to_json().len() <= self.bytes_per_item;
        let reported = if fits { error } else { error.brief() };
        serde_json::from_slice(&reported.to_json()).unwrap_or_default()
    }

    /// Logs a failed item, which the audit log does not show. 404 and 409 are routine, and are not logged. Any other client
    /// error is logged as a denial, because admission policies and webhooks choose their own status codes.
    fn log_failure(&self, name: &str, subresource: &str, error: &ApiError) {
        if matches!(error.code(), StatusCode::NOT_FOUND | StatusCode::CONFLICT) {
            return;
        }
        let audit_id = self.authorized.parts.headers.get(AUDIT_ID);
        macro_rules! log {
            ($level:ident, $message:literal) => {
                tracing::$level!(
                    user = self.authorized.user.name,
                    namespace = self.request.namespace,
                    resource = self.request.resource,
                    name = shortened(name, MAX_QUOTED_BYTES),
                    subresource,
                    code = error.code().as_u16(),
                    audit_id = audit_id.and_then(|id| id.to_str().ok()),
                    error = shortened(&error.to_string(), MAX_QUOTED_BYTES),
                    $message
                )
            };
        }
        if error.code().is_server_error() {
            log!(error, "request failed in a batch");
        } else {
            log!(warn, "request denied in a batch");
        }
    }

    /// Reads an item, and finds its subresource among those that can be batched.
    fn parse(&self, raw_item: Value) -> Result<(Item, &ServedSubresource), ApiError> {
        let description = &self.served.description;
        let item: Item = serde_json::from_value(raw_item)
            .map_err(|error| ApiError::bad_request(format!("the item is invalid: {error}")))?;
        if item.name.is_empty() || !path_segment_errors(&item.name).is_empty() {
            return Err(ApiError::bad_request("name: must be the name of an object"));
        }
        match description.subresource(&item.subresource) {
            Some(subresource) if description.batched.contains(&subresource.name) => {
                Ok((item, subresource))
            },
            Some(_) | None => {
                let why = format!("subresource: must be one of {:?}", description.batched);
                Err(ApiError::bad_request(why))
            },
        }
    }

    /// Authorizes an item and runs it as a single create on its subresource. Returns the body of the response.
    async fn write(
        &self,
        item: Item,
        subresource: &ServedSubresource,
        warnings: Warnings,
    ) -> Result<Value, ApiError> {
        let Self {
            router, authorized, ..
        } = self;
        let kind = &self.served.kind;
        let request = ResourceRequest {
            name: item.name,
            subresource: item.subresource,
            ..self.request.clone()
        };
        let attributes = request.attributes(request.name.clone());
        require_for_item(&*router.authorizer, &authorized.user, attributes).await?;

        let name = &request.name;
        let body = Value::Object(item.body);
        check_subresource_body(&body, &subresource.kind, &kind.info().api_version, name)?;
        let dry_run = item.dry_run || self.options.dry_run;
        let ctx = self.context(&request, dry_run, warnings);
        let decoded = Decoded {
            value: body,
            duplicates: Vec::new(),
        };
        let write = WriteRequest::CreateSubresource(subresource.name, decoded);
        let field_validation = self.options.field_validation;
        match kind
            .write(&ctx, &*router.namespaces, name, field_validation, write)
            .await?
        {
            WriteResponse::Subresource(response) => Ok(response),
            WriteResponse::Stored(_) | WriteResponse::Created(_) | WriteResponse::Deleted(_) => {
                Err(ApiError::method_not_allowed())
            },
        }
    }

    /// The context that an item would have as the single `request`.
    fn context(&self, request: &ResourceRequest, dry_run: bool, warnings: Warnings) -> RequestCtx {
        let Self {
            router, authorized, ..
        } = self;
        let admission_options = || {
            let mut options = Map::new();
            if dry_run {
                options.insert("dryRun".to_owned(), json!(["All"]));
            }
            options
        };
        let admission = router.admission.as_ref();
        RequestCtx {
            user: Arc::clone(&authorized.user),
            namespace: request.namespace.clone(),
            dry_run,
            now: router.clock.now(),
            clock: Arc::clone(&router.clock),
            deadline: authorized.deadline,
            validation: admission
                .and_then(|admission| validation_with(admission, request, admission_options)),
            authorizer: Arc::clone(&router.authorizer),
            warnings,
            field_manager: field_manager(&authorized.info.query, &authorized.parts.headers),
            max_values: router.max_values,
            kept: Mutex::default(),
        }
    }
}
