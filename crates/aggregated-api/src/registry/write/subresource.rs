//! The steps of a `POST` on a subresource, such as `pods/eviction`.
//!
//! Its body has a kind of its own and is not stored. The subresource's strategy decides how the request changes the
//! parent, which is the object in the URL, and what the client gets.

use std::sync::Arc;

use async_trait::async_trait;
use http::StatusCode;
use serde::Serialize;
use serde_json::Value;

use super::super::entry::Entry;
use super::super::managed_fields::{is_tracked, managers_of};
use super::super::strategy::{Object, SubresourceStrategy, SubresourceWrite};
use super::admission::{Subject, subresource_body};
use super::{Draft, Operation, Plan, Transaction, Write, WriteResponse, run};
use crate::codec::decode::Decoded;
use crate::error::ApiError;
use crate::schema::discovery::ServedSubresource;
use crate::schema::resource_info::{InvalidResource, body_schema};
use crate::schema::structural::Schema;

/// A subresource with its strategy.
pub(crate) struct Subresource<S> {
    strategy: Arc<S>,
    openapi: Value,
    schema: Schema,
}

/// A [`Subresource`] with its type erased.
#[async_trait]
pub(crate) trait AnySubresource<T: Object>: Send + Sync {
    fn name(&self) -> &'static str;
    fn describe(&self) -> ServedSubresource;
    async fn create(&self, write: &Write<'_, T>, json: Decoded) -> Result<WriteResponse, ApiError>;
}

impl<S> Subresource<S> {
    pub(crate) fn new<T: Object>(strategy: Arc<S>) -> Result<Self, InvalidResource>
    where
        S: SubresourceStrategy<T>,
    {
        let (openapi, schema) = body_schema::<S::Body>(S::KIND)?;
        Ok(Self {
            strategy,
            openapi,
            schema,
        })
    }

    /// Prunes, defaults and validates the body of a request with the subresource's schema, and then decodes it.
    fn decode_body<T: Object>(
        &self,
        write: &Write<'_, T>,
        body: Decoded,
    ) -> Result<S::Body, ApiError>
    where
        S: SubresourceStrategy<T>,
    {
        let info = &write.version.info;
        let kind = S::KIND;
        let mut json = write
            .body_checks()
            .remove_unknown_fields(&self.schema, kind, body)?;
        self.schema.set_defaults(&mut json);
        let errors = self.schema.validate(&json);
        if !errors.is_empty() {
            let group = &info.resource.group;
            return Err(ApiError::invalid(group, kind, write.name, &errors));
        }
        serde_json::from_value(json).map_err(|e| {
            let version = &info.version;
            ApiError::bad_request(format!(
                "{kind} in version {version:?} cannot be handled as a {kind}: {e}"
            ))
        })
    }
}

#[async_trait]
impl<T: Object, S: SubresourceStrategy<T>> AnySubresource<T> for Subresource<S> {
    fn name(&self) -> &'static str {
        S::NAME
    }

    fn describe(&self) -> ServedSubresource {
        ServedSubresource {
            name: S::NAME,
            kind: S::KIND.to_owned(),
            group_version: None,
            verbs: vec!["create"],
            schema: Some(self.openapi.clone()),
        }
    }

    async fn create(&self, write: &Write<'_, T>, json: Decoded) -> Result<WriteResponse, ApiError> {
        let request_body = self.decode_body::<T>(write, json)?;
        let strategy = &*self.strategy;
        let body = &request_body;
        // The policies are checked before `run`, because a strategy may also respond without a parent.
        write
            .check_policies(|| subresource_body(write, S::KIND, body).map(Some))
            .await?;
        let result = run(write, CreateSubresource::<T, S> { strategy, body }).await;
        // If the parent does not exist, the strategy may respond in place of the 404.
        if let Err(error) = &result
            && error.code() == StatusCode::NOT_FOUND
            && write.get_stored().is_err()
        {
            let responding = strategy.respond_without_parent(write.ctx, write.name, body);
            if let Some(response) = responding.await? {
                return encode_response(write, S::KIND, response);
            }
        }
        result
    }
}

/// One request to a subresource, as the [`Operation`] whose steps [`run`] calls.
struct CreateSubresource<'a, T: Object, S: SubresourceStrategy<T>> {
    strategy: &'a S,
    body: &'a S::Body,
}

/// Encodes the body of a response, with its kind and version.
fn encode_response<T: Object>(
    write: &Write<'_, T>,
    kind: &str,
    body: impl Serialize,
) -> Result<WriteResponse, ApiError> {
    let mut body = serde_json::to_value(body)
        .map_err(|e| ApiError::internal("the response cannot be encoded", e))?;
    body["kind"] = Value::from(kind);
    body["apiVersion"] = Value::from(write.version.info.api_version.as_str());
    Ok(WriteResponse::Subresource(body))
}

impl<T: Object, S: SubresourceStrategy<T>> Operation<T> for CreateSubresource<'_, T, S> {
    type Old = Arc<Entry>;

    fn read(&mut self, write: &Write<'_, T>) -> Result<Arc<Entry>, ApiError> {
        write.get_stored()
    }

    fn mutate(&mut self, write: &Write<'_, T>, old: &Arc<Entry>) -> Result<Draft<T>, ApiError> {
        write.collection.versions.decode(old).map(Draft::Stored)
    }

    /// The policies have already checked this request in [`AnySubresource::create`].
    fn admission_subject(
        &self,
        _: &Write<'_, T>,
        _: &T,
        _: &Arc<Entry>,
    ) -> Result<Option<Subject<T>>, ApiError> {
        Ok(None)
    }

    async fn plan(
        &mut self,
        write: &Write<'_, T>,
        parent: T,
        old: Arc<Entry>,
    ) -> Result<Plan, ApiError> {
        let SubresourceWrite {
            parent: changed_parent,
            extras,
            body: response_body,
        } = self.strategy.plan(write.ctx, parent, self.body).await?;
        let response = encode_response(write, S::KIND, response_body)?;
        let Some(mut new_parent) = changed_parent else {
            // The parent is unchanged, so there is no transaction. The hook still learns that the request succeeded.
            if let Some(hook) = extras.on_commit
                && !write.ctx.dry_run
            {
                hook.committed(old.revision);
            }
            return Ok(Plan::Respond(response));
        };
        // If the parent has `managedFields`, they record that the client owns the changed fields.
        if is_tracked(&new_parent) {
            let versions = &write.collection.versions;
            let writer = write.writer(S::NAME);
            let managers = managers_of(&new_parent);
            let old_parent = versions.decode(&old)?;
            versions.track(&writer, managers, &old_parent, &mut new_parent)?;
        }
        let key = Arc::clone(&old.key);
        let transaction = Transaction::put(key, old.revision, new_parent, extras)?;
        Ok(Plan::Commit(transaction.respond_with(response)))
    }
}
