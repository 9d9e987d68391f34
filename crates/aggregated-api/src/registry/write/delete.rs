//! The steps of a `DELETE`. An object without finalizers is removed, and one with finalizers gets a `deletionTimestamp`.
//!
//! [`run`](super::run) calls the steps in order, and again after a conflict. `plan` is the last one, and decides what is
//! committed. The kind's own rules come from its [`DeleteStrategy`].

use std::sync::Arc;

use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::super::collection::set_deletion_timestamp;
use super::super::entry::Entry;
use super::super::strategy::{DeleteStrategy, Object};
use super::admission::Subject;
use super::{Draft, Operation, Plan, Transaction, Write, WriteResponse};
use crate::error::{ApiError, GroupResource};
use crate::options::{DeleteOptions, Propagation};

/// Finalizers that tell the garbage collector what to do with dependents.
const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";

pub(crate) struct Delete<'a, T> {
    strategy: &'a dyn DeleteStrategy<T>,
    options: DeleteOptions,
    /// Set after a full store has refused the `deletionTimestamp`, if the strategy allows it.
    skips_finalizers: bool,
}

impl<T: Object> Operation<T> for Delete<'_, T> {
    type Old = Arc<Entry>;

    fn read(&mut self, write: &Write<'_, T>) -> Result<Arc<Entry>, ApiError> {
        write.get_stored()
    }

    fn mutate(&mut self, write: &Write<'_, T>, old: &Arc<Entry>) -> Result<Draft<T>, ApiError> {
        let object = write.collection.versions.decode(old)?;
        self.check_preconditions(write, &object, old)?;
        Ok(Draft::Stored(object))
    }

    fn admission_subject(
        &self,
        _: &Write<'_, T>,
        object: &T,
        _: &Arc<Entry>,
    ) -> Result<Option<Subject<T>>, ApiError> {
        Ok(Some(Subject::Delete(object.clone())))
    }

    async fn plan(
        &mut self,
        write: &Write<'_, T>,
        mut object: T,
        old: Arc<Entry>,
    ) -> Result<Plan, ApiError> {
        let extras = self.strategy.plan(write.ctx, &object).await?;
        let key = Arc::clone(&old.key);
        let read_at = old.revision;
        let finalizers = finalizers_after(object.meta(), self.options.propagation);
        if finalizers.is_empty() || self.skips_finalizers {
            let transaction = Transaction::delete(key, read_at, extras);
            let response = WriteResponse::Deleted(old);
            return Ok(Plan::Commit(transaction.respond_with(response)));
        }
        let meta = object.meta_mut();
        let is_deleting = meta.deletion_timestamp.is_some();
        // A repeated delete that changes no finalizer has nothing to store.
        if is_deleting && meta.finalizers.as_ref() == Some(&finalizers) {
            return Ok(Plan::Respond(WriteResponse::Stored(old)));
        }
        meta.finalizers = Some(finalizers);
        if !is_deleting {
            set_deletion_timestamp(meta, write.ctx.now);
        }
        self.strategy.prepare_finalizing(write.ctx, &mut object);
        Transaction::put(key, read_at, object, extras).map(Plan::Commit)
    }

    fn recover(&mut self, error: ApiError) -> Result<(), ApiError> {
        let is_full = error.code() == StatusCode::INSUFFICIENT_STORAGE;
        if !is_full || self.skips_finalizers || !self.strategy.skips_finalizers_in_full_store() {
            return Err(error);
        }
        self.skips_finalizers = true;
        Ok(())
    }
}

impl<'a, T: Object> Delete<'a, T> {
    pub(crate) fn new(strategy: &'a dyn DeleteStrategy<T>, options: DeleteOptions) -> Self {
        Self {
            strategy,
            options,
            skips_finalizers: false,
        }
    }

    /// Fails if the request requires another uid or resourceVersion than the object has.
    fn check_preconditions(
        &self,
        write: &Write<'_, T>,
        old: &T,
        entry: &Entry,
    ) -> Result<(), ApiError> {
        let info = &write.collection.info;
        let conflict = |why: &str| {
            // kube-apiserver's error names the kind instead of the resource.
            let kind = GroupResource {
                group: info.resource.group.clone(),
                resource: info.kind.clone(),
            };
            ApiError::conflict(&kind, write.name, why)
        };
        let uid = old.meta().uid.as_deref().unwrap_or_default();
        if let Some(expected) = self.options.uid.as_deref().filter(|given| *given != uid) {
            let why = format!(
                "the UID in the precondition ({expected}) does not match the UID in record ({uid}). The object might have been deleted and then recreated"
            );
            return Err(conflict(&why));
        }
        let revision = entry.revision;
        let expected = self.options.resource_version.as_deref();
        if let Some(expected) = expected.filter(|given| *given != revision.to_string()) {
            let why = format!(
                "the ResourceVersion in the precondition ({expected}) does not match the ResourceVersion in record ({revision}). The object might have been modified"
            );
            return Err(conflict(&why));
        }
        Ok(())
    }
}

/// The finalizers of an object after a delete, with the one that the propagation policy needs.
fn finalizers_after(meta: &ObjectMeta, propagation: Option<Propagation>) -> Vec<String> {
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    let Some(propagation) = propagation else {
        return finalizers;
    };
    finalizers.retain(|f| f != FOREGROUND && f != ORPHAN);
    match propagation {
        Propagation::Background => {},
        Propagation::Foreground => finalizers.push(FOREGROUND.to_owned()),
        Propagation::Orphan => finalizers.push(ORPHAN.to_owned()),
    }
    finalizers
}
