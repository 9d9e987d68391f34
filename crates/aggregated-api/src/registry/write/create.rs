//! The steps of a create, which is a `POST` on a collection or a server-side apply to an object that does not exist.
//!
//! [`run`](super::run) calls them in order. The kind's own rules come from its [`CreateStrategy`].
//!
//! Only the last step, `plan`, can run more than once: after a conflict, after a generated name turned out to be taken,
//! and after the strategy had an existing object deleted.

use std::sync::Arc;

use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::super::collection::{Collection, revision_of};
use super::super::metadata;
use super::super::strategy::{CreatePlan, CreateStrategy, Object, TxnExtras};
use super::admission::Subject;
use super::{
    Draft, Operation, Plan, Transaction, Write, WriteResponse, encode_for_store, stored_entry,
};
use crate::admission::NamespaceLifecycle;
use crate::apply::Managers;
use crate::codec::decode::Decoded;
use crate::error::{ApiError, FieldError, GroupResource};
use crate::options::number::parse_uint;
use crate::schema::object_meta;

/// The number of names that are tried for one `generateName`.
const MAX_GENERATED_NAMES: usize = 8;

/// Who has chosen the name of the new object.
#[derive(Clone, Copy)]
enum NameSource {
    Client,
    /// The server has generated it from `generateName`. `attempts` is the number of names so far, including this one.
    Generated {
        attempts: usize,
    },
}

/// One create request.
pub(crate) struct Create<'a, T> {
    strategy: &'a dyn CreateStrategy<T>,
    namespaces: &'a dyn NamespaceLifecycle,
    /// The body of the request. `mutate` takes it, and runs only once.
    body: Decoded,
    /// The resourceVersion in the body. `prepare` moves it here, and the first `plan` refuses it.
    given_resource_version: Option<String>,
    name_source: NameSource,
    /// The validated object. `plan` must put it here whenever it may be called again, because the earlier steps cannot
    /// be repeated without `body`.
    prepared: Option<T>,
    /// The owners of the new object's fields, if the request is a server-side apply.
    applied_by: Option<Managers>,
}

impl<'a, T: Object> Create<'a, T> {
    pub(crate) fn new(
        strategy: &'a dyn CreateStrategy<T>,
        namespaces: &'a dyn NamespaceLifecycle,
        body: Decoded,
    ) -> Self {
        Self {
            strategy,
            namespaces,
            body,
            given_resource_version: None,
            name_source: NameSource::Client,
            prepared: None,
            applied_by: None,
        }
    }

    /// Marks this create as part of a server-side apply, after which `managers` own the fields.
    ///
    /// Such a create fails with `AlreadyExists` whenever the name is taken, even if the strategy would accept a repeated
    /// create. The apply then updates that object.
    pub(super) fn applied_by(mut self, managers: Managers) -> Self {
        self.applied_by = Some(managers);
        self
    }

    fn is_apply(&self) -> bool {
        self.applied_by.is_some()
    }

    /// Fails if the body has a resourceVersion. As in kube-apiserver, this is checked last, and the error has no reason.
    fn refuse_resource_version(&mut self) -> Result<(), ApiError> {
        if let Some(given) = self.given_resource_version.take()
            && parse_uint(&given).is_ok_and(|revision| revision > 0)
        {
            return Err(ApiError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "",
                "resourceVersion should not be set on objects to be created",
            ));
        }
        Ok(())
    }

    /// Gives the object another generated name because `taken_name` exists, and lets `plan` run again. `attempts` is the
    /// number of names that were generated so far.
    fn retry_with_other_name(
        &mut self,
        mut new: T,
        resource: &GroupResource,
        taken_name: &str,
        attempts: usize,
    ) -> Result<Plan, ApiError> {
        if attempts == MAX_GENERATED_NAMES {
            return Err(ApiError::generate_name_exhausted(resource, taken_name));
        }
        self.name_source = NameSource::Generated {
            attempts: attempts + 1,
        };
        generate_name(new.meta_mut());
        self.prepared = Some(new);
        Ok(Plan::Again)
    }
}

