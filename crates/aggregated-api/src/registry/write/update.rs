//! `PUT` and `PATCH`, of an object, its status or its scale.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::super::entry::Entry;
use super::super::metadata;
use super::super::strategy::{Object, UpdateStrategy};
use super::admission::Subject;
use super::{
    Change, Draft, Operation, Part, Plan, Transaction, Write, WriteResponse, encoded, stored_entry,
};
use crate::codec::decode::Decoded;
use crate::codec::patch::Patch;
use crate::error::{ApiError, FieldError};
use crate::schema::object_meta;
use crate::store::Revision;

pub(crate) struct Update<'a, T> {
    pub(crate) strategy: &'a dyn UpdateStrategy<T>,
    pub(crate) part: Part,
    pub(crate) change: Change,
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
        let revision = old.entry.revision;
        if self.part != Part::Scale {
            return apply(&self.change, || old.json.clone(), revision).map(Draft::Body);
        }
        let scale_paths = write.version.info.scale_paths.as_ref();
        let scale_paths = scale_paths.ok_or_else(ApiError::unknown_resource)?;
        let scale = scale_paths.scale_of(&old.json)?;
        let mut scale = apply(&self.change, || scale, revision)?.value;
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
        self.strategy.prepare(write.ctx, new, &old.object)
    }

    fn validate(&self, write: &Write<'_, T>, new: &T, old: &Old<T>) -> Vec<FieldError> {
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
        let (mut new, mut old) = (new.clone(), old.object.clone());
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
        // An object that is stored in another version is always written, to convert it.
        let stored_version = write.collection.versions.stored_version(&stored)?;
        if stored_version.is_hub() && value == before {
            return Ok(Plan::Respond(WriteResponse::Stored(stored)));
        }
        if has_new_spec(&value, &before) {
            new.meta_mut().generation = next_generation(old.meta());
            value = encoded(&mut new)?;
        }
        if value.len() > before.len() {
            write.check_space(write.name)?;
        }
        let (key, read_at) = (Arc::clone(&stored.key), stored.revision);
        let meta = std::mem::take(new.meta_mut());
        let has_finalizers = meta.finalizers.as_ref().is_some_and(|f| !f.is_empty());
        if has_finalizers || old.meta().deletion_timestamp.is_none() {
            let transaction = Transaction::put_encoded(key, read_at, value, meta, extras);
            return Ok(Plan::Commit(transaction));
        }
        // The update removes the last finalizer of an object that is being deleted. As upstream, the response
        // is the object of the request.
        let last = stored_entry(&key, value, read_at, meta)?;
        let transaction = Transaction::delete(key, read_at, extras);
        let response = WriteResponse::Stored(last);
        Ok(Plan::Commit(transaction.respond_with(response)))
    }
}

impl<T: Object> Update<'_, T> {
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
            return Err(write.body_checks().invalid(write.name, &[error]));
        }
        if !given.is_empty() && given != stored.to_string() {
            let resource = write.collection.resource();
            return Err(ApiError::modified(resource, write.name));
        }
        Ok(())
    }
}

/// Checks that the object is the one that the URL names.
fn check_identity<T: Object>(
    write: &Write<'_, T>,
    new: &mut ObjectMeta,
    old: &ObjectMeta,
) -> Result<(), ApiError> {
    let name = write.name;
    match new.name.as_deref() {
        None | Some("") => {
            return Err(ApiError::bad_request(format!(
                "the name of the object ({name} based on URL) was undeterminable: name must be provided"
            )));
        },
        Some(given) if given == name => {},
        Some(given) => {
            return Err(ApiError::bad_request(format!(
                "the name of the object ({given}) does not match the name on the URL ({name})"
            )));
        },
    }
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

/// Applies a change to `old`. The result has a resourceVersion only if the client has sent one as a precondition.
fn apply(
    change: &Change,
    old: impl FnOnce() -> Value,
    revision: Revision,
) -> Result<Decoded, ApiError> {
    let patch = match change {
        Change::Replace(body) => return Ok(body.clone()),
        Change::Patch(patch) => patch,
    };
    let mut value = old();
    patch.apply(&mut value)?;
    let (given, duplicates) = match patch {
        Patch::Merge(patch) => (
            patch.value.pointer("/metadata/resourceVersion").cloned(),
            patch.duplicates.clone(),
        ),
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
        let given = given.get_mut("metadata").and_then(|m| m.get_mut(name));
        let given = given.map(Value::take);
        set_field(&mut stored["metadata"], name, given);
    }
    stored
}

/// Sets a field of an object, or removes it.
fn set_field(object: &mut Value, name: &str, value: Option<Value>) {
    if let Some(object) = object.as_object_mut() {
        match value {
            Some(value) => object.insert(name.to_owned(), value),
            None => object.remove(name),
        };
    }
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
