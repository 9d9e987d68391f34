//! The steps of a `PUT` or `PATCH` of an object, its status or its scale.
//!
//! [`run`](super::run) calls them in order, and again after a conflict. `mutate` and `restore_other_parts` build the new
//! object as JSON. `prepare` and `validate` complete and check it, and `plan` decides what is committed to the store.
//!
//! The kind's own rules come from its [`UpdateStrategy`].

use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::super::entry::Entry;
use super::super::managed_fields::managers_of;
use super::super::metadata;
use super::super::strategy::{Object, TxnExtras, UpdateStrategy};
use super::admission::Subject;
use super::{
    Change, Draft, Operation, Part, Plan, Transaction, Write, WriteResponse, encode_for_store,
    stored_entry,
};
use crate::apply::{Managers, have_same_owners};
use crate::codec::decode::{Decoded, count_values};
use crate::codec::patch::Patch;
use crate::error::{ApiError, FieldError, GroupResource};
use crate::schema::object_meta;
use crate::schema::scale::ScalePaths;
use crate::store::Revision;

/// One update request.
pub(crate) struct Update<'a, T> {
    strategy: &'a dyn UpdateStrategy<T>,
    part: Part,
    change: Change,
    /// The owners of the fields after a server-side apply. `mutate` computes them, and `prepare` stores them.
    managers_after_apply: Option<Managers>,
}

/// The stored object.
pub(crate) struct Old<T> {
    entry: Arc<Entry>,
    object: T,
    /// In the version of the request, with its resourceVersion.
    json: Value,
}

