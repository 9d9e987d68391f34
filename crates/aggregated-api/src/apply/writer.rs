//! Carries out a server-side apply, and records who owns the fields after an apply or an ordinary update.
//!
//! A *manager* is a client that owns fields. The *manifest* is the body of its apply, and `live` is the stored object. An
//! update takes the fields that it changes from their managers. An apply fails with a conflict instead, unless it is forced.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use http::StatusCode;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::check::check;
use super::compare::{Changes, are_equal, fields_of};
use super::conflicts::{self, Conflicts};
use super::field_set::FieldSet;
use super::last_applied;
use super::managers::{Manager, Managers, Operation, Owned};
use super::merge::merge;
use super::prune::prune;
use super::shape::Shape;
use crate::error::ApiError;

/// The name of the manager that owns the fields which an object had before it was first applied.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Fields that nobody owns.
static UNOWNED: LazyLock<FieldSet> = LazyLock::new(|| {
    let mut set = FieldSet::default();
    for name in ["apiVersion", "kind", "metadata"] {
        set.add(FieldSet::of_path(&[name]));
    }
    for name in [
        "name",
        "namespace",
        "uid",
        "resourceVersion",
        "generation",
        "creationTimestamp",
        "selfLink",
        "managedFields",
    ] {
        set.add(FieldSet::of_path(&["metadata", name]));
    }
    set
});

/// The API versions of a kind: the shape of each, and the conversion between them.
pub(crate) trait Kind {
    /// `None` if the kind does not have this version.
    fn shape(&self, api_version: &str) -> Option<&Shape>;

    /// Converts an object. `None` if it is not valid.
    fn convert<'a>(&self, object: &'a Value, from: &str, to: &str) -> Option<Cow<'a, Value>>;
}

/// A manager that writes an object.
#[derive(Clone, Copy)]
pub(crate) struct Writer<'a> {
    pub(crate) kind: &'a dyn Kind,
    /// The version of all objects that the methods get and return.
    pub(crate) api_version: &'a str,
    pub(crate) shape: &'a Shape,
    pub(crate) manager: &'a str,
    /// Empty for the object itself.
    pub(crate) subresource: &'a str,
    /// Top-level fields that the request cannot change. Nobody gains or loses them.
    pub(crate) ignored: &'a [&'a str],
    pub(crate) now: Timestamp,
}

/// Result of [`Writer::apply`].
#[derive(Debug)]
pub(crate) struct Applied {
    /// The merged object. It has no defaults yet, and is not validated.
    pub(crate) object: Value,
    pub(crate) managers: Managers,
}