impl<T: Object> Operation<T> for Create<'_, T> {
    /// A create has no old object, which is why the steps below take `()`.
    type Old = ();
    const READS_LATEST: bool = false;

    fn read(&mut self, _: &Write<'_, T>) -> Result<(), ApiError> {
        Ok(())
    }

    fn mutate(&mut self, _: &Write<'_, T>, (): &()) -> Result<Draft<T>, ApiError> {
        Ok(Draft::Body(std::mem::take(&mut self.body)))
    }

    fn restore_other_parts(&self, write: &Write<'_, T>, draft: &mut Value, (): &()) {
        if write.version.info.has_status
            && let Some(object) = draft.as_object_mut()
        {
            object.remove("status");
        }
    }

    fn prepare(&mut self, write: &Write<'_, T>, new: &mut T, (): &()) -> Result<(), ApiError> {
        let meta = new.meta_mut();
        self.given_resource_version = meta.resource_version.take();
        metadata::clear_system_fields(meta);
        meta.managed_fields = self.applied_by.as_ref().and_then(Managers::encode);
        write.body_checks().set_namespace(meta)?;
        write.body_checks().remove_duplicate_owners(meta);
        let has_name = meta.name.as_deref().is_some_and(|name| !name.is_empty());
        let has_prefix = meta
            .generate_name
            .as_deref()
            .is_some_and(|prefix| !prefix.is_empty());
        if !has_name && has_prefix {
            generate_name(meta);
            self.name_source = NameSource::Generated { attempts: 1 };
        }
        write.collection.set_system_fields(meta);
        self.strategy.prepare(write.ctx, new)
    }

    fn validate(&self, write: &Write<'_, T>, new: &T, (): &()) -> Vec<FieldError> {
        let too_large = self.strategy.validate_size(new);
        if !too_large.is_empty() {
            return too_large;
        }
        let mut errors =
            object_meta::validate_name(new.meta(), |name| self.strategy.name_errors(name));
        errors.extend(object_meta::validate(
            new.meta(),
            write.version.info.namespaced,
        ));
        errors.extend(self.strategy.validate(write.ctx, new));
        errors
    }

    async fn admit(&self, write: &Write<'_, T>, new: &T) -> Result<(), ApiError> {
        if !write.version.info.namespaced {
            return Ok(());
        }
        self.namespaces
            .check_create(&write.ctx.namespace)
            .await
            .map_err(|error| {
                let name = new.meta().name.as_deref().unwrap_or_default();
                error.into_response(write.collection.resource(), name)
            })
    }

    fn admission_subject(
        &self,
        write: &Write<'_, T>,
        new: &T,
        (): &(),
    ) -> Result<Option<Subject<T>>, ApiError> {
        let mut new = new.clone();
        self.strategy.complete_for_admission(write.ctx, &mut new);
        Ok(Some(Subject::Create(new)))
    }

    async fn plan(&mut self, write: &Write<'_, T>, new: T, (): ()) -> Result<Plan, ApiError> {
        self.refuse_resource_version()?;
        let collection = write.collection;
        let resource = collection.resource();
        let name = new.meta().name.clone().unwrap_or_default();
        let key = collection.key_of(&new);
        let existing = get_existing(collection, &key).await?;
        let mut is_name_taken = existing.is_some();
        // A taken name is not yet an error if the client has chosen it in a plain create. The strategy decides that below.
        if is_name_taken {
            if self.is_apply() {
                return Err(ApiError::already_exists(resource, &name));
            }
            if let NameSource::Generated { attempts } = self.name_source {
                return self.retry_with_other_name(new, resource, &name, attempts);
            }
        } else {
            write.check_space(&name)?;
        }
        let is_being_deleted = existing
            .as_ref()
            .is_some_and(|old| old.meta().deletion_timestamp.is_some());

        // The strategy decides what to store. It gets the existing object, because the request may repeat an earlier one.
        let mut decision = self.strategy.plan(write.ctx, new.clone(), existing).await;
        if write.ctx.dry_run && matches!(decision, Ok(CreatePlan::Replace { .. })) {
            // A dry run deletes nothing, so it plans as if the existing object were gone.
            is_name_taken = false;
            decision = self.strategy.plan(write.ctx, new.clone(), None).await;
        }

        // The strategy can know that a name is taken before the cache does, as when another create is being stored.
        if let NameSource::Generated { attempts } = self.name_source
            && decision.as_ref().is_err_and(is_already_exists)
        {
            return self.retry_with_other_name(new, resource, &name, attempts);
        }

        let reword = |error| reword_already_exists(error, resource, new.meta(), is_being_deleted);
        let transaction = match decision.map_err(reword)? {
            CreatePlan::Existing { object, response } => {
                // The strategy has found an object of this very name after all, so the apply has to update it.
                if self.is_apply() && collection.key_of(&object) == key {
                    return Err(ApiError::already_exists(resource, &name));
                }
                return existing_response(collection, &name, &object, response).map(Plan::Respond);
            },
            CreatePlan::Write {
                mut object,
                extras,
                response,
            } => {
                if is_name_taken {
                    return Err(reword(ApiError::already_exists(resource, &name)));
                }
                // In `managedFields`, the server owns the fields that the strategy has changed.
                collection.track_own_change(&new, &mut object)?;
                put_new_object(key, object, extras, response)?
            },
            // The old object is deleted first. After that commit, `plan` runs again and stores the new one.
            CreatePlan::Replace { old, extras } => {
                Transaction::delete(key, revision_of(&old)?, extras)
            },
        };
        // `plan` runs again if the commit conflicts, or if it only deletes the old object.
        self.prepared = Some(new);
        Ok(Plan::Commit(transaction))
    }

    fn take_prepared(&mut self) -> Option<T> {
        self.prepared.take()
    }
}