impl<T: Object> Operation<T> for Update<'_, T> {
    type Old = Old<T>;

    fn read(&mut self, write: &Write<'_, T>) -> Result<Old<T>, ApiError> {
        let versions = &write.collection.versions;
        let entry = write.get_stored()?;
        Ok(Old {
            object: versions.decode(&entry)?,
            json: versions.convert(&entry, write.version)?.value(),
            entry,
        })
    }

    /// Builds the whole new object, even if the request has only a `Scale`.
    fn mutate(&mut self, write: &Write<'_, T>, old: &Old<T>) -> Result<Draft<T>, ApiError> {
        let scale_paths = match self.part {
            Part::Scale => write.version.info.scale_paths.as_ref(),
            Part::Main | Part::Status => None,
        };
        let max_values = write.ctx.max_values;
        let body = match (&self.change, scale_paths) {
            (Change::Replace(object), None) => object.clone(),
            (Change::Patch(patch), None) => apply_patch(old.json.clone(), patch, old, max_values)?,
            (Change::Replace(scale), Some(paths)) => {
                scaled_object(&old.json, scale.value.clone(), paths)?
            },
            (Change::Patch(patch), Some(paths)) => {
                let old_scale = paths.scale_of(&old.json)?;
                let new_scale = apply_patch(old_scale, patch, old, max_values)?;
                scaled_object(&old.json, new_scale.value, paths)?
            },
            // The manifest of a `Scale` has already been converted to one of the object.
            (Change::Apply(manifest), _) => {
                let old_managers = managers_of(&old.object);
                let (merged, new_managers) =
                    manifest.apply(write, self.strategy, self.part, &old.json, old_managers)?;
                check_growth(&merged.value, &old.json, max_values)?;
                self.managers_after_apply = Some(new_managers);
                merged
            },
        };
        Ok(Draft::Body(body))
    }

    fn restore_other_parts(&self, write: &Write<'_, T>, draft: &mut Value, old: &Old<T>) {
        match self.part {
            // `mutate` has started from the stored object, so there is nothing to restore.
            Part::Scale => {},
            Part::Main => {
                if write.version.info.has_status {
                    set_field(draft, "status", old.json.get("status").cloned());
                }
            },
            // Other changes of the metadata are ignored, as for CustomResourceDefinitions
            // (`k8s.io/apiextensions-apiserver/pkg/registry/customresource/status_strategy.go`).
            Part::Status => {
                let mut restored = old.json.clone();
                move_identifying_fields(draft, &mut restored);
                let new_status = draft.get_mut("status").map(Value::take);
                set_field(&mut restored, "status", new_status);
                *draft = restored;
            },
        }
    }

    fn prepare(&mut self, write: &Write<'_, T>, new: &mut T, old: &Old<T>) -> Result<(), ApiError> {
        let old_meta = old.object.meta();
        check_and_complete_identity(write, new.meta_mut(), old_meta)?;
        self.check_resource_version(write, new.meta(), old.entry.revision)?;
        metadata::keep_system_fields(new.meta_mut(), old_meta);
        write.body_checks().remove_duplicate_owners(new.meta_mut());
        self.strategy.prepare(write.ctx, new, &old.object)?;
        if let Some(managers) = self.managers_after_apply.take() {
            new.meta_mut().managed_fields = managers.encode();
            return Ok(());
        }
        // For any other update than an apply, record that the client now owns the fields that it has changed.
        let given = new.meta().managed_fields.as_deref();
        let managers = Managers::requested(given, old_meta.managed_fields.as_deref());
        let writer = write.writer(self.part.subresource());
        write
            .collection
            .versions
            .track(&writer, managers, &old.object, new)
    }

    fn validate(&self, write: &Write<'_, T>, new: &T, old: &Old<T>) -> Vec<FieldError> {
        let too_large = self.strategy.validate_size(new, &old.object);
        if !too_large.is_empty() {
            return too_large;
        }
        let mut errors = object_meta::validate(new.meta(), write.version.info.namespaced);
        errors.extend(object_meta::validate_update(new.meta(), old.object.meta()));
        errors.extend(self.strategy.validate(write.ctx, new, &old.object));
        errors
    }

    /// Copies both objects for the cluster's admission policies and webhooks. The new one gets the generation that it
    /// will be stored with.
    fn admission_subject(
        &self,
        _: &Write<'_, T>,
        new: &T,
        old: &Old<T>,
    ) -> Result<Option<Subject<T>>, ApiError> {
        let mut new_copy = new.clone();
        let mut old_copy = old.object.clone();
        let new_bytes = encode_for_store(&mut new_copy)?;
        let old_bytes = encode_for_store(&mut old_copy)?;
        if has_new_spec(&new_bytes, &old_bytes) {
            new_copy.meta_mut().generation = next_generation(old_copy.meta());
        }
        // The encoding has removed the resourceVersions.
        let revision = old.entry.revision.to_string();
        new_copy.meta_mut().resource_version = Some(revision.clone());
        old_copy.meta_mut().resource_version = Some(revision);
        Ok(Some(Subject::Update {
            new: new_copy,
            old: old_copy,
        }))
    }

    async fn plan(
        &mut self,
        write: &Write<'_, T>,
        mut new: T,
        mut old: Old<T>,
    ) -> Result<Plan, ApiError> {
        // The strategy may refuse the update, or add conditions and changes of its own to the transaction.
        let strategy_extras = self.strategy.plan(write.ctx, &new, &old.object).await?;
        let old_bytes = encode_for_store(&mut old.object)?;
        let mut new_bytes = encode_for_store(&mut new)?;

        // An unchanged object is not written. The exception is one that is not stored in the kind's storage version, the
        // hub, because the write converts it.
        let stored_version = write.collection.versions.stored_version(&old.entry)?;
        if stored_version.is_hub() {
            let is_unchanged = new_bytes == old_bytes || has_only_new_times(&new, &old.object)?;
            if is_unchanged {
                return Ok(Plan::Respond(WriteResponse::Stored(old.entry)));
            }
        }
        if has_new_spec(&new_bytes, &old_bytes) {
            new.meta_mut().generation = next_generation(old.object.meta());
            new_bytes = encode_for_store(&mut new)?;
        }
        if new_bytes.len() > old_bytes.len() {
            write.check_space(write.name)?;
        }
        let new_meta = std::mem::take(new.meta_mut());
        put_or_finish_deletion(&old, new_bytes, new_meta, strategy_extras).map(Plan::Commit)
    }
}

