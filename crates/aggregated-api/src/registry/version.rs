//! The versions of a kind. Objects are stored in one of them, the hub, which is also the type that strategies get. The
//! others are used only in requests and responses.
//!
//! Objects that were stored in another version can still be read. So a later release can make another version the hub.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;

use super::entry::{Entry, encode};
use super::metadata;
use super::strategy::Object;
use crate::error::ApiError;
use crate::schema::resource_info::{InvalidResource, ResourceInfo};

/// Another version of the kind `Hub`, as `conversion.Convertible` of controller-runtime.
///
/// Conversions must keep the metadata, and must not lose fields: `Self::from_hub(v.into_hub())` is `v`.
pub trait Convert<Hub: Object>: Object {
    /// The hub's object in this version.
    fn from_hub(hub: Hub) -> Self;

    /// This object in the hub's version.
    fn into_hub(self) -> Hub;
}

/// One API version of the kind whose hub is `T`. The version's own Rust type appears only inside the function pointers,
/// so that all versions fit into one list.
pub(crate) struct Version<T> {
    pub(crate) info: Arc<ResourceInfo>,
    /// Position among the versions; 0 is the hub.
    index: usize,
    /// The first bytes of an object that is stored in this version.
    stored_prefix: Box<[u8]>,
    // These functions convert between the JSON of this version and the hub's type.
    decode: fn(&[u8]) -> Result<T, serde_json::Error>,
    from_value: fn(Value) -> Result<T, serde_json::Error>,
    encode: fn(T) -> Result<Bytes, serde_json::Error>,
}

impl<T: Object> Version<T> {
    pub(super) fn hub(info: Arc<ResourceInfo>) -> Self {
        Self {
            index: 0,
            stored_prefix: stored_prefix(&info),
            info,
            decode: |bytes| serde_json::from_slice(bytes),
            from_value: |value| serde_json::from_value(value),
            encode: |mut object| encode(&mut object),
        }
    }

    fn of<V: Convert<T>>(index: usize) -> Result<Self, InvalidResource> {
        let info = ResourceInfo::of::<V>()?;
        Ok(Self {
            index,
            stored_prefix: stored_prefix(&info),
            info: Arc::new(info),
            decode: |bytes| serde_json::from_slice::<V>(bytes).map(V::into_hub),
            from_value: |value| serde_json::from_value::<V>(value).map(V::into_hub),
            encode: |object| encode(&mut V::from_hub(object)),
        })
    }

    pub(crate) fn is_hub(&self) -> bool {
        self.index == 0
    }

    /// An object in this version, without its resourceVersion.
    pub(super) fn to_json(&self, object: T) -> Result<Value, ApiError> {
        (self.encode)(object)
            .and_then(|json| serde_json::from_slice(&json))
            .map_err(|e| ApiError::internal("an object cannot be converted", e))
    }

    /// Reads an object of this version that the schema has validated.
    pub(crate) fn decode_body(&self, value: Value) -> Result<T, ApiError> {
        let ResourceInfo { kind, version, .. } = &*self.info;
        let mut object = (self.from_value)(value).map_err(|e| {
            ApiError::bad_request(format!(
                "{kind} in version {version:?} cannot be handled as a {kind}: {e}"
            ))
        })?;
        metadata::omit_empty(object.meta_mut());
        Ok(object)
    }
}

/// The first bytes of an object that is stored in this version. [`encode`] writes the apiVersion first.
fn stored_prefix(info: &ResourceInfo) -> Box<[u8]> {
    format!(r#"{{"apiVersion":"{}","#, info.api_version)
        .into_bytes()
        .into()
}

/// All versions of a kind.
pub struct Versions<T> {
    hub: Arc<Version<T>>,
    others: Vec<Arc<Version<T>>>,
}

impl<T: Object> Versions<T> {
    pub(crate) fn new(hub: Arc<ResourceInfo>) -> Self {
        Self {
            hub: Arc::new(Version::hub(hub)),
            others: Vec::new(),
        }
    }

    /// Adds the version `V`.
    ///
    /// # Errors
    /// `V` cannot be served, is not the same kind, or was added before.
    pub fn add<V: Convert<T>>(&mut self) -> Result<(), InvalidResource> {
        let version = Version::of::<V>(self.others.len() + 1)?;
        let new = &*version.info;
        let fits = self.all().all(|version| {
            let other = &*version.info;
            let has_same_names = other.resource == new.resource && other.kind == new.kind;
            let is_selected_alike = other.namespaced == new.namespaced
                && other.selectable_fields == new.selectable_fields;
            has_same_names && is_selected_alike && other.version != new.version
        });
        if !fits {
            return Err(InvalidResource::NotAVersion {
                version: new.api_version.clone(),
            });
        }
        self.others.push(Arc::new(version));
        Ok(())
    }

    pub(super) fn hub(&self) -> &Version<T> {
        &self.hub
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Version<T>>> {
        std::iter::once(&self.hub).chain(&self.others)
    }

    /// The version in which an object is stored.
    pub(crate) fn stored_version(&self, entry: &Entry) -> Result<&Version<T>, ApiError> {
        // Usually the first bytes tell. Only if they do not, the JSON is parsed.
        if let Some(version) = self
            .all()
            .find(|v| entry.body.starts_with(&v.stored_prefix))
        {
            return Ok(version);
        }
        let stored: ApiVersionOnly<'_> =
            serde_json::from_slice(&entry.body).map_err(|error| unreadable(entry, &error))?;
        let version = self
            .all()
            .find(|v| v.info.api_version == stored.api_version);
        version.map(|version| &**version).ok_or_else(|| {
            let why = format!(
                "{} is stored as {}, which this server has no conversion for",
                entry.key, stored.api_version
            );
            ApiError::internal("a stored object cannot be read", why)
        })
    }

    /// Decodes an object.
    pub(crate) fn decode(&self, entry: &Entry) -> Result<T, ApiError> {
        let stored_version = self.stored_version(entry)?;
        (stored_version.decode)(&entry.body).map_err(|error| unreadable(entry, &error))
    }

    /// Converts an object to the version `to`.
    pub(crate) fn convert(
        &self,
        entry: &Arc<Entry>,
        to: &Version<T>,
    ) -> Result<Arc<Entry>, ApiError> {
        if self.stored_version(entry)?.index == to.index {
            return Ok(Arc::clone(entry));
        }
        let value = (to.encode)(self.decode(entry)?)
            .map_err(|e| ApiError::internal("an object cannot be converted", e))?;
        entry
            .converted(value)
            .map(Arc::new)
            .map_err(|e| ApiError::internal("a converted object cannot be read back", e))
    }

    /// As [`Self::convert`], but caches the result in the entry.
    pub(crate) fn convert_cached(
        &self,
        entry: &Arc<Entry>,
        to: &Version<T>,
    ) -> Result<Arc<Entry>, ApiError> {
        if self.stored_version(entry)?.index == to.index {
            return Ok(Arc::clone(entry));
        }
        entry.get_or_convert(to.index, || self.convert(entry, to))
    }
}

/// Reads only the `apiVersion` of a stored object.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ApiVersionOnly<'a> {
    #[serde(borrow, default)]
    api_version: Cow<'a, str>,
}

fn unreadable(entry: &Entry, error: &serde_json::Error) -> ApiError {
    ApiError::internal(
        "a stored object cannot be read",
        format!("{}: {error}", entry.key),
    )
}
