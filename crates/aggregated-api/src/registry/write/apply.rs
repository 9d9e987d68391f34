//! Handles a server-side apply, which is a `PATCH` whose body, the manifest, has the fields that the client wants to own.
//!
//! It runs as an [`Update`], or as a [`Create`] if the object does not exist. The merging itself is in `crate::apply`.
//!
//! A *manager* is a client that owns some fields of an object, as recorded in its `managedFields`.

use http::StatusCode;
use serde_json::{Value, json};

use super::super::strategy::{Object, UpdateStrategy};
use super::update::{check_name, set_field};
use super::{BodyChecks, Change, Create, MAX_ATTEMPTS, Part, Update, Write, WriteResponse, run};
use crate::apply::{Applied, Managers, Writer};
use crate::auth::{Attributes, require};
use crate::codec::decode::Decoded;
use crate::error::ApiError;
use crate::options::FieldValidation;
use crate::schema::resource_info::ResourceInfo;
use crate::schema::scale::{self, ScalePaths};
use crate::store::Revision;

/// The fields that a manager wants an object to have.
#[derive(Clone)]
pub(crate) struct Manifest {
    pub(crate) body: Decoded,
    /// Take fields from other managers, instead of failing with a conflict.
    pub(crate) force: bool,
}

/// Runs a server-side apply. `make_create` builds the [`Create`] operation for a missing object, and is `None` if clients
/// cannot create this kind.
pub(crate) async fn run_apply<'a, T: Object>(
    write: &Write<'_, T>,
    strategy: &dyn UpdateStrategy<T>,
    make_create: Option<impl Fn(Decoded) -> Create<'a, T> + Sync>,
    part: Part,
    mut manifest: Manifest,
) -> Result<WriteResponse, ApiError> {
    let info = &write.version.info;
    manifest.check_type(info, part)?;
    if part == Part::Scale
        && let Some(paths) = &info.scale_paths
    {
        manifest.convert_from_scale(info, paths)?;
    }
    if write.synonyms.is_some() {
        manifest.refuse_unknown_fields(write)?;
    }
    // Another client may create or delete the object in the meantime. Then the choice between create and update is made
    // again.
    for _ in 0..MAX_ATTEMPTS {
        write.collection.cache.wait_until_fresh().await?;
        let revision_before = stored_revision(write);
        let should_create = revision_before.is_none() && part == Part::Main;
        if should_create && let Some(make_create) = &make_create {
            authorize_create(write).await?;
            let (body, managers) = manifest.new_object(write, strategy)?;
            match run(write, make_create(body).applied_by(managers)).await {
                Ok(WriteResponse::Stored(entry)) => return Ok(WriteResponse::Created(entry)),
                // Another client has just created the object.
                Err(error) if error.reason() == "AlreadyExists" => {},
                other => return other,
            }
        } else {
            let update = Update::new(strategy, part, Change::Apply(manifest.clone()));
            let result = run(write, update).await;
            let is_not_found =
                matches!(&result, Err(error) if error.code() == StatusCode::NOT_FOUND);
            let was_just_created_or_deleted =
                is_not_found && stored_revision(write) != revision_before;
            if !was_just_created_or_deleted {
                return result;
            }
        }
    }
    Err(write.too_many_conflicts(write.name))
}

/// The revision of the object in the URL, or `None` if the object does not exist.
fn stored_revision<T: Object>(write: &Write<'_, T>) -> Option<Revision> {
    write.get_stored().ok().map(|stored| stored.revision)
}

/// Checks that the user may create the object. So far, the request has only been authorized as a patch.
async fn authorize_create<T: Object>(write: &Write<'_, T>) -> Result<(), ApiError> {
    let Write { ctx, version, .. } = write;
    let attributes = Attributes::Resource {
        verb: "create".to_owned(),
        group: version.info.resource.group.clone(),
        version: version.info.version.clone(),
        resource: version.info.resource.resource.clone(),
        subresource: String::new(),
        namespace: ctx.namespace.clone(),
        name: write.name.to_owned(),
    };
    require(&*ctx.authorizer, &ctx.user, &attributes).await
}