/// Builds the transaction that stores the new object. If the update removes the last finalizer of an object that is being
/// deleted, the transaction deletes the object instead.
fn put_or_finish_deletion<T: Object>(
    old: &Old<T>,
    new_bytes: Bytes,
    new_meta: ObjectMeta,
    strategy_extras: TxnExtras,
) -> Result<Transaction, ApiError> {
    let key = Arc::clone(&old.entry.key);
    let read_at = old.entry.revision;
    let is_being_deleted = old.object.meta().deletion_timestamp.is_some();
    let has_no_finalizers = new_meta.finalizers.as_ref().is_none_or(Vec::is_empty);
    if is_being_deleted && has_no_finalizers {
        // As in kube-apiserver, the response is the object of the request.
        let response = WriteResponse::Stored(stored_entry(&key, new_bytes, read_at, new_meta)?);
        return Ok(Transaction::delete(key, read_at, strategy_extras).respond_with(response));
    }
    Ok(Transaction::put_encoded(
        key,
        read_at,
        new_bytes,
        new_meta,
        strategy_extras,
    ))
}

impl<'a, T: Object> Update<'a, T> {
    pub(crate) fn new(strategy: &'a dyn UpdateStrategy<T>, part: Part, mut change: Change) -> Self {
        if let Change::Patch(Patch::Merge(patch)) = &mut change {
            strategy.normalize_merge_patch(&mut patch.value);
        }
        Self {
            strategy,
            part,
            change,
            managers_after_apply: None,
        }
    }

    /// Checks the resourceVersion of the client, which a `PUT` must have unless its body is a `Scale`.
    fn check_resource_version(
        &self,
        write: &Write<'_, T>,
        new: &ObjectMeta,
        stored: Revision,
    ) -> Result<(), ApiError> {
        let given = new.resource_version.as_deref().unwrap_or_default();
        let is_required = matches!(self.change, Change::Replace(_)) && self.part != Part::Scale;
        if is_required && matches!(given, "" | "0") {
            let why = "must be specified for an update";
            let error = FieldError::invalid("metadata.resourceVersion", &0, why);
            // kube-apiserver's error names the resource instead of the kind.
            let GroupResource { group, resource } = write.collection.resource();
            return Err(ApiError::invalid(group, resource, write.name, &[error]));
        }
        if !given.is_empty() && given != stored.to_string() {
            let resource = write.collection.resource();
            return Err(ApiError::modified(resource, write.name));
        }
        Ok(())
    }
}

/// Checks that the object has the name in the URL.
pub(super) fn check_name(given: Option<&str>, name: &str) -> Result<(), ApiError> {
    match given {
        None | Some("") => Err(ApiError::bad_request(format!(
            "the name of the object ({name} based on URL) was undeterminable: name must be provided"
        ))),
        Some(given) if given == name => Ok(()),
        Some(given) => Err(ApiError::bad_request(format!(
            "the name of the object ({given}) does not match the name on the URL ({name})"
        ))),
    }
}

/// Checks that the object is the one that the URL names. If it has no namespace, it gets that of the URL.
fn check_and_complete_identity<T: Object>(
    write: &Write<'_, T>,
    new: &mut ObjectMeta,
    old: &ObjectMeta,
) -> Result<(), ApiError> {
    let name = write.name;
    check_name(new.name.as_deref(), name)?;
    write.body_checks().set_namespace(new)?;
    let given = new.uid.as_deref().unwrap_or_default();
    let stored = old.uid.as_deref().unwrap_or_default();
    if !given.is_empty() && given != stored {
        let why = format!(
            "Precondition failed: UID in precondition: {given}, UID in object meta: {stored}"
        );
        return Err(ApiError::conflict(write.collection.resource(), name, &why));
    }
    Ok(())
}

/// Refuses a patch that lets an object grow beyond `max_values`. Otherwise many small patches could build an object that
/// no request can handle within its memory.
fn check_growth(new: &Value, old: &Value, max_values: usize) -> Result<(), ApiError> {
    let values = count_values(new);
    if values > max_values && values > count_values(old) {
        return Err(ApiError::too_many_values(max_values));
    }
    Ok(())
}

