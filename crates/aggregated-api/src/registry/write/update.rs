//! The steps of a `PUT` or `PATCH` of an object, its status or its scale.
//!
//! [`run`](super::run) calls them in order, and again after a conflict. The kind's own rules come from its
//! [`UpdateStrategy`].

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::super::entry::Entry;
use super::super::managed_fields::managers_of;
use super::super::metadata;
use super::super::strategy::{Object, UpdateStrategy};
use super::admission::Subject;
use super::{
    Change, Draft, Operation, Part, Plan, Transaction, Write, WriteResponse, encoded, stored_entry,
};
use crate::apply::{Managers, have_same_owners};
use crate::codec::decode::{Decoded, count_values};
use crate::codec::patch::Patch;
use crate::error::{ApiError, FieldError, GroupResource};
use crate::schema::object_meta;
use crate::store::Revision;

pub(crate) struct Update<'a, T> {
    strategy: &'a dyn UpdateStrategy<T>,
    part: Part,
    change: Change,
    /// The owners of the fields after a server-side apply. `mutate` computes them, and `prepare` stores them.
    applied: Option<Managers>,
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

    fn mutate(&mut self, write: &Write<'_, T>, old: &Old<T>) -> Result<Draft<T>, ApiError> {
        let scale_paths = match self.part {
            Part::Scale => write.version.info.scale_paths.as_ref(),
            Part::Main | Part::Status => None,
        };
        let max_values = write.ctx.max_values;
        let body = match &self.change {
            Change::Replace(body) => body.clone(),
            Change::Patch(patch) => {
                let document = match scale_paths {
                    Some(scale_paths) => scale_paths.scale_of(&old.json)?,
                    None => old.json.clone(),
                };
                let body = patched(document, patch, old.entry.revision, max_values)?;
                check_growth(&body.value, &old.json, max_values)?;
                body
            },
            Change::Apply(manifest) => {
                let managers = managers_of(&old.object);
                let (body, managers) =
                    manifest.apply(write, self.strategy, self.part, &old.json, managers)?;
                check_growth(&body.value, &old.json, max_values)?;
                self.applied = Some(managers);
                return Ok(Draft::Body(body));
            },
        };
        let Some(scale_paths) = scale_paths else {
            return Ok(Draft::Body(body));
        };
        // The body is a `Scale`, so its replicas are copied into the stored object.
        let mut scale = body.value;
        let mut value = with_identity(old.json.clone(), &mut scale);
        scale_paths.set_replicas(&mut value, &scale)?;
        Ok(Draft::Body(Decoded {
            value,
            duplicates: Vec::new(),
        }))
    }

    fn restore_other_parts(&self, write: &Write<'_, T>, draft: &mut Value, old: &Old<T>) {
        match self.part {
            Part::Scale => {},
            Part::Main if !write.version.info.has_status => {},
            Part::Main => set_field(draft, "status", old.json.get("status").cloned()),
            // Other changes of the metadata are ignored, as for CustomResourceDefinitions
            // (`k8s.io/apiextensions-apiserver/pkg/registry/customresource/status_strategy.go`).
            Part::Status => {
                let mut value = with_identity(old.json.clone(), draft);
                set_field(
                    &mut value,
                    "status",
                    draft.get_mut("status").map(Value::take),
                );
                *draft = value;
            },
        }
    }

    fn prepare(&mut self, write: &Write<'_, T>, new: &mut T, old: &Old<T>) -> Result<(), ApiError> {
        let old_meta = old.object.meta();
        check_identity(write, new.meta_mut(), old_meta)?;
        self.check_resource_version(write, new.meta(), old.entry.revision)?;
        metadata::keep_system_fields(new.meta_mut(), old_meta);
        write.body_checks().remove_duplicate_owners(new.meta_mut());
        self.strategy.prepare(write.ctx, new, &old.object)?;
        if let Some(managers) = self.applied.take() {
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

    fn subject(
        &self,
        _: &Write<'_, T>,
        new: &T,
        old: &Old<T>,
    ) -> Result<Option<Subject<T>>, ApiError> {
        let revision = old.entry.revision.to_string();
        let mut new = new.clone();
        let mut old = old.object.clone();
        if has_new_spec(&encoded(&mut new)?, &encoded(&mut old)?) {
            new.meta_mut().generation = next_generation(old.meta());
        }
        new.meta_mut().resource_version = Some(revision.clone());
        old.meta_mut().resource_version = Some(revision);
        Ok(Some(Subject::Update { new, old }))
    }

    async fn plan(
        &mut self,
        write: &Write<'_, T>,
        mut new: T,
        old: Old<T>,
    ) -> Result<Plan, ApiError> {
        let extras = self.strategy.plan(write.ctx, &new, &old.object).await?;
        let Old {
            entry: stored,
            object: mut old,
            ..
        } = old;
        let before = encoded(&mut old)?;
        let mut value = encoded(&mut new)?;
        // An unchanged object is not written. The exception is one that is not stored in the kind's storage version, the
        // hub, because the write converts it.
        let stored_version = write.collection.versions.stored_version(&stored)?;
        let can_skip_write =
            stored_version.is_hub() && (value == before || has_only_new_times(&new, &old)?);
        if can_skip_write {
            return Ok(Plan::Respond(WriteResponse::Stored(stored)));
        }
        if has_new_spec(&value, &before) {
            new.meta_mut().generation = next_generation(old.meta());
            value = encoded(&mut new)?;
        }
        if value.len() > before.len() {
            write.check_space(write.name)?;
        }
        let key = Arc::clone(&stored.key);
        let read_at = stored.revision;
        let meta = std::mem::take(new.meta_mut());
        let has_finalizers = meta.finalizers.as_ref().is_some_and(|f| !f.is_empty());
        if has_finalizers || old.meta().deletion_timestamp.is_none() {
            let transaction = Transaction::put_encoded(key, read_at, value, meta, extras);
            return Ok(Plan::Commit(transaction));
        }
        // The update removes the last finalizer of an object that is being deleted. As in kube-apiserver, the response
        // is the object of the request.
        let last = stored_entry(&key, value, read_at, meta)?;
        let transaction = Transaction::delete(key, read_at, extras);
        let response = WriteResponse::Stored(last);
        Ok(Plan::Commit(transaction.respond_with(response)))
    }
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
            applied: None,
        }
    }

    /// Checks the resourceVersion of the client, which a `PUT` must have.
    fn check_resource_version(
        &self,
        write: &Write<'_, T>,
        new: &ObjectMeta,
        stored: Revision,
    ) -> Result<(), ApiError> {
        let given = new.resource_version.as_deref().unwrap_or_default();
        let replaces = matches!(self.change, Change::Replace(_)) && self.part != Part::Scale;
        if replaces && matches!(given, "" | "0") {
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

/// Checks that the object is the one that the URL names.
fn check_identity<T: Object>(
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

/// Patches `value`. The result has a resourceVersion only if the client has sent one as a precondition.
fn patched(
    mut value: Value,
    patch: &Patch,
    revision: Revision,
    max_values: usize,
) -> Result<Decoded, ApiError> {
    patch.apply(&mut value, max_values)?;
    let (given, duplicates) = match patch {
        Patch::Merge(patch) => (
            patch.value.pointer("/metadata/resourceVersion").cloned(),
            patch.duplicates.clone(),
        ),
        // The patched document began with the stored resourceVersion, so only another one comes from the client.
        Patch::Json(_) => {
            let given = value
                .pointer("/metadata/resourceVersion")
                .filter(|given| given.as_str() != Some(&revision.to_string()))
                .cloned();
            (given, Vec::new())
        },
    };
    if let Some(metadata) = value.get_mut("metadata") {
        set_field(metadata, "resourceVersion", given);
    }
    Ok(Decoded { value, duplicates })
}

/// Replaces the name, namespace, uid and resourceVersion of `stored` by those of `given`.
fn with_identity(mut stored: Value, given: &mut Value) -> Value {
    for name in ["name", "namespace", "uid", "resourceVersion"] {
        let given = given
            .get_mut("metadata")
            .and_then(|m| m.get_mut(name))
            .map(Value::take);
        set_field(&mut stored["metadata"], name, given);
    }
    stored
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
        encoded(&mut object)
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