impl Manifest {
    /// Checks that the manifest has the kind and version that this part of the object needs.
    fn check_type(&self, info: &ResourceInfo, part: Part) -> Result<(), ApiError> {
        let manifest = &self.body.value;
        let api_version = manifest["apiVersion"].as_str().unwrap_or_default();
        let kind = manifest["kind"].as_str().unwrap_or_default();
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let has_expected_type = match part {
            Part::Scale => (group, version) == scale::GROUP_VERSION && kind == scale::KIND,
            Part::Main | Part::Status => {
                group == info.resource.group && version == info.version && kind == info.kind
            },
        };
        if !has_expected_type {
            let message = format!("invalid object type: {group}/{version}, Kind={kind}");
            return Err(ApiError::bad_request(message));
        }
        Ok(())
    }

    /// Refuses unknown fields with the message of a strict create, which names the right ones. The merge would refuse them
    /// too, whatever `fieldValidation` is.
    fn refuse_unknown_fields<T: Object>(&self, write: &Write<'_, T>) -> Result<(), ApiError> {
        let info = &write.version.info;
        let checks = BodyChecks {
            field_validation: FieldValidation::Strict,
            ..write.body_checks()
        };
        let body = Decoded {
            value: self.body.value.clone(),
            duplicates: Vec::new(),
        };
        checks
            .remove_unknown_fields(&info.schema, &info.kind, body)
            .map(drop)
    }

    /// Converts the manifest of a `Scale` to a manifest of the scaled object that sets only the replicas.
    fn convert_from_scale(
        &mut self,
        info: &ResourceInfo,
        paths: &ScalePaths,
    ) -> Result<(), ApiError> {
        let scale = &self.body.value;
        let mut object = json!({"apiVersion": info.api_version, "kind": info.kind});
        for name in [
            "name",
            "namespace",
            "uid",
            "resourceVersion",
            "managedFields",
        ] {
            if let Some(value) = scale["metadata"].get(name) {
                object["metadata"][name] = value.clone();
            }
        }
        if !scale["spec"]["replicas"].is_null() {
            paths.set_replicas(&mut object, scale)?;
        }
        self.body.value = object;
        Ok(())
    }

    /// Merges the manifest into `live`, the stored object, and returns the new object with its managers.
    /// That object has a resourceVersion only if the client has sent one as a precondition.
    pub(super) fn apply<T: Object>(
        &self,
        write: &Write<'_, T>,
        strategy: &dyn UpdateStrategy<T>,
        part: Part,
        live: &Value,
        old_managers: Managers,
    ) -> Result<(Decoded, Managers), ApiError> {
        // These are the top-level fields that a write to this part of the object cannot change.
        let ignored: &[&str] = match part {
            Part::Status => &["metadata", "spec"],
            Part::Main | Part::Scale if write.version.info.has_status => &["status"],
            Part::Main | Part::Scale => &[],
        };
        let writer = Writer {
            ignored,
            ..write.writer(part.subresource())
        };
        let manifest = &self.body.value;
        let Applied {
            object: mut value,
            managers,
        } = writer.apply(old_managers, live, manifest, self.force, |copy| {
            strategy.normalize_manifest(copy);
        })?;
        if let Some(metadata) = value.get_mut("metadata") {
            let given = manifest["metadata"].get("resourceVersion");
            set_field(metadata, "resourceVersion", given.cloned());
        }
        let duplicates = self.body.duplicates.clone();
        Ok((Decoded { value, duplicates }, managers))
    }

    /// Applies the manifest to an empty object. Returns the body for a create, and the managers of its fields.
    fn new_object<T: Object>(
        &self,
        write: &Write<'_, T>,
        strategy: &dyn UpdateStrategy<T>,
    ) -> Result<(Decoded, Managers), ApiError> {
        let (mut body, managers) =
            self.apply(write, strategy, Part::Main, &json!({}), Managers::default())?;
        let metadata = &mut body.value["metadata"];
        if let Some(uid) = metadata["uid"].as_str().filter(|uid| !uid.is_empty()) {
            let why = format!(
                "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
            );
            let resource = write.collection.resource();
            return Err(ApiError::conflict(resource, write.name, &why));
        }
        check_name(metadata["name"].as_str(), write.name)?;
        set_field(metadata, "resourceVersion", None);
        Ok((body, managers))
    }
}
