//! Keeps `metadata.managedFields` of typed objects up to date.
//!
//! That field records for server-side apply which client, called a manager, owns which fields. The rules are in
//! `crate::apply`, which works on JSON, and this module connects them to the Rust types of a kind. An object has no
//! `managedFields` until it is first applied. Until then, this module costs nothing.

use std::borrow::Cow;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::collection::{Collection, whole_seconds};
use super::strategy::Object;
use super::version::{Version, Versions};
use crate::apply::{Kind, Managers, Shape, Writer};
use crate::error::ApiError;

/// The manager's name for changes that the server's own strategies and controllers make.
const SERVER: &str = "apiserver";

impl<T: Object> Versions<T> {
    fn find(&self, api_version: &str) -> Option<&Version<T>> {
        self.all()
            .find(|version| version.info.api_version == api_version)
            .map(|version| &**version)
    }

    /// Describes a write by `manager` in this version, which may change all fields of the object.
    pub(super) fn writer<'a>(
        &'a self,
        version: &'a Version<T>,
        manager: &'a str,
        now: Timestamp,
    ) -> Writer<'a> {
        Writer {
            kind: self,
            api_version: &version.info.api_version,
            shape: &version.info.shape,
            manager,
            subresource: "",
            ignored: &[],
            now: whole_seconds(now),
        }
    }

    /// Records in the `managedFields` of `new` that `writer` has changed it from `old`. `managers` are the owners of the
    /// fields before the change.
    pub(super) fn track(
        &self,
        writer: &Writer<'_>,
        mut managers: Managers,
        old: &T,
        new: &mut T,
    ) -> Result<(), ApiError> {
        if !managers.is_empty()
            && let Some(version) = self.find(writer.api_version)
        {
            let without_managers = |object: &T| {
                let mut object = object.clone();
                object.meta_mut().managed_fields = None;
                version.to_json(object)
            };
            let before = without_managers(old)?;
            let after = without_managers(new)?;
            writer.update(&mut managers, &before, &after);
        }
        new.meta_mut().managed_fields = managers.encode();
        Ok(())
    }
}

impl<T: Object> Kind for Versions<T> {
    fn shape(&self, api_version: &str) -> Option<&Shape> {
        self.find(api_version).map(|version| &version.info.shape)
    }

    fn convert<'a>(&self, object: &'a Value, from: &str, to: &str) -> Option<Cow<'a, Value>> {
        if from == to {
            return Some(Cow::Borrowed(object));
        }
        let from = self.find(from)?;
        let to = self.find(to)?;
        let mut object = object.clone();
        // Conversions keep the metadata, but decoding would drop its empty fields, which have managers too.
        let metadata = std::mem::replace(&mut object["metadata"], json!({}));
        from.info.schema.set_defaults(&mut object);
        let mut object = to.to_json(from.decode_body(object).ok()?).ok()?;
        object["metadata"] = metadata;
        Some(Cow::Owned(object))
    }
}

impl<T: Object> Collection<T> {
    /// Records that the server itself changes `old` to `new`.
    pub(super) fn track_own_change(&self, old: &T, new: &mut T) -> Result<(), ApiError> {
        if !is_tracked(new) {
            return Ok(());
        }
        let versions = &self.versions;
        let writer = versions.writer(versions.hub(), SERVER, self.clock.now());
        versions.track(&writer, managers_of(new), old, new)
    }
}

/// Whether the owners of the object's fields are recorded.
pub(super) fn is_tracked<T: Object>(object: &T) -> bool {
    object.meta().managed_fields.is_some()
}

pub(super) fn managers_of<T: Object>(object: &T) -> Managers {
    Managers::decode(object.meta().managed_fields.as_deref())
}