/// Builds the transaction that stores a new object. The client gets that object, or else the `substitute` that the
/// strategy wants it to get.
fn put_new_object<T: Object>(
    key: Arc<str>,
    object: T,
    extras: TxnExtras,
    substitute: Option<Box<T>>,
) -> Result<Transaction, ApiError> {
    let must_not_exist = 0;
    let Some(mut substitute) = substitute else {
        return Transaction::put(key, must_not_exist, object, extras);
    };
    let managed_fields = &mut substitute.meta_mut().managed_fields;
    managed_fields.clone_from(&object.meta().managed_fields);
    let transaction = Transaction::put(key, must_not_exist, object, extras)?;
    Ok(transaction.respond_with_object(encode_for_store(&mut *substitute)?))
}

/// The response to a create that repeats an earlier one. It has the `stored` object, or else the `substitute` that the
/// strategy wants the client to get.
fn existing_response<T: Object>(
    collection: &Collection<T>,
    name: &str,
    stored: &T,
    substitute: Option<Box<T>>,
) -> Result<WriteResponse, ApiError> {
    let Some(mut entry) = collection.kind.get(&collection.key_of(stored)) else {
        let why = "the object was just deleted; try again";
        return Err(ApiError::conflict(collection.resource(), name, why));
    };
    if let Some(mut substitute) = substitute {
        let value = encode_for_store(&mut *substitute)?;
        let meta = std::mem::take(substitute.meta_mut());
        entry = stored_entry(&entry.key, value, entry.revision, meta)?;
    }
    Ok(WriteResponse::Stored(entry))
}

/// The stored object of this key. Waits for the latest state only if the cache has an object, because the commit checks
/// that there is none.
async fn get_existing<T: Object>(
    collection: &Collection<T>,
    key: &str,
) -> Result<Option<T>, ApiError> {
    if collection.kind.get(key).is_none() {
        return Ok(None);
    }
    collection.cache.wait_until_fresh().await?;
    collection
        .kind
        .get(key)
        .map(|entry| collection.versions.decode(&entry))
        .transpose()
}

/// Generates a name from `generateName`, if that is set.
fn generate_name(meta: &mut ObjectMeta) {
    let prefix = meta.generate_name.as_deref().unwrap_or_default();
    if !prefix.is_empty() {
        meta.name = Some(metadata::generate_name(prefix));
    }
}

fn is_already_exists(error: &ApiError) -> bool {
    error.reason() == "AlreadyExists"
}

/// Replaces `AlreadyExists` by kube-apiserver's error for an object with `generateName`, or for one that is being deleted.
fn reword_already_exists(
    error: ApiError,
    resource: &GroupResource,
    meta: &ObjectMeta,
    is_being_deleted: bool,
) -> ApiError {
    if !is_already_exists(&error) {
        return error;
    }
    let error = match meta.generate_name.as_deref().unwrap_or_default() {
        "" => error,
        _ => ApiError::generate_name_exhausted(resource, meta.name.as_deref().unwrap_or_default()),
    };
    if is_being_deleted {
        error.prefixed("object is being deleted: ")
    } else {
        error
    }
}