impl Writer<'_> {
    /// Records an update: the manager takes the fields that it changes from all others.
    pub(crate) fn update(&self, managers: &mut Managers, old: &Value, new: &Value) {
        self.fit_to_schema(managers);
        self.take_changed_fields(managers, old, new);
        let written = self.changes(self.shape, old, new).written;
        self.add_update(managers, &written);
        managers.limit_updaters();
    }

    /// Applies a manifest to `live`, which has these managers. `normalize` writes the values of a manifest as they are stored.
    ///
    /// It merges the manifest into the object, removes what this manager no longer applies, and only then looks for conflicts,
    /// by comparing the result with `live`. The search also takes the changed fields from their managers. After a conflict
    /// that has no effect, because `managers` is dropped with the error.
    ///
    /// # Errors
    /// 400 if the manifest does not fit the schema. Without `force`, 409 if it changes the fields of others.
    pub(crate) fn apply(
        &self,
        mut managers: Managers,
        live: &Value,
        manifest: &Value,
        force: bool,
        normalize: impl Fn(&mut Value),
    ) -> Result<Applied, ApiError> {
        self.check_manifest(manifest)?;
        let mut normalized = manifest.clone();
        normalize(&mut normalized);
        let client_side_fields = last_applied::unchanged_fields(self.shape, live, normalize);
        // Without managers, the existing fields would have no owner, and this apply could overwrite them without a conflict.
        if managers.is_empty() {
            self.start_tracking(&mut managers, live, client_side_fields.clone());
        }
        self.fit_to_schema(&mut managers);

        // This manager's entry is left out until the end, because it cannot conflict with itself.
        let applier = self.manager_for(Operation::Apply);
        let old_entry = managers.0.remove(&applier);
        let mut new_entry = Owned {
            fields: self.without_ignored(fields_of(self.shape, &normalized)),
            api_version: self.api_version.to_owned(),
            time: old_entry.as_ref().and_then(|entry| entry.time),
        };

        let mut object = merge(self.shape, live, &normalized);
        if let Some(old_entry) = &old_entry {
            // Only pruning must see the new entry, so that it keeps what this manager still applies.
            managers.0.insert(applier.clone(), new_entry.clone());
            let pruned = prune(self.kind, &object, self.api_version, old_entry, &managers);
            object = pruned.ok_or_else(|| not_convertible(&old_entry.api_version))?;
            managers.0.remove(&applier);
        }

        let conflicts = self.take_changed_fields(&mut managers, live, &object);
        if !force {
            self.refuse_conflicts(conflicts, client_side_fields)?;
        }

        // An apply that changes no value keeps the time of the old entry.
        if !are_equal(live, &object) {
            new_entry.time = Some(self.now);
        }
        new_entry.fields = new_entry.fields.without(&UNOWNED);
        managers.0.insert(applier, new_entry);
        // This comes last, so that rewriting the annotation causes neither a conflict nor a new time.
        if self.is_kubectl() {
            last_applied::update_annotation(&mut object, &normalized);
        }
        Ok(Applied { object, managers })
    }

    /// Whether this manager is `kubectl apply --server-side`.
    fn is_kubectl(&self) -> bool {
        self.manager == last_applied::SERVER_SIDE
    }

    /// Fails with 409 if there is a conflict. kubectl may take over `client_side_fields`, which its own client-side apply has set.
    fn refuse_conflicts(
        &self,
        mut conflicts: Conflicts,
        client_side_fields: Option<FieldSet>,
    ) -> Result<(), ApiError> {
        if self.is_kubectl() {
            let own_fields = client_side_fields.unwrap_or_default();
            for fields in conflicts.values_mut() {
                *fields = fields.without(&own_fields);
            }
        }
        conflicts::refuse(&conflicts)
    }

    /// Fails with 400 if a manifest has `managedFields`, or does not fit the schema.
    fn check_manifest(&self, manifest: &Value) -> Result<(), ApiError> {
        let metadata = &manifest["metadata"];
        if !metadata["managedFields"].is_null() {
            return Err(ApiError::bad_request("metadata.managedFields must be nil"));
        }
        check(self.shape, manifest).map_err(|misfit| {
            let namespace = metadata["namespace"].as_str().unwrap_or_default();
            let name = metadata["name"].as_str().unwrap_or_default();
            let kind = manifest["kind"].as_str().unwrap_or_default();
            ApiError::bad_request(format!(
                "failed to create typed patch object ({namespace}/{name}; {}, Kind={kind}): {misfit}",
                self.api_version
            ))
        })
    }

    /// Gives the fields of an object without managers to [`BEFORE_FIRST_APPLY`].
    ///
    /// The fields of an earlier client-side apply, `client_side`, go to kubectl's client-side manager instead. They need a
    /// manager of their own, because kubectl takes over all fields of the manager that owns its last-applied annotation. It
    /// then removes the fields that are not in the manifest, which would include the labels of others.
    fn start_tracking(&self, managers: &mut Managers, live: &Value, client_side: Option<FieldSet>) {
        let mut fields = self.changes(self.shape, &json!({}), live).written;
        // An apply to the scale must not claim that all other fields were written there.
        let subresource = if self.subresource == "scale" {
            ""
        } else {
            self.subresource
        };
        let writer_named = |manager| Writer {
            manager,
            subresource,
            ..*self
        };
        if let Some(mut kubectl_fields) = client_side {
            kubectl_fields.add(last_applied::annotation_field());
            let kubectl = writer_named(last_applied::CLIENT_SIDE);
            kubectl.add_update(managers, &fields.intersection(&kubectl_fields));
            fields = fields.without(&kubectl_fields);
        }
        writer_named(BEFORE_FIRST_APPLY).add_update(managers, &fields);
    }

    /// Removes the managers of versions that the kind does not have any more, and follows changes of its schema: who owned
    /// a part of a value that has since become atomic now owns that whole value.
    fn fit_to_schema(&self, managers: &mut Managers) {
        managers.0.retain(|_, owned| {
            let Some(shape) = self.kind.shape(&owned.api_version) else {
                return false;
            };
            owned.fields = shape.widen_to_atomic(&owned.fields);
            true
        });
    }

    /// Takes every field that differs between `old` and `new` away from its managers. Returns, for each manager, the fields
    /// that it has lost because they got a new value. These are the conflicts of an apply, and an update ignores them.
    /// Managers that have no field left are removed.
    fn take_changed_fields(&self, managers: &mut Managers, old: &Value, new: &Value) -> Conflicts {
        // The paths of a manager are those of its API version, so the changes are computed once for each version.
        let mut changes_by_version = BTreeMap::new();
        let mut conflicts = Conflicts::new();
        for (manager, owned) in &mut managers.0 {
            let version = &owned.api_version;
            // A new object that cannot be converted is refused later, with the errors of its fields.
            let changes = changes_by_version
                .entry(version.clone())
                .or_insert_with(|| self.changes_in(version, old, new).unwrap_or_default());
            conflicts.insert(manager.clone(), owned.fields.intersection(&changes.written));
            owned.fields = owned
                .fields
                .without(&changes.written)
                .without(&changes.removed);
        }
        managers.0.retain(|_, owned| owned.fields.has_parts());
        conflicts
    }

    /// The changes with the paths that they have in another version. Returns `None` if an object cannot be converted.
    fn changes_in(&self, version: &str, old: &Value, new: &Value) -> Option<Changes> {
        let old = self.kind.convert(old, self.api_version, version)?;
        let new = self.kind.convert(new, self.api_version, version)?;
        Some(self.changes(self.kind.shape(version)?, &old, &new))
    }

    /// The changes from `old` to `new`, without those of the ignored fields.
    fn changes(&self, shape: &Shape, old: &Value, new: &Value) -> Changes {
        let Changes { written, removed } = Changes::between(shape, old, new);
        Changes {
            written: self.without_ignored(written),
            removed: self.without_ignored(removed),
        }
    }

    fn without_ignored(&self, mut fields: FieldSet) -> FieldSet {
        for name in self.ignored {
            fields.remove_field(name);
        }
        fields
    }

    /// Records that this manager has written these fields in an update.
    fn add_update(&self, managers: &mut Managers, written: &FieldSet) {
        let owned = Owned {
            fields: written.without(&UNOWNED),
            api_version: self.api_version.to_owned(),
            time: Some(self.now),
        };
        if owned.fields.has_parts() {
            let operation = Operation::Update(owned.api_version.clone());
            managers.add(self.manager_for(operation), owned);
        }
    }

    /// The key of this writer's entry in `managedFields` for an operation.
    fn manager_for(&self, operation: Operation) -> Manager {
        Manager {
            name: self.manager.to_owned(),
            operation,
            subresource: self.subresource.to_owned(),
        }
    }
}

fn not_convertible(api_version: &str) -> ApiError {
    let message = format!(
        "failed to prune fields: the result is not a valid object in {api_version}, in which this manager applied last; \
         check that the manifest has all required fields"
    );
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
}