/// Patches `document`, which is the stored object or its `Scale`. The result has a resourceVersion only if the client has
/// sent one as a precondition.
fn apply_patch<T>(
    mut document: Value,
    patch: &Patch,
    old: &Old<T>,
    max_values: usize,
) -> Result<Decoded, ApiError> {
    patch.apply(&mut document, max_values)?;
    let precondition = resource_version_from_client(patch, &document, old.entry.revision);
    if let Some(metadata) = document.get_mut("metadata") {
        set_field(metadata, "resourceVersion", precondition);
    }
    check_growth(&document, &old.json, max_values)?;
    let duplicates = match patch {
        Patch::Merge(merge_patch) => merge_patch.duplicates.clone(),
        Patch::Json(_) => Vec::new(),
    };
    Ok(Decoded {
        value: document,
        duplicates,
    })
}

/// The resourceVersion that the client has sent in a patch, if any. `patched` is the document after the patch.
fn resource_version_from_client(patch: &Patch, patched: &Value, stored: Revision) -> Option<Value> {
    const POINTER: &str = "/metadata/resourceVersion";
    match patch {
        Patch::Merge(merge_patch) => merge_patch.value.pointer(POINTER).cloned(),
        // The document began with the stored resourceVersion, so only another one comes from the client.
        Patch::Json(_) => patched
            .pointer(POINTER)
            .filter(|found| found.as_str() != Some(&stored.to_string()))
            .cloned(),
    }
}

/// Returns a copy of the stored object that has the replicas of the client's `Scale`.
fn scaled_object(
    stored: &Value,
    mut scale: Value,
    paths: &ScalePaths,
) -> Result<Decoded, ApiError> {
    let mut object = stored.clone();
    move_identifying_fields(&mut scale, &mut object);
    paths.set_replicas(&mut object, &scale)?;
    Ok(Decoded {
        value: object,
        duplicates: Vec::new(),
    })
}

/// Moves the name, namespace, uid and resourceVersion from the client's body into a copy of the stored object, so that
/// `prepare` checks what the client has sent. A field that the body lacks is removed from the copy.
fn move_identifying_fields(from_body: &mut Value, into_copy: &mut Value) {
    for name in ["name", "namespace", "uid", "resourceVersion"] {
        let given = from_body
            .get_mut("metadata")
            .and_then(|metadata| metadata.get_mut(name))
            .map(Value::take);
        set_field(&mut into_copy["metadata"], name, given);
    }
}

/// Sets a field of an object, or removes it.
pub(super) fn set_field(object: &mut Value, name: &str, value: Option<Value>) {
    if let Some(object) = object.as_object_mut() {
        match value {
            Some(value) => object.insert(name.to_owned(), value),
            None => object.remove(name),
        };
    }
}

/// Whether `new` differs from `old` only in the times of its `managedFields`. That happens when a client applies a value
/// that the server does not store.
fn has_only_new_times<T: Object>(new: &T, old: &T) -> Result<bool, ApiError> {
    let new_fields = new.meta().managed_fields.as_deref();
    let old_fields = old.meta().managed_fields.as_deref();
    if new_fields == old_fields || !have_same_owners(new_fields, old_fields) {
        return Ok(false);
    }
    let without_managers = |object: &T| {
        let mut object = object.clone();
        object.meta_mut().managed_fields = None;
        encode_for_store(&mut object)
    };
    Ok(without_managers(new)? == without_managers(old)?)
}

/// Whether two encoded objects differ in anything except metadata and status.
fn has_new_spec(new: &[u8], old: &[u8]) -> bool {
    let spec = |object: &[u8]| {
        let mut value: Value = serde_json::from_slice(object).unwrap_or_default();
        set_field(&mut value, "metadata", None);
        set_field(&mut value, "status", None);
        value
    };
    spec(new) != spec(old)
}

fn next_generation(old: &ObjectMeta) -> Option<i64> {
    old.generation.map(|n| n + 1).or(Some(1))
}
