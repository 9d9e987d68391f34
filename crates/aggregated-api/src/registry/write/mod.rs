//! Creates, updates and deletes objects, as `k8s.io/apiserver/pkg/registry/generic/registry` does.
//!
//! Each kind of request is an [`Operation`], whose steps [`run`] calls in order. The steps in turn call the strategy, which
//! has the rules of the object's kind. The last step, `plan`, decides what is committed to the store.

use std::sync::Arc;

use serde_json::Value;

use self::admission::Subject;
use self::transaction::Transaction;
use super::collection::Collection;
use super::context::RequestCtx;
use super::entry::Entry;
use super::resource::{SCALE, STATUS};
use super::strategy::Object;
use super::version::Version;
use crate::apply::Writer;
use crate::codec::decode::Decoded;
use crate::codec::patch::Patch;
use crate::error::{ApiError, FieldError};
use crate::options::{DeleteOptions, FieldValidation};
use crate::schema::field_hints::Synonyms;

mod admission;
mod apply;
mod body;
mod create;
mod delete;
mod subresource;
mod transaction;
mod update;

pub(crate) use apply::Manifest;
pub(super) use apply::run_apply;
pub(super) use body::BodyChecks;
pub(super) use create::Create;
pub(super) use delete::Delete;
pub(super) use subresource::{AnySubresource, Subresource};
pub(super) use transaction::{encode_for_store, stored_entry};
pub(super) use update::Update;

/// Maximum number of attempts of a write that conflicts each time.
const MAX_ATTEMPTS: usize = 64;

/// A request that writes, with its decoded body.
pub(crate) enum WriteRequest {
    /// `POST` on a collection.
    Create(Decoded),
    /// `PUT` and `PATCH`.
    Update(Part, Change),
    /// `DELETE`.
    Delete(DeleteOptions),
    /// `POST` on the subresource of this name.
    CreateSubresource(&'static str, Decoded),
}

/// How an update changes the stored object.
pub(crate) enum Change {
    /// `PUT`: the body is the new object.
    Replace(Decoded),
    /// `PATCH`.
    Patch(Patch),
    /// Server-side apply.
    Apply(Manifest),
}

/// The part of an object that an update can change. Changes of other parts are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Everything except the status.
    Main,
    /// Only the status.
    Status,
    /// Only the number of replicas; the body is a `Scale`.
    Scale,
}

impl Part {
    /// Its subresource; empty for the object itself.
    fn subresource(self) -> &'static str {
        match self {
            Self::Main => "",
            Self::Status => STATUS,
            Self::Scale => SCALE,
        }
    }
}

/// What the client gets for a successful write.
pub(crate) enum WriteResponse {
    /// The object as it is stored now. For a dry run, as it would be stored.
    Stored(Arc<Entry>),
    /// The object that an apply has created.
    Created(Arc<Entry>),
    /// The last state of an object that is deleted.
    Deleted(Arc<Entry>),
    /// The body of a subresource.
    Subresource(Value),
}

/// The write request that a step handles.
pub(crate) struct Write<'a, T> {
    pub(crate) collection: &'a Collection<T>,
    /// The API version of the request.
    pub(crate) version: &'a Version<T>,
    pub(crate) ctx: &'a RequestCtx,
    /// Name in the URL. Empty for a create.
    pub(crate) name: &'a str,
    pub(crate) field_validation: FieldValidation,
    /// See [`BodyChecks::synonyms`].
    pub(crate) synonyms: Option<Synonyms>,
}

/// The steps of one kind of request, in the order in which [`run`] calls them.
pub(super) trait Operation<T: Object>: Send + Sync {
    /// What `read` returns.
    type Old: Send + Sync;
    /// Whether `read` needs the latest state. A create does not, because its commit checks that the object does not exist.
    const READS_LATEST: bool = true;

    /// Reads the stored object.
    fn read(&mut self, write: &Write<'_, T>) -> Result<Self::Old, ApiError>;

    /// Applies the request to the stored object.
    fn mutate(&mut self, write: &Write<'_, T>, old: &Self::Old) -> Result<Draft<T>, ApiError>;

    /// Restores the parts of the object that this request cannot change, such as the status.
    fn restore_other_parts(&self, write: &Write<'_, T>, draft: &mut Value, old: &Self::Old) {
        let _ = (write, draft, old);
    }

    /// Sets the fields that the server owns.
    fn prepare(
        &mut self,
        write: &Write<'_, T>,
        new: &mut T,
        old: &Self::Old,
    ) -> Result<(), ApiError> {
        let _ = (write, new, old);
        Ok(())
    }

    /// Checks what the schema cannot express.
    fn validate(&self, write: &Write<'_, T>, new: &T, old: &Self::Old) -> Vec<FieldError> {
        let _ = (write, new, old);
        Vec::new()
    }

    /// Runs the admission checks that are built in, such as that the namespace exists.
    fn admit(
        &self,
        write: &Write<'_, T>,
        new: &T,
    ) -> impl Future<Output = Result<(), ApiError>> + Send {
        let _ = (write, new);
        std::future::ready(Ok(()))
    }

    /// Returns the objects that the cluster's admission policies and webhooks must check, or `None` if they have already
    /// checked this request.
    fn admission_subject(
        &self,
        write: &Write<'_, T>,
        new: &T,
        old: &Self::Old,
    ) -> Result<Option<Subject<T>>, ApiError>;

    /// Decides what is committed, with the help of the strategy's `plan`.
    fn plan(
        &mut self,
        write: &Write<'_, T>,
        new: T,
        old: Self::Old,
    ) -> impl Future<Output = Result<Plan, ApiError>> + Send;

    /// Returns the object that an earlier attempt has prepared and validated, so that only `plan` runs again. With
    /// `None`, all steps are repeated, because the new object depends on the stored one.
    fn take_prepared(&mut self) -> Option<T> {
        None
    }

    /// Handles a commit that has failed. Unless this returns the error, the request is planned again.
    fn recover(&mut self, error: ApiError) -> Result<(), ApiError> {
        Err(error)
    }
}

/// Result of [`Operation::mutate`].
pub(super) enum Draft<T> {
    /// The new object as JSON, in the version of the request.
    Body(Decoded),
    /// The stored object. The request has no body that must be checked; `plan` changes the object.
    Stored(T),
}

/// Result of [`Operation::plan`].
pub(super) enum Plan {
    /// Nothing has to be stored.
    Respond(WriteResponse),
    /// Commit this, then respond.
    Commit(Transaction),
    /// Plan again, with what [`Operation::take_prepared`] returns.
    Again,
}

/// Runs a write. After a conflict, repeats all steps of an update or delete, but only `plan` and the commit of a create.
pub(super) async fn run<T: Object, O: Operation<T>>(
    write: &Write<'_, T>,
    mut operation: O,
) -> Result<WriteResponse, ApiError> {
    for attempt in 0..MAX_ATTEMPTS {
        write.check_deadline()?;
        if O::READS_LATEST || attempt > 0 {
            write.collection.cache.wait_until_fresh().await?;
        }
        let old = operation.read(write)?;
        let new = if let Some(prepared) = operation.take_prepared() {
            prepared
        } else {
            let mut new = draft_object(write, &mut operation, &old)?;
            operation.prepare(write, &mut new, &old)?;
            let errors = operation.validate(write, &new, &old);
            if !errors.is_empty() {
                let name = new.meta().name.as_deref().unwrap_or_default();
                return Err(write.body_checks().invalid(name, &errors));
            }
            operation.admit(write, &new).await?;
            write
                .check_policies(|| operation.admission_subject(write, &new, &old))
                .await?;
            new
        };
        match operation.plan(write, new, old).await? {
            Plan::Respond(response) => return Ok(response),
            Plan::Again => {},
            Plan::Commit(transaction) => match write.commit(transaction).await {
                Ok(Some(response)) => return Ok(response),
                Ok(None) => {},
                Err(error) => operation.recover(error)?,
            },
        }
    }
    let created = operation.take_prepared();
    let name = created.as_ref().and_then(|new| new.meta().name.as_deref());
    Err(write.too_many_conflicts(name.unwrap_or(write.name)))
}

/// Applies the request to the stored object. A result in JSON is pruned, defaulted and validated by the schema, and then
/// decoded.
fn draft_object<T: Object, O: Operation<T>>(
    write: &Write<'_, T>,
    operation: &mut O,
    old: &O::Old,
) -> Result<T, ApiError> {
    match operation.mutate(write, old)? {
        Draft::Stored(object) => Ok(object),
        Draft::Body(body) => {
            let checks = write.body_checks();
            let mut value = checks.prune(body)?;
            operation.restore_other_parts(write, &mut value, old);
            write.version.info.schema.set_defaults(&mut value);
            checks.validate_schema(&value)?;
            write.version.decode_body(value)
        },
    }
}

impl<T: Object> Write<'_, T> {
    fn too_many_conflicts(&self, name: &str) -> ApiError {
        let why = "too many concurrent changes; try again";
        ApiError::conflict(self.collection.resource(), name, why).retry_after(1)
    }

    /// Describes this request for `managedFields`: who writes, when, and through which subresource.
    fn writer<'a>(&'a self, subresource: &'a str) -> Writer<'a> {
        let versions = &self.collection.versions;
        let ctx = self.ctx;
        Writer {
            subresource,
            ..versions.writer(self.version, &ctx.field_manager, ctx.now)
        }
    }

    fn check_deadline(&self) -> Result<(), ApiError> {
        if self.ctx.clock.elapsed() >= self.ctx.deadline {
            Err(ApiError::timeout())
        } else {
            Ok(())
        }
    }

    /// The stored object of the name in the URL.
    fn get_stored(&self) -> Result<Arc<Entry>, ApiError> {
        let collection = self.collection;
        collection
            .kind
            .get(&collection.info.key(&self.ctx.namespace, self.name))
            .ok_or_else(|| ApiError::not_found(collection.resource(), self.name))
    }

    /// Fails if the objects of the namespace take more space than is left in the store for all others.
    fn check_space(&self, name: &str) -> Result<(), ApiError> {
        let namespace = &self.ctx.namespace;
        let Some(bytes) = self.collection.cache.namespace_over_limit(namespace) else {
            return Ok(());
        };
        let why = format!(
            "the objects of the namespace {namespace:?} take {bytes} bytes, which is more than the store has free for other namespaces: delete some of them"
        );
        Err(ApiError::forbidden(self.collection.resource(), name, &why))
    }

    fn body_checks(&self) -> BodyChecks<'_> {
        BodyChecks {
            info: &self.version.info,
            ctx: self.ctx,
            name: self.name,
            field_validation: self.field_validation,
            synonyms: self.synonyms,
        }
    }
}
